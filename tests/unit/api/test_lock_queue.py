"""Waiters in one process queue for a lock locally, and keep their timeouts, cancellation and fencing tokens."""

import asyncio
import os
import signal
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from unittest.mock import Mock

import pytest

from pyconsul_agent import Consul, ConsulError, LockConflict, LockLost, LockTimeout, NoAnswer, sync
from pyconsul_agent.api.locking import contention, lock_queue
from tests.support.waiting import PATIENCE_S, eventually, wait_for

HOLDERS = {
    "lock": lambda client, **more: client.lock("job", interrupt=False, **more),
    "semaphore": lambda client, **more: client.semaphore("job", 1, interrupt=False, **more),
    "leading": lambda client, **more: client.leading("job", "me", interrupt=False, **more),
}


@pytest.fixture(autouse=True)
def no_polling(monkeypatch):
    """Make a lost wake-up fail the test, instead of delaying it."""
    monkeypatch.setattr(lock_queue, "POLL_S", 10 * PATIENCE_S)


def waiter_count():
    return sum(len(queue.places) for queue in list(lock_queue._QUEUES.values()))


async def start_waiters(*coroutines):
    """Start tasks that wait for a lock, and return them when all are in a queue."""
    expected = waiter_count() + len(coroutines)
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]

    async def are_queued():
        return waiter_count() == expected

    await eventually(are_queued)
    return tasks


async def take_turn(client, kind="lock", **more):
    async with HOLDERS[kind](client, **more) as lock:
        return lock.fencing_token


def take_blocking_turn(client, kind="lock", **more):
    with HOLDERS[kind](client, **more) as lock:
        return lock.fencing_token


class Counting:
    requests = 0

    def send(self, *arguments, **options):
        Counting.requests += 1
        return super().send(*arguments, **options)


class CountingConsul(Counting, Consul):
    pass


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("lock", marks=pytest.mark.gate),
        pytest.param("semaphore", marks=pytest.mark.heavy),
        pytest.param("leading", marks=pytest.mark.heavy),
    ],
)
async def test_tasks_take_turns_in_order_at_constant_cost(consul, kind):
    async def turn_with_own_client():
        async with CountingConsul(consul.url) as client:
            return await take_turn(client, kind)

    Counting.requests = 0
    await turn_with_own_client()
    alone = Counting.requests
    async with HOLDERS[kind](consul.client):
        tasks = await start_waiters(*(turn_with_own_client() for _ in range(20)))
        assert len(await consul.client.sessions.all()) <= 2
    tokens = await asyncio.wait_for(asyncio.gather(*tasks), PATIENCE_S)
    assert tokens == sorted(set(tokens))
    assert Counting.requests - alone <= 20 * 2 * (alone + 1)
    assert not await consul.client.sessions.all()


@pytest.mark.gate
def test_threads_take_turns_in_order_with_one_waiting_session(consul):
    with sync.Consul(consul.url) as client, ThreadPoolExecutor(10) as pool:
        with HOLDERS["lock"](client):
            futures = []
            for _ in range(10):
                futures.append(pool.submit(take_blocking_turn, client))
                wait_for(lambda: waiter_count() == len(futures), "the waiter")
            assert len(client.sessions.all()) <= 2
        tokens = [future.result(PATIENCE_S) for future in futures]
    assert tokens == sorted(set(tokens))


@pytest.mark.gate
@pytest.mark.parametrize("kind", ["lock", "semaphore"])
def test_only_one_of_ten_queued_threads_pauses(consul, monkeypatch, kind):
    give_way = Mock()
    monkeypatch.setattr(contention.ContentionBackoff, "give_way", give_way)
    with sync.Consul(consul.url) as client, ThreadPoolExecutor(10) as pool:
        with HOLDERS[kind](client):
            futures = [pool.submit(take_blocking_turn, client, kind) for _ in range(10)]
            wait_for(lambda: waiter_count() == 10, "the waiters")
        assert all(future.result(PATIENCE_S) for future in futures)
    assert give_way.call_count == 1


@pytest.mark.parametrize("timeout", [0, 0.02])
async def test_queued_waiter_times_out_and_leaves_the_others_waiting(consul, timeout):
    async with HOLDERS["lock"](consul.client):
        tasks = await start_waiters(take_turn(consul.client), take_turn(consul.client))
        with pytest.raises(LockTimeout, match=f"within {timeout} s"):
            await take_turn(consul.client, timeout=timeout)
    assert all(await asyncio.wait_for(asyncio.gather(*tasks), PATIENCE_S))


async def test_queued_waiter_reports_an_outage_at_its_timeout(consul):
    class Unreachable(Consul):
        async def send(self, *arguments, **options):
            raise NoAnswer("connection refused")

    async with Unreachable(consul.url) as client:
        [first] = await start_waiters(take_turn(client))
        with pytest.raises(LockTimeout) as raised:
            await take_turn(client, timeout=0.01)
        first.cancel()
        await asyncio.wait([first])
    assert isinstance(raised.value, NoAnswer)


async def test_simultaneous_single_attempts_fill_a_semaphore(consul):
    async with AsyncExitStack() as stack:
        slots = [consul.client.semaphore("pool", 4, timeout=0, interrupt=False) for _ in range(4)]
        await asyncio.gather(*map(stack.enter_async_context, slots))
        assert all(slot.held for slot in slots)


async def test_conflicting_limit_is_reported_without_waiting(consul):
    async with HOLDERS["semaphore"](consul.client):
        [waiter] = await start_waiters(take_turn(consul.client, "semaphore"))
        with pytest.raises(LockConflict):
            await asyncio.wait_for(consul.client.semaphore("job", 2).acquire(), PATIENCE_S)
    await waiter


