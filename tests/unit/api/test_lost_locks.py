"""A lost lock stops its own block, and nothing else."""

import asyncio
import concurrent.futures
import contextlib
import functools
import itertools
import queue
import sys
import threading
import time
from concurrent.futures import Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor, as_completed

import pytest

from pyconsul_agent import LockLost
from pyconsul_agent.api.locking import interrupts, locks
from pyconsul_agent.api.locking.blocks import walk_stack
from pyconsul_agent.api.locking.instruction_hooks import TOOL_IDS
from pyconsul_agent.api.locking.interrupts import LockInterrupt, ThreadBlock
from tests.support.waiting import wait_for

PATIENCE_S = 60.0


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


def test_outer_block_is_interrupted_after_handled_inner_loss(consul):
    with pytest.raises(LockLost, match="outer"), consul.client.lock("outer") as outer:
        try:
            with consul.client.lock("inner") as inner:
                lose(outer, inner)
                work()
        except Exception:
            work()
    assert consul.client.sessions.all() == []


def test_inner_lock_propagates_outer_interrupt_and_releases(consul):
    with pytest.raises(LockLost, match="outer"), consul.client.lock("outer") as outer:
        try:
            with consul.client.lock("inner"):
                lose(outer)
                work()
        except Exception:
            pytest.fail("the inner lock was not lost")
    assert consul.client.sessions.all() == []


def test_pending_interrupt_does_not_stall_a_traced_thread(consul, looks):
    results, is_waiting = queue.SimpleQueue(), threading.Event()
    started_at = time.monotonic()

    def produce(lock):
        is_waiting.wait()
        sys.settrace(lambda *_: None)  # as a debugger or coverage does
        lose(lock)
        looks()
        results.put(contextlib.nullcontext())  # a call of a Python function

    with pytest.raises(LockLost), consul.client.lock("job") as lock:
        producer = threading.Thread(target=produce, args=[lock])
        producer.start()
        is_waiting.set()
        results.get(timeout=PATIENCE_S)
        work()
    producer.join()
    assert time.monotonic() - started_at < PATIENCE_S


def test_swallowed_interrupt_is_raised_again(consul):
    with pytest.raises(LockLost), consul.client.lock("job") as lock:
        try:
            lose(lock)
            work()
        except LockInterrupt:
            pass
        work()


def test_interrupt_waits_for_finalizer(consul, looks):
    class Resource:
        def __del__(self):
            lose(lock)
            looks()
            finalized.append(True)

    finalized = []
    with pytest.raises(LockLost), consul.client.lock("job") as lock:
        Resource()
        work()
    assert finalized


def test_cleanup_is_not_interrupted(consul, looks):
    with pytest.raises(LockLost), consul.client.lock("job") as lock:
        try:
            lose(lock)
            work()
        finally:
            looks()
            is_clean = True
    assert is_clean


def test_running_finally_clause_is_completed(consul, looks):
    steps = []
    with pytest.raises(LockLost), consul.client.lock("job") as lock:
        try:
            steps.append("try")
        finally:
            lose(lock)
            looks()
            steps.append("finally")
        work()
    assert steps == ["try", "finally"]


def test_block_inside_a_finally_clause_is_interrupted(consul):
    with pytest.raises(LockLost):
        try:
            lock = consul.client.lock("job")
        finally:
            with lock:
                lose(lock)
                work()


def store_afterwards(block, steps):
    try:
        block()
        steps["continued"] = True
    finally:
        steps.update(cleaned=True)


def return_from_try(block, steps):
    try:
        return block()
    finally:
        steps.update(cleaned=True)


def return_from_with(block, steps):
    with contextlib.ExitStack() as stack:
        stack.callback(steps.update, cleaned=True)
        return block()


def loop_at_start_of_try(block, steps):
    try:
        while True:
            block()
    finally:
        steps.update(cleaned=True)


