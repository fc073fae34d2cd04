"""State that only later versions have, with whole agents in virtual time."""

import asyncio
from ipaddress import ip_address

import pytest

from tests.sim.dns_support import DNS_PORT, ask
from tests.sim.single import register, send, with_agents
from tests.sim.versions_support import EACH_VERSION
from tests.unit.state.fsm_opaque_support import EAST, proto

MESH = {"connect": {"enabled": True}}


async def virtual(run, name):
    return [str(ip_address(each.data[0])) for each in (await ask(run, "client1", f"{name}.virtual.consul.")).answers]


def test_sidecar_virtual_ip_is_stable_and_replicated():
    async def scenario(run):
        earlier = run.cluster.add("earlier", "10.0.0.31", server=True, retry_join=["10.0.0.11"], **MESH)
        earlier.start()
        service = {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}}
        await send(run, "/v1/agent/service/register", service, node="client1")
        await register(run, Service={"Service": "gone"})
        await send(run, "/v1/catalog/deregister", {"Node": "ext", "ServiceID": "gone"})
        await asyncio.sleep(15)
        assert await virtual(run, "web") == ["240.0.0.1"]
        assert earlier.server.machine.state_digest() == run.nodes["server1"].server.machine.state_digest()
        assert "Divergence" not in await run.json("server1", "/v1/status/diagnosis")
        rows = earlier.server.machine.store.tables.services.scan(b"client1")
        local = run.nodes["client1"].agent.state
        local.compare(None, [row.service for row in rows], [])
        assert local.services["web-sidecar-proxy"].in_sync

    with_agents(scenario, "1.16.4", ports={"dns": DNS_PORT}, **MESH)


@pytest.mark.heavy
def test_features_wait_for_last_older_server_to_leave():
    async def scenario(run):
        flags = {"server": True, "retry_join": ["10.0.0.11"], "present_version": "1.22", **MESH}
        later = run.cluster.add("later", "10.0.0.31", **flags)
        later.start()
        await asyncio.sleep(30)
        assert (await send(run, "/v1/operator/raft/transfer-leader", method="POST"))[0] == 200
        await asyncio.sleep(12)
        metadata = later.server.machine.store.tables.system_metadata
        assert (run.cluster.leader, metadata.keys()) == (later, [b"intention-format"])
        await run.ask("server1", "PUT", "/v1/agent/leave", timeout_s=30)
        await run.cluster.until("features", lambda: len(metadata) == 3, 30)

    with_agents(scenario, **MESH)


@EACH_VERSION
def test_newer_versions_have_per_node_index(version, later):
    async def scenario(run):
        async def index(query=""):
            return int((await run.ask("client1", "GET", f"/v1/catalog/node/ext{query}")).headers["x-consul-index"])

        await register(run, Service={"Service": "web"})
        seen = await index()
        await register(run, Node="other", Service={"Service": "web"})
        await send(run, "/v1/catalog/deregister", {"Node": "other"})
        assert (await index() == seen) is later
        changes = [
            ("register", {"Address": "10.9.0.1", "Service": {"Service": "db"}}),
            ("deregister", {"ServiceID": "db"}),
            ("register", {"Address": "10.9.0.2"}),
        ]
        for verb, body in changes + ([("deregister", {})] if later else []):
            seen = await index()
            waiting = asyncio.create_task(index(f"?index={seen}"))
            await asyncio.sleep(1)
            assert not waiting.done()
            await send(run, f"/v1/catalog/{verb}", {"Node": "ext", **body})
            assert await waiting > seen
        assert not len(run.nodes["server1"].server.machine.store.tables.system_metadata), "Consul 1.8 has none"

    with_agents(scenario, version, connect={"enabled": False})


def test_peer_upstream_is_not_reported_as_divergence():
    async def scenario(run):
        upstream = {"DestinationName": "db", "DestinationPeer": "east", "LocalBindPort": 1}
        proxy = {"DestinationServiceName": "web", "Upstreams": [upstream]}
        await register(run, Service={"Service": "proxy", "Kind": "connect-proxy", "Port": 2, "Proxy": proxy})
        assert "Divergence" not in await run.json("server1", "/v1/status/diagnosis")

    with_agents(scenario, "1.16.4", **MESH)


def test_diagnosis_reports_newer_consul_before_any_write(monkeypatch):
    async def scenario(run):
        assert "Divergence" not in await run.json("server1", "/v1/status/diagnosis")
        monkeypatch.setattr("pyconsul_agent.server.core.VERSION", "")  # hides our tag
        run.cluster.add("theirs", "10.0.0.31", server=True, retry_join=["10.0.0.11"], present_version="1.16.4").start()
        await asyncio.sleep(5)
        [line] = (await run.json("server1", "/v1/status/diagnosis"))["Divergence"]
        assert line.startswith("server theirs is Consul 1.16.4")
        await run.nodes["server1"].raft.apply(35, b"")
        assert "peering write" in (await run.json("server1", "/v1/status/diagnosis"))["Divergence"][0]

    with_agents(scenario)


@EACH_VERSION
def test_newer_check_fields_are_never_rejected(version, later):
    known = {"TCP": "db:1"}
    definition = known | {"TCPUseTLS": True, "UDP": "db:2", "OSService": "db", "H2PingUseTLS": True}

    async def scenario(run):
        check = {"Node": "ext", "CheckID": "a", "Definition": definition}
        await register(run, Service={"Service": "db"}, Check=check)
        assert (await send(run, "/v1/txn", [{"Check": {"Verb": "set", "Check": check | {"CheckID": "b"}}}]))[0] == 200
        for query in ("", "?index=1"):
            [found] = await run.json("client1", f"/v1/health/service/db{query}")
            assert [each["Definition"] for each in found["Checks"]] == [definition if later else known] * 2

    with_agents(scenario, version)


def test_peering_is_restored_on_new_server():
    async def scenario(run):
        leader = run.nodes["server1"]
        await leader.raft.apply(35, proto({1: EAST}))
        kept = leader.server.machine.store.tables.opaque.scan()
        backup = await run.ask("server1", "GET", "/v1/snapshot")
        await leader.raft.apply(37, proto({1: EAST[1]}))
        assert leader.server.machine.store.tables.opaque.scan() != kept
        assert (await run.ask("server1", "PUT", "/v1/snapshot", backup.body)).status == 200
        joined = run.cluster.add("joined", "10.0.0.31", server=True, retry_join=["10.0.0.11"])
        joined.start()
        await asyncio.sleep(15)
        assert joined.server.machine.store.tables.opaque.scan() == kept
        assert [(each["Name"], each["State"]) for each in await run.json("joined", "/v1/peerings")] == [
            ("East", "PENDING")
        ]

    with_agents(scenario)
