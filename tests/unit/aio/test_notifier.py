"""A wait that names what it has seen misses no change, however many turns lie between the look and the wait."""

import asyncio

import pytest

from pyconsul_agent.aio.notifier import Notifier
from tests.support.memory_net import run


def test_change_between_check_and_wait_is_not_missed():
    async def scenario():
        notifier = Notifier()
        version = notifier.version
        notifier.notify()
        await asyncio.sleep(1)
        async with asyncio.timeout(0):
            await notifier.after(version)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(60):
                await notifier.after(notifier.version)

    run(scenario())


def test_cancelled_waiter_cleans_up_without_affecting_others():
    async def scenario():
        notifier = Notifier()
        cancelled, stays = (asyncio.create_task(notifier.after(0)) for _ in range(2))
        await asyncio.sleep(1)
        cancelled.cancel()
        await asyncio.sleep(1)
        assert not stays.done() and len(notifier._waiters) == 1
        notifier.notify()
        await stays

    run(scenario())


@pytest.mark.parametrize(("changes", "ends"), [(2, (True, 2)), (1, (False, 10))])
def test_predicate_is_rechecked_until_deadline(changes, ends):
    async def scenario():
        loop, notifier = asyncio.get_running_loop(), Notifier()
        started_at = loop.time()
        for second in range(changes):
            loop.call_later(second + 1, notifier.notify)
        return await notifier.until(lambda: notifier.version == 2, started_at + 10), round(loop.time() - started_at)

    assert run(scenario()) == ends
