"""DNS names by place, on whole agents in virtual time."""

import asyncio

import pytest

from conformance.dns.replies import packet
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.plan import EmptyNonTerminal, NodeLookup, NoSuchName, ServiceLookup, plan
from pyconsul_agent.interfaces.dns.recursor import Recursor
from pyconsul_agent.wire import dns
from tests.sim.cluster_support import run_example
from tests.sim.dns_support import DNS_PORT, query_dns, resolve_addresses
from tests.sim.single import register, send
from tests.support.acl_cluster import rule, simulate

FLAGS = {"servers": 1, "ports": {"dns": DNS_PORT}}


def test_locality_names_parse_without_shadowing_consul_names():
    names = {
        "web.service.local": ServiceLookup("web", "", "local"),
        "v1.web.service.tagged": ServiceLookup("web", "v1", "tagged"),
        "_web._tcp.nearest": ServiceLookup("web", "", "nearest"),
        "a.b.local.service": ServiceLookup("local", "a.b", "dc1"),
        "db.node.nearest": NodeLookup("db", "nearest"),
        "web.local": ServiceLookup("web", "", "dc1", place="local"),
        "service.local": ServiceLookup("service", "", "dc1", place="local"),
        "v1.2.web.nearest.dc1": ServiceLookup("web", "v1.2", "dc1", place="nearest"),
        "_web._tcp.local.dc1": ServiceLookup("web", "", "dc1", place="local"),
        "_web._v1.nearest.dc1": ServiceLookup("web", "v1", "dc1", place="nearest"),
        "a.b.web.tagged.dc2": ServiceLookup("web", "a.b", "dc2", place="tagged"),
        "a.web.tagged.local.dc": ServiceLookup("web", "a", "local", place="tagged"),
        "local": EmptyNonTerminal("dc1"),
        "web.tagged": EmptyNonTerminal("dc1"),
        **dict.fromkeys(("web.local.dc2", "web.nearest.a.b", "local.a.b.dc"), NoSuchName()),
    }
    config = DNSConfig()
    assert {name: plan(f"{name}.consul.", dns.SRV, config) for name in names} == names


async def resolve_over_tcp(run, node, name):
    async def exchange():
        reader, writer = await open_stream(run.load._env.net, run.nodes[node].ip, DNS_PORT, timeout_s=5)
        question = packet({"name": name, "type": "A"})
        writer.write(len(question).to_bytes(2, "big") + question)
        reply = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
        writer.close()
        return [record.data[0][-1] for record in dns.parse_message(reply).answers]

    return await run.load.process.call(exchange)


async def everywhere(run, node, name):
    """The one answer of first, repeated and TCP questions, sorted unless its order counts."""
    answers = [await resolve_addresses(run, node, f"{name}.consul.") for _ in range(3)]
    answers.append(await resolve_over_tcp(run, node, f"{name}.consul."))
    answers = answers if "nearest" in name else [sorted(answer) for answer in answers]
    assert answers == answers[:1] * 4
    return answers[0]


async def instance(run, number, status="passing", **service):
    check = {"CheckID": "c", "ServiceID": "web", "Status": status}
    await register(
        run, Node=f"n{number}", Address=f"10.9.0.{number}", Service={"Service": "web", **service}, Check=check
    )


async def set_coordinate(run, node, x):
    coordinate = {"Vec": [x, 0, 0, 0, 0, 0, 0, 0], "Error": 0.1, "Adjustment": 0, "Height": 1e-5}
    assert (await send(run, "/v1/coordinate/update", {"Node": node, "Coord": coordinate}))[0] == 200


@pytest.mark.parametrize("use_cache", [False, True])
def test_local_and_tagged_names_return_healthy_instances(use_cache):
    async def scenario(run):
        await run.offer("client1", "web", 80)
        await instance(run, 1, Tags=["a", "B"])
        await instance(run, 2, Tags=["a"])
        await instance(run, 3, "warning", Tags=["a", "b"])
        assert await everywhere(run, "client1", "web.local") == [21]
        assert (await query_dns(run, "server1", "web.local.consul.")).flags & 15 == dns.NXDOMAIN
        for node in run.nodes:
            assert await everywhere(run, node, "b.a.web.tagged") == [1]
            assert await everywhere(run, node, "a.web.tagged.dc1") == [1, 2]
        await run.offer("server1", "web", 81)
        await asyncio.sleep(1)
        assert await everywhere(run, "server1", "WEB.Local") == [11]
        (record,) = (await query_dns(run, "server1", "web.local.consul.", "SRV")).answers
        assert (record.ttl, record.data) == (7, (b"\0\1\0\1\0\x51", "server1.node.dc1.consul."))

    run_example(
        scenario, **FLAGS, dns_config={"only_passing": True, "service_ttl": {"web": "7s"}, "use_cache": use_cache}
    )


