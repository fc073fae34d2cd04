"""Reads that wait, in virtual time."""

import asyncio
import random
import weakref

import pytest

from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.server.leader.session_ttl import SessionExpiry, SessionTimers
from pyconsul_agent.server.leader.tombstones import TombstoneReaper, TombstoneTimer
from pyconsul_agent.server.reads.blocking import (
    POST_RESTORE_WINDOW_S,
    BlockingQueries,
    IndexThreshold,
    QueryTimeLimits,
    wait_s,
)
from pyconsul_agent.server.reads.consistency import Consistency, LeaderWait
from pyconsul_agent.state import kv, registration
from pyconsul_agent.state import session as sessions
from pyconsul_agent.state.rights import PermissionBasis
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.system import RESTORE_INDEX
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.structs.requests import IndexedDirEntries, KeyRequest, QueryOptions, RegisterRequest
from pyconsul_agent.structs.session import Session
from tests.unit.server.blocking_support import run


class Leadership:
    is_leader = True
    leader_address = "10.0.0.1:8300"
    last_contact_s = 0.0
    lease_valid = True
    error = None

    def __init__(self):
        self.verified = 0

    async def verify(self):
        self.verified += 1
        if self.error is not None:
            raise self.error


class Bench:
    def __init__(self, **options):
        self.store = Store()
        self.leadership = Leadership()
        self.blocking = BlockingQueries(
            self.store,
            Consistency(self.leadership, lambda: True, LeaderWait(random.Random(1))),
            random.Random(7),
            **options,
        )
        self.runs = 0

    def put(self, index, key=b"k", value=b"v"):
        with self.store.begin(index) as txn:
            kv.put(txn, DirEntry(key=key, value=value))

    def restore(self, index):
        """Keep the state, as if it had been restored at this index before the server started."""
        self.store.tables.index.put(RESTORE_INDEX.encode(), index)

    async def get(self, key=b"k", *, keeps_index=False, **options):
        def query(watch):
            self.runs += 1
            index, row = kv.get(self.store, watch, key)
            return IndexedDirEntries(index=index, entries=(row,) if row else None)

        request = KeyRequest(key=key, **options)
        return await self.blocking.run(
            request, query, found=lambda reply: reply.entries is not None, keeps_index=keeps_index
        )


def call_later(delay, call, *arguments):
    asyncio.get_running_loop().call_later(delay, call, *arguments)


def test_nonblocking_read_returns_index_of_at_least_one():
    reply = run(Bench().get())
    assert (reply.index, reply.known_leader, reply.entries) == (1, True, None)


def test_write_to_key_wakes_read():
    async def scenario():
        bench = Bench()
        bench.put(5)
        call_later(3.0, bench.put, 6, b"k", b"new")
        reply = await bench.get(min_query_index=5)
        return reply.index, asyncio.get_running_loop().time(), len(bench.store.watchers)

    assert run(scenario()) == (6, 3.0, 0)


def test_writer_resumes_before_woken_query_runs():
    async def scenario():
        bench = Bench()
        bench.put(5)
        watcher = asyncio.create_task(bench.get(min_query_index=5))
        applied = asyncio.Event()

        def apply():
            bench.put(6, b"k", b"new")
            applied.set()

        call_later(1.0, apply)
        await applied.wait()
        return bench.runs, (await watcher).index

    assert run(scenario()) == (1, 6)


def test_unrelated_write_does_not_rerun_query():
    async def scenario():
        bench = Bench()
        bench.put(5)
        runs = []
        call_later(1.0, bench.put, 6, b"other")
        call_later(9.0, lambda: runs.append(bench.runs))
        reply = await bench.get(min_query_index=5, max_query_time=duration(10.0))
        return reply.index, runs, bench.runs

    assert run(scenario()) == (5, [1], 2), "once at first, once more when the time is over"


def test_wait_jitter_is_at_most_one_sixteenth():
    async def scenario():
        await Bench().get(min_query_index=9, max_query_time=duration(16.0))
        return asyncio.get_running_loop().time()

    assert 16.0 <= run(scenario()) <= 17.0


@pytest.mark.parametrize(("asked", "least", "most"), [(0.0, 300.0, 318.75), (900.0, 600.0, 637.5), (1.0, 1.0, 1.0625)])
def test_wait_time_is_capped(asked, least, most):
    draw = random.Random(3)
    wait_times = [wait_s(QueryOptions(max_query_time=duration(asked)), draw) for _ in range(50)]
    assert least <= min(wait_times) < max(wait_times) <= most


def test_restore_wakes_all_reads():
    async def scenario():
        bench = Bench()
        bench.put(5)
        call_later(2.0, bench.store.restore, Store())
        reply = await bench.get(min_query_index=5)
        return reply.index, asyncio.get_running_loop().time()

    assert run(scenario()) == (1, 2.0)


