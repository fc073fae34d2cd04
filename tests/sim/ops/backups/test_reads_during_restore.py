"""Stale reads and DNS go on during a restore, and never show a state that may still be undone."""

import asyncio
import contextlib

import pytest

from pyconsul_agent.errors import StorageError
from pyconsul_agent.runtime.raft.incoming import SNAPSHOTS_MAX
from pyconsul_agent.runtime.raft.memory_storage import MemorySink
from pyconsul_agent.runtime.raft.peers import SNAPSHOT_TIMEOUT_MIN_S
from pyconsul_agent.sim.http_client import NoAnswer
from tests.sim.cluster_support import another_leader, run_example
from tests.sim.dns_support import DNS_PORT, resolve_addresses

SAVED, CURRENT = "saved", "current"
ANSWER_S = 0.5


class Restore:
    """A cluster whose key differs from a snapshot's, with readers that note each change at each server."""

    def __init__(self, run, monkeypatch):
        self.run = run
        self.leader = run.cluster.leader
        self.followers = [node for node in run.cluster.servers if node is not self.leader]
        self.seen = {node.name: [CURRENT] for node in run.cluster.servers}
        self.watched = []
        self.slow_disks, self.full_disks = [], []
        self._readers = []
        finish = MemorySink.finish

        def is_among(sink, nodes):
            return any(sink._disk is node.host.disk.store["raft"] for node in nodes)

        async def finish_slowly(sink):
            while is_among(sink, self.slow_disks):
                await asyncio.sleep(0.01)
            if is_among(sink, self.full_disks):
                raise StorageError("raft snapshots: it is larger than half of the free disk space")
            return await finish(sink)

        monkeypatch.setattr(MemorySink, "finish", finish_slowly)

    async def begin(self):
        run, name = self.run, self.leader.name
        await run.offer(name, "web", 80)
        await run.registered(self.leader, "web")
        await run.put(name, "key", SAVED)
        archive = (await run.ask(name, "GET", "/v1/snapshot")).body
        await run.put(name, "key", CURRENT)
        await run.equal()
        for node in run.cluster.servers:
            self._readers += asyncio.ensure_future(self._poll(node)), asyncio.ensure_future(self._watch(node))
        await asyncio.sleep(0.1)
        self.request = asyncio.ensure_future(run.ask(name, "PUT", "/v1/snapshot", archive, 60.0))

    async def _poll(self, node):
        while True:
            with contextlib.suppress(NoAnswer):  # a test may kill the server
                answer = await self.run.ask(node.name, "GET", "/v1/kv/key?stale&raw")
                if answer.status != 500 and (value := answer.body.decode()) != self.seen[node.name][-1]:
                    self.seen[node.name].append(value)
            await asyncio.sleep(0.05)

    async def _watch(self, node):
        index = (await self.run.ask(node.name, "GET", "/v1/kv/key?stale")).headers["x-consul-index"]
        with contextlib.suppress(NoAnswer):
            answer = await self.run.ask(node.name, "GET", f"/v1/kv/key?stale&raw&index={index}", b"", 400.0)
            if answer.status != 500:
                self.watched.append(answer.body.decode())

    async def assert_answers(self, value):
        for name in self.run.nodes:
            async with asyncio.timeout(ANSWER_S):
                assert await self.run.get(name, "key", "&stale") == value
                assert await resolve_addresses(self.run, name) == [int(self.leader.ip.rpartition(".")[2])]

    async def end(self):
        """Return the key's lasting value."""
        await asyncio.gather(self.request, return_exceptions=True)
        await self.run.cluster.ready()
        await self.run.equal()
        await asyncio.sleep(1)
        for reader in self._readers:
            reader.cancel()
        errors = await asyncio.gather(*self._readers, return_exceptions=True)
        assert not [error for error in errors if isinstance(error, Exception)]
        return await self.run.get(self.run.cluster.leader.name, "key", "&consistent")


