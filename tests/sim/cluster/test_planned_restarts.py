"""The planned restart of an application's own agent: its requests, the grace, and the deadline."""

import asyncio
import json

import pytest

from pyconsul_agent.agent.services.persist import read_boot_id
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.env import make_env
from tests.sim.cluster_support import run_example

pytestmark = pytest.mark.gate


def agent_with(run, role):
    return {"client": run.nodes["client1"], "follower": run.follower(), "leader": run.cluster.leader}[role]


async def start(run, node):
    node.start()
    await run.cluster.until("its start", lambda: node.running, 10)


async def seconds_until_failed(run, node):
    started_at = run.world.loop.time()
    await run.cluster.until("its failure", lambda: run.cluster.leader.statuses()[node.name] != "alive", 30)
    return run.world.loop.time() - started_at


@pytest.mark.parametrize("role", ["client", "follower", "leader"])
def test_slow_restart_ends_waits_normally_and_keeps_sessions_and_ttl_checks(role):
    async def scenario(run):
        await asyncio.sleep(15)
        node = agent_with(run, role)
        service = json.dumps({"Name": "web", "Check": {"TTL": "5s"}}).encode()
        await run.ask(node.name, "PUT", "/v1/agent/service/register", service)
        await run.ask(node.name, "PUT", "/v1/agent/check/pass/service:web")
        await run.put(node.name, "lock", "held")
        await asyncio.sleep(0.5)
        session = await run.session(node.name, Checks=["serfHealth", "service:web"])
        waits = []
        for path in ("/v1/kv/lock?consistent", "/v1/health/service/web?passing", "/v1/catalog/service/web?cached"):
            first = await run.ask(node.name, "GET", path)
            wait = run.ask(node.name, "GET", f"{path}&index={first.headers['x-consul-index']}&wait=1m")
            waits.append((first.body, asyncio.create_task(wait)))
        await asyncio.sleep(1)
        await node.stop(for_restart=True)
        for body, wait in waits:
            assert ((await wait).status, (await wait).body) == (200, body)
        await asyncio.sleep(12)
        await start(run, node)
        assert await run.get(node.name, "lock") == "held"
        await asyncio.sleep(3)
        assert await run.json(node.name, f"/v1/session/info/{session}")

    run_example(scenario)


def test_grace_is_bounded_and_hidden():
    async def scenario(run):
        node = run.nodes["client1"]
        members = await run.json("server1", "/v1/agent/members")
        await node.stop(for_restart=True)
        assert await run.json("server1", "/v1/agent/members") == members
        assert 13 < await seconds_until_failed(run, node) < 15.5

    run_example(scenario)


def test_grace_ends_when_the_agent_has_rejoined():
    async def scenario(run):
        node = run.nodes["client1"]
        await node.stop(for_restart=True)
        await start(run, node)
        await asyncio.sleep(1)
        node.kill()
        assert await seconds_until_failed(run, node) < 7

    run_example(scenario)


def test_client_keeps_its_session_while_the_leader_restarts_too():
    async def scenario(run):
        await asyncio.sleep(15)
        client = run.nodes["client1"]
        session = await run.session(client.name)
        await client.stop(for_restart=True)
        await asyncio.sleep(3)
        for _ in range(3):
            leader = await run.cluster.ready()
            await leader.stop(for_restart=True)
            await start(run, leader)
            await asyncio.sleep(1)
        await start(run, client)
        assert await run.json(client.name, f"/v1/session/info/{session}")

    run_example(scenario)


@pytest.mark.parametrize("is_planned", [True, False])
def test_only_a_planned_restart_of_the_servers_gives_an_absent_client_the_grace(is_planned):
    async def scenario(run):
        await asyncio.sleep(15)
        session = await run.session("client1")
        signaled_at = run.world.loop.time()
        if is_planned:
            await asyncio.gather(*(node.stop(for_restart=True) for node in run.nodes.values()))
        else:
            for node in run.nodes.values():
                node.kill()
        await asyncio.gather(*(start(run, node) for name, node in run.nodes.items() if name != "client1"))
        await run.cluster.ready()
        ends_at = signaled_at + 15 if is_planned else run.world.loop.time()
        async with asyncio.timeout_at(ends_at + 1):
            while await run.json("server1", f"/v1/session/info/{session}"):
                await asyncio.sleep(0.1)
        assert run.world.loop.time() >= ends_at

    run_example(scenario)


@pytest.mark.parametrize("role", ["client", "follower", "leader"])
def test_cut_off_agent_fails_its_consistent_waits_in_a_restart(role):
    async def scenario(run):
        node = agent_with(run, role)
        wait = asyncio.create_task(run.ask(node.name, "GET", "/v1/kv/lock?consistent&index=1000"))
        await asyncio.sleep(1)
        run.cluster.isolate(node)
        stop = asyncio.create_task(node.stop(for_restart=True))
        async with asyncio.timeout(4.1):
            assert (await wait).status == 500
        await stop

    run_example(scenario)


def test_wait_after_a_slow_start_without_a_leader_fails_at_the_deadline():
    async def scenario(run):
        node = run.follower()
        async with asyncio.timeout(15.6):
            await node.stop(for_restart=True)
            run.cluster.isolate(node)
            await asyncio.sleep(12)
            await start(run, node)
            response = await run.ask(node.name, "GET", "/v1/kv/lock?consistent&index=1000")
        assert (response.status, response.body) == (500, b"No cluster leader")

    run_example(scenario)


def test_check_keeps_its_status_through_restarts_in_a_row():
    async def scenario(run):
        node = run.nodes["client1"]
        check = {"Name": "port", "TCP": f"{run.nodes['server1'].ip}:8500", "Interval": "10s"}
        await run.ask(node.name, "PUT", "/v1/agent/check/register", json.dumps(check).encode())
        await asyncio.sleep(11)
        session = await run.session(node.name, Checks=["port"])
        for _ in range(6):
            await node.stop(for_restart=True)
            await start(run, node)
        assert await run.json(node.name, f"/v1/session/info/{session}")

    run_example(scenario)


def test_restart_record_of_0_8_0_holds_requests_until_there_is_a_leader():
    async def scenario(run):
        node = run.nodes["client1"]
        await node.stop()
        env = make_env(run.world, node.host)
        record = {"Boot": read_boot_id(env.files), "Signaled": env.clock.boottime()}
        env.files.write_atomic(f"{DATA_DIR}/restart.json", json.dumps(record).encode())
        run.cluster.isolate(node)
        started_at = run.world.loop.time()
        await start(run, node)
        assert run.world.loop.time() - started_at >= 5

    run_example(scenario)
