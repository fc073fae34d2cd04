"""Lightweight request tasks (jobs) that start and resume directly inside I/O callbacks.

A regular asyncio task needs an event loop iteration each time it starts or resumes. A `Job` is a third-party task in
the sense of "Extending asyncio" in Python's documentation: `current_task()` returns it, `all_tasks()` lists it, it has
a context of its own, and timeouts, `wait_for` and task groups cancel it as they do any task. It is never passed to
`create_task`.
"""

from __future__ import annotations

import asyncio
from asyncio import CancelledError, _enter_task, _leave_task, _register_task, current_task
from collections.abc import Coroutine, Generator
from contextvars import Context, copy_context
from typing import Any

lazy from pyconsul_agent.aio.senders import Sender

Work = Coroutine[Any, Any, None]


class PendingResult[T]:
    """A result that a callback delivers to a single waiting job or task. A second waiter gets RuntimeError."""

    __slots__ = ("_is_set", "_loop", "_result", "_waiter")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._is_set = False
        self._waiter: asyncio.Future[None] | None = None

    def set(self, result: T) -> None:
        """Set the result, unless it is already set.

        A waiting job runs before this returns, unless an asyncio task is running.
        """
        if self._is_set:
            return
        self._is_set = True
        self._result = result
        waiter = self._waiter
        if type(waiter) is Job:
            if waiter.awaited is self:  # otherwise the job is about to be cancelled
                waiter.resume()
        elif waiter is not None and not waiter.done():
            waiter.set_result(None)

    def __await__(self) -> Generator[Any, None, T]:
        if not self._is_set:
            if self._waiter is not None:
                raise RuntimeError("another coroutine is already waiting for this result")
            task: Any = current_task(self._loop)
            try:
                if type(task) is Job:
                    self._waiter = task
                    yield self
                else:
                    del task  # the traceback of its cancellation refers to this frame
                    self._waiter = self._loop.create_future()
                    yield from self._waiter
            finally:
                self._waiter = None
        return self._result


class Job(asyncio.Future[None]):
    """A lightweight task that handles one request. Any exception it raises goes to the loop's exception handler."""

    __slots__ = ("_cancellations", "_context", "_must_cancel", "_work", "awaited", "sender")

    _work: Work
    _context: Context
    _cancellations: int
    _must_cancel: bool
    """Whether the job's next step raises CancelledError, since there was no future to cancel."""
    awaited: PendingResult[Any] | asyncio.Future[Any] | None
    """What the job is waiting for. None while it is running or its next step is scheduled."""
    sender: Sender | None
    """Set while the job handles a write. A context variable would pass to the tasks that it starts."""

    def resume(self) -> None:
        """Run the job until it next waits: immediately, or in the next loop iteration if an asyncio task is running."""
        self.awaited = None
        loop = self._loop
        running_task: Any = current_task(loop)
        if running_task is None:
            self._context.run(self._step)
        elif type(running_task) is Job:
            _leave_task(loop, running_task)  # type: ignore[arg-type]
            try:
                self._context.run(self._step)
            finally:
                _enter_task(loop, running_task)  # type: ignore[arg-type]
        else:
            loop.call_soon(self._step, context=self._context)

    def _step(self, _: object = None) -> None:
        task: Any = self
        self.awaited = None
        loop = self._loop
        _enter_task(loop, task)
        try:
            if self._must_cancel:
                self._must_cancel = False
                future = self._work.throw(CancelledError())
            else:
                future = self._work.send(None)
        except StopIteration:
            self.set_result(None)
        except CancelledError:
            super().cancel()
        except Exception as error:  # a job's exception must not propagate to the callback that resumed it
            self.set_exception(error)
            loop.call_exception_handler({"message": "Request failed", "exception": self.exception()})
        else:
            if type(future) is PendingResult and not self._must_cancel:
                self.awaited = future
            else:
                self._wait_for(future)
        finally:
            _leave_task(loop, task)

    def _wait_for(self, future: Any) -> None:
        if not asyncio.isfuture(future):  # `sleep(0)`, or a `PendingResult` awaited by a job that is being cancelled
            self._loop.call_soon(self._step, context=self._context)
            return
        # As asyncio tasks do, reset the flag so that others can await the future.
        future._asyncio_future_blocking = False
        future.add_done_callback(self._step, context=self._context)
        self.awaited = future
        if self._must_cancel and future.cancel():
            self._must_cancel = False

    # --- as `asyncio.Task` ----------------------------------------------------------------------------------------

    def cancel(self, msg: Any = None) -> bool:
        """Raise CancelledError in the job in a later callback. Return False if it has already finished."""
        if self.done():
            return False
        self._cancellations += 1
        future = self.awaited
        if isinstance(future, PendingResult):
            self.awaited = None
            self._loop.call_soon(self._step, context=self._context)
        elif future is not None and future.cancel(msg):
            return True
        self._must_cancel = True
        return True

    def cancelling(self) -> int:
        """Return the number of `cancel` calls minus the number of `uncancel` calls."""
        return self._cancellations

    def uncancel(self) -> int:
        """Decrement the cancellation count and return it."""
        self._cancellations = max(0, self._cancellations - 1)
        return self._cancellations

    def get_coro(self) -> Work:
        """Return the job's coroutine."""
        return self._work

    def get_context(self) -> Context:
        """Return the context in which the job runs."""
        return self._context

    def get_name(self) -> str:
        """Return the name shown in task listings."""
        return "request"


def start(loop: asyncio.AbstractEventLoop, coroutine: Work) -> Job | None:
    """Start `coroutine` as a job (see `Job.resume`). Return None if it finishes immediately."""
    job = Job(loop=loop)  # use Future's constructor, because a Python one would add a call to each request
    job._work, job._context, job._cancellations, job._must_cancel = coroutine, copy_context(), 0, False
    job.resume()
    if job.done():
        return None
    _register_task(job)  # type: ignore[arg-type]
    if (adopt := getattr(loop, "adopt", None)) is not None:
        adopt(job, job._context)  # the simulator discards jobs with their process, like all tasks
    return job