def wait_in_except(block, steps):
    try:
        raise KeyError
    except KeyError as error:
        steps.update(cleaned=isinstance(error, KeyError))
        block()
    steps["continued"] = True


def wait_after_except(block, steps):
    try:
        steps["cleaned"] = True
    except KeyError:
        steps.clear()
    return block()


@pytest.mark.parametrize(
    "shape",
    [store_afterwards, return_from_try, return_from_with, loop_at_start_of_try, wait_in_except, wait_after_except],
)
def test_block_stops_when_a_blocking_call_returns_and_cleans_up(consul, looks, shape):
    def lose_during_call():
        wait_for(lambda: sys._current_frames()[holder].f_code is shape.__code__, "the blocking call")
        lose(lock)
        looks()
        wake.put(None)

    holder, lock, wake, steps = threading.get_ident(), consul.client.lock("job"), queue.SimpleQueue(), {}
    with ThreadPoolExecutor(1) as pool, pytest.raises(LockLost), lock:
        pool.submit(lose_during_call)
        shape(functools.partial(wake.get, timeout=PATIENCE_S), steps)
        steps["continued"] = True
    assert steps == {"cleaned": True}


@pytest.mark.parametrize("round_", range(10))
def test_busy_block_leaves_every_try_and_with_in_order(consul, round_):
    mutex, entered, left = threading.Lock(), [0], [0]
    end = time.monotonic() + PATIENCE_S
    with pytest.raises(LockLost), consul.client.lock("job") as lock:
        lose(lock)
        try:
            while time.monotonic() < end:
                with mutex:
                    for row in range(round_ + 1):
                        if row % 2:
                            entered[0] = abs(row)
        finally:
            left[0] += 1
        pytest.fail("it goes on without the lock")
    assert (left, mutex.locked()) == ([1], False)


def test_only_the_threads_of_lost_locks_stop(consul):
    def hold(lock):
        with lock:
            holding.put(True)
            while not is_done:
                time.sleep(0.001)

    held_locks, holding, is_done = [consul.client.lock(key) for key in "abcd"], queue.SimpleQueue(), False
    with ThreadPoolExecutor(4) as pool:
        try:
            holders = [pool.submit(hold, lock) for lock in held_locks]
            assert all(holding.get(timeout=PATIENCE_S) for _ in holders)
            lose(*held_locks[:3])
            assert [type(holder.exception(PATIENCE_S)) for holder in holders[:3]] == [LockLost] * 3
        finally:
            is_done = True
    assert holders[3].exception() is None


def test_only_a_lost_lock_uses_monitoring_and_spares_other_tools(consul):
    def tools():
        return [sys.monitoring.get_tool(tool_id) for tool_id in TOOL_IDS]

    sys.monitoring.use_tool_id(TOOL_IDS[0], "other")
    try:
        before = tools()
        with pytest.raises(LockLost), consul.client.lock("job") as lock:
            assert tools() == before
            lose(lock)
            work()
        assert tools() == before
    finally:
        sys.monitoring.free_tool_id(TOOL_IDS[0])


def hold_lock(client):
    with client.lock("job") as lock:
        yield lock
        work()


@pytest.mark.parametrize("end", [next, lambda steps: steps.close()], ids=["resumed", "closed"])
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

    lock = consul.client.lock("job")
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
def test_wrapping_context_manager_block_is_interrupted(consul, wrap):
    lock = consul.client.lock("job")
    with pytest.raises(LockLost), wrap(lock):
        lose(lock)
        work()


def test_exit_stack_block_is_interrupted(consul):
    def take(stack):
        return [stack.enter_context(consul.client.lock(key)) for key in "ab"]

    with pytest.raises(LockLost, match="lock a"), contextlib.ExitStack() as stack:
        lose(take(stack)[0])
        work()
    assert consul.client.sessions.all() == []


def test_thread_is_not_interrupted_inside_queue(consul, looks, monkeypatch):
    monkeypatch.setattr(interrupts, "DEFERRED_POLLS_MAX", 10**6)
    lock, items = consul.client.lock("job"), queue.Queue()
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


