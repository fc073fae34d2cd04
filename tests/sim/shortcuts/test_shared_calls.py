"""Sharing on the general path: equal blocking queries wait on one call, consistent reads of a turn share a proof."""

import asyncio
from unittest.mock import patch

import pytest

from pyconsul_agent.raft.core import Raft
from tests.support.example_cluster import example

AGENTS = pytest.mark.parametrize("place", ["follower", "client before leader", "client before follower"])


async def start_watchers(site, node, path, count):
    lines = [await site.line(node) for _ in range(count)]
    for line in lines:
        line.send(path)
        await asyncio.sleep(0.01)
    return lines


async def path_that_blocks(site, extra_query=""):
    return f"/v1/kv/a?index={(await site.api.ask('GET /v1/kv/a')).headers['x-consul-index']}{extra_query}"


def asleep(site):
    return len(site.leader.server._core.store.watchers)


@pytest.mark.heavy_variants
@AGENTS
def test_identical_watchers_share_rpc_even_after_first_leaves(place):
    async def scenario(site):
        before = asleep(site)
        first, *lines = await start_watchers(site, site.place(place), await path_that_blocks(site, "&raw"), 100)
        assert asleep(site) == before + 1
        first.writer.close()
        await asyncio.sleep(2)
        answers = asyncio.gather(*(line.answer() for line in lines))
        await asyncio.sleep(2)
        assert not answers.done() and asleep(site) <= before + 2  # a follower holds on to a relayed call
        await site.api.ok("PUT /v1/kv/a", "2")
        assert {answer.body for answer in await answers} == {b"2"}

    example(scenario)


@pytest.mark.heavy
@AGENTS
def test_each_watcher_keeps_own_timeout(place):
    async def scenario(site):
        loop, node, path = asyncio.get_running_loop(), site.place(place), await path_that_blocks(site, "&wait=16s")

        async def waited(after_s):
            await asyncio.sleep(after_s)
            line, started_at = await site.line(node), loop.time()
            assert (await line.get(path)).status == 200
            return loop.time() - started_at

        for took_s in await asyncio.gather(*map(waited, (0, 0.1, 5, 15, 20))):
            assert 16 <= took_s < 17.2

    example(scenario)


@pytest.mark.gate
def test_late_watcher_gets_no_outdated_reply():
    async def scenario(site):
        client, path = site.place("client before leader"), await path_that_blocks(site, "&raw")
        first, second = await site.line(client), await site.line(client)
        first.send(path)
        await asyncio.sleep(1)
        (session,) = (
            candidate
            for server, candidate in client.agent.delegate._pool._sessions.items()
            if server.name == site.leader.name
        )
        held_bytes = []
        with patch.object(session.connection._reader, "tap", held_bytes.append):
            await site.api.ok("PUT /v1/kv/a", "2")
            await site.api.ok("PUT /v1/kv/a", "3")
            second.send(path)
            await asyncio.sleep(0.1)
        session.connection._on_bytes(b"".join(held_bytes))
        assert [(await line.answer()).body for line in (first, second)] == [b"2", b"3"]

    example(scenario)


@pytest.mark.gate
def test_concurrent_consistent_reads_share_verification():
    async def scenario(site):
        with patch.object(Raft, "verify", autospec=True, side_effect=Raft.verify) as proofs:
            await asyncio.gather(*(site.leader.server._raft.verify() for _ in range(20)))
            assert proofs.call_count == 1

    example(scenario)


@pytest.mark.gate
def test_killing_agent_ends_pending_requests():
    async def scenario(site):
        (line,) = await start_watchers(site, site.client, await path_that_blocks(site), 1)
        (job,) = (connection._job for connection in site.client.agent._http._connections)
        assert job.get_coro().cr_frame is not None
        site.client.kill()
        assert job.get_coro().cr_frame is None
        line.writer.close()

    example(scenario)
