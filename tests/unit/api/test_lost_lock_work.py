"""A lost lock also stops the work that goes on while its block waits in native code, and ends with `LockLost`."""

import asyncio
import concurrent.futures
import functools
import threading
import time
import weakref
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, nullcontext

import pytest
import uvloop

from pyconsul_agent import LockLost
from pyconsul_agent.api.locking import interrupts, locks, pools
from tests.support.waiting import PATIENCE_S, wait_for


@pytest.fixture(autouse=True)
def quick_looks(monkeypatch):
    for module in (interrupts, locks):
        monkeypatch.setattr(module, "TICK_S", 0.005)


def lose(lock):
    lock._hold._renewed_at -= 1000


def work():
    end = time.monotonic() + PATIENCE_S
    while time.monotonic() < end:
        time.sleep(0.001)
    pytest.fail("it goes on without the lock")


# --- event loops -----------------------------------------------------------------------------------------------------


def run_until_complete(main):
    loop = uvloop.new_event_loop()
    task = loop.create_task(main)
    try:
        loop.run_until_complete(task)
    finally:
        task.cancel()
        loop.run_until_complete(asyncio.wait([task]))
        loop.close()


@pytest.mark.parametrize(
    "run", [uvloop.run, functools.partial(asyncio.run, loop_factory=uvloop.new_event_loop), run_until_complete]
)
def test_idle_uvloop_is_stopped_and_its_tasks_clean_up(consul, run):
    steps = []

    async def main():
        try:
            asyncio.get_running_loop().call_later(0.01, lose, lock)
            await asyncio.sleep(PATIENCE_S)
            steps.append("went on")
        finally:
            await asyncio.sleep(0.05)
            steps.append("cleaned up")

    with pytest.raises(LockLost), consul.client.lock("job") as lock:
        run(main())
    assert steps == ["cleaned up"]


def test_busy_task_under_uvloop_finishes_its_clean_up(consul):
    steps = []

    async def main():
        try:
            lose(lock)
            work()
        finally:
            await asyncio.sleep(0.1)
            steps.append("cleaned up")

    with pytest.raises(LockLost), consul.client.lock("job") as lock:
        uvloop.run(main())
    assert steps == ["cleaned up"]


def test_loop_of_another_thread_and_the_loop_around_the_block_go_on(consul):
    other_loop = uvloop.new_event_loop()
    (thread := threading.Thread(target=other_loop.run_forever)).start()

    async def main():
        loops = other_loop, asyncio.get_running_loop()
        with pytest.raises(LockLost), consul.client.lock("job") as lock:
            own_loop, foreign_loop = loops
            lose(lock)
            work()
        await asyncio.sleep(0.05)
        return own_loop.is_running(), foreign_loop.is_running()

    try:
        assert uvloop.run(main()) == (True, True)
    finally:
        other_loop.call_soon_threadsafe(other_loop.stop)
        thread.join()
        other_loop.close()


# --- pools -----------------------------------------------------------------------------------------------------------


def job(directory, number):
    (directory / f"started-{number}").touch()
    wait_for((directory / "gate").exists, "the gate")


@pytest.fixture
def lose_during_the_first_job(tmp_path, monkeypatch):
    """Loses a lock once a job runs, and lets that job end when the guard has looked a few times."""
    looks, drop = [], pools.drop_queued_jobs
    monkeypatch.setattr(pools, "drop_queued_jobs", lambda *arguments: looks.append(drop(*arguments)) or looks[-1])

    def run(lock):
        try:
            wait_for((tmp_path / "started-0").exists, "the first job")
            lose(lock)
            wait_for(lambda: len(looks) > 10, "the guard")
        finally:
            (tmp_path / "gate").touch()

    with ThreadPoolExecutor(1) as pool:
        yield functools.partial(pool.submit, run)


def submit_and_leave(make_pool, submit):
    with make_pool() as pool:
        submit(pool)


def submit_and_wait(make_pool, submit):
    with make_pool() as pool:
        concurrent.futures.wait(submit(pool))


def wait_for_the_last_result(make_pool, submit):
    pool = make_pool()
    with pool:
        submit(pool)[-1].result()


def shut_down(make_pool, submit):
    pool = make_pool()
    submit(pool)
    pool.shutdown()


def use_an_exit_stack(make_pool, submit):
    with ExitStack() as stack:
        submit(stack.enter_context(make_pool()))


