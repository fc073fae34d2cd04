"""Joining at start, in virtual time."""

import asyncio

import pytest

from pyconsul_agent.agent.joining import (
    FIRST_JOIN_INTERVAL_S,
    FIRST_JOIN_S,
    NAME_ATTEMPTS,
    JoinFailed,
    RetryPolicy,
    join_once,
    join_until_done,
    join_with_own_name,
)
from pyconsul_agent.errors import IDTaken, NetError
from tests.support.loops import run_sim
from tests.support.raft_cluster import Recorder


class Pool:
    """Somebody answers from the `answers_from`-th join on; the name is taken by another until the `free_from`-th."""

    def __init__(self, *, answers_from=1, free_from=1):
        self.answers_from, self.free_from = answers_from, free_from
        self.times = []

    async def join(self, addresses):
        self.times.append(asyncio.get_running_loop().time())
        if len(self.times) < self.answers_from:
            raise NetError("nobody there")
        return len(addresses)

    def taken_by(self):
        return None if len(self.times) >= self.free_from else "10.0.0.9:8301"

    @property
    def pauses(self):
        return [round(b - a, 3) for a, b in zip(self.times, self.times[1:], strict=False)]


def scene(work):
    return run_sim(1, lambda world: work())


def test_join_reports_count_or_errors():
    async def work():
        assert await join_once(Pool().join, ["a", "b"], Recorder(), pool="lan") == 2
        with pytest.raises(JoinFailed, match="nobody there"):
            await join_once(Pool(answers_from=2).join, ["a"], Recorder(), pool="lan")

    scene(work)


def test_retry_join_honors_interval_and_max_attempts():
    async def work():
        patient = Pool(answers_from=8)
        await join_until_done(patient.join, ["a"], RetryPolicy(5.0), Recorder(), pool="lan")
        assert patient.pauses == [1.0, 1.5, 2.25, 3.375, 5.0, 5.0, 5.0]
        often = Pool(answers_from=4)
        await join_until_done(often.join, ["a"], RetryPolicy(0.5), Recorder(), pool="lan")
        assert often.pauses == [0.5] * 3
        limited_pool = Pool(answers_from=100)
        with pytest.raises(JoinFailed, match="agent: max join LAN retry exhausted, exiting"):
            await join_until_done(limited_pool.join, ["a"], RetryPolicy(5.0, 3), Recorder(), pool="lan")
        assert limited_pool.pauses == [1.0, 1.5, 2.25, 3.375, 5.0, 5.0, 5.0]

    scene(work)


@pytest.mark.parametrize(("attempts_max", "warning_count"), [(0, 0), (10, 7)])
def test_member_of_a_cluster_keeps_retrying_and_warns_only_if_it_will_exit(attempts_max, warning_count):
    async def work():
        pool, log = Pool(answers_from=8), Recorder()
        rules = RetryPolicy(5.0, attempts_max)
        await join_until_done(pool.join, ["a"], rules, log, pool="lan", is_in_cluster=lambda: True)
        assert len(pool.times) == 8
        assert sum(level == "warn" for level, _, _ in log.lines) == warning_count

    scene(work)


def test_initial_join_waits_briefly_for_starting_peer():
    async def work():
        late_pool = Pool(answers_from=6)
        await join_with_own_name(late_pool.join, ["a"], late_pool.taken_by, Recorder(), name="n1")
        assert late_pool.pauses == [FIRST_JOIN_INTERVAL_S] * 5
        never, started_at = Pool(answers_from=1000), asyncio.get_running_loop().time()
        with pytest.raises(JoinFailed, match="nobody there"):
            await join_with_own_name(never.join, ["a"], never.taken_by, Recorder(), name="n1")
        assert asyncio.get_running_loop().time() - started_at == pytest.approx(FIRST_JOIN_S)

    scene(work)


def test_node_id_conflict_fails_without_waiting():
    async def work():
        async def join(addresses):
            raise IDTaken("Member 'a' has conflicting node ID 'i' with this agent's ID")

        started_at = asyncio.get_running_loop().time()
        with pytest.raises(JoinFailed, match="conflicting node ID"):
            await join_with_own_name(join, ["a"], lambda: None, Recorder(), name="n1")
        assert asyncio.get_running_loop().time() == started_at

    scene(work)


def test_persistent_name_conflict_fails_startup():
    async def work():
        pool = Pool(free_from=100)
        with pytest.raises(JoinFailed, match=r"Node name 'n1' is taken by another node at 10\.0\.0\.9:8301"):
            await join_with_own_name(pool.join, ["a"], pool.taken_by, Recorder(), name="n1")
        assert len(pool.times) == 1 + NAME_ATTEMPTS

    scene(work)


def test_transient_name_conflict_allows_startup():
    async def work():
        pool = Pool(free_from=4)
        await join_with_own_name(pool.join, ["a"], pool.taken_by, Recorder(), name="n1")
        assert len(pool.times) == 4

    scene(work)
