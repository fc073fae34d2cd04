"""Making, using and deleting a peering, and what each end says when that fails."""

import asyncio
import base64
import json
import socket

import pytest
from dnslib import DNSRecord

from pyconsul_agent.raft import replication
from pyconsul_agent.server.peering import tokens
from tests.sim.oracle_support import HEARTBEAT_S
from tests.sim.peering_support import peer, simulate, until
from tests.support.acl_cluster import DNS_PORT


@pytest.fixture(autouse=True)
def few_heartbeats(monkeypatch):
    monkeypatch.setattr(replication, "HEARTBEAT_S", HEARTBEAT_S)


async def resolve_name(site, node, name, kind="A"):
    """Return the rcode, and the addresses or the targets."""
    reply = await site.api(node).resolve(DNSRecord.question(name, kind).pack())
    return reply.flags & 15, [
        record.data[-1] if kind == "SRV" else socket.inet_ntoa(record.data[0]) for record in reply.answers
    ]


async def peering_gauges(site):
    all_gauges = (await site.ok("GET /v1/agent/metrics"))["Gauges"]
    return {gauge["Name"].rpartition(".")[2]: gauge["Value"] for gauge in all_gauges if ".peering." in gauge["Name"]}


async def establish(site, token, name="east"):
    return await site.said("POST /v1/peering/establish", {"PeerName": name, "PeeringToken": token})


@pytest.mark.gate
def test_imported_rows_are_separate_from_local_rows():
    async def scenario(east, west):
        client = west.add(ports={"dns": DNS_PORT})
        await east.register("db", address="192.0.2.1")
        await east.register("payroll")
        await west.register("db", address="192.0.2.2")
        await east.export("west", "db")
        await peer(east, west)
        await asyncio.sleep(5)
        for _ in range(3):  # the later rounds meet the caches and shortcuts
            for agent in (client, west.leader):
                for query, address in (("", "192.0.2.2"), ("peer=east", "192.0.2.1")):
                    for path in ("health/service/db?", "health/service/db?cached&"):
                        [row] = await west.ok(f"GET /v1/{path}{query}", at=agent)
                        assert row["Node"]["Address"] == address
                    [row] = await west.ok(f"GET /v1/catalog/service/db?{query}", at=agent)
                    assert (
                        row["Address"]
                        == (await west.ok(f"GET /v1/catalog/node/host?{query}", at=agent))["Node"]["Address"]
                    )
                for site, address in (("", "192.0.2.2"), ("east.peer.", "192.0.2.1"), ("east.", "192.0.2.1")):
                    assert await resolve_name(west, agent, f"db.service.{site}consul") == (0, [address])
                    assert await resolve_name(west, agent, f"host.node.{site}consul") == (0, [address])
        assert await resolve_name(west, client, "_db._tcp.service.east.peer.consul", "SRV") == (
            0,
            ["host.node.east.peer.consul."],
        )
        assert await resolve_name(west, client, "service.east.peer.consul") == (0, [])
        assert await resolve_name(west, client, "payroll.service.east.peer.consul") == (3, [])
        assert await west.ok("GET /v1/catalog/services?peer=east") == {"db": []}
        assert [row["Node"] for row in await west.ok("GET /v1/catalog/nodes?peer=east")] == ["host"]
        [check] = await west.ok("GET /v1/health/state/any?peer=east")
        assert (check["CheckID"], check["Output"], check["PeerName"]) == ("db:overall-check", "", "east")
        assert await west.ok("GET /v1/health/service/db?peer=east&filter=Service.Port==81") == []
        assert await east.ok("GET /v1/exported-services") == [{"Service": "db", "Consumers": {"Peers": ["west"]}}]

        failover = {"Targets": [{"Peer": "nowhere"}, {"Peer": "east"}]}
        await west.ok("POST /v1/query", {"Name": "any-db", "Service": {"Service": "db", "Failover": failover}})
        assert await resolve_name(west, client, "any-db.query.consul") == (0, ["192.0.2.2"])
        await west.ok("PUT /v1/catalog/deregister", {"Node": "host"})
        assert await resolve_name(west, client, "any-db.query.consul") == (0, ["192.0.2.1"])
        result = await west.ok("GET /v1/query/any-db/execute")
        assert (result["PeerName"], result["Datacenter"], result["Failovers"]) == ("east", "", 2)

    simulate(scenario, ports={"dns": DNS_PORT, "serf_wan": -1})


def test_status_changes_and_reexports_are_replicated():
    async def scenario(east, west):
        async def instances():
            return west.imports()[1]

        await east.register("db")
        await east.export("west", "db")
        await peer(east, west)
        await east.register("db", status="critical")
        failing = {("host", "db"): ("db", 80, "critical")}
        await until(west, "the changed status", instances, failing)
        await east.export("west", "web")
        await until(west, "the withdrawn export", instances, {})
        await east.export("west", "db")
        await until(west, "the returned export", instances, failing)

    simulate(scenario)


def test_imported_rows_are_read_only():
    async def scenario(east, west):
        await east.register("db")
        await east.export("west", "db")
        await peer(east, west)
        await asyncio.sleep(1)
        node = {"Node": "host", "Address": "203.0.113.9"}
        for line, body in (
            ("catalog/register", node | {"PeerName": "east"}),
            ("catalog/register", node | {"Service": {"Service": "db", "PeerName": "east"}}),
            ("catalog/register", node | {"Check": {"Name": "c", "PeerName": "east"}}),
            ("catalog/deregister", {"Node": "host", "PeerName": "east"}),
            ("agent/service/register", {"Name": "db", "Connect": {"PeerMeta": {"SNI": ["x"]}}}),
        ):
            status, text = await west.said(f"PUT /v1/{line}", body)
            assert status >= 400 and "Peer" in text
        await west.said("PUT /v1/txn", [{"Node": {"Verb": "delete", "Node": node | {"PeerName": "east"}}}])
        assert west.imports() == east.exports()

    simulate(scenario)