@pytest.mark.parametrize("cancelled", [[0], [1], [0, 1], [1, 0]], ids=str)
async def test_cancelled_waiters_pass_on_their_turn(consul, cancelled):
    async with HOLDERS["lock"](consul.client):
        tasks = await start_waiters(*(take_turn(consul.client) for _ in range(3)))
        for position in cancelled:
            tasks[position].cancel()
    await asyncio.wait(tasks, timeout=PATIENCE_S)
    assert [position for position, task in enumerate(tasks) if task.cancelled()] == sorted(cancelled)
    assert tasks[2].result() > 0
    assert not await consul.client.sessions.all()
    assert waiter_count() == 0


async def test_holder_that_has_lost_the_lock_does_not_hold_up_the_queue(consul):
    holder = HOLDERS["lock"](consul.client)
    await holder.acquire()
    tasks = await start_waiters(take_turn(consul.client), take_turn(consul.client))
    await consul.kv.delete("job")
    tokens = await asyncio.wait_for(asyncio.gather(*tasks), PATIENCE_S)
    assert holder.fencing_token < tokens[0] < tokens[1]
    assert await holder.wait_lost(PATIENCE_S)
    with pytest.raises(LockLost):
        await holder.release()


async def test_closing_a_client_ends_its_queued_waiter(consul, monkeypatch):
    monkeypatch.setattr(lock_queue, "POLL_S", 0.01)
    async with Consul(consul.url) as staying, Consul(consul.url) as closing:
        async with HOLDERS["lock"](staying):
            first, second = await start_waiters(take_turn(staying), take_turn(closing))
            await closing.aclose()
            with pytest.raises(ConsulError, match="closed"):
                await asyncio.wait_for(second, PATIENCE_S)
        await first


async def test_pause_leaves_a_gap_for_other_processes(consul, monkeypatch):
    async def has_session():
        return bool(await consul.client.sessions.all())

    monkeypatch.setattr(lock_queue, "TURNS_PER_PAUSE", 1)
    monkeypatch.setattr(contention, "random", Mock(uniform=Mock(return_value=10 * PATIENCE_S)))
    async with HOLDERS["lock"](consul.client):
        first, second = await start_waiters(take_turn(consul.client), take_turn(consul.client))
    await asyncio.wait_for(first, PATIENCE_S)
    await eventually(has_session)
    async with Consul(consul.url) as other:  # it has its own queue, as in another process
        assert await take_turn(other, timeout=0)
    assert not second.done()
    second.cancel()
    await asyncio.wait([second])


async def test_queued_waiters_pause_only_before_the_last_slot_of_a_semaphore(consul, monkeypatch):
    monkeypatch.setattr(lock_queue, "TURNS_PER_PAUSE", 1)
    monkeypatch.setattr(contention, "random", Mock(uniform=Mock(return_value=10 * PATIENCE_S)))
    semaphores = [consul.client.semaphore("job", 4, interrupt=False) for _ in range(4)]
    async with AsyncExitStack() as stack:
        *early, last = (asyncio.create_task(stack.enter_async_context(semaphore)) for semaphore in semaphores)
        await asyncio.wait_for(asyncio.gather(*early), PATIENCE_S)
        async with Consul(consul.url) as other, other.semaphore("job", 4, timeout=0, interrupt=False):
            assert not last.done()
        last.cancel()
        await asyncio.wait([last])


@pytest.mark.gate
def test_forked_child_does_not_wait_behind_its_parents_thread(consul):
    with sync.Consul(consul.url) as client, ThreadPoolExecutor(1) as pool:
        with HOLDERS["lock"](client):
            waiter = pool.submit(take_blocking_turn, client)
            wait_for(lambda: len(client.sessions.all()) == 2, "the waiter's session")
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about forking with threads
                pid = os.fork()
            if not pid:
                try:
                    signal.signal(signal.SIGALRM, signal.SIG_DFL)
                    signal.alarm(round(PATIENCE_S))
                    take_blocking_turn(client)
                    os._exit(0)
                finally:
                    os._exit(1)
        waiter.result(PATIENCE_S)
        assert os.waitpid(pid, 0)[1] == 0


@pytest.mark.gate
def test_losing_an_outer_lock_interrupts_a_queued_thread(consul, monkeypatch):
    has_outer = threading.Event()

    def nest():
        with client.lock("outer", interrupt=True):
            has_outer.set()
            take_blocking_turn(client)

    monkeypatch.setattr(lock_queue, "POLL_S", 0.5)
    with sync.Consul(consul.url) as client, ThreadPoolExecutor(2) as pool:
        with HOLDERS["lock"](client):
            first = pool.submit(take_blocking_turn, client)
            wait_for(lambda: waiter_count() == 1, "the first waiter")
            nested = pool.submit(nest)
            wait_for(lambda: has_outer.is_set() and waiter_count() == 2, "the second waiter")
            client.kv.delete("outer")
            assert isinstance(nested.exception(PATIENCE_S), LockLost)
            assert waiter_count() == 1
        assert first.result(PATIENCE_S)


def test_code_that_interrupts_a_waiter_does_not_wait_behind_it(consul):
    tokens = []

    class Interrupted(sync.Consul):
        handler = staticmethod(lambda: tokens.append(take_blocking_turn(client)))

        def send(self, *arguments, **options):
            handler, self.handler = self.handler, lambda: None
            handler()  # as a signal handler would run
            return super().send(*arguments, **options)

    with Interrupted(consul.url) as client:
        thread = threading.Thread(target=lambda: tokens.append(take_blocking_turn(client)), daemon=True)
        thread.start()
        thread.join(PATIENCE_S)
    assert len(tokens) == 2
