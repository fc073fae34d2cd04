"""`BackgroundJob`, which runs a coroutine in a thread for a blocking caller, and otherwise in a task."""

from __future__ import annotations

import contextvars
import inspect
import threading
from collections.abc import Callable, Coroutine, Iterator
from typing import Any
lazy import asyncio

from pyconsul_agent.api.caller import BackgroundThread, BlockingCaller, Caller
from pyconsul_agent.api.log import LOG

SLOW_CALLBACK_S = 10.0


class BackgroundJob:
    """A background job that starts immediately. `work` must await only the caller that is passed to it."""

    def __init__(self, name: str, caller: Caller, work: Callable[[Caller], Coroutine[Any, Any, None]]) -> None:
        self._runner: BackgroundThread | asyncio.Task[None]
        if isinstance(caller, BlockingCaller):
            self._runner = BackgroundThread(name, caller, work)
        else:
            self._runner = asyncio.create_task(work(caller), name=name, context=contextvars.Context())

    def stop(self) -> None:
        """Cancel the task, or stop the thread at its next request or pause."""
        if isinstance(self._runner, BackgroundThread):
            self._runner.stop()
        else:
            self._runner.cancel()

    async def join(self, thread_s: float | None = None) -> None:
        """Wait for the job to finish. A thread cannot be woken during a request, so `thread_s` limits that wait."""
        if isinstance(self._runner, BackgroundThread):
            self._runner.join(thread_s)
        else:
            await asyncio.wait([self._runner])
            error = None if self._runner.cancelled() else self._runner.exception()
            if isinstance(error, Exception):  # the event loop has already raised a SystemExit
                LOG.error("%s failed", self._runner.get_name(), exc_info=error)

    @property
    def is_done(self) -> bool:
        """Whether the job has finished."""
        return self._runner.done()


def check_callback[F: Callable[..., object]](name: str, callback: F | None, caller: Caller) -> F | None:
    """Validate and return a user callback. Raises TypeError if this kind of caller cannot run it."""
    if callback is not None and not callable(callback):
        raise TypeError(f"{name} must be a function, not {type(callback).__name__}")
    if isinstance(caller, BlockingCaller) and inspect.iscoroutinefunction(callback):
        raise TypeError(f"{name} must be a plain function with sync.Consul, because no event loop would await it")
    return callback


async def call_back(caller: Caller, callback: Callable[..., object] | None, label: str, *arguments: object) -> bool:
    """Run a user callback, awaiting its result if needed. If it fails, log the error and return False."""
    if callback is None:
        return True

    async def warn_if_slow(job_caller: Caller) -> None:
        await job_caller.pause(SLOW_CALLBACK_S)
        LOG.warning("%s has not returned after %g s and is delaying later callbacks", label, SLOW_CALLBACK_S)

    try:
        timer = BackgroundJob(f"{label}: timer", caller, warn_if_slow)
    except RuntimeError as error:  # no thread can start, as during shutdown; the callback must still run
        LOG.debug("running %s without the slow-callback timer: %s", label, error)
        timer = None
    try:
        result = callback(*arguments)
        if inspect.iscoroutine(result):
            await result
    except BaseException as error:
        if _should_propagate(caller, error):
            raise
        LOG.exception("%s failed", label)
        return False
    finally:
        if timer is not None:
            timer.stop()
    return True


def _should_propagate(caller: Caller, error: BaseException) -> bool:
    """Return whether an exception from a callback should propagate instead of being logged.

    In a thread, `sys.exit()` would silently stop only the job. In a task, a callback that cancels and awaits its own
    work raises CancelledError even though the job was not cancelled. Neither of these propagates.
    """
    if isinstance(caller, BlockingCaller) or isinstance(error, Exception):
        return False
    if isinstance(error, asyncio.CancelledError) and (task := asyncio.current_task()) is not None:
        return task.cancelling() > 0
    return True


class LatestValueQueue[T]:
    """Passes values to one worker at a time. A worker that falls behind gets only the newest."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pending_values: list[T] = []
        self.has_worker = False

    def put(self, value: T) -> bool:
        """Replace the waiting value. Return True if the caller must start a worker that iterates over this object."""
        with self._lock:
            needs_worker = not self.has_worker
            self._pending_values = [value]
            self.has_worker = True
        return needs_worker

    def __iter__(self) -> Iterator[T]:
        while True:
            with self._lock:
                if not self._pending_values:
                    self.has_worker = False
                    return
                value = self._pending_values.pop()
            yield value
