"""A restore starts only while its sender waits, and only if its backup and a quorum's disks allow it."""

import asyncio
import random
from unittest.mock import patch

import pytest

from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.sim.http_client import NoAnswer
from tests.sim.cluster_support import run_example
from tests.sim.operator_run import Share

pytestmark = pytest.mark.gate


@pytest.fixture
def share():
    share = Share()
    with share.mounted():
        yield share


def agent_name(run, role):
    return {"leader": run.cluster.leader.name, "follower": run.follower().name, "client": "client1"}[role]


async def save_monday(run):
    await run.put("client1", "orders", "monday")
    archive = (await run.ask("client1", "GET", "/v1/snapshot")).body
    await run.put("client1", "orders", "tuesday")
    return archive


async def restore(run, node, archive, query="", timeout_s=300):
    answer = await run.ask(node, "PUT", f"/v1/snapshot{query}", archive, timeout_s)
    return answer.status, answer.body.decode()


@pytest.mark.parametrize("role", ["leader", "follower", "client"])
def test_restore_that_was_given_up_never_starts_and_blocks_no_other(role, share):
    async def scenario(run):
        archive, node = await save_monday(run), agent_name(run, role)
        share.delay_s = 1e9
        with pytest.raises(NoAnswer):
            await restore(run, node, archive, timeout_s=3)
        await run.put("client1", "orders", "friday")
        await asyncio.sleep(1)
        share.delay_s = 0
        await asyncio.sleep(30)
        assert await run.get("client1", "orders") == "friday"

        share.delay_s = 1e9
        with pytest.raises(NoAnswer):
            await restore(run, node, archive, timeout_s=3)
        await asyncio.sleep(1)
        assert await restore(run, node, archive, "?skip-backup") == (200, "")
        assert await run.get("client1", "orders") == "monday"

    run_example(scenario)


def test_hung_share_refuses_a_restore_soon_and_a_slow_one_does_not(share):
    async def scenario(run):
        archive = await save_monday(run)
        share.delay_s = 1e9
        started_at = run.world.loop.time()
        status, text = await restore(run, "client1", archive)
        assert status == 500 and "does not respond" in text and "-skip-backup" in text
        assert run.world.loop.time() - started_at < 17
        assert await run.get("client1", "orders") == "tuesday"

        share.delay_s = 12
        started_at = run.world.loop.time()
        assert await restore(run, "client1", archive) == (200, "")
        assert run.world.loop.time() - started_at > 45
        assert await run.get("client1", "orders") == "monday"

    run_example(scenario)


@pytest.mark.parametrize("role", ["leader", "client"])
def test_restore_that_has_begun_finishes_with_the_leaders_duties(role):
    original = RaftNode.restore

    async def slow_restore(*arguments):
        await original(*arguments)
        await asyncio.sleep(3)

    async def scenario(run):
        session = await run.session("client1", TTL="10s")
        archive = await save_monday(run)
        await run.ask("client1", "PUT", f"/v1/session/destroy/{session}")
        with patch.object(RaftNode, "restore", slow_restore), pytest.raises(NoAnswer):
            await restore(run, agent_name(run, role), archive, timeout_s=2)
        await asyncio.sleep(5)
        assert await run.get("client1", "orders") == "monday"
        assert len(await run.json("client1", "/v1/session/list")) == 1
        changes = await run.json("client1", "/v1/changes?kind=restore")
        assert [row["Action"] for row in changes["Changes"]] == ["restore"]
        await asyncio.sleep(30)
        assert await run.json("client1", "/v1/session/list") == []

    run_example(scenario)


@pytest.mark.parametrize(
    ("followers", "is_refused"),
    [
        (("full", "full"), True),
        (("full", "dead"), True),
        (("full", "roomy"), False),
        (("roomy", "dead"), False),
        (("freed", "freed"), False),
        (("unmeasured", "unmeasured"), False),
    ],
)
def test_restore_is_refused_only_if_no_quorum_has_room(followers, is_refused):
    async def scenario(run):
        value = random.Random(1).randbytes(200_000)
        await run.ask("client1", "PUT", "/v1/kv/large", value)
        archive, leader = await save_monday(run), run.cluster.leader
        nodes = dict(zip((node for node in run.cluster.servers if node is not leader), followers, strict=True))
        for node, condition in nodes.items():
            if condition == "dead":
                node.kill()
            else:
                node.host.disk.free_bytes = (2 * len(value)) + (50_000 if condition == "roomy" else -50_000)
        await asyncio.sleep(20)
        for node, condition in nodes.items():
            if condition == "freed":
                node.host.disk.free_bytes = 1 << 30
            elif condition == "unmeasured":  # its measuring thread hangs
                node.server._quota._worker = lambda job: asyncio.Event().wait()
        if "unmeasured" in followers:
            await asyncio.sleep(5)
        status, text = await restore(run, leader.name, archive)
        assert status == (500 if is_refused else 200)
        assert ("nothing was restored" in text and f"{next(iter(nodes)).name} has 0.3 MiB" in text) == is_refused
        assert await run.get(leader.name, "orders") == ("tuesday" if is_refused else "monday")

    run_example(scenario)
