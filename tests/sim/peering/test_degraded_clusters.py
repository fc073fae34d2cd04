"""What a peering says and does with a hung disk, a wrong clock, no leader, a restart and a taken port."""

import asyncio

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.raft import replication
from pyconsul_agent.server.peering.port import PeeringPort
from pyconsul_agent.server.peering.service import PeeringService
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.wire.peering import decode_token
from tests.sim import enrollment_support
from tests.sim.oracle_support import HEARTBEAT_S
from tests.sim.peering_support import peer, registration, simulate, until

DAY_S = 86400


@pytest.fixture(autouse=True)
def few_heartbeats(monkeypatch):
    monkeypatch.setattr(replication, "HEARTBEAT_S", HEARTBEAT_S)


async def export_and_peer(east, west):
    await east.register("db")
    await east.export("west", "db")
    await peer(east, west)
    await asyncio.sleep(1)


@pytest.mark.gate
def test_peering_is_not_active_when_updates_cannot_be_stored():
    async def scenario(east, west):
        await export_and_peer(east, west)
        server = west.leader
        server.host.disk.sync_delay_s = 50
        await east.register("db", port=81)
        await asyncio.sleep(40)
        assert await west.state("east") == ("FAILING", "this cluster is taking more than 30 s to store an update")
        assert [value for name, value, _ in server.server.peering.gauges() if name == "peering.healthy"] == [0]
        server.host.disk.clear_faults()
        await until(west, "the state", lambda: west.state("east"), ("ACTIVE", ""), 120)
        assert west.imports() == east.exports()

    simulate(scenario)


@pytest.mark.gate
def test_restarted_leader_lists_stored_imports_while_peer_is_down():
    async def scenario(east, west):
        await export_and_peer(east, west)
        east.leader.kill()
        server = west.leader
        server.kill()
        server.start()
        await west.wait_for_leader()
        await asyncio.sleep(10)
        peering = await west.ok("GET /v1/peering/east")
        assert (peering["State"], peering["StreamStatus"]["ImportedServices"]) == ("FAILING", ["db"])

    simulate(scenario)


@pytest.mark.heavy
def test_dialer_state_is_failing_when_peer_has_no_leader():
    async def scenario(east, west):
        for _ in range(2):
            east.add(server=True)
        await asyncio.sleep(30)
        await export_and_peer(east, west)
        leader = east.leader
        follower, last = (node for node in east.nodes if node is not leader)
        assert (await east.ok("GET /v1/peering/west?stale", at=last))["State"] == "ACTIVE"
        leader.kill()
        follower.kill()
        await asyncio.sleep(70)
        state, cause = await west.state("east")
        assert state == "FAILING" and cause.startswith("none of the peer's reachable servers is the leader; 10.1.0.")

    simulate(scenario)


def test_port_conflict_creates_no_peering():
    async def scenario(east, west):
        await make_env(east.lab.world, east.leader.host).net.listen(asyncio.Protocol, east.leader.ip, 8503)
        status, text = await east.said("POST /v1/peering/token", {"PeerName": "west"})
        assert status == 500 and "cannot accept peers" in text and "already in use" in text
        assert "free that port" in text
        await until(east, "the state", lambda: east.state("west"), ("none", ""))

    simulate(scenario)


def test_peering_token_error_reports_ca_signing_failure(monkeypatch):
    async def sealed(service, csr):
        raise RPCError("Vault is sealed")

    monkeypatch.setattr(PeeringService, "_sign_own", sealed)

    async def scenario(east, west):
        _, text = await east.said("POST /v1/peering/token", {"PeerName": "west"})
        assert "the Connect CA must first sign the port's certificate: Vault is sealed" in text

    simulate(scenario)


@pytest.mark.gate
def test_closed_port_finding_reports_ca_signing_failure(monkeypatch):
    async def sealed(service, csr):
        raise RPCError("Vault is sealed")

    async def scenario(east, west):
        await east.token_for("west")
        monkeypatch.setattr(PeeringService, "_sign_own", sealed)
        server = east.leader
        server.kill()
        server.start()
        await asyncio.sleep(90)
        findings = (await east.ok("GET /v1/status/diagnosis"))["Findings"]
        [finding] = [candidate for candidate in findings if candidate["Kind"] == "peering-port-closed"]
        assert "Vault is sealed" in finding["Summary"]
        assert "that port" not in finding["Summary"] + finding["Action"]

    simulate(scenario)


