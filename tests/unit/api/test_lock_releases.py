"""Locks come back quickly: after an outage, at SIGTERM, and with many waiters. Interrupts skip no handler."""

import asyncio
import signal
import subprocess
import sys
import warnings
from contextlib import suppress
from pathlib import Path

import pytest

from pyconsul_agent import Consul, LockLost, NoLeader, sync
from pyconsul_agent.api.locking import releases
from pyconsul_agent.api.locking.contention import DELAY_S_MAX, ContentionBackoff
from tests.support.waiting import PATIENCE_S, eventually, wait_for

ROOT = Path(__file__).resolve().parents[3]
HOLDERS = {
    "lock": lambda client, **more: client.lock("job", interrupt=False, **more),
    "semaphore": lambda client, **more: client.semaphore("job", 1, interrupt=False, **more),
}


class Outage:
    """A mixin for a client whose requests fail while `is_away` is set."""

    is_away = False

    def send(self, *arguments, **options):
        if self.is_away:
            raise NoLeader("No cluster leader", 500)
        return super().send(*arguments, **options)


class BlockingWithOutage(Outage, sync.Consul):
    pass


class AwaitedWithOutage(Outage, Consul):
    pass


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(releases, "PAUSE_S", 0.01)


@pytest.mark.gate
@pytest.mark.parametrize("kind", HOLDERS)
def test_failed_release_is_retried_without_lock_delay(consul, kind):
    with BlockingWithOutage(consul.url) as client:
        with HOLDERS[kind](client, ttl=3600):
            client.is_away = True
        assert consul.client.sessions.all()
        client.is_away = False
        wait_for(lambda: not consul.client.sessions.all(), "the release")
    with HOLDERS[kind](consul.client, timeout=0):
        pass


async def test_async_release_retries_until_client_closes(consul):
    async def is_released():
        return not await consul.client.sessions.all()

    async with AwaitedWithOutage(consul.url) as client:
        async with client.lock("job", ttl=3600):
            client.is_away = True
        client.is_away = False
        await eventually(is_released)
        async with client.lock("other"):
            client.is_away = True
    assert "release of other" not in [task.get_name() for task in asyncio.all_tasks()]


@pytest.mark.gate
@pytest.mark.parametrize("kind", HOLDERS)
def test_session_of_closed_client_does_not_block_next_holder(consul, kind):
    with BlockingWithOutage(consul.url) as client, suppress(LockLost), HOLDERS[kind](client, ttl=3600):
        client.is_away = True
    with HOLDERS[kind](consul.client, timeout=0) as next_holder:
        assert [session.id for session in consul.client.sessions.all()] == [next_holder.session]


@pytest.mark.heavy
@pytest.mark.parametrize("kind", ["lock", pytest.param("semaphore", marks=pytest.mark.long)])
async def test_waiter_writes_scale_linearly(consul, kind):
    async def work():
        async with HOLDERS[kind](consul.client):
            await asyncio.sleep(0.01)

    waiters = 60
    await asyncio.gather(*(work() for _ in range(waiters)))
    await consul.kv.put("end", "")
    entries = (await consul.kv.entry("end")).index
    print(f"{waiters} waiters made {entries} entries")
    assert entries < waiters * {"lock": 5, "semaphore": 7}[kind]  # each writes 4 or 6, and none loses a race


def test_contention_backoff_elapses_only_while_lock_is_free(monkeypatch):
    monkeypatch.setattr("pyconsul_agent.api.locking.contention.random.uniform", max)
    contention = ContentionBackoff()
    assert contention.delay_s(0, is_free=True) == 0
    contention.note_lost_race(10)
    delay_s = contention.delay_s(10, is_free=True)
    assert 0 < delay_s <= DELAY_S_MAX
    assert contention.delay_s(10 + delay_s / 4, is_free=False) == 0
    assert contention.delay_s(100, is_free=True) == pytest.approx(delay_s * 3 / 4)


@pytest.mark.parametrize("arguments", [("lock", "a"), ("semaphore", "a", 2), ("leading", "a", "me")])
def test_omitting_interrupt_interrupts_without_a_warning(arguments):
    name, *rest = arguments
    with warnings.catch_warnings(action="error"):
        assert getattr(sync.Consul("127.0.0.1:1"), name)(*rest)._interrupt is True
        assert getattr(Consul("127.0.0.1:1"), name)(*rest)._interrupt is True


