"""State that only later versions have, with whole agents in virtual time."""

import asyncio
from ipaddress import ip_address

import pytest

from tests.sim.dns_support import DNS_PORT, query_dns
from tests.sim.single import register, send, with_agents
from tests.unit.fsm.fsm_opaque_support import EAST, proto

MESH = {"connect": {"enabled": True}}


async def virtual(run, name):
    return [
        str(ip_address(record.data[0]))
        for record in (await query_dns(run, "client1", f"{name}.virtual.consul.")).answers
    ]


@pytest.mark.gate
def test_sidecar_virtual_ip_is_stable_and_replicated():
    async def scenario(run):
        older_server = run.cluster.add("earlier", "10.0.0.31", server=True, retry_join=["10.0.0.11"], **MESH)
        older_server.start()
        service = {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}}
        await send(run, "/v1/agent/service/register", service, node="client1")
        await register(run, Service={"Service": "gone"})
        await send(run, "/v1/catalog/deregister", {"Node": "ext", "ServiceID": "gone"})
        await asyncio.sleep(15)
        assert await virtual(run, "web") == ["240.0.0.1"]
        assert older_server.server.machine.state_digest() == run.nodes["server1"].server.machine.state_digest()
        assert "Divergence" not in await run.json("server1", "/v1/status/diagnosis")
        rows = older_server.server.machine.store.tables.services.scan(b"client1")
        local = run.nodes["client1"].agent.state
        local.compare(None, [row.service for row in rows], [])
        assert local.services["web-sidecar-proxy"].in_sync

    with_agents(scenario, ports={"dns": DNS_PORT}, **MESH)


@pytest.mark.heavy
def test_features_wait_for_last_older_server_to_leave():
    async def scenario(run):
        flags = {"server": True, "retry_join": ["10.0.0.11"], "present_version": "1.22", **MESH}
        newer_server = run.cluster.add("later", "10.0.0.31", **flags)
        newer_server.start()
        await asyncio.sleep(30)
        assert (await send(run, "/v1/operator/raft/transfer-leader", method="POST"))[0] == 200
        await asyncio.sleep(12)
        metadata = newer_server.server.machine.store.tables.system_metadata
        assert (run.cluster.leader, metadata.keys()) == (newer_server, [b"intention-format"])
        await run.ask("server1", "PUT", "/v1/agent/leave", timeout_s=30)
        await run.cluster.until("features", lambda: len(metadata) == 3, 30)

    with_agents(scenario, present_version="1.10.11", **MESH)


def test_agents_have_per_node_index():
    async def scenario(run):
        async def index(query=""):
            return int((await run.ask("client1", "GET", f"/v1/catalog/node/ext{query}")).headers["x-consul-index"])

        await register(run, Service={"Service": "web"})
        last_index = await index()
        await register(run, Node="other", Service={"Service": "web"})
        await send(run, "/v1/catalog/deregister", {"Node": "other"})
        assert await index() == last_index
        changes = [
            ("register", {"Address": "10.9.0.1", "Service": {"Service": "db"}}),
            ("deregister", {"ServiceID": "db"}),
            ("register", {"Address": "10.9.0.2"}),
        ]
        for verb, body in [*changes, ("deregister", {})]:
            last_index = await index()
            watch = asyncio.create_task(index(f"?index={last_index}"))
            await asyncio.sleep(1)
            assert not watch.done()
            await send(run, f"/v1/catalog/{verb}", {"Node": "ext", **body})
            assert await watch > last_index
        assert not len(run.nodes["server1"].server.machine.store.tables.system_metadata), "Consul 1.8 has none"

    with_agents(scenario, connect={"enabled": False})


def test_peer_upstream_is_not_reported_as_divergence():
    async def scenario(run):
        upstream = {"DestinationName": "db", "DestinationPeer": "east", "LocalBindPort": 1}
        proxy = {"DestinationServiceName": "web", "Upstreams": [upstream]}
        await register(run, Service={"Service": "proxy", "Kind": "connect-proxy", "Port": 2, "Proxy": proxy})
        assert "Divergence" not in await run.json("server1", "/v1/status/diagnosis")

    with_agents(scenario, **MESH)


@pytest.mark.gate
def test_diagnosis_reports_newer_consul_only_after_a_write_that_diverges(monkeypatch):
    async def scenario(run):
        assert "Divergence" not in await run.json("server1", "/v1/status/diagnosis")
        monkeypatch.setattr("pyconsul_agent.server.core.VERSION", "")  # hides our tag
        run.cluster.add("theirs", "10.0.0.31", server=True, retry_join=["10.0.0.11"], present_version="1.16.4").start()
        await asyncio.sleep(5)
        assert "Divergence" not in await run.json("server1", "/v1/status/diagnosis")
        await run.nodes["server1"].raft.apply(35, b"")
        assert "peering write" in (await run.json("server1", "/v1/status/diagnosis"))["Divergence"][0]

    with_agents(scenario)


def test_newer_check_fields_are_never_rejected():
    base_fields = {"TCP": "db:1"}
    definition = base_fields | {"TCPUseTLS": True, "UDP": "db:2", "OSService": "db", "H2PingUseTLS": True}

    async def scenario(run):
        check = {"Node": "ext", "CheckID": "a", "Definition": definition}
        await register(run, Service={"Service": "db"}, Check=check)
        assert (await send(run, "/v1/txn", [{"Check": {"Verb": "set", "Check": check | {"CheckID": "b"}}}]))[0] == 200
        for query in ("", "?index=1"):
            [instance] = await run.json("client1", f"/v1/health/service/db{query}")
            assert [row["Definition"] for row in instance["Checks"]] == [(definition)] * 2

    with_agents(scenario)


@pytest.mark.gate
def test_peering_is_restored_on_new_server():
    async def scenario(run):
        leader = run.nodes["server1"]
        await leader.raft.apply(35, proto({1: EAST}))
        rows_before = leader.server.machine.store.tables.opaque.scan()
        backup = await run.ask("server1", "GET", "/v1/snapshot")
        await leader.raft.apply(37, proto({1: EAST[1]}))
        assert leader.server.machine.store.tables.opaque.scan() != rows_before
        assert (await run.ask("server1", "PUT", "/v1/snapshot", backup.body)).status == 200
        new_server = run.cluster.add("joined", "10.0.0.31", server=True, retry_join=["10.0.0.11"])
        new_server.start()
        await asyncio.sleep(15)
        assert new_server.server.machine.store.tables.opaque.scan() == rows_before
        assert [(peering["Name"], peering["State"]) for peering in await run.json("joined", "/v1/peerings")] == [
            ("East", "PENDING")
        ]

    with_agents(scenario)