@pytest.mark.parametrize(
    ("had_state", "index", "soon"),
    [(True, 9, True), (True, 5, False), (True, 13, False), (False, 9, False)],
    ids=["taken back", "restored", "not yet applied", "at the start"],
)
def test_read_after_restore_does_not_block_on_reverted_index(had_state, index, soon):
    async def scenario():
        bench, snapshot_bench, loop = Bench(applied=lambda: 12), Bench(), asyncio.get_running_loop()
        snapshot_bench.put(5)
        if had_state:
            bench.put(9)
        bench.store.restore(snapshot_bench.store)
        assert (await bench.get(min_query_index=index)).index == 5
        first = loop.time()
        await asyncio.sleep(POST_RESTORE_WINDOW_S)
        await bench.get(min_query_index=index)
        return 1 <= first < 2, loop.time() - first > 300

    assert run(scenario()) == (soon, True)


@pytest.mark.parametrize(
    ("keeps_index", "index", "expected"),
    [
        pytest.param(False, 0, (20, 0), id="no wait"),
        pytest.param(False, 4, (20, 0), id="before the row"),
        pytest.param(False, 5, (20, 1), id="the row's index"),
        pytest.param(False, 19, (5, 1), id="a watcher with a lost index sees it fall"),
        pytest.param(False, 20, (20, 10), id="restore index"),
        pytest.param(True, 0, (5, 0), id="key, no wait"),
        pytest.param(True, 5, (5, 10), id="key, its own index"),
        pytest.param(True, 19, (5, 1), id="key, lost index"),
        pytest.param(True, 20, (5, 10), id="key, restore index"),
    ],
)
def test_index_and_wait_long_after_a_restore(keeps_index, index, expected):
    async def scenario():
        bench = Bench()
        bench.put(5)
        bench.restore(20)
        reply = await bench.get(keeps_index=keeps_index, min_query_index=index, max_query_time=duration(10))
        return reply.index, int(asyncio.get_running_loop().time())

    assert run(scenario()) == expected


@pytest.mark.parametrize(("index", "waited_s"), [(9, 1), (12, 10)], ids=["lost index", "index of the change"])
def test_change_of_a_token_does_not_hide_a_lost_index(index, waited_s):
    async def scenario():
        bench = Bench(rights_basis=lambda secret: PermissionBasis(12, None))
        bench.put(5)
        bench.restore(20)
        await bench.get(keeps_index=True, min_query_index=index, max_query_time=duration(10))
        return int(asyncio.get_running_loop().time())

    assert run(scenario()) == waited_s


def test_cancelled_read_removes_watch():
    async def scenario():
        bench = Bench()
        task = asyncio.create_task(bench.get(min_query_index=5))
        await asyncio.sleep(1.0)
        watcher_count = len(bench.store.watchers)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        return watcher_count, len(bench.store.watchers)

    assert run(scenario()) == (1, 0)


def test_index_threshold_advances_while_row_stays_missing():
    threshold = IndexThreshold(5)
    assert not threshold.is_exceeded_by(5, found=False)
    assert not threshold.is_exceeded_by(9, found=False)
    assert not threshold.is_exceeded_by(9, found=True)
    assert threshold.is_exceeded_by(10, found=True)


def test_lagging_server_reports_the_deletion_of_a_row_that_it_never_showed():
    threshold = IndexThreshold(7)
    assert not threshold.is_exceeded_by(5, found=False)
    assert threshold.is_exceeded_by(9, found=False)


def test_first_not_found_result_exceeds_threshold_if_index_advanced():
    assert IndexThreshold(5).is_exceeded_by(6, found=False)


# --- the leader's timers --------------------------------------------------------------------------------------


def test_session_expires_after_twice_ttl_unless_renewed():
    timers, session = SessionTimers(), Session(id="s", ttl="10s")
    timers.touch(session, 0.0)
    timers.touch(session, 15.0)
    assert (timers.pop_expired(34.9), timers.next_deadline(), timers.pop_expired(35.0)) == ([], 35.0, ["s"])
    assert timers.next_deadline() is None


def test_session_without_ttl_timer_never_expires():
    timers = SessionTimers()
    timers.touch(Session(id="eternal"), 0.0)
    timers.touch(Session(id="gone", ttl="10s"), 0.0)
    timers.clear("gone")
    assert timers.pop_expired(1e9) == []