@pytest.mark.gate
def test_every_agent_answers_from_the_old_state_until_the_restore_is_committed(monkeypatch):
    async def scenario(run):
        restore = Restore(run, monkeypatch)
        restore.slow_disks = list(restore.followers)
        await restore.begin()
        await asyncio.sleep(3)
        assert not restore.leader.raft.settled
        await restore.assert_answers(CURRENT)
        assert restore.watched == []
        restore.slow_disks.clear()
        assert (await restore.request).status == 200
        assert await restore.end() == SAVED
        await restore.assert_answers(SAVED)
        assert list(restore.seen.values()) == [[CURRENT, SAVED]] * 3
        assert restore.watched == [SAVED] * 3

    run_example(scenario, ports={"dns": DNS_PORT})


@pytest.mark.gate
def test_a_restore_that_is_undone_is_never_seen(monkeypatch):
    async def scenario(run):
        restore = Restore(run, monkeypatch)
        restore.slow_disks = list(restore.followers)
        await restore.begin()
        await asyncio.sleep(1)
        generation = restore.leader.server.machine.store.generation
        run.world.network.partition([[restore.leader.host], [node.host for node in restore.followers]])
        await another_leader(run, restore.leader)
        restore.slow_disks.clear()
        run.world.network.heal()
        assert await restore.end() == CURRENT
        assert list(restore.seen.values()) == [[CURRENT]] * 3
        assert restore.watched == []
        assert restore.leader.server.machine.store.generation == generation

    run_example(scenario)


@pytest.mark.gate
def test_a_server_that_restarts_during_a_restore_does_not_answer_from_it(monkeypatch):
    async def scenario(run):
        restore = Restore(run, monkeypatch)
        restore.slow_disks = list(restore.followers)
        await restore.begin()
        await asyncio.sleep(1)
        restore.leader.kill()
        await another_leader(run, restore.leader)
        restore.slow_disks.clear()
        restore.leader.start()
        await run.alive()
        assert await restore.end() == CURRENT
        assert list(restore.seen.values()) == [[CURRENT]] * 3

    run_example(scenario)


@pytest.mark.gate
@pytest.mark.parametrize(("full_count", "status", "value"), [(1, 200, SAVED), (2, 500, CURRENT)])
def test_a_restore_that_no_quorum_can_store_is_undone(monkeypatch, full_count, status, value):
    async def scenario(run):
        restore = Restore(run, monkeypatch)
        restore.full_disks = restore.followers[:full_count]
        await restore.begin()
        async with asyncio.timeout(15):
            assert (await restore.request).status == status
            await run.put(restore.leader.name, "other", "written")
        restore.full_disks.clear()
        assert await restore.end() == value
        assert {values[-1] for values in restore.seen.values()} == {value}

    run_example(scenario)


@pytest.mark.gate
def test_a_restore_outlasts_disks_that_stall_until_its_transfers_pile_up(monkeypatch):
    async def scenario(run):
        restore = Restore(run, monkeypatch)
        restore.slow_disks = list(restore.followers)
        await restore.begin()
        await asyncio.sleep(SNAPSHOTS_MAX * SNAPSHOT_TIMEOUT_MIN_S + 5)
        restore.slow_disks.clear()
        assert (await restore.request).status == 200
        assert await restore.end() == SAVED

    run_example(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(1, 13))
def test_readers_see_only_committed_states_whenever_a_server_fails(monkeypatch, seed):
    async def scenario(run):
        draw = run.world.draw("fault")
        restore = Restore(run, monkeypatch)
        restore.slow_disks = restore.followers[: draw.randrange(2)]
        await restore.begin()
        await run.cluster.until("stored", lambda: not restore.leader.raft.settled or restore.request.done(), 5)
        await asyncio.sleep(draw.uniform(0, 0.01))
        victim = draw.choice([restore.leader, *run.cluster.servers])
        others = [node.host for node in run.cluster.servers if node is not victim]
        if is_killed := draw.random() < 0.5:
            victim.kill()
        else:
            run.world.network.partition([[victim.host], others])
        await asyncio.sleep(draw.choice([0.1, 5]))
        restore.slow_disks.clear()
        run.world.network.heal()
        if is_killed:
            victim.start()
        await run.alive()
        value = await restore.end()
        assert list(restore.seen.values()) == [[CURRENT, SAVED] if value == SAVED else [CURRENT]] * 3
        assert set(restore.watched) <= {value}

    run_example(scenario, seed)
