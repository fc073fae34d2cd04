"""A server leaves only if the others keep their quorum, also next to a dead voter that autopilot has kept."""

import asyncio
import json
from itertools import starmap
from unittest.mock import patch

import pytest

from pyconsul_agent.server.leader.autopilot import Autopilot
from pyconsul_agent.server.membership.sparing import LeaveCheck
from tests.sim.cluster_support import run_example

pytestmark = pytest.mark.gate

DEFAULT_TIMING = {"performance": {"raft_multiplier": 5}}


def peers(node):
    return sorted(server.address for server in node.raft.configuration()[0].servers)


async def kill_one(run, *, is_forgotten=False):
    """Kill a follower, wait until autopilot has had its turn, and return the leader, a living follower and the dead."""
    dead = run.follower()
    dead.kill()
    if is_forgotten:
        for node in run.nodes.values():
            node.kill()
        for node in run.nodes.values():
            if node is not dead:
                node.flags["retry_join"] = [server.ip for server in run.cluster.servers]
                node.start()
    await asyncio.sleep(60)
    leader = await run.cluster.ready()
    assert leader.statuses().get(dead.name) == (None if is_forgotten else "failed")
    assert len(peers(leader)) == len(run.cluster.servers)
    return leader, run.follower(), dead


async def leave(run, node):
    answer = await run.ask(node.name, "PUT", "/v1/agent/leave", timeout_s=30)
    return answer.status, answer.body.decode()


@pytest.mark.parametrize("is_forgotten", [False, True])
@pytest.mark.parametrize("by", ["http", "signal"])
@pytest.mark.parametrize("who", ["follower", "leader"])
def test_leave_next_to_a_dead_voter_keeps_the_cluster_writable(who, by, is_forgotten):
    async def scenario(run):
        leader, follower, _ = await kill_one(run, is_forgotten=is_forgotten)
        leaver, last = (leader, follower) if who == "leader" else (follower, leader)
        started_at = run.world.loop.time()
        assert await leaver.leave() if by == "signal" else await leave(run, leaver) == (200, "")
        assert run.world.loop.time() - started_at < 10  # the patience of `docker stop`
        await asyncio.sleep(10)
        assert peers(last) == [f"{last.ip}:8300"]
        await run.put("client1", "color", "blue")

    run_example(scenario, **DEFAULT_TIMING)


@pytest.mark.parametrize(
    ("autopilot", "setting"), [({"min_quorum": 3}, "min_quorum"), ({"cleanup_dead_servers": False}, "cleanup_dead")]
)
def test_leave_is_refused_if_autopilot_must_keep_the_dead_voter_and_the_advice_works(autopilot, setting):
    async def scenario(run):
        leader, follower, dead = await kill_one(run)
        status, text = await leave(run, follower)
        assert status == 500
        assert f"do not respond: {dead.name}. Autopilot's {setting}" in text
        assert f"remove-peer -address={dead.ip}:8300" in text
        await asyncio.sleep(30)
        assert (len(peers(leader)), leader.statuses()[follower.name]) == (3, "alive")
        await run.put(follower.name, "color", "blue")
        await run.offer(follower.name, "web", 80)
        await run.cluster.until("its services are synced", lambda: "web" in services_of(leader), 10)

        assert (await run.ask(leader.name, "DELETE", f"/v1/operator/raft/peer?address={dead.ip}:8300")).status == 200
        assert await leave(run, follower) == (200, "")
        await run.put("client1", "color", "green")

    run_example(scenario, autopilot=autopilot)


def services_of(node):
    return {row.service.service for row in node.server.core.store.tables.services.scan()}


def test_min_quorum_that_allows_the_dead_voters_removal_allows_the_leave():
    async def scenario(run):
        _, follower, _ = await kill_one(run)
        assert await leave(run, follower) == (200, "")
        await run.put("client1", "color", "blue")

    run_example(scenario, autopilot={"min_quorum": 2})


@pytest.mark.parametrize("by", ["http", "signal"])
def test_server_without_a_quorum_keeps_its_vote(by):
    async def scenario(run):
        last, *others = run.cluster.servers
        for node in others:
            node.kill()
        await asyncio.sleep(30)
        if by == "http":
            status, text = await leave(run, last)
            assert status == 500 and "server2, server3" in text and "Start them" in text
            assert "If this server is cut off" in text and "no quorum" not in text, "it cannot know that"
        else:
            assert not await last.leave()
            assert not last.process.running
            last.start()
        others[0].start()
        await run.cluster.ready()
        await run.put(last.name, "color", "blue")

    run_example(scenario)


@pytest.mark.parametrize("delay_s", [0.0, 0.5, 2.0, 5.0])
def test_leave_right_after_a_crash_succeeds_or_is_refused(delay_s):
    async def scenario(run):
        run.follower().kill()
        await asyncio.sleep(delay_s)
        leaver = next(node for node in run.cluster.servers if node.running)
        status, _ = await leave(run, leaver)
        await asyncio.sleep(20)
        assert leaver.running == (status != 200)
        await run.put("client1", "color", "blue")

    run_example(scenario, **DEFAULT_TIMING)


@pytest.mark.parametrize(("count", "gap_s"), [(3, 0.0), (3, 0.01), (3, 1.0), (5, 0.0), (5, 0.02)])
def test_all_but_one_server_leave_together(count, gap_s):
    async def scenario(run):
        await asyncio.sleep(15)
        *leavers, last = run.cluster.servers

        async def leave_in_turn(number, node):
            await asyncio.sleep(number * gap_s)
            return await node.leave()

        assert all(await asyncio.gather(*starmap(leave_in_turn, enumerate(leavers))))
        await asyncio.sleep(10)
        await run.put("client1", "color", "blue")
        assert await last.leave()

    run_example(scenario, servers=count)


def test_leader_removes_the_dead_voter_for_a_server_that_leaves_without_asking():
    async def scenario(run):
        leader, follower, _ = await kill_one(run)
        with patch.object(LeaveCheck, "run"):
            assert await follower.leave()
        assert peers(leader) == [f"{leader.ip}:8300"]
        await run.put("client1", "color", "blue")

    run_example(scenario)


def test_leave_is_refused_if_the_leader_does_not_remove_the_dead_voter():
    async def scenario(run):
        _, follower, dead = await kill_one(run)
        with patch.object(Autopilot, "_make_dispensable"):
            status, text = await leave(run, follower)
        assert status == 500 and f"remove-peer -address={dead.ip}:8300" in text
        await run.put("client1", "color", "blue")

    run_example(scenario)


def test_advice_for_a_forgotten_voter_names_its_address_and_works():
    async def scenario(run):
        leader, _, dead = await kill_one(run, is_forgotten=True)
        findings = (await run.json(leader.name, "/v1/status/diagnosis"))["Findings"]
        (finding,) = (finding for finding in findings if finding["Kind"] == "server-silent")
        assert f"Raft still lists it as {dead.ip}:8300" in finding["Summary"]
        assert "remove-peer -address" in finding["Action"]
        assert (await run.ask(leader.name, "DELETE", f"/v1/operator/raft/peer?address={dead.ip}:8300")).status == 200
        await asyncio.sleep(30)
        assert "server-silent" not in json.dumps(await run.json(leader.name, "/v1/status/diagnosis"))

    run_example(scenario)