@pytest.mark.gate
def test_future_dated_certificate_is_replaced_after_clock_correction():
    async def scenario(east, west):
        server = east.leader
        port: PeeringPort = server.server.peering._service.port
        server.host.wall_offset_s += DAY_S
        await east.token_for("west")
        old_valid_from_s = port._leaf.valid_from_s
        server.host.wall_offset_s -= DAY_S
        await asyncio.sleep(60)
        assert port._leaf.valid_from_s < old_valid_from_s - DAY_S / 2

    simulate(scenario, connect={"enabled": True})


def test_port_is_advertised_only_while_open():
    """A leader of Consul takes the addresses for dialers from there."""

    async def scenario(east, west):
        async def announced():
            [member] = await east.ok("GET /v1/agent/members")
            return member["Tags"].get("grpc_tls_port")

        assert await announced() is None
        await peer(east, west)
        await until(east, "the tag", announced, "8503")
        await east.ok("DELETE /v1/peering/west")
        await until(east, "the tag", announced, None, 60)

    simulate(scenario)


def test_peers_sharing_trust_domain_do_not_trust_services():
    async def scenario(east, west):
        west.leader.kill()
        west.nodes.clear()
        west.name, west.number = "twin", 3
        west.add(server=True, bootstrap_expect=1, datacenter="dc2", connect=connect)
        await west.wait_for_leader()
        await east.register("db")
        await east.export("twin", "db")
        await peer(east, west)
        await asyncio.sleep(1)
        assert west.imports() == east.exports() != ({}, {})
        for site, other in ((east, west), (west, east)):
            assert await site.state(other.name) == ("ACTIVE", "")
            assert site.leader.server.peering._service.rows.bundle(other.name) is None

    connect = {"enabled": True, "ca_config": {"cluster_id": "11111111-2222-3333-4444-555555555555"}}
    simulate(scenario, connect=connect)


@pytest.mark.heavy
def test_only_server_removal_lists_exposed_peerings():
    async def scenario(site):
        await site.found()
        nodes = [await site.join(await site.token(role)) for role in ("client", "server")]
        await site.ok("POST /v1/peering/token", {"PeerName": "shop"})
        for node, names in zip(nodes, ([], ["shop"]), strict=True):
            await site.settled()
            assert (await enrollment_support.remove(site, node.name))["ExposedPeerings"] == names

    enrollment_support.simulate(scenario)


def test_oversized_instance_is_skipped_and_others_updated():
    async def scenario(east, west):
        await export_and_peer(east, west)
        large = registration("db", service_id="large")
        large["Service"]["Tags"] = ["x" * 70_000]
        await east.ok("PUT /v1/catalog/register", large)
        await east.register("db", status="critical")
        await asyncio.sleep(2)
        assert west.imports()[1] == {("host", "db"): ("db", 80, "critical")}
        assert await east.state("west") == ("ACTIVE", 'instances of "db" that exceed 64 KiB are left out (1 of 2)')
        await east.ok("PUT /v1/catalog/deregister", {"Node": "host", "ServiceID": "large"})
        await until(east, "the state", lambda: east.state("west"), ("ACTIVE", ""))

    simulate(scenario)


@pytest.mark.gate
def test_peering_tokens_and_updates_include_server_wan_addresses():
    async def scenario(east, west):
        await export_and_peer(east, west)
        east.add(server=True, advertise_addr_wan="192.0.2.9")
        await asyncio.sleep(40)
        addresses = ["10.1.0.1:8503", "192.0.2.9:8503", "10.1.0.2:8503"]
        assert (await west.ok("GET /v1/peering/east"))["PeerServerAddresses"] == addresses
        assert list(decode_token(await east.token_for("north")).server_addresses) == addresses

    simulate(scenario)
