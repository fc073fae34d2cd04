"""DNS of a whole cluster in virtual time: changes reach every agent, and without a leader stale answers go on."""

import asyncio
import json

import pytest

from pyconsul_agent.wire import dns
from tests.sim.cluster_support import run_example
from tests.sim.dns_support import DNS_PORT, query_dns, resolve_addresses


async def register(run, node, last):
    row = {"Node": "ext", "Address": f"10.9.0.{last}", "Service": {"Service": "web", "Port": 80}}
    answer = await run.ask(node, "PUT", "/v1/catalog/register", json.dumps(row).encode())
    assert answer.status == 200, answer


@pytest.mark.gate
def test_empty_non_terminals_return_nodata():
    async def scenario(run):
        exist = ("", "service.", "node.", "dc1.", "service.dc1.", "_tcp.service.", "_tcp.", "nearest.", "addr.dc1.")
        for node in ("server1", "client1"):
            for name, code in {**dict.fromkeys(exist, 0), "web.": 3, "service.dc9.": 3, "a.b.": 3}.items():
                reply = await query_dns(run, node, f"{name}consul.")
                assert (reply.rcode, reply.answers, len(reply.authority)) == (code, [], 1), name

    run_example(scenario, ports={"dns": DNS_PORT})


@pytest.mark.gate
def test_qname_minimization_resolves_short_and_tagged_names():
    async def scenario(run):
        for node in ("server1", "client1"):
            for name in ("_web._tcp", "_v1", "_web._v1", "_v1.dc1", "_web._tcp.dc1", "web.tagged", "web.tagged.dc1"):
                reply = await query_dns(run, node, f"{name}.consul.")
                assert (reply.rcode, reply.answers) == (0, []), name
            assert (await query_dns(run, node, "_web._tcp.dc9.consul.")).rcode == 3

    run_example(scenario, ports={"dns": DNS_PORT})


@pytest.mark.gate
def test_reverse_lookup_skips_invalid_dns_names():
    async def scenario(run):
        for node, service in (("a" * 64, "s" * 64), ("b", "web")):
            row = {"Node": node, "Address": "10.9.0.1", "Service": {"Service": service, "Address": "10.9.0.2"}}
            assert (await run.ask("server1", "PUT", "/v1/catalog/register", json.dumps(row).encode())).status == 200
        await run.equal("server1", "server2", "server3")
        for last, name in ((1, "b.node.dc1.consul."), (2, "web.service.dc1.consul.")):
            reply = await query_dns(run, "client1", f"{last}.0.9.10.in-addr.arpa.", "PTR")
            assert [record.data[0] for record in reply.answers] == [name]

    run_example(scenario, ports={"dns": DNS_PORT})


@pytest.mark.gate
def test_invalid_instance_name_does_not_hide_service():
    async def scenario(run):
        long = "x" * 64
        for number, (node, address) in enumerate((("a", ""), ("b", f"{long}.example.com"), (long, "")), 1):
            service = {"Service": "web", "Port": number, "Address": address}
            row = {"Node": node, "Address": f"10.9.0.{number}", "NodeMeta": {"k": "v" * 300}, "Service": service}
            assert (await run.ask("server1", "PUT", "/v1/catalog/register", json.dumps(row).encode())).status == 200
        await run.equal("server1", "server2", "server3")
        for node in ("server1", "client1") * 3:
            assert sorted(await resolve_addresses(run, node)) == [1, 3]
            targets = sorted(
                record.data[1] for record in (await query_dns(run, node, "web.service.consul.", "SRV")).answers
            )
            assert targets == ["0a090003.addr.dc1.consul.", "a.node.dc1.consul."]
            assert await resolve_addresses(run, node, "a.node.consul.") == [1]

    run_example(scenario, ports={"dns": DNS_PORT})


@pytest.mark.gate
def test_change_is_visible_on_leader_immediately_and_elsewhere_soon():
    async def scenario(run):
        leader = run.cluster.leader.name
        for last in range(1, 6):
            await register(run, leader, last)
            assert await resolve_addresses(run, leader) == [last]
            await run.equal("server1", "server2", "server3")
            for name in run.nodes:
                for _ in range(3):  # the second reply of a server is a prepared one
                    assert await resolve_addresses(run, name) == [last], name
        replies = run.nodes[leader].agent._dns._prepared
        assert len(replies) > 0

    run_example(scenario, ports={"dns": DNS_PORT})


@pytest.mark.heavy_variants
@pytest.mark.parametrize("max_stale", ["87600h", "5s"])
def test_leaderless_responses_honor_max_stale(max_stale):
    async def scenario(run):
        await register(run, run.cluster.leader.name, 7)
        await run.equal("server1", "server2", "server3")
        for name in run.nodes:
            assert await resolve_addresses(run, name) == [7]
        left = run.follower()
        for node in run.cluster.servers:
            if node is not left:
                node.kill()
        await asyncio.sleep(30)
        assert run.cluster.leader is None
        for name in (left.name, "client1"):
            for _ in range(2):
                reply = await query_dns(run, name, "web.service.consul.")
                if max_stale == "5s":
                    assert reply.rcode == dns.SERVFAIL
                else:
                    assert [record.data[0][-1] for record in reply.answers] == [7]
        for node in run.cluster.servers:
            if not node.running:
                node.start()
        await run.cluster.ready(60)

    run_example(scenario, ports={"dns": DNS_PORT}, dns_config={"max_stale": max_stale})


