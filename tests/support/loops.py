"""Helpers that run a test in a simulated world or on a real event loop, and check for leaks."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from pyconsul_agent.sim.world import World
from tests.support.waiting import eventually

SETTLE_TURNS = 5
"""The number of event loop iterations that a transport may need to close."""
CLOSING_S = 30.0


def run_sim[T](seed: int, scenario: Callable[[World], Coroutine[Any, Any, T]], **options: Any) -> T:
    """Run `scenario(world)` in a fresh simulated world, in virtual time. Options are passed to `World`.

    Fails if the scenario or a stopped process leaks tasks or sockets.
    """

    async def whole(world: World) -> T:
        result = await scenario(world)
        await asyncio.sleep(1)
        return result

    with World(seed, **options) as world:
        result = world.run(whole(world))
        left = world.leftovers()
        assert not left, "left behind:\n" + "\n".join(left)
        return result


def _pending_work() -> list[str]:
    loop = asyncio.get_running_loop()
    left = [repr(task) for task in asyncio.all_tasks() if task is not asyncio.current_task()]
    left += [repr(timer) for timer in getattr(loop, "_scheduled", []) if not timer.cancelled()]
    if isinstance(loop, asyncio.BaseEventLoop):  # uvloop does not show its transports
        left += [repr(transport) for transport in dict(loop._transports).values() if not transport.is_closing()]
    return left


async def until_clean() -> None:
    """Wait at the end of a test for connections to see their peer close. Raises AssertionError if any remain."""
    await eventually(
        lambda: not _pending_work(), "nothing is left behind", timeout_s=CLOSING_S, every_s=0.005, detail=_pending_work
    )


@asynccontextmanager
async def left_clean() -> AsyncIterator[None]:
    """Fails when the block leaves a task, a timer, an open transport or an unhandled error on the running loop."""
    loop = asyncio.get_running_loop()
    errors: list[str] = []
    loop.set_exception_handler(lambda _, context: errors.append(repr(context)))
    yield
    for _ in range(SETTLE_TURNS):
        await asyncio.sleep(0)
    left = _pending_work()
    assert not left, "left behind:\n" + "\n".join(left)
    assert not errors, "unhandled:\n" + "\n".join(errors)


def run_async[T](coroutine: Coroutine[Any, Any, T], *, uvloop: bool = False) -> T:
    """Run on a real event loop. Fails when a task, a timer or an open transport is left behind."""
    loop_factory: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop
    if uvloop:
        import uvloop as uvloop_module

        loop_factory = uvloop_module.new_event_loop

    async def whole() -> T:
        async with left_clean():
            return await coroutine

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(whole())
