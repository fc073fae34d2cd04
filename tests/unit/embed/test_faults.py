"""Faults on demand, and the trace of requests."""

import asyncio
import time

import pytest

from pyconsul_agent import Agent, Cluster, Consul, ConsulError, sync
from pyconsul_agent.embed.faults import Faults, Machine
from pyconsul_agent.env.real import real_env
from tests.support.certificates import ServerFiles


async def health(agent, node):
    return [check["Status"] for check in (await agent.send("GET", f"/v1/health/node/{node.name}")).json()]


async def stale(agent, key):
    return (await agent.send("GET", f"/v1/kv/{key}?stale&raw")).body


@pytest.mark.heavy
@pytest.mark.parametrize("tls", [False, True])
async def test_majority_continues_and_minority_catches_up(tls, tmp_path):
    files = ServerFiles(tmp_path)
    keys = {"ca_file": files.ca, "cert_file": files.certificate, "key_file": files.key, "verify_outgoing": True}
    async with Cluster(servers=3, clients=1, **(keys if tls else {})) as cluster:
        old, (client,) = await cluster.until_leader(), cluster.clients
        await old.kv.put("a", "1")
        await cluster.partition(old)
        new = await cluster.until_leader()
        assert new is not old
        await client.kv.put("a", "2")
        await cluster.advance("30s")
        assert not old.is_leader
        assert await stale(old, "a") == b"1"
        assert await health(new, old) == ["critical"]
        await cluster.heal()
        await cluster.until_leader()
        assert await health(new, old) == ["passing"]
        assert await old.kv.get("a") == "2"


@pytest.mark.gate
def test_last_server_is_the_first_leader(consul_cluster):
    assert consul_cluster.leader is consul_cluster.servers[-1]


@pytest.mark.gate
def test_no_leader_without_majority(consul_cluster):
    for server in consul_cluster.servers[:2]:
        consul_cluster.partition(server)
    with pytest.raises(ConsulError, match="no leader within 60 s"):
        consul_cluster.until_leader()


@pytest.mark.gate
def test_cluster_keeps_data_after_all_servers_restart(consul_cluster):
    consul_cluster.until_leader().kv.put("a", "1")
    for server in consul_cluster.servers:
        server.kill()
    for server in consul_cluster.servers:
        server.restart()
    assert consul_cluster.until_leader().kv.get("a") == "1"


@pytest.mark.consul_cluster(servers=1, clients=1)
def test_slow_link_delays_calls_and_drops_datagrams(consul_cluster):
    server, client = consul_cluster.agents
    consul_cluster.slow_link(server, client, "100ms", loss=1)
    started_at = time.monotonic()
    assert client.kv.put("a", "1")
    assert time.monotonic() - started_at >= 0.1
    consul_cluster.advance("5s")
    assert any("other probes failed" in line for line in client.log)


async def test_slow_down_and_hang_delay_requests(consul):
    async with Consul(consul.url) as client:
        await consul.slow_down("100ms")
        started_at = time.monotonic()
        await client.kv.put("a", "1")
        assert time.monotonic() - started_at >= 0.1
        await consul.hang()
        writing = asyncio.create_task(client.kv.put("a", "2"))
        assert not (await asyncio.wait([writing], timeout=0.2))[0]
        assert await consul.kv.get("a") == "1"
        await consul.heal()
        assert await writing
        assert await consul.kv.get("a") == "2"
        await consul.hang()  # its end must not wait for the link


@pytest.mark.parametrize("on_disk", [False, True])
async def test_full_disk_stops_server_without_data_loss(on_disk, tmp_path):
    async with Agent(data_dir=tmp_path if on_disk else "") as consul:
        await consul.kv.put("a", "1")
        await consul.fill_disk()
        with pytest.raises(ConsulError):
            await consul.kv.put("a", "2")
        with pytest.raises(ConsulError, match="disk is full"):
            await consul.restart()
        await consul.heal()
        await consul.restart()
        assert await consul.kv.get("a") == "1"


def test_error_lists_injected_faults_and_seed():
    with pytest.raises(KeyError) as exc_info, sync.Agent(seed=7) as consul:
        consul.hang()
        consul.kill()
        raise KeyError
    assert exc_info.value.__notes__ == ["Consul ran with seed=7; faults: hang server-1; kill server-1"]


def test_randomness_depends_on_seed_and_agent_name():
    def drawn(name, seed):
        return Machine(name, Faults(seed)).env(real_env()).random.random()

    assert drawn("a", 1) == drawn("a", 1)
    assert len({drawn("a", 1), drawn("a", 2), drawn("b", 1)}) == 3


@pytest.mark.consul_cluster(servers=1, clients=1)
def test_invalid_fault_is_rejected(consul_cluster, consul):
    server, client = consul_cluster.agents
    for text, call in {
        "both sides": lambda: consul_cluster.partition(server, client),
        "not one of cluster.agents: 'server-1'": lambda: consul_cluster.partition("server-1"),
        "not one of cluster.agents": lambda: consul_cluster.partition(consul),
        "two different agents": lambda: consul_cluster.slow_link(server, server, 1),
        "from 0 to 1: 5": lambda: consul_cluster.slow_link(server, client, 1, loss=5),
        "finite": lambda: server.slow_down(float("nan")),
        "client-1 is not a server": client.fill_disk,
    }.items():
        with pytest.raises((ValueError, ConsulError), match=text):
            call()
    assert server.faults == []


async def test_requests_are_recorded_even_when_cached(consul):
    await consul.kv.put("not", "recorded")
    async with Consul(consul.url) as client:
        await client.kv.put("app/color", "blue", cas=0)
        for _ in range(6):
            entry = await client.kv.entry("app/color")
        await client.send("GET", "/v1/kv/none?token=secret")
        assert [str(request) for request in consul.requests] == [
            "PUT /v1/kv/app/color?cas=0 200", *["GET /v1/kv/app/color 200"] * 6, "GET /v1/kv/none?token=<hidden> 404",
        ]  # fmt: skip
        assert consul.requests[0].body == b"blue"
        blocking_query = asyncio.create_task(client.send("GET", f"/v1/kv/app/color?index={entry.index}"))
        async with asyncio.timeout(30):
            while len(consul.requests) < 9:
                await asyncio.sleep(0.01)
        assert consul.requests[-1].status is None
        await consul.kv.put("app/color", "red")
        await blocking_query
        assert consul.requests[-1].status == 200