@pytest.fixture(scope="module", params=[ThreadPoolExecutor, pytest.param(ProcessPoolExecutor, marks=pytest.mark.gate)])
def kind(request):
    """A class of pool. Its first use starts multiprocessing's servers, whose pipes stay open."""
    with request.param(1) as pool:
        pool.submit(abs, 0).result()
    return request.param


@pytest.mark.parametrize(
    "use", [submit_and_leave, submit_and_wait, wait_for_the_last_result, shut_down, use_an_exit_stack]
)
def test_own_pool_starts_no_further_job(consul, tmp_path, lose_during_the_first_job, kind, use):
    def submit(pool):
        futures = [pool.submit(job, tmp_path, number) for number in range(20)]
        lose_during_the_first_job(lock)
        return futures

    with pytest.raises(LockLost), consul.client.lock("job") as lock:
        use(functools.partial(kind, 1), submit)
    assert [path.name for path in tmp_path.glob("started-*")] == ["started-0"]


def test_pool_in_the_locks_own_statement_is_its_own(consul, tmp_path, lose_during_the_first_job):
    with pytest.raises(LockLost), consul.client.lock("job") as lock, concurrent.futures.ThreadPoolExecutor(1) as pool:
        futures = [pool.submit(job, tmp_path, number) for number in range(5)]
        lose_during_the_first_job(lock)
        concurrent.futures.wait(futures)
    assert [future.cancelled() for future in futures] == [False, True, True, True, True]


def test_pool_around_the_block_is_untouched(consul, tmp_path, lose_during_the_first_job):
    with ThreadPoolExecutor(1) as pool, pytest.raises(LockLost), consul.client.lock("job") as lock:
        futures = [pool.submit(job, tmp_path, number) for number in range(5)]
        lose_during_the_first_job(lock)
        concurrent.futures.wait(futures)
    assert len(list(tmp_path.glob("started-*"))) == 5


@pytest.mark.parametrize("is_optional", [False, True])
def test_borrowed_pool_is_untouched(consul, tmp_path, lose_during_the_first_job, is_optional):
    def use(pool):
        futures = [pool.submit(job, tmp_path, number) for number in range(5)]
        lose_during_the_first_job(lock)
        concurrent.futures.wait(futures)

    with ThreadPoolExecutor(1) as shared, pytest.raises(LockLost), consul.client.lock("job") as lock:
        if is_optional:
            with nullcontext(shared) if shared else ThreadPoolExecutor() as pool:
                use(pool)
        else:
            with nullcontext(shared) as pool:
                use(pool)
    assert len(list(tmp_path.glob("started-*"))) == 5


def test_pool_of_a_clean_up_runs_all_its_jobs(consul):
    done = []

    def undo_all():
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            for _ in range(10):
                pool.submit(lambda: done.append(time.sleep(0.01)))

    with pytest.raises(LockLost), consul.client.lock("job") as lock:
        try:
            lose(lock)
            work()
        except BaseException:
            undo_all()
            raise
        finally:
            undo_all()
    assert len(done) == 20


def test_finalizer_runs_to_its_end(consul):
    steps = []

    def close():
        lose(lock)
        for _ in range(20):
            time.sleep(0.005)
        steps.append("closed")

    with pytest.raises(LockLost), consul.client.lock("job") as lock:
        weakref.finalize(threading.Event(), close)
        work()
    assert steps == ["closed"]


# --- clean-ups that fail ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("error", [AttributeError("connection"), KeyboardInterrupt(), SystemExit(3)])
def test_failed_clean_up_is_the_cause_unless_it_ends_the_program(consul, error):
    with pytest.raises(BaseException) as raised, consul.client.lock("job") as lock:
        try:
            lose(lock)
            work()
        finally:
            raise error
    is_error = isinstance(error, Exception)
    assert (isinstance(raised.value, LockLost), raised.value.__cause__ if is_error else raised.value) == (
        is_error,
        error,
    )


async def test_failed_clean_up_of_a_cancelled_block_is_the_cause(consul):
    error = AttributeError("connection")
    with pytest.raises(LockLost) as raised:
        async with consul.client.lock("job") as lock:
            try:
                lose(lock)
                await asyncio.sleep(PATIENCE_S)
            finally:
                raise error
    assert raised.value.__cause__ is error


def test_error_of_a_block_that_was_not_interrupted_propagates(consul):
    with pytest.raises(KeyError), consul.client.lock("job", interrupt=False) as lock:
        lose(lock)
        raise KeyError("own")
