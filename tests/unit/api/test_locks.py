"""The one lock and semaphore against an agent of this process, whose clock the holders share."""

import itertools
import json
import queue
import re
import threading
import time

import pytest

from pyconsul_agent import LockConflict, LockLost, LockTimeout, NoAnswer, RequestTimeout, sync
from pyconsul_agent.api.caller import BlockingCaller, run_blocking
from pyconsul_agent.api.locking.holds import LOCK_FLAGS, LockHold, LockSettings
from pyconsul_agent.api.locking.semaphores import SEMAPHORE_FLAGS, SemaphoreHold

PATIENCE_S = 60.0


class CutOff(BlockingCaller):
    """A clock of its own. Requests take `delay_s`; while `failure` is set they hang to their time-out or fail."""

    def __init__(self, agent):
        super().__init__(agent)
        self.time, self.delay_s, self.failure = 1000.0, 0.0, None

    def now(self):
        return self.time

    async def pause(self, seconds):
        self.time += seconds

    async def send(self, method, target, body=b"", timeout_s=None):
        if self.failure is not None:
            self.time += timeout_s if self.failure is RequestTimeout else 0
            raise self.failure("cut off")
        self.time += self.delay_s
        return await super().send(method, target, body)


def make_holds(caller):
    return LockHold(caller, "job", b"", LockSettings("test")), SemaphoreHold(
        caller, "pool", 2, b"", LockSettings("test")
    )


@pytest.mark.parametrize("failure", [RequestTimeout, NoAnswer])
def test_disconnected_holder_gives_up_before_session_expiry(consul, failure):
    caller = CutOff(consul)
    for hold in make_holds(caller):
        started_at, caller.failure = caller.time, None
        run_blocking(hold.acquire())
        caller.failure = failure
        run_blocking(hold.keep(caller))
        assert hold.lost == "its session could not be renewed in time"
        assert started_at + 14 <= caller.time < started_at + 15


def test_lease_counts_from_send_and_expires_locally(consul):
    """As when the machine was suspended."""
    caller = CutOff(consul)
    caller.delay_s = 1.0
    hold, sent_at = make_holds(caller)[0], caller.time + 1  # after one look
    run_blocking(hold.acquire())
    caller.time = sent_at + 13.9
    assert not hold.lost
    caller.time = sent_at + 14
    assert hold.lost


def test_health_checks_cannot_invalidate_lock_session(consul):
    with consul.client.lock("job", ttl=30, interrupt=False) as lock:
        session = consul.client.sessions.get(lock.session)
        assert (session.node_checks, session.lock_delay.total_seconds()) == ((), 30)


def test_lock_keys_match_go_client_and_are_cleaned_up(consul):
    lock, semaphore = make_holds(BlockingCaller(consul))
    for hold in (lock, semaphore):
        run_blocking(hold.acquire())
        assert not run_blocking(hold.clean_up())
    assert (consul.kv.entry("job").flags, consul.kv.entry("pool/.lock").flags) == (LOCK_FLAGS, SEMAPHORE_FLAGS)
    assert json.loads(consul.kv.get("pool/.lock")) == {"Limit": 2, "Holders": {semaphore.session: True}}
    for hold in (lock, semaphore):
        run_blocking(hold.release())
        assert run_blocking(hold.clean_up())
    assert (consul.kv.keys(), consul.client.sessions.all()) == ([], [])


def test_mismatched_key_type_or_limit_raises_conflict(consul):
    client = consul.client
    with client.semaphore("a", 2, interrupt=False), client.lock("b/.lock", interrupt=False):
        with pytest.raises(LockConflict, match="used for something else"):
            client.lock("a/.lock", interrupt=False).acquire()
        with pytest.raises(LockConflict, match="used for something else"):
            client.semaphore("b", 2, interrupt=False).acquire()
        with pytest.raises(LockConflict, match=r"semaphore limit conflict \(lock: 2, local: 3\)"):
            client.semaphore("a", 3, interrupt=False).acquire()


