"""A client agent's requests when servers are silent or slow."""

import asyncio

import pytest

from conformance.differences.partitions import drop_calls
from conformance.dns.replies import packet
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.lock_deadlines import LockDeadlines
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.wire import dns
from tests.sim.cluster_support import run_example

pytestmark = pytest.mark.gate


def preferred_server(run):
    return run.nodes[run.nodes["client1"].agent.delegate.servers_to_call()[0].name]


async def start_wait(run, node, mode):
    await run.put(node, "lock", "held")
    await run.equal()
    index = (await run.ask(node, "GET", "/v1/kv/lock")).headers["x-consul-index"]
    wait = asyncio.create_task(run.ask(node, "GET", f"/v1/kv/lock?raw&{mode}&index={index}", timeout_s=200))
    await asyncio.sleep(1)
    return wait


@pytest.mark.parametrize("path", ["/v1/catalog/nodes?stale", "/v1/health/service/consul?cached", "/v1/snapshot?stale"])
def test_request_moves_on_from_a_silent_address(path):
    async def scenario(run):
        await asyncio.sleep(15)
        server = preferred_server(run)
        server.kill()
        await asyncio.sleep(0.01)
        run.world.power_off(server.host)
        assert (await run.ask("client1", "GET", path, timeout_s=1)).status == 200

    run_example(scenario)


def test_server_that_announced_its_stop_is_tried_last():
    async def scenario(run):
        await asyncio.sleep(15)
        server = preferred_server(run)
        await server.stop()
        await asyncio.sleep(0.01)
        assert run.nodes["client1"].agent.delegate.servers_to_call()[-1].name == server.name

    run_example(scenario)


def test_dns_over_tcp_moves_on_from_a_server_that_lost_power():
    async def scenario(run):
        await asyncio.sleep(15)
        preferred_server(run).kill(power_loss=True)
        net = make_env(run.world, run.world.host("10.0.0.201")).net
        reader, writer = await open_stream(net, run.nodes["client1"].ip, 8600, timeout_s=1)
        question = packet({"name": "consul.service.consul.", "type": "A"})
        writer.write(len(question).to_bytes(2) + question)
        async with asyncio.timeout(2.5):
            length = int.from_bytes(await reader.readexactly(2))
        assert dns.parse_message(await reader.readexactly(length)).answers
        writer.close()

    run_example(scenario, ports={"dns": 8600})


@pytest.mark.parametrize("node", ["client1", "server1", "server2"])
def test_wait_outlasts_a_short_partition_of_the_servers(node):
    async def scenario(run):
        wait = await start_wait(run, node, "consistent")
        run.world.network.partition([[server.host] for server in run.cluster.servers])
        await run.cluster.until("no leader", lambda: run.cluster.leader is None, 10)
        await asyncio.sleep(0.5)
        run.cluster.heal()
        await asyncio.sleep(20)
        await run.put(node, "lock", "free")
        assert (await wait).body == b"free"

    run_example(scenario)


def test_stale_wait_goes_on_at_a_leader_that_is_cut_off():
    async def scenario(run):
        leader = run.cluster.leader
        wait = await start_wait(run, leader.name, "stale&wait=30s")
        run.cluster.isolate(leader)
        await asyncio.sleep(25)
        assert not wait.done()
        assert (await wait).body == b"held"

    run_example(scenario)


def test_wait_at_a_follower_moves_from_a_dead_connection_to_a_new_one():
    async def scenario(run):
        follower, leader = run.follower(), run.cluster.leader
        await run.put(leader.name, "lock", "held")
        index = (await run.ask(follower.name, "GET", "/v1/kv/lock")).headers["x-consul-index"]
        path = f"/v1/kv/lock?raw&consistent&index={index}"
        wait = asyncio.create_task(run.ask(follower.name, "GET", path, timeout_s=15))
        await asyncio.sleep(1)
        run.world.network.stall_connections(follower.host, leader.host, 8300)
        await run.put(leader.name, "lock", "lost")
        assert (await wait).body == b"lost"
        run.cluster.heal()

    run_example(scenario)


@pytest.mark.parametrize("outage_s", [2, 10, 15])
@pytest.mark.parametrize("role", ["client", "follower"])
def test_holder_learns_in_time_if_a_router_returns_without_its_connections(role, outage_s):
    async def scenario(run):
        await asyncio.sleep(15)
        name = "client1" if role == "client" else run.follower().name
        servers = [server.name for server in run.cluster.servers if server.name != name]
        wait = await start_wait(run, name, "consistent")
        for server in servers:
            drop_calls(run.cluster, name, server)
        async with asyncio.timeout(LockDeadlines().holder_stops_s):
            await run.put(run.cluster.leader.name, "lock", "lost")
            await asyncio.sleep(outage_s)
            run.cluster.heal()
            for server in servers:
                run.world.network.stall_connections(name, server, 8300)
            response = await wait
        assert response.body == b"lost" or (outage_s > 2 and response.status == 500)
        run.cluster.heal()

    run_example(scenario, performance={})


def test_subscription_moves_within_40_seconds_if_only_its_connection_is_forgotten():
    async def scenario(run):
        await asyncio.sleep(15)
        path = "/v1/health/service/web?stale"
        index = (await run.ask("client1", "GET", f"{path}&index=1")).headers["x-consul-index"]
        node = run.nodes["client1"].agent.delegate
        for server in node.servers_to_call():
            run.world.network.stall_connections("client1", server.name, 8300)
            node._pool.forget(server)  # so the probes use a new connection, and notice nothing
        await run.offer("server1", "web", 80)
        assert b'"web"' in (await run.ask("client1", "GET", f"{path}&index={index}", timeout_s=41)).body
        run.cluster.heal()

    run_example(scenario)
