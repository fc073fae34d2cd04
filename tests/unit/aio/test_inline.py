"""Jobs start and resume without a turn of the loop, and in all else behave as asyncio's tasks do."""

import asyncio
import contextvars
import functools

import pytest

from pyconsul_agent.aio import inline
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.loops import loop_factory
from tests.support.memory_net import run

JOB_NAME = contextvars.ContextVar("who", default="nobody")


async def in_callback(action):
    """The result of `action`, called outside of any task."""
    loop = asyncio.get_running_loop()
    result = loop.create_future()
    loop.call_soon(lambda: result.set_result([action()]))
    return (await result)[0]


def scenario(test):
    def wrapped():
        async def main():
            await test(asyncio.get_running_loop(), [])

        run(main())

    return wrapped


def as_job_and_as_task(test):
    """The same facts for both, on asyncio's loop and on that of our processes. `start(work)` gives the job or task."""

    @pytest.mark.parametrize("factory", [None, loop_factory()], ids=["asyncio", "own loop"])
    @pytest.mark.parametrize("kind", ["job", "task"])
    def wrapped(kind, factory):
        async def main():
            loop = asyncio.get_running_loop()
            make = functools.partial(inline.start, loop) if kind == "job" else loop.create_task
            await test(loop, lambda work: in_callback(lambda: make(work)), [])

        with asyncio.Runner(loop_factory=factory) as runner:
            runner.run(main())

    return wrapped


@scenario
async def test_job_starts_inline_and_resumes_on_reply(loop, seen):
    pending = inline.PendingResult(loop)

    async def work():
        seen.append("started")
        seen.append(await pending)

    def both():
        inline.start(loop, work())
        pending.set(1)
        pending.set(2)
        return list(seen)

    assert await in_callback(both) == ["started", 1]


@scenario
async def test_job_never_runs_inside_calling_task(loop, seen):
    pending = inline.PendingResult(loop)

    async def work():
        await pending
        seen.append(asyncio.current_task())

    first = await in_callback(lambda: inline.start(loop, work()))
    pending.set(None)
    second = inline.start(loop, work())
    assert seen == []
    await asyncio.gather(first, second)
    assert seen == [first, second]


@scenario
async def test_job_keeps_task_and_context_when_resuming_another(loop, seen):
    pending = inline.PendingResult(loop)

    async def work(name, step):
        JOB_NAME.set(name)
        own_task = asyncio.current_task()
        await step()
        seen.append((JOB_NAME.get(), asyncio.current_task() is own_task))

    async def answer():
        pending.set(None)

    await in_callback(lambda: [inline.start(loop, job) for job in (work("a", lambda: pending), work("b", answer))])
    assert seen == [("a", True), ("b", True)]


@scenario
async def test_entering_timeout_does_not_yield(loop, seen):
    async def work():
        async with timeout(1), asyncio.timeout(1):
            seen.append("inside")

    assert await in_callback(lambda: (inline.start(loop, work()), list(seen))) == (None, ["inside"])


@scenario
async def test_job_errors_reach_loop_exception_handler(loop, seen):
    pending = inline.PendingResult(loop)
    loop.set_exception_handler(lambda _, context: seen.append(str(context["exception"])))

    async def work(text, awaited=None):
        if awaited is not None:
            await awaited
        raise ValueError(text)

    jobs = work("at once"), work("answered", pending), work("woken", asyncio.sleep(1))
    await in_callback(lambda: ([inline.start(loop, job) for job in jobs], pending.set(None)))
    await asyncio.sleep(2)
    assert seen == ["at once", "answered", "woken"]


@scenario
async def test_jobs_bypass_create_task(loop, seen):
    loop.create_task = lambda work, **_: seen.append(work)

    async def work():
        with pytest.raises(TimeoutError):
            async with timeout(1):
                await inline.PendingResult(loop)
        await asyncio.sleep(1)

    await (await in_callback(lambda: inline.start(loop, work())))
    del loop.create_task
    assert seen == []


@as_job_and_as_task
async def test_context_variables_are_isolated(loop, start, seen):
    async def work(name, pending):
        JOB_NAME.set(name)
        await pending
        await asyncio.sleep(0)
        seen.append(JOB_NAME.get())

    first, second = inline.PendingResult(loop), inline.PendingResult(loop)
    jobs = [await start(work("a", first)), await start(work("b", second))]
    assert await in_callback(lambda: (second.set(None), first.set(None), JOB_NAME.get())[2]) == "nobody"
    await asyncio.gather(*jobs)
    assert sorted(seen) == ["a", "b"]


@as_job_and_as_task
async def test_timeout_cancels_only_its_block(loop, start, seen):
    async def work():
        for limit in (timeout, asyncio.timeout):
            with pytest.raises(TimeoutError):
                async with limit(0):
                    await inline.PendingResult(loop)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.Event().wait(), 0.001)
        seen.append((await asyncio.wait_for(asyncio.sleep(0, "in time"), 60), asyncio.current_task().cancelling()))

    await (await start(work()))
    assert seen == [("in time", 0)]


@as_job_and_as_task
async def test_task_group_cancels_parent_on_child_failure(loop, start, seen):
    async def fails():
        raise ValueError

    async def work():
        with pytest.raises(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fails())
                await inline.PendingResult(loop)
        seen.append("goes on")

    await (await start(work()))
    assert seen == ["goes on"]


@as_job_and_as_task
async def test_two_jobs_can_await_one_future(loop, start, seen):
    future = loop.create_future()

    async def waits():
        seen.append(await future)

    jobs = [await start(waits()), await start(waits())]
    future.set_result("news")
    await asyncio.gather(*jobs)
    assert seen == ["news", "news"]


@as_job_and_as_task
async def test_second_waiter_on_result_is_rejected(loop, start, seen):
    pending = inline.PendingResult(loop)

    async def waits():
        seen.append(await pending)

    first = await start(waits())
    await asyncio.sleep(0)
    with pytest.raises(RuntimeError, match="already waiting"):
        await pending
    pending.set("news")
    await first
    assert seen == ["news"]


@as_job_and_as_task
async def test_cancellation_wins_over_simultaneous_reply(loop, start, seen):
    async def work(awaited):
        try:
            seen.append(await awaited)
        finally:
            seen.append("over")

    for order in (1, -1):
        pending = inline.PendingResult(loop)
        running = await start(work(pending))
        await asyncio.sleep(0)
        for step in (running.cancel, functools.partial(pending.set, "too late"))[::order]:
            step()
        await asyncio.wait([running])
        assert running.cancelled() and not running.cancel()
    assert seen == ["over", "over"]


@as_job_and_as_task
async def test_cancellation_propagates_to_awaited_future(loop, start, seen):
    async def work(future, inside):
        if inside:
            asyncio.current_task().cancel()
        await future

    for inside in (False, True):
        future = loop.create_future()
        running = await start(work(future, inside))
        await asyncio.sleep(0)
        if not inside:
            running.cancel()
        await asyncio.wait([running])
        assert running.cancelled() and future.cancelled()


@as_job_and_as_task
async def test_waiting_job_appears_in_all_tasks(loop, start, seen):
    pending = inline.PendingResult(loop)

    async def work():
        await pending

    running = await start(work())
    assert running in asyncio.all_tasks()
    pending.set(None)
    await running
    assert running not in asyncio.all_tasks()
