"""Bursts of large writes stay within the memory of a server that has 256 MiB."""

import asyncio

import pytest

from pyconsul_agent.app import compose
from pyconsul_agent.env import memory
from pyconsul_agent.runtime.raft.memory_storage import MemoryRaftStorage
from tests.support.acl_cluster import simulate

MIB = 2**20
HALF_MIB_VALUE = b"x" * (MIB // 2 - 1024)


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(compose, "read_memory_limit", lambda read: 256 * MIB)


def test_follower_with_a_slow_disk_catches_up_in_small_batches(monkeypatch):
    batch_sizes = []
    commit = MemoryRaftStorage.commit

    async def commit_slowly(storage, *, entries=(), **changes):
        batch_sizes.append(sum(len(entry.data or b"") for entry in entries))
        await asyncio.sleep(0.3)
        await commit(storage, entries=entries, **changes)

    async def scenario(site):
        leader = await site.server()
        await site.agent("second", server=True, retry_join=[leader.node.ip])
        follower = await site.agent("third", server=True, retry_join=[leader.node.ip])
        await asyncio.sleep(30)
        follower.node.kill()
        for _ in range(40):
            await leader.ok("PUT /v1/kv/large", HALF_MIB_VALUE)
        monkeypatch.setattr(MemoryRaftStorage, "commit", commit_slowly)
        follower.node.start()
        await asyncio.sleep(30)

    simulate(scenario)
    assert sum(batch_sizes) > 40 * len(HALF_MIB_VALUE)
    assert max(batch_sizes) <= 5 * MIB


def test_server_returns_free_memory_as_writes_add_up(monkeypatch):
    releases = []
    monkeypatch.setattr(memory, "release_freed_memory", lambda: releases.append(None))

    async def scenario(site):
        server = await site.server()
        counts = []
        for _ in range(4):
            for _ in range(10):
                await server.ok("PUT /v1/kv/large", HALF_MIB_VALUE)
            counts.append(len(releases))
        return counts

    assert simulate(scenario) == [0, 1, 1, 2]
