"""A thread for blocking work.

Every Raft log transaction passes through here. An executor would add a second future, three locks, and work on the
thread after it has woken the loop, which then has to wait for the GIL.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

_Work = tuple[Callable[[], Any], "asyncio.Future[Any]"]

ABANDON_AFTER_S = 0.5


class RealWorker:
    """A `Worker` with a bounded queue and one thread, which starts with the first job."""

    def __init__(self, name: str, *, queue_max: int, may_abandon: bool = False) -> None:
        self._close_timeout_s = ABANDON_AFTER_S if may_abandon else None
        self._jobs: SimpleQueue[_Work | None] = SimpleQueue()
        self._thread = threading.Thread(target=_run, args=(self._jobs,), name=name, daemon=True)
        self._finalizer = weakref.finalize(self, self._jobs.put, None)
        self._slots = asyncio.Semaphore(queue_max)
        self._closed = False

    async def __call__[T](self, function: Callable[[], T]) -> T:
        async with self._slots:
            if self._closed:
                raise RuntimeError("the worker is closed")
            if self._thread.ident is None:
                self._thread.start()
            future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
            self._jobs.put((function, future))
            return await future

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        self._finalizer()
        if self._thread.ident is not None:
            # Joining may take as long as the longest job, so wait in a separate thread instead of blocking the loop.
            await asyncio.to_thread(self._thread.join, self._close_timeout_s)


def _run(jobs: SimpleQueue[_Work | None]) -> None:
    while (job := jobs.get()) is not None:
        _run_job(*job)
        del job  # it may hold a whole snapshot


def _run_job(function: Callable[[], Any], future: asyncio.Future[Any]) -> None:
    if future.cancelled():
        return
    try:
        result = function()
    except BaseException as error:  # any exception from the job is passed to its caller
        _settle_future(future, future.set_exception, error)
    else:
        _settle_future(future, future.set_result, result)


def _settle_future(future: asyncio.Future[Any], settle: Callable[[Any], None], outcome: object) -> None:
    loop = future.get_loop()
    try:
        loop.call_soon_threadsafe(lambda: None if future.cancelled() else settle(outcome))
    except RuntimeError:
        if not loop.is_closed():  # a closed loop has no waiter to notify
            raise
