"""A lost lock stops its own block, and nothing else."""

import asyncio
import contextlib
import os
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from pyconsul_agent import LockLost
from pyconsul_agent.api import interrupts, locks
from pyconsul_agent.api.interrupts import LockInterrupt, ThreadBlock

PATIENCE_S = 60.0
needs_interrupts = pytest.mark.skipif(not interrupts.CAN_INTERRUPT, reason="this Python is not interrupted")


@pytest.fixture(autouse=True)
def quick_looks(monkeypatch):
    for module in (interrupts, locks):
        monkeypatch.setattr(module, "TICK_S", 0.005)


@pytest.fixture
def looks(monkeypatch):
    """Call it to wait until guards have looked at their blocks a few more times. Blocks in one system call."""
    done, stop = queue.SimpleQueue(), ThreadBlock.stop
    pending_looks = []

    def counted(block):
        delay_s = stop(block)
        if pending_looks and not pending_looks.pop():
            done.put(True)
        return delay_s

    def wait(times=5):
        pending_looks.extend(range(times))
        done.get(timeout=PATIENCE_S)

    monkeypatch.setattr(ThreadBlock, "stop", counted)
    return wait


def lose(*held_locks):
    """As if the host had been suspended. No request is made, which an interrupt could meet."""
    for lock in held_locks:
        lock._hold._renewed_at -= 1000


def work():
    end = time.monotonic() + PATIENCE_S
    while time.monotonic() < end:
        time.sleep(0.001)
    pytest.fail("it goes on without the lock")


# --- threads ---------------------------------------------------------------------------------------------------------


@needs_interrupts
def test_outer_block_is_interrupted_after_handled_inner_loss(consul):
    with pytest.raises(LockLost, match="outer"), consul.client.lock("outer", interrupt=True) as outer:
        try:
            with consul.client.lock("inner", interrupt=True) as inner:
                lose(outer, inner)
                work()
        except Exception:
            work()
    assert consul.client.sessions.all() == []


@needs_interrupts
def test_inner_lock_propagates_outer_interrupt_and_releases(consul):
    with pytest.raises(LockLost, match="outer"), consul.client.lock("outer", interrupt=True) as outer:
        try:
            with consul.client.lock("inner", interrupt=True):
                lose(outer)
                work()
        except Exception:
            pytest.fail("the inner lock was not lost")
    assert consul.client.sessions.all() == []


@needs_interrupts
def test_swallowed_interrupt_is_raised_again(consul):
    with pytest.raises(LockLost), consul.client.lock("job", interrupt=True) as lock:
        try:
            lose(lock)
            work()
        except LockInterrupt:
            pass
        work()


@needs_interrupts
def test_interrupt_waits_for_finalizer(consul, looks):
    class Resource:
        def __del__(self):
            lose(lock)
            looks()
            finalized.append(True)

    finalized = []
    with pytest.raises(LockLost), consul.client.lock("job", interrupt=True) as lock:
        Resource()
        work()
    assert finalized


@needs_interrupts
def test_cleanup_is_not_interrupted(consul, looks):
    with pytest.raises(LockLost), consul.client.lock("job", interrupt=True) as lock:
        try:
            lose(lock)
            work()
        finally:
            looks()
            is_clean = True
    assert is_clean


def hold_lock(client):
    with client.lock("job", interrupt=True) as lock:
        yield lock
        work()


@pytest.mark.parametrize("end", [next, lambda steps: steps.close()], ids=["resumed", "closed"])
@needs_interrupts
def test_generator_is_interrupted_only_while_running(consul, looks, end):
    steps = hold_lock(consul.client)
    lose(next(steps))
    looks()
    with ThreadPoolExecutor(1) as pool, pytest.raises(LockLost):
        pool.submit(end, steps).result()


@pytest.mark.parametrize("form", ["plain", "wrapped", "stack"])
def test_pool_thread_is_not_interrupted_in_other_work(consul, looks, form):
    @contextlib.contextmanager
    def wrapped():
        with lock:
            yield

    def worker(jobs):  # as anyio's, one frame runs all jobs
        for job, *arguments in jobs:
            job(*arguments)

    lock = consul.client.lock("job", interrupt=True)
    context = {"plain": lock, "wrapped": wrapped(), "stack": contextlib.ExitStack()}[form]
    worker([(context.enter_context, lock) if form == "stack" else (context.__enter__,), (lose, lock), (looks,)])
    with pytest.raises(LockLost):
        context.__exit__(None, None, None)


class Wrapper:
    def __init__(self, lock):
        self.lock = lock

    def __enter__(self):
        self.lock.__enter__()

    def __exit__(self, *exc_info):
        self.lock.__exit__(*exc_info)


@contextlib.contextmanager
def hold_in_generator(lock):
    with lock:
        yield


@contextlib.contextmanager
def hold_in_exit_stack(lock):
    with contextlib.ExitStack() as stack:
        stack.enter_context(lock)
        yield


@pytest.mark.parametrize("wrap", [Wrapper, hold_in_generator, hold_in_exit_stack])
@needs_interrupts
def test_wrapping_context_manager_block_is_interrupted(consul, wrap):
    lock = consul.client.lock("job", interrupt=True)
    with pytest.raises(LockLost), wrap(lock):
        lose(lock)
        work()


@needs_interrupts
def test_exit_stack_block_is_interrupted(consul):
    def take(stack):
        return [stack.enter_context(consul.client.lock(key, interrupt=True)) for key in "ab"]

    with pytest.raises(LockLost, match="lock a"), contextlib.ExitStack() as stack:
        lose(take(stack)[0])
        work()
    assert consul.client.sessions.all() == []