def run(program, *arguments):
    command = [sys.executable, "-B", "-c", program, *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=PATIENCE_S)


LOOPS = """
import sys, time
from pyconsul_agent import LockLost, sync
consul = sync.Consul(sys.argv[1])
left = []

def lose(lock):
    lock._hold._renewed_at -= 1000
    return time.monotonic() + 0.6

def for_loop(lock):
    end = lose(lock)
    try:
        for row in range(10**12):
            if row % 100_000 == 0:
                if time.monotonic() > end:
                    break
    finally:
        left.append(True)

def loop_at_the_start_of_a_try(lock):
    end, row, is_over = lose(lock), 0, False
    try:
        while not is_over:
            row += 1
            if row % 100_000:
                continue
            is_over = time.monotonic() > end
    finally:
        left.append(True)

for work in (for_loop, loop_at_the_start_of_a_try):
    try:
        with consul.lock("outer", interrupt=True), consul.lock("inner", interrupt=True) as inner:
            work(inner)
    except LockLost:
        print(work.__name__, left == [True], consul.sessions.all())
    left.clear()
"""


@pytest.mark.process
def test_lost_lock_runs_handlers_and_raises_on_exit(consul):
    done = run(LOOPS, consul.url)
    assert done.stdout == "for_loop True []\nloop_at_the_start_of_a_try True []\n", done.stderr


TERMINATED = """
import signal, sys, time
from pyconsul_agent import sync
consul = sync.Consul(sys.argv[1])
with consul.lock("earlier", interrupt=False):
    pass
assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
with consul.leading("jobs", "me", interrupt=False), consul.semaphore("pool", 2, interrupt=False):
    try:
        signal.raise_signal(signal.SIGTERM)
        time.sleep(60)
    finally:
        print(consul.leader("jobs"), flush=True)
print("it goes on")
"""
TERMINATED_TASK = """
import asyncio, signal, sys
from pyconsul_agent import Consul
async def main():
    async with Consul(sys.argv[1]) as consul, consul.leading("jobs", "me"):
        try:
            signal.raise_signal(signal.SIGTERM)
            await asyncio.sleep(60)
        finally:
            print(await consul.leader("jobs"), flush=True)
asyncio.run(main())
"""


def assert_released_at_sigterm(consul, done):
    assert (done.stdout, done.stderr, done.returncode) == ("me\n", "", -signal.SIGTERM)
    assert consul.client.sessions.all() == []


@pytest.mark.process
def test_sigterm_interrupts_block_and_releases_lock_before_exit(consul):
    assert_released_at_sigterm(consul, run(TERMINATED, consul.url))


@pytest.mark.process
def test_sigterm_cancels_task_and_releases_lock_before_exit(consul):
    assert_released_at_sigterm(consul, run(TERMINATED_TASK, consul.url))


REGISTERED = """
import contextlib, signal, sys, time
from pyconsul_agent import sync
consul = sync.Consul(sys.argv[1])
inner = consul.election("jobs") if sys.argv[2] == "election" else contextlib.nullcontext()
with consul.registered("shop", port=80), inner:
    signal.raise_signal(signal.SIGTERM)
    time.sleep(60)
"""
REGISTERED_TASK = """
import asyncio, contextlib, signal, sys
from pyconsul_agent import Consul
async def main():
    async with Consul(sys.argv[1]) as consul:
        inner = consul.election("jobs") if sys.argv[2] == "election" else contextlib.nullcontext()
        async with consul.registered("shop", port=80), inner:
            signal.raise_signal(signal.SIGTERM)
            await asyncio.sleep(60)
asyncio.run(main())
"""


@pytest.mark.process
@pytest.mark.parametrize("inner", ["election", "nothing"])
@pytest.mark.parametrize("program", [REGISTERED, REGISTERED_TASK], ids=["blocking", "asyncio"])
def test_sigterm_deregisters_service_before_exit(consul, program, inner):
    done = run(program, consul.url, inner)
    assert done.returncode == -signal.SIGTERM, done.stderr
    assert not consul.client.agent.services()


def test_custom_sigterm_handler_is_preserved(consul):
    before = signal.signal(signal.SIGTERM, print)
    try:
        with consul.client.lock("job", interrupt=False):
            assert signal.getsignal(signal.SIGTERM) is print
    finally:
        signal.signal(signal.SIGTERM, before)