def test_tombstones_expire_in_buckets():
    timer = TombstoneTimer(ttl_s=900.0, granularity_s=30.0)
    timer.hint(7, 1.0)
    timer.hint(9, 29.0)
    timer.hint(9, 500.0)
    assert (timer.next_deadline(), timer.expired(929.0), timer.expired(930.0)) == (930.0, None, 9)
    assert timer.next_deadline() is None


# --- the drivers ----------------------------------------------------------------------------------------------


class Log:
    def error(self, message, **pairs):
        raise AssertionError(message)


class Proposer:
    is_leader = True

    def __init__(self, store):
        self.machine, self.index, self.kinds = StateMachine(store, lambda: 0.0), 100, []

    async def apply(self, kind, body):
        self.index += 1
        self.kinds.append(kind)
        return self.machine.apply(LogEntry(index=self.index, type=0, data=bytes([kind]) + body))


async def cancelled(task):
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize(("count", "commands"), [(1, 1), (10, 3)])
def test_reaper_removes_tombstones_in_bounded_batches(count, commands, monkeypatch):
    monkeypatch.setattr("pyconsul_agent.server.leader.tombstones.REAPED_PER_COMMAND", 4)

    async def scenario():
        loop, store = asyncio.get_running_loop(), Store()
        proposer = Proposer(store)
        task = asyncio.create_task(TombstoneReaper(store, proposer, loop.time, Log()).run())
        for number in range(count):
            with store.begin(1 + number) as txn:
                kv.put(txn, DirEntry(key=b"%d" % number))
                kv.delete(txn, b"%d" % number)
        await asyncio.sleep(5000.0)
        await cancelled(task)
        return len(store.tables.tombstones), proposer.kinds, len(store.watchers)

    assert run(scenario()) == (0, [5] * commands, 0)


def test_expired_session_is_destroyed_through_raft():
    async def scenario():
        loop, store = asyncio.get_running_loop(), Store()
        with store.begin(1) as txn:
            registration.register(txn, RegisterRequest(node="n", address="10.0.0.1"))
        with store.begin(2) as txn:
            sessions.create(txn, Session(id="1" * 8 + "-1111-1111-1111-" + "1" * 12, node="n", ttl="10s"))
        proposer = Proposer(store)
        task = asyncio.create_task(SessionExpiry(store, proposer, SessionTimers(), loop.time, Log()).run())
        await asyncio.sleep(19.5)
        before = len(store.tables.sessions)
        await asyncio.sleep(1.0)
        await cancelled(task)
        return before, len(store.tables.sessions), proposer.kinds

    assert run(scenario()) == (1, 0, [3])


def test_configured_wait_times_override_defaults():
    limits, draw = QueryTimeLimits(default_s=20.0, max_s=40.0), random.Random(1)
    for requested_s, minimum_s in ((0, 20), (10, 10), (39, 39), (600, 40)):
        actual_s = wait_s(QueryOptions(max_query_time=duration(requested_s)), draw, limits)
        assert minimum_s <= actual_s <= minimum_s * 17 / 16


def test_blocking_read_uses_configured_default_wait():
    async def scenario():
        bench = Bench(time_limits=QueryTimeLimits(default_s=5.0))
        bench.put(3)
        started_at = asyncio.get_running_loop().time()
        await bench.get(min_query_index=9)
        assert 5.0 <= asyncio.get_running_loop().time() - started_at <= 5.4

    run(scenario())


def test_write_right_after_query_wakes_it():
    async def scenario():
        bench, loop = Bench(), asyncio.get_running_loop()
        bench.put(5)

        def query(watch):
            index, row = kv.get(bench.store, watch, b"k")
            if index == 5:
                loop.call_soon(bench.put, 6, b"k", b"new")
            return IndexedDirEntries(index=index, entries=(row,))

        started_at = loop.time()
        reply = await bench.blocking.run(KeyRequest(key=b"k", min_query_index=5, max_query_time=duration(10.0)), query)
        assert reply.index == 6 and loop.time() - started_at < 1.0

    run(scenario())


class Reply(IndexedDirEntries, weakref=True):
    """Takes weak references, so that a test can see it go."""


def test_waiting_read_does_not_retain_result():
    async def scenario():
        bench, reply_refs = Bench(), []
        bench.put(5)

        def query(watch):
            index, row = kv.get(bench.store, watch, b"k")
            reply = Reply(index=index, entries=(row,))
            reply_refs.append(weakref.ref(reply))
            return reply

        request = KeyRequest(key=b"k", min_query_index=5, max_query_time=duration(10.0))
        task = asyncio.create_task(bench.blocking.run(request, query))
        await asyncio.sleep(1.0)
        referents = [ref() for ref in reply_refs]
        return referents, (await task).entries

    referents, entries = run(scenario())
    assert referents == [None] and entries[0].value == b"v", "read again when its time is over"