@needs_interrupts
def test_interrupt_on_exit_still_releases_lock(consul, monkeypatch):
    """The block's last instruction is a `for` that waits, after which Python goes straight into `__exit__`."""
    reading, writing = os.pipe()
    send, lock, open_fds = interrupts._sender(), consul.client.lock("job", interrupt=True), [writing]

    def send_and_wake(thread, kind):
        send(thread, kind)
        if open_fds:
            os.close(open_fds.pop())

    def read_with_lock(pipe):
        # Nothing follows this block. Python 3.12 would jump back to such code from the block's handler, and a function
        # with that kind of jump is not interrupted while it waits in a `for`.
        with lock:
            lose(lock)
            for _ in pipe:
                pass

    monkeypatch.setattr(interrupts, "_sender", lambda: send_and_wake)
    with open(reading, "rb") as pipe, pytest.raises((LockInterrupt, LockLost)):
        read_with_lock(pipe)
    next(sessions for sessions in consul.client.watch(consul.client.sessions.all, timeout=PATIENCE_S) if not sessions)


@needs_interrupts
def test_thread_is_not_interrupted_inside_queue(consul, looks, monkeypatch):
    monkeypatch.setattr(interrupts, "DEFERRED_POLLS_MAX", 10**6)
    lock, items = consul.client.lock("job", interrupt=True), queue.Queue()
    with pytest.raises(LockLost), lock:
        items.mutex.acquire()
        other = threading.Thread(target=lambda: (lose(lock), looks(), items.mutex.release()))
        try:
            other.start()
            items.put(1)  # waits for the mutex in `Condition.__enter__`, where an exception would leave it locked
            work()
        finally:
            other.join()
    assert not items.mutex.locked()


def test_loss_is_signaled_and_logged_without_interrupt(consul, caplog):
    loss_signals = queue.SimpleQueue()
    with (
        pytest.raises(LockLost),
        consul.client.lock("job", interrupt=False, on_lost=lambda: loss_signals.put(1)) as lock,
    ):
        assert not lock.wait_lost(0)
        consul.kv.delete("job")
        assert lock.wait_lost(PATIENCE_S) and loss_signals.get(timeout=PATIENCE_S)
        has_ended = True
    assert has_ended and loss_signals.empty()
    assert caplog.messages == ["the lock job was lost: its key was released or deleted"]


@needs_interrupts
def test_on_lost_is_not_called_on_release_and_its_errors_are_logged(consul, caplog):
    lock = consul.client.lock("job", on_lost=lambda: 1 / 0, interrupt=True)
    with lock:
        pass
    assert lock.wait_lost(0) and not caplog.messages
    with pytest.raises(LockLost), lock:
        lose(lock)
        work()
    assert "the on_lost callback for the lock job failed" in caplog.messages


def test_sync_lock_rejects_async_callback(consul):
    with pytest.raises(TypeError, match="on_lost must be a plain function"):
        consul.client.lock("job", on_lost=asyncio.sleep, interrupt=True)


# --- tasks -----------------------------------------------------------------------------------------------------------


async def wait():
    await asyncio.sleep(PATIENCE_S)
    pytest.fail("it goes on without the lock")


async def test_outer_block_is_cancelled_when_both_locks_are_lost(consul):
    with pytest.raises(LockLost, match="outer"):
        async with consul.client.lock("outer") as outer:
            with contextlib.suppress(Exception):
                async with consul.client.lock("inner") as inner:
                    lose(outer, inner)
                    await wait()
            await wait()
    assert (await consul.client.sessions.all(), asyncio.current_task().cancelling()) == ([], 0)


async def test_swallowed_cancellation_is_repeated(consul, monkeypatch):
    monkeypatch.setattr(interrupts, "CANCEL_AGAIN_S", 0.01)
    with pytest.raises(LockLost):
        async with consul.client.lock("job") as lock:
            with contextlib.suppress(asyncio.CancelledError):
                lose(lock)
                await wait()
            await wait()
    assert asyncio.current_task().cancelling() == 0


async def test_external_cancellation_is_not_treated_as_loss(consul):
    async def hold():
        async with consul.client.lock("job", on_lost=lambda: task.cancel()) as lock:
            lose(lock)
            await wait()

    task = asyncio.create_task(hold())
    await asyncio.wait([task])
    assert task.cancelled()


@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_async_generator_is_cancelled_only_while_running(consul, is_wrapped):
    @contextlib.asynccontextmanager
    async def wrapped(lock):
        async with lock:
            yield

    async def produce():
        async with wrapped(lock) if is_wrapped else lock:
            yield
            await wait()

    async def consume():
        await anext(steps, None)

    lost = asyncio.Event()
    lock, steps = consul.client.lock("job", on_lost=lost.set), produce()
    await anext(steps)
    lose(lock)
    await lost.wait()  # a cancellation would come with it
    with pytest.raises(LockLost):
        await asyncio.create_task(consume())


async def test_loss_is_signaled_and_logged_without_cancellation(consul, caplog):
    lost = asyncio.Event()
    with pytest.raises(LockLost):
        async with consul.client.semaphore("pool", 2, interrupt=False, on_lost=lost.set) as lock:
            assert not await lock.wait_lost(0)
            await consul.client.sessions.destroy(lock.session)
            assert await lock.wait_lost(PATIENCE_S) and await lost.wait()
            has_ended = True
    assert has_ended
    assert [text.partition(":")[0] for text in caplog.messages] == ["the lock pool/.lock was lost"]
