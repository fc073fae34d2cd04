"""Time-outs in a task that was cancelled before and went on."""

import asyncio

import pytest

from pyconsul_agent.aio.tasks import run_until_first_done
from pyconsul_agent.aio.timeouts import timeout, timeout_at
from tests.support.loops import run_sim


async def cancelled_and_goes_on():
    asyncio.current_task().cancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.sleep(0)
    assert asyncio.current_task().cancelling() == 1


@pytest.mark.parametrize("limit", [lambda: timeout(1), lambda: timeout_at(asyncio.get_running_loop().time() + 1)])
def test_earlier_cancellation_does_not_mask_timeout(limit):
    async def scene(world):
        await cancelled_and_goes_on()
        with pytest.raises(TimeoutError):
            async with limit():
                await asyncio.sleep(2)

    run_sim(1, scene)


def test_cancellation_inside_timeout_propagates():
    async def scene(world):
        await cancelled_and_goes_on()
        task = asyncio.current_task()
        asyncio.get_running_loop().call_later(0.5, task.cancel)
        with pytest.raises(asyncio.CancelledError):
            async with timeout(1):
                await asyncio.sleep(2)

    run_sim(1, scene)


def test_unexpired_timeout_has_no_effect():
    async def scene(world):
        async with timeout(1) as limit:
            await asyncio.sleep(0.5)
        async with timeout(None):
            await asyncio.sleep(100)
        assert not limit.expired()

    run_sim(1, scene)


async def forever(exits):
    try:
        await asyncio.Event().wait()
    finally:
        exits.append(True)


def test_first_failure_cancels_siblings_cleanly():
    async def failing():
        await asyncio.sleep(1)
        raise ConnectionResetError("gone")

    async def scene(world):
        exits = []
        with pytest.raises(ConnectionResetError, match="gone"):
            await run_until_first_done(forever(exits), failing())
        assert exits == [True]
        assert asyncio.current_task().cancelling() == 0

    run_sim(1, scene)


def test_first_completion_cancels_siblings():
    async def scene(world):
        exits = []
        await run_until_first_done(asyncio.sleep(1), forever(exits))
        assert exits == [True]

    run_sim(1, scene)


def test_cancellation_propagates_to_all_children():
    async def scene(world):
        exits = []
        task = asyncio.ensure_future(run_until_first_done(forever(exits), forever(exits)))
        await asyncio.sleep(1)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert exits == [True, True]

    run_sim(1, scene)