@pytest.mark.parametrize("use_cache", [False, True])
def test_nearest_lookup_sorts_by_current_coordinates(use_cache):
    async def scenario(run):
        for number in (1, 2, 3):
            await instance(run, number)
        await asyncio.sleep(40)  # the agents have sent their own, which are near the origin
        for places, order in (((3, 1, 2), [2, 3, 1]), ((1, 3, 2), [1, 3, 2])):
            for number, x in enumerate(places, 1):
                await set_coordinate(run, f"n{number}", x)
            await asyncio.sleep(6)
            for node in run.nodes:
                assert await everywhere(run, node, "web.nearest") == order
        await instance(run, 1, "critical")
        await run.offer("client1", "web", 80)
        assert await everywhere(run, "client1", "web.nearest") == [21, 3, 2]
        records = (await query_dns(run, "client1", "web.nearest.consul.", "SRV")).answers
        assert [(record.data[0][1], record.data[1][:2]) for record in records] == [(1, "cl"), (2, "n3"), (3, "n2")]

    run_example(scenario, **FLAGS, dns_config={"use_cache": use_cache})


def test_coordinate_update_invalidates_only_distance_queries():
    async def scenario(run):
        await instance(run, 1, Tags=["a"])
        await run.offer("server1", "web", 80)
        await asyncio.sleep(10)
        cache = run.nodes["server1"].agent._dns._prepared
        for name in ("web.service", "web.local", "a.web.tagged", "web.nearest"):
            await everywhere(run, "server1", name)
        assert len(cache) == 4
        await set_coordinate(run, "n1", 1)
        await asyncio.sleep(6)
        assert len(cache) == 3

    run_example(scenario, **FLAGS)


@pytest.mark.heavy
def test_nearest_fails_over_to_another_datacenter_and_returns():
    async def scenario(run):
        remote_server = run.cluster.add(
            "far", "10.0.1.11", server=True, bootstrap=True, datacenter="dc2", retry_join_wan=["10.0.0.11"]
        )
        remote_server.start()
        await asyncio.sleep(30)
        await run.offer("far", "web", 80)
        for status, expected in (("critical", [11]), ("passing", [1]), ("critical", [11])):
            await instance(run, 1, status)
            for node in ("server1", "client1"):
                assert await everywhere(run, node, "web.nearest") == expected
        assert (await query_dns(run, "client1", "web.nearest.consul.", "SRV")).answers[0].data[
            1
        ] == "far.node.dc2.consul."
        assert (await query_dns(run, "client1", "db.nearest.consul.")).flags & 15 == dns.NXDOMAIN
        run.cluster.isolate(remote_server)
        for pause_s in (0, 300):  # silent, then known to have failed
            await asyncio.sleep(pause_s)
            assert (await query_dns(run, "client1", "web.nearest.consul.", wait_s=3)).flags & 15 == dns.SERVFAIL
        run.cluster.heal()

    run_example(scenario, **FLAGS)


@pytest.mark.heavy
def test_prepared_query_gets_servfail_when_failover_datacenter_is_down():
    async def scenario(run):
        remote_server = run.cluster.add(
            "far", "10.0.1.11", server=True, bootstrap=True, datacenter="dc2", retry_join_wan=["10.0.0.11"]
        )
        remote_server.start()
        await asyncio.sleep(30)
        query = {"Name": "q", "Service": {"Service": "web", "Failover": {"Datacenters": ["dc2"]}}}
        await send(run, "/v1/query", query, method="POST")
        assert (await query_dns(run, "client1", "q.query.consul.")).flags & 15 == dns.NXDOMAIN
        remote_server.kill()
        for pause_s in (1, 300):  # refusing, then known to have failed
            await asyncio.sleep(pause_s)
            assert (await query_dns(run, "client1", "q.query.consul.", wait_s=15)).flags & 15 == dns.SERVFAIL
        assert (await run.json("client1", "/v1/query/q/execute"))["Nodes"] == []

    run_example(scenario, **FLAGS)


def test_reverse_lookup_without_servers_returns_servfail(monkeypatch):
    async def deny(recursor, data, query, peer, *, tcp):
        return data[:2] + bytes([0x81, 0x80 | dns.NXDOMAIN]) + data[4:]

    async def scenario(run):
        async def rcode():
            return (await query_dns(run, "client1", "1.0.9.10.in-addr.arpa.", "PTR", wait_s=30)).flags & 15

        assert await rcode() == dns.NXDOMAIN
        run.nodes["server1"].kill()
        assert await rcode() == dns.SERVFAIL

    monkeypatch.setattr(Recursor, "forward", deny)
    run_example(scenario, **FLAGS, recursors=["10.9.0.53"])


def test_locality_names_are_filtered_by_dns_token():
    async def scenario(site):
        server = await site.server()
        secret = await server.token(rule("node_prefix", "", "read") + rule("service", "web", "read"))
        await server.ok("PUT /v1/agent/token/default", {"Token": secret})
        for name in ("web", "db"):
            await server.ok("PUT /v1/agent/service/register", {"Name": name, "Tags": ["a"]})

        async def counts(name):
            names = [f"a.{name}.{kind}.consul." for kind in ("local", "nearest", "tagged")] * 2
            return {
                len((await server.resolve(packet({"name": query_name, "type": "A"}))).answers) for query_name in names
            }

        assert (await counts("web"), await counts("db")) == ({1}, {0})
        await server.change(secret, rule("node_prefix", "", "read"))
        assert await counts("web") == {0}

    simulate(scenario)
