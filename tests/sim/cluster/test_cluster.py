"""The example cluster, whole agents in virtual time: its walk, its disasters, and a few random ones."""

import asyncio
import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from pyconsul_agent.errors import NetError
from pyconsul_agent.sim.cluster import HTTP_PORT, Cluster
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.http_client import NoAnswer, request
from pyconsul_agent.sim.run import PROFILES, run_seed
from pyconsul_agent.sim.world import World
from tests.sim.cluster_support import FAST, another_leader, run_example

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.gate
def test_example_cluster_walkthrough_passes():
    async def walk(run):
        leader = run.cluster.leader
        assert leader is not None
        voters = await run.json("client1", "/v1/status/peers")
        assert sorted(voters) == ["10.0.0.11:8300", "10.0.0.12:8300", "10.0.0.13:8300"]
        await run.put("client1", "example/key", "value")
        for name in run.nodes:
            assert await run.get(name, "example/key") == "value"
        first = run.nodes["server1"]
        await first.leave()
        assert first.exit_codes == [0]
        await run.cluster.until(
            "server1 left",
            lambda: all(run.nodes[name].statuses()["server1"] == "left" for name in ("server2", "server3", "client1")),
            10,
        )
        second = await run.cluster.ready(20)
        assert second.name in ("server2", "server3")
        assert await run.get("client1", "example/key") == "value"
        await run.put("client1", "example/key", "another")
        assert await run.get("server3", "example/key", "&consistent") == "another"

        async def nodes():
            return {row["Node"] for row in await run.json("client1", "/v1/catalog/nodes")}

        deadline = run.world.loop.time() + 20
        while "server1" in await nodes():
            assert run.world.loop.time() < deadline, "server1 is still in the catalog"
            await asyncio.sleep(0.5)
        assert await nodes() == {"server2", "server3", "client1"}
        assert len(await run.json("client1", "/v1/status/peers")) == 2
        await run.equal("server2", "server3")

    run_example(walk)


@pytest.mark.gate
def test_leader_crash_loses_no_acknowledged_write():
    async def scenario(run):
        old = await run.cluster.ready()
        for number in range(20):
            await run.put("client1", f"k/{number}", str(number))
        old.kill()
        killed_at = run.world.loop.time()
        new = await run.cluster.ready(20)
        assert new is not old
        assert run.world.loop.time() - killed_at < 2.0
        for number in range(20):
            assert await run.get("client1", f"k/{number}") == str(number)
        await run.put("client1", "after", "1")
        old.start()
        await run.alive(within_s=60)
        await run.equal()

    run_example(scenario, seed=2)


@pytest.mark.heavy
def test_partitioned_leader_stops_serving_default_reads():
    async def scenario(run):
        old = await run.cluster.ready()
        await run.put(old.name, "key", "before")
        run.cluster.isolate(old)
        new = await another_leader(run, old)
        await run.put(new.name, "key", "after")
        for query in ("", "&consistent"):
            try:
                answer = await run.ask(old.name, "GET", f"/v1/kv/key?raw{query}", timeout_s=20)
            except NoAnswer:
                continue
            assert answer.status == 500, "a stale value was served as current"
        assert await run.get(old.name, "key", "&stale") == "before"
        assert await run.get(new.name, "key") == "after"
        run.cluster.heal()
        await run.alive(within_s=90)
        assert await run.get(old.name, "key") == "after"
        await run.equal()

    run_example(scenario, seed=3)


@pytest.mark.gate
@pytest.mark.parametrize("power_loss", [False, True], ids=["kill", "power"])
def test_full_restart_keeps_all_data(power_loss):
    async def scenario(run):
        await run.put("client1", "key", "value")
        for node in run.cluster.servers:
            node.kill(power_loss=power_loss)
        await asyncio.sleep(3)
        for node in run.cluster.servers:
            node.start()
        await run.cluster.ready(30)
        await run.alive(within_s=60)
        assert await run.get("client1", "key") == "value"
        await run.put("client1", "key", "more")
        await run.equal()

    run_example(scenario, seed=4)


@pytest.mark.gate
def test_killed_client_is_marked_failed_and_recovers():
    async def scenario(run):
        run.nodes["client1"].kill()
        started_at = run.world.loop.time()
        await run.cluster.until("failed", lambda: run.nodes["server1"].statuses()["client1"] == "failed", 15)
        assert 1 < run.world.loop.time() - started_at < 15
        await run.cluster.until("the leader knows", lambda: run.cluster.leader.statuses()["client1"] == "failed", 2)
        await asyncio.sleep(0.1)  # the leader commits the check's new status
        health = await run.json("server2", "/v1/health/node/client1")
        assert [check["Status"] for check in health if check["CheckID"] == "serfHealth"] == ["critical"]
        run.nodes["client1"].start()
        await run.alive()

    run_example(scenario, seed=5)