@pytest.mark.gate
def test_client_cache_answers_without_servers():
    async def scenario(run):
        await register(run, run.cluster.leader.name, 7)
        await run.equal("server1", "server2", "server3")
        assert await resolve_addresses(run, "client1") == [7]
        await register(run, run.cluster.leader.name, 8)
        await asyncio.sleep(2)
        assert await resolve_addresses(run, "client1") == [8]
        for node in run.cluster.servers:
            node.kill()
        await asyncio.sleep(5)
        assert await resolve_addresses(run, "client1") == [8]
        for node in run.cluster.servers:
            node.start()
        await run.cluster.ready(60)

    run_example(scenario, ports={"dns": DNS_PORT}, dns_config={"use_cache": True})


AT_ONCE_S = 0.1
NAMES = ("web.service.consul.", "ext.node.consul.", "web.query.consul.", "web.virtual.consul.")


async def leave_one_follower(run):
    """A follower, after the other servers were killed."""
    await register(run, run.cluster.leader.name, 7)
    await run.equal("server1", "server2", "server3")
    left = run.follower()
    for node in run.cluster.servers:
        if node is not left:
            node.kill()
    return left


async def fails_at_once(run, node):
    for name in NAMES * 2:  # a question that came before takes another path
        assert (await query_dns(run, node, name, wait_s=AT_ONCE_S)).rcode == dns.SERVFAIL, name


@pytest.mark.heavy
@pytest.mark.parametrize("use_cache", [False, True])
def test_restarted_survivor_fails_fast_without_nxdomain(use_cache):
    async def scenario(run):
        left = await leave_one_follower(run)
        left.kill()
        if not use_cache:
            await fails_at_once(run, "client1")
        left.start()
        await run.cluster.until("it runs", lambda: left.running, 10)
        for pause_s in (0, 1, 60):
            await asyncio.sleep(pause_s)
            for name in (left.name,) if use_cache else (left.name, "client1"):
                await fails_at_once(run, name)
                assert (await query_dns(run, name, "consul.", "NS")).rcode == dns.SERVFAIL
        for node in run.cluster.servers:
            if not node.running:
                node.start()
        await run.cluster.ready(60)
        await run.alive()
        assert [await resolve_addresses(run, name) for name in (left.name, "client1")] == [[7], [7]]

    run_example(scenario, ports={"dns": DNS_PORT}, dns_config={"use_cache": use_cache})


@pytest.mark.heavy_variants
@pytest.mark.parametrize("config", [{"allow_stale": False}, {"max_stale": "5s"}], ids=["not stale", "too stale"])
def test_queries_fail_fast_after_long_leader_loss(config):
    async def scenario(run):
        left = await leave_one_follower(run)
        await asyncio.sleep(6)
        assert (await query_dns(run, "client1", NAMES[0])).rcode == dns.SERVFAIL  # the one that finds out
        for name in (left.name, "client1"):
            for query_name in NAMES[:2] * 2:
                assert (await query_dns(run, name, query_name, wait_s=AT_ONCE_S)).rcode == dns.SERVFAIL
        for node in run.cluster.servers:
            if not node.running:
                node.start()
        await run.cluster.ready(60)
        await run.alive()
        assert [await resolve_addresses(run, name) for name in (left.name, "client1")] == [[7], [7]]

    run_example(scenario, ports={"dns": DNS_PORT}, dns_config=config)


@pytest.mark.gate
def test_consistent_query_waits_for_election():
    async def scenario(run):
        await register(run, run.cluster.leader.name, 7)
        left = run.follower()
        run.cluster.leader.kill()
        for _ in range(40):
            assert await resolve_addresses(run, left.name) == [7]
            await asyncio.sleep(0.02)

    run_example(scenario, ports={"dns": DNS_PORT}, dns_config={"allow_stale": False})


@pytest.mark.heavy
@pytest.mark.parametrize("who", ["a follower", "a replacement", "all"])
def test_log_replay_causes_no_nxdomain(who):
    async def scenario(run):
        for number in range(150):  # more than one message of raft holds
            await run.put("server1", "key", str(number))
        await register(run, run.cluster.leader.name, 7)
        await run.equal("server1", "server2", "server3")
        queried_server = run.follower()
        restarted_servers = run.cluster.servers if who == "all" else [queried_server]
        for node in restarted_servers:
            node.kill()
        if who == "a replacement":
            run.replace(queried_server)
        for node in restarted_servers:
            node.start()
        await run.cluster.until("it runs", lambda: queried_server.running, 10)
        async with asyncio.timeout(60):
            while queried_server.server.catalog_age_s() is None:
                await asyncio.sleep(0.001)
        assert queried_server.server.rows._store.tables.nodes.get(b"ext") is not None
        assert await resolve_addresses(run, queried_server.name) == [7]

    run_example(scenario, ports={"dns": DNS_PORT})