def test_expired_holder_slot_is_freed_after_lock_delay(consul):
    client, expired_hold = consul.client, make_holds(BlockingCaller(consul))[1]
    run_blocking(expired_hold.acquire())
    client.sessions.destroy(expired_hold.session)
    with client.semaphore("pool", 2, ttl=60, interrupt=False):
        with pytest.raises(LockTimeout):
            client.semaphore("pool", 2, timeout=0, interrupt=False).acquire()
        assert len(consul.kv.keys()) == 2, "who gave up leaves no key"
        consul.advance(16)
        with client.semaphore("pool", 2, timeout=0, interrupt=False):
            assert expired_hold.session not in consul.kv.get("pool/.lock")


def test_interrupt_bypasses_holder_exception_handlers(consul):
    def take_away():
        holding.get()
        consul.kv.delete("job")

    def work():  # calls nothing that holds a lock of `threading`, which an interrupt could leave in any state
        end = time.monotonic() + PATIENCE_S
        holding.put(True)
        while time.monotonic() < end:
            try:
                time.sleep(0.01)
            except Exception:
                pytest.fail("the interrupt can be caught by accident")
        pytest.fail("it goes on without the lock")

    holding, other = queue.SimpleQueue(), threading.Thread(target=take_away, daemon=True)
    other.start()
    with (
        sync.Consul(consul.url) as client,
        pytest.raises(LockLost, match="released or deleted"),
        client.lock("job", interrupt=True),
    ):
        work()
    other.join()


def test_long_ttl_is_capped_by_lock_delay(consul):
    caller = CutOff(consul)
    hold = LockHold(caller, "job", b"", LockSettings("test", ttl_s=300))
    run_blocking(hold.acquire())
    delay_s = consul.client.sessions.get(hold.session).lock_delay.total_seconds()
    assert hold.deadline == caller.time + delay_s
    caller.time += delay_s - 1
    assert hold.lost


class Failing(CutOff):
    """From its request `number` on, for `count` requests."""

    def __init__(self, agent, failure, number, count):
        super().__init__(agent)
        self.failures = itertools.chain([None] * number, [failure] * count, itertools.repeat(None))

    async def send(self, method, target, body=b"", timeout_s=None):
        self.failure = next(self.failures)
        return await super().send(method, target, body, timeout_s)


@pytest.mark.parametrize("number", range(5))
def test_timeout_applies_when_agent_hangs_at_any_request(consul, number):
    caller = Failing(consul, RequestTimeout, number, 100)
    started_at = caller.time
    with pytest.raises(LockTimeout, match="within 2 s: cut off") as caught:
        run_blocking(LockHold(caller, "job", b"", LockSettings("test", timeout_s=2, marks_session=True)).acquire())
    assert isinstance(caught.value, NoAnswer)
    assert caller.time - started_at == (4 if number else 2), "and 2 s for giving back what it may have"


def test_acquire_retries_unreachable_agent_unless_errors_max_is_set(consul):
    hold = LockHold(Failing(consul, NoAnswer, 0, 30), "job", b"", LockSettings("test"))
    run_blocking(hold.acquire())
    assert not hold.lost
    with pytest.raises(NoAnswer):
        run_blocking(
            LockHold(Failing(consul, NoAnswer, 0, 1), "job", b"", LockSettings("test", errors_max=3)).acquire()
        )


@pytest.mark.parametrize("places", [1, 2])
def test_release_between_read_and_wait_is_not_missed(consul, places):
    class Late(BlockingCaller):
        async def send(self, method, target, body=b"", timeout_s=None):
            if "index=" not in target:
                return await super().send(method, target, body)
            assert holders, "it waits again"
            holders.pop().release()
            return await super().send(method, re.sub(r"wait=\w+", "wait=10m", target), body, PATIENCE_S)

    def lock(client):
        return client.lock("job", interrupt=False) if places == 1 else client.semaphore("pool", places, interrupt=False)

    holders = [lock(consul.client) for _ in range(places)]
    for holder in holders:
        holder.acquire()
    waiter = make_holds(Late(consul))[places - 1]
    run_blocking(waiter.acquire())
    assert len(holders) == places - 1
    for holder in holders:
        holder.release()


def test_key_is_deleted_with_holder_only_on_request(consul):
    with consul.client.lock("stays", interrupt=False), consul.client.lock("goes", delete_key=True, interrupt=False):
        pass
    crashed_hold = LockHold(BlockingCaller(consul), "crashed", b"", LockSettings("test", deletes_key=True))
    run_blocking(crashed_hold.acquire())
    consul.advance(31)
    assert consul.kv.keys() == ["stays"]