def map_over(futures, executor_class=ThreadPoolExecutor):
    """Return what an executor's `map` returns if its jobs have these futures. No worker is started."""
    pool, submitted = executor_class.__new__(executor_class), iter(futures)
    pool.submit = lambda job, *arguments: next(submitted)
    return pool.map(str, futures)


def submit_all(inputs):
    pool = Executor()
    pool.submit = lambda job, *arguments: Future()
    pool.map(str, inputs)


def queued_results(futures):
    results = queue.Queue()
    for future in futures:
        future.add_done_callback(results.put)
    return itertools.islice(iter(results.get, None), len(futures))


def loop_over(results):
    for result in results:
        str(result)


def wait_for_all(futures):
    def notify(future):
        with changed:
            changed.notify()

    changed = threading.Condition()
    for future in futures:
        future.add_done_callback(notify)
    with changed:
        changed.wait_for(futures[-1].done)


BATCHES_OF_POOLS = {
    "list of threads' results": lambda futures: list(map_over(futures)),
    "loop over threads' results": lambda futures: loop_over(map_over(futures)),
    "list of processes' results": lambda futures: list(map_over(futures, ProcessPoolExecutor)),
    "loop over processes' results": lambda futures: loop_over(map_over(futures, ProcessPoolExecutor)),
    "one pool feeds another": lambda futures: submit_all(map_over(futures)),
}
OTHER_BATCHES = {
    "as completed": lambda futures: set(as_completed(futures)),
    "each result": lambda futures: list(map(Future.result, futures)),
    "list from a queue": lambda futures: list(queued_results(futures)),
    "a queue feeds a pool": lambda futures: submit_all(queued_results(futures)),
    "a queue feeds wait": lambda futures: concurrent.futures.wait(queued_results(futures)),
    "a queue feeds as_completed": lambda futures: set(as_completed(queued_results(futures))),
    "condition": wait_for_all,
}


@pytest.mark.parametrize("batch", [*BATCHES_OF_POOLS, *OTHER_BATCHES])
def test_a_batch_stops_at_its_next_result_and_a_pool_cancels_the_rest(consul, looks, batch):
    def is_waiting():
        codes = [frame.f_code for frame in walk_stack(sys._current_frames()[holder])]
        return codes[0] is threading.Condition.wait.__code__ and run_batch.__code__ in codes

    def finish_one_after_the_loss():
        wait_for(is_waiting, "the first wait")
        lose(lock)
        looks()
        futures[0].set_result(["done"])
        has_stopped = has_left.wait(PATIENCE_S)
        for future in futures[1:]:
            if not future.cancelled():
                future.set_result(["done"])
        return has_stopped

    holder, lock, has_left = threading.get_ident(), consul.client.lock("job"), threading.Event()
    futures, run_batch = [Future() for _ in range(3)], (BATCHES_OF_POOLS | OTHER_BATCHES)[batch]
    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(finish_one_after_the_loss)
        with pytest.raises(LockLost), lock:
            try:
                run_batch(futures)
            finally:  # where a pool's `__exit__` would wait for the jobs
                cancelled = [future.cancelled() for future in futures[1:]]
        has_left.set()
        assert worker.result(), "it waited for the other results without the lock"
    assert cancelled == [batch in BATCHES_OF_POOLS] * 2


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


def test_on_lost_is_not_called_on_release_and_its_errors_are_logged(consul, caplog):
    lock = consul.client.lock("job", on_lost=lambda: 1 / 0)
    with lock:
        pass
    assert lock.wait_lost(0) and not caplog.messages
    with pytest.raises(LockLost), lock:
        lose(lock)
        work()
    assert "the on_lost callback for the lock job failed" in caplog.messages


def test_sync_lock_rejects_async_callback(consul):
    with pytest.raises(TypeError, match="on_lost must be a plain function"):
        consul.client.lock("job", on_lost=asyncio.sleep)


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