@pytest.mark.gate
def test_invalid_peering_token_is_rejected_and_not_stored(monkeypatch):
    monkeypatch.setattr(tokens, "TOKEN_LIFE_S", 60)

    async def scenario(east, west):
        async def refusal(token, site=west):
            status, text = await establish(site, token, "other")
            assert status == (403 if text.startswith("a new peering token must be generated") else 500)
            assert "\n" not in text.strip() and await site.state("other") == ("none", "")
            return text

        assert east.listening() == []
        stale_token, token = await east.token_for("west"), await east.token_for("west")
        assert east.listening() == ["east1"]
        assert await east.state("west") == ("PENDING", "the token has not been used")
        assert "not base64" in await refusal("PYC1-client-0123")
        assert "not the output of `peering generate-token`" in await refusal(token[:400])
        assert "within the same cluster" in await refusal(token, east)
        assert "within the same cluster" in (await establish(east, token, "west"))[1]
        assert "10.1.0.1:8503: invalid peering establishment secret" in await refusal(stale_token)
        foreign = json.loads(base64.b64decode(token)) | {"PeerID": "00000000-0000-0000-0000-000000000001"}
        assert "from another cluster" in await refusal(base64.b64encode(json.dumps(foreign).encode()).decode())
        east.lab.world.network.cut(east.leader.host, west.leader.host)
        assert "cannot reach the peer, and nothing was stored: 10.1.0.1:8503: no response" in await refusal(token)
        east.lab.world.network.heal()
        await asyncio.sleep(100)
        assert (east.listening(), await east.state("west")) == ([], ("PENDING", "the token expired before it was used"))

        await east.token_for("third")  # keeps the port open
        assert "the token has expired" in await refusal(token)
        token = await peer(east, west)
        assert await east.state("west") == await west.state("east") == ("ACTIVE", "")
        status, text = await establish(west, token)
        assert status == 403 and "already used" in text and "The existing peering is unchanged" in text
        assert 'is for the peering "east"' in await refusal(token)
        assert (await west.state("east"), west.listening()) == (("ACTIVE", ""), [])

    simulate(scenario)


def test_disconnected_leader_lists_stored_imports():
    async def scenario(east, west):
        await east.register("db")
        await east.export("west", "db")
        await peer(east, west)
        await asyncio.sleep(1)
        server = west.leader
        east.leader.kill()
        server.kill()
        server.start()
        await west.wait_for_leader()
        peering = await west.ok("GET /v1/peering/east")
        assert peering["State"] != "ACTIVE"
        assert peering["StreamStatus"]["ImportedServices"] == ["db"]

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("deleter", ["acceptor", "dialer"])
def test_peering_fails_during_partition_and_deletion_reaches_peer_afterwards(deleter):
    async def scenario(east, west):
        for site, other in ((east, west), (west, east)):
            await site.register("db")
            await site.export(other.name, "db")
        await peer(east, west)
        await asyncio.sleep(1)
        network = east.lab.world.network
        network.cut(east.leader.host, west.leader.host)
        await asyncio.sleep(60)
        assert await east.state("west") == ("FAILING", "no heartbeat for 40 s")
        assert await west.state("east") == ("FAILING", "10.1.0.1:8503: no response")
        assert "10.1.0.1:8503: no response" in (await west.findings())["peering-failing"]
        assert west.imports() == east.exports() != ({}, {})
        metrics = await peering_gauges(west)
        assert metrics.pop("silent_seconds") > 40 and metrics == {
            "healthy": 0,
            "exported_services": 1,
            "imported_services": 1,
        }

        deleting_site, other = (east, west) if deleter == "acceptor" else (west, east)
        await deleting_site.ok(f"DELETE /v1/peering/{other.name}")
        await until(deleting_site, "the state", lambda: deleting_site.state(other.name), ("none", ""))
        network.heal()
        await asyncio.sleep(70)
        assert await other.state(deleting_site.name) == ("TERMINATED", "the peer has deleted the peering")
        assert (east.imports(), west.imports(), east.listening()) == (({}, {}), ({}, {}), [])
        assert deleting_site.leader.server.peering._service.rows.pending_terminations() == []
        assert "peering-terminated" in await other.findings()
        assert (await deleting_site.findings())["peer-unknown"].startswith(
            f"The export of db refers to the peer {other.name},"
        )

    simulate(scenario)


@pytest.mark.parametrize(
    ("settings", "refusal"),
    [
        ({"connect": {"enabled": False}}, "connect.enabled must be"),
        ({"peering": {"enabled": False}}, "must be enabled"),
    ],
)
def test_config_can_disable_peering(settings, refusal):
    async def scenario(east, west):
        status, text = await east.said("POST /v1/peering/token", {"PeerName": "west"})
        assert status == 500 and refusal in text
        assert (await east.ok("GET /v1/peerings"), east.listening()) == ([], [])

    simulate(scenario, **settings)


@pytest.mark.gate
def test_name_of_a_deleted_peering_is_free_immediately():
    async def scenario(east, west):
        await peer(east, west)
        old = await east.ok("GET /v1/peering/west")
        await east.ok("DELETE /v1/peering/west")
        assert not await east.ok("GET /v1/peerings")
        await east.ok("POST /v1/peering/token", {"PeerName": "west"})
        assert (await east.ok("GET /v1/peering/west"))["ID"] != old["ID"]

    simulate(scenario)