@pytest.mark.gate
def test_date_header_uses_virtual_time():
    async def scenario(run):
        answer = await run.ask("server1", "GET", "/v1/status/leader")
        assert answer.headers["date"].startswith("Thu, 01 Jan 2026 00:16:")

    run_example(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(1, 9))
def test_random_cluster_keeps_invariants(seed):
    outcome = run_seed(seed, PROFILES["quick"])
    assert not outcome.failure, outcome.line()
    assert outcome.history.count("ok") > 20


@pytest.mark.heavy
@pytest.mark.parametrize(
    "seed",
    [
        9004,  # no entries for a server whose connections broke
        40799,  # a session renewed while its end was on its way to the log
    ],
)
def test_regression_seeds_pass(seed):
    outcome = run_seed(seed, PROFILES["default"])
    assert not outcome.failure, outcome.line()


@pytest.mark.heavy
def test_seed_is_deterministic_across_processes():
    lines = set()
    for hash_seed in ("0", "77"):
        run = subprocess.run(
            [sys.executable, "-m", "pyconsul_agent.sim", "--seed", "3", "--profile", "quick"],
            cwd=ROOT, env={**os.environ, "PYTHONHASHSEED": hash_seed}, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert run.returncode == 0, run.stdout + run.stderr
        lines.add(run.stdout.splitlines()[-2].partition(" real=")[0])
    assert len(lines) == 1, lines
    assert run_seed(3, PROFILES["quick"]).line() in lines


@pytest.mark.heavy
def test_different_seeds_give_different_runs():
    assert run_seed(1, PROFILES["quick"]).digest != run_seed(2, PROFILES["quick"]).digest


@pytest.mark.gate
def test_agent_write_reaches_catalog_before_response():
    async def scenario(run):
        changes = [
            ("service/register", b'{"Name": "web", "Check": {"TTL": "1h"}}', ["critical"]),
            ("check/pass/service:web", b"", ["passing"]),
            ("service/maintenance/web?enable=true", b"", ["critical", "passing"]),
            ("check/deregister/service:web", b"", ["critical"]),
            ("service/deregister/web", b"", []),
        ]
        for node in run.nodes:
            for path, body, statuses in changes:
                assert (await run.ask(node, "PUT", f"/v1/agent/{path}", body)).status == 200
                checks = await run.json(run.cluster.leader.name, "/v1/health/checks/web")
                assert [check["Status"] for check in checks] == statuses, (node, path)

    run_example(scenario)


@pytest.mark.gate
def test_session_can_be_created_as_soon_as_writes_succeed():
    """In the first moment too, when the leader has yet to come to the node's registration."""

    async def scenario(world):
        cluster = Cluster(world)
        cluster.add("alone", "10.0.0.1", server=True, bootstrap=True, **FAST)
        env, address = make_env(world, world.host("10.0.0.9")), ("10.0.0.1", HTTP_PORT)

        async def put(path, body):
            with contextlib.suppress(NoAnswer, NetError):
                return await request(env.net, address, "PUT", path, body)

        cluster.start()
        while (write_reply := await put("/v1/kv/a", b"1")) is None or write_reply.status != 200:
            await asyncio.sleep(0.001)
        session_reply = await put("/v1/session/create", b"{}")
        assert session_reply.status == 200, session_reply
        await cluster.stop()

    for seed in range(5):
        with World(seed) as world:
            world.run(scenario(world))


@pytest.mark.heavy
def test_server_rejoins_after_power_loss_without_join_addresses():
    async def scenario(run):
        first = run.nodes["server1"]
        await asyncio.sleep(1)
        first.kill(power_loss=True)
        await asyncio.sleep(15)  # the others declare it failed meanwhile
        first.start()
        await run.alive(within_s=90)

    for seed in range(6, 10):
        run_example(scenario, seed=seed)


@pytest.mark.heavy
def test_server_rejoins_after_seeing_all_members_fail():
    async def scenario(run):
        first = run.nodes["server1"]
        run.cluster.isolate(first)
        await run.cluster.until("alone", lambda: set(first.statuses().values()) == {"alive", "failed"}, 30)
        await run.cluster.until("all failed", lambda: list(first.statuses().values()).count("failed") == 3, 30)
        await asyncio.sleep(2)
        await first.stop()
        run.world.network.heal()
        await asyncio.sleep(20)
        first.start()
        await run.alive(within_s=90)

    run_example(scenario, seed=10)


@pytest.mark.heavy
def test_suspicion_is_logged_with_its_pool(monkeypatch):
    async def scenario(run):
        lines = []
        monkeypatch.setattr(run.cluster, "log", lambda node, text: lines.append(text))
        run.cluster.isolate(run.nodes["server3"])
        await asyncio.sleep(20)
        run.cluster.heal()
        assert "memberlist.wan: memberlist: Suspect server3.dc1 has" in "".join(lines)
        assert "memberlist.lan: memberlist: Suspect server3 has" in "".join(lines)

    run_example(scenario)
