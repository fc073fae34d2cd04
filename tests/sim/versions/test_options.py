"""Configuration keys of later versions of Consul, on whole agents in virtual time."""

import asyncio

import pytest

from pyconsul_agent.config.options import Limits
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.wire import dns
from tests.sim.dns_support import DNS_PORT, query_dns
from tests.sim.single import send, with_agents


async def request_statuses(run, node, method, path, count=15):
    return [(await run.ask(node, method, path)).status for _ in range(count)]


@pytest.mark.gate
@pytest.mark.parametrize("node", ["server1", "client1"])
@pytest.mark.parametrize(
    ("rate", "limited", "free", "refusal"), [("read_rate", "GET", "PUT", 429), ("write_rate", "PUT", "GET", 503)]
)
def test_enforced_rate_limit_rejects_until_refill_or_reload(node, rate, limited, free, refusal):
    async def scenario(run):
        await run.put(node, "k", "v")
        await asyncio.sleep(15)
        assert await request_statuses(run, node, limited, "/v1/kv/k") == [200] * 10 + [refusal] * 5
        assert set(await request_statuses(run, node, free, "/v1/kv/k")) == {200}
        assert set(await request_statuses(run, node, "GET", "/v1/operator/raft/configuration")) == {200}
        await asyncio.sleep(1)
        assert await request_statuses(run, node, limited, "/v1/kv/k", 2) == [200, refusal]
        server = run.nodes["server1"].agent
        apply_options = await server._prepare_reload(replace(server.options, limits=Limits()))
        apply_options()
        assert set(await request_statuses(run, node, limited, "/v1/kv/k")) == {200}

    with_agents(scenario, disable_coordinates=True, limits={"request_limits": {"mode": "enforcing", rate: 1}})


def test_permissive_rate_limit_only_counts():
    async def scenario(run):
        await asyncio.sleep(15)
        assert set(await request_statuses(run, "server1", "PUT", "/v1/kv/k")) == {200}
        metrics = await run.ask("server1", "GET", "/v1/agent/metrics?format=prometheus")
        assert b'consul_rpc_rate_limit_exceeded{limit_type="global/write",mode="permissive"} 5\n' in metrics.body

    limits = {"request_limits": {"mode": "permissive", "write_rate": 1}}
    with_agents(scenario, disable_coordinates=True, limits=limits, telemetry={"prometheus_retention_time": "1h"})


def test_rpc_client_timeout_exempts_blocking_queries():
    async def scenario(run):
        await run.put("client1", "k", "v")
        assert await run.get("client1", "k", "&index=999&wait=5s") == "v"
        run.nodes["server1"].process.pause()
        answer = await run.ask("client1", "GET", "/v1/kv/k", timeout_s=1.5)
        assert (answer.status, answer.body) == (500, b"rpc error making call: i/o timeout")

    with_agents(scenario, limits={"rpc_client_timeout": "1s"})


@pytest.mark.parametrize(
    ("key", "sent"),
    [
        ("idle_timeout", b""),
        ("read_header_timeout", b"GET / HTTP/1.1\r\n"),
        ("read_timeout", b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nv"),
    ],
)
def test_idle_http_client_times_out_as_configured(key, sent):
    async def scenario(run):
        async def silent():
            reader, writer = await open_stream(run.load._env.net, run.nodes["client1"].ip, 8500)
            started_at = run.world.loop.time()
            writer.write(sent)
            await reader.read(1)
            writer.close()
            return run.world.loop.time() - started_at

        assert 15 <= await run.load.process.call(silent) < 17

    with_agents(scenario, http_config={key: "15s"})


@pytest.mark.parametrize(("strategy", "asked"), [("sequential", {53}), ("random", {53, 54})])
def test_recursor_strategy_determines_query_order(strategy, asked):
    async def scenario(run):
        queried_ports, sockets = set(), {}

        async def listen():
            for port in (53, 54):

                def answer(data, peer, port=port):
                    queried_ports.add(port)
                    sockets[port].send(data[:2] + dns.QR.to_bytes(2, "big") + data[4:], peer)

                sockets[port] = await run.nodes["client1"].agent._env.net.datagrams(answer, "10.0.0.21", port)

        await run.nodes["client1"].process.call(listen)
        for _ in range(20):
            assert (await query_dns(run, "server1", "example.test.")).rcode == dns.NOERROR
        assert queried_ports == asked
        for socket in sockets.values():
            socket.close()

    recursors = ["10.0.0.21:53", "10.0.0.21:54"]
    with_agents(scenario, ports={"dns": DNS_PORT}, recursors=recursors, dns_config={"recursor_strategy": strategy})


@pytest.mark.parametrize(("flags", "status"), [({}, 400), ({"disable_kv_key_validation": True}, 200)])
def test_key_validation_follows_version_unless_configured(flags, status):
    async def scenario(run):
        for key in ("%20a", "a%20", "a/%252e%252e/b"):
            assert (await send(run, f"/v1/kv/{key}"))[0] == status, key
        assert (await send(run, "/v1/txn", [{"KV": {"Verb": "set", "Key": "a/../b"}}]))[0] == status
        assert (await send(run, "/v1/txn", [{"KV": {"Verb": "delete", "Key": "a/../b"}}]))[0] == 200
        await run.put("server1", "a..b/c%20d/", "v")

    with_agents(scenario, **flags)


def test_agent_validates_only_the_keys_that_it_stores():
    async def scenario(run):
        replies = [await send(run, "/v1/kv/a%20", method=method) for method in ("GET", "DELETE", "PUT")]
        assert [status for status, _ in replies] == [404, 200, 400]

    with_agents(scenario)


@pytest.mark.parametrize(("policy", "allowed"), [("", True), ("deny", False)])
def test_default_intention_policy_applies_without_match(policy, allowed):
    async def scenario(run):
        assert await run.json("client1", "/v1/connect/intentions/check?source=a&destination=b") == {"Allowed": allowed}

    with_agents(scenario, connect={"enabled": True}, default_intention_policy=policy)
