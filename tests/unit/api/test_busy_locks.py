"""A lock keeps up with the requests of a busy process, and other processes still get their turn."""

import random
import statistics

import pytest

from pyconsul_agent.api.locking import contention
from tests.support.loops import run_sim
from tests.unit.api.busy_lock_support import WRITE_S, request_waits, second_process_waits


@pytest.fixture(autouse=True)
def repeatable_delays(monkeypatch):
    monkeypatch.setattr(contention, "random", random.Random(1))


@pytest.mark.heavy
@pytest.mark.parametrize("slots", [None, 1], ids=["lock", "semaphore"])
def test_forty_requests_a_second_wait_at_most_twice_as_long_as_one_alone(consul, slots):
    [alone_s] = run_sim(1, lambda _: request_waits(consul, slots, count=1))
    waits = run_sim(1, lambda _: request_waits(consul, slots, count=320))
    assert statistics.median(waits) <= 2 * alone_s


@pytest.mark.gate
@pytest.mark.parametrize("slots", [None, 2], ids=["lock", "semaphore"])
def test_second_process_gets_its_turn_while_the_queue_never_empties(consul, slots):
    work_s = 0.1
    waits = run_sim(1, lambda _: second_process_waits(consul, slots, count=4, work_s=work_s))
    assert max(waits) <= 20 * work_s


def test_waiter_tries_again_even_if_other_clients_never_leave_a_gap():
    backoff = contention.ContentionBackoff()
    backoff.note_lost_race(WRITE_S)
    delays = []
    for released_at in range(20):
        delays.append(backoff.delay_s(released_at, is_free=True))
        backoff.delay_s(released_at + WRITE_S, is_free=False)
    assert min(delays[:8]) > WRITE_S
    assert delays[-1] == 0
