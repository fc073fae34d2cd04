"""`Job`: a coroutine in the background, in a thread for a blocking caller and in a task otherwise."""

from __future__ import annotations

import contextvars
import inspect
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar

from pyconsul_agent.api.caller import Background, BlockingCaller, Caller
from pyconsul_agent.api.log import LOG

if TYPE_CHECKING:
    import asyncio

F = TypeVar("F", bound=Callable[..., object])


class Job:
    """Starts at once. `work` must wait only through the caller that it is given."""

    def __init__(self, name: str, caller: Caller, work: Callable[[Caller], Coroutine[Any, Any, None]]) -> None:
        self._runner: Background | asyncio.Task[None]
        if isinstance(caller, BlockingCaller):
            self._runner = Background(name, caller, work)
        else:
            from asyncio import create_task  # blocking programs do without asyncio

            self._runner = create_task(work(caller), name=name, context=contextvars.Context())

    def stop(self) -> None:
        """Cancel the task, or end the thread at its next request or pause."""
        if isinstance(self._runner, Background):
            self._runner.stop()
        else:
            self._runner.cancel()

    async def join(self, thread_s: float | None = None) -> None:
        """Wait for its end. A thread cannot be woken from a request, so `thread_s` bounds the wait for one."""
        if isinstance(self._runner, Background):
            self._runner.join(thread_s)
        else:
            from asyncio import wait

            await wait([self._runner])

    @property
    def is_done(self) -> bool:
        """Whether it has ended."""
        return self._runner.done()


def check_callback(name: str, callback: F | None, caller: Caller) -> F | None:
    """Return a program's callback. Raises TypeError if a job of this caller could not run it."""
    if callback is not None and not callable(callback):
        raise TypeError(f"{name} must be a function, not {type(callback).__name__}")
    if isinstance(caller, BlockingCaller) and inspect.iscoroutinefunction(callback):
        raise TypeError(f"{name} of a sync.Consul must be a plain function, because no event loop would await it")
    return callback


async def call_back(callback: Callable[..., object] | None, what: str, *arguments: object) -> bool:
    """Run a program's callback, and await it if it is a coroutine. Log a failure and return False."""
    try:
        result = None if callback is None else callback(*arguments)
        if inspect.iscoroutine(result):
            await result
    except Exception:  # the job must go on
        LOG.exception("%s has failed", what)
        return False
    return True
