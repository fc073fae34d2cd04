"""Keeps the pools of a block that has lost its lock from starting further jobs.

An interrupt is not enough, because the block may be waiting for its pool, which goes on working in other threads.
`shutdown(cancel_futures=True)` is not enough either: it leaves `wait` and `as_completed` waiting forever, and spares
the jobs that a process pool has queued for its workers. So this module empties the pools' own queues.
"""

from __future__ import annotations

import functools
import inspect
import queue
import sys
from collections.abc import Iterable, Iterator
from concurrent.futures import CancelledError, Executor
from contextlib import suppress
from types import FrameType
from typing import Any

from pyconsul_agent.api.locking.clauses import managed_names

THREAD_MODULE, PROCESS_MODULE = "concurrent.futures.thread", "concurrent.futures.process"


def drop_queued_jobs(pools: Iterable[Executor]) -> bool:
    """Cancel the waiting jobs of these pools, and return whether there were any."""
    dropped_count = 0
    for pool in pools:
        modules = {base.__module__ for base in type(pool).__mro__}
        if THREAD_MODULE in modules:
            dropped_count += _drop_thread_jobs(pool)
        elif PROCESS_MODULE in modules:
            dropped_count += _drop_process_jobs(pool)
    return dropped_count > 0


def own_pools(frames: list[FrameType], entry_offset: int) -> Iterator[Executor]:
    """Yield the pools that a block is shutting down, or will shut down at the end of a `with` statement.

    `frames` is the stack up to the block's frame, which entered the block at `entry_offset`.
    """
    for frame in frames:
        names = managed_names(frame.f_code, frame.f_lasti, entry_offset if frame is frames[-1] else -1)
        if frame.f_code.co_name == "shutdown" and frame.f_globals.get("__name__") in (THREAD_MODULE, PROCESS_MODULE):
            names = [("self", [])]
        for name, callee in names:
            value = _look_up(frame, [name])
            # Another context manager may only lend the pool, as `nullcontext` does.
            if issubclass(type(value), Executor) and (not callee or _look_up(frame, callee) is type(value)):
                yield value


def _look_up(frame: FrameType, names: list[str]) -> Any:
    """Return what a dotted name stands for, or the function of a `partial`, without running any of the block's code."""
    value = frame.f_locals.get(names[0], frame.f_globals.get(names[0]))
    for name in names[1:]:
        value = inspect.getattr_static(value, name, None)
    return value.func if type(value) is functools.partial else value


def _drop_thread_jobs(pool: Any) -> int:
    jobs = _take_jobs(pool._work_queue)
    for job in jobs:
        job.future.cancel()
        job.future.set_running_or_notify_cancel()
    return len(jobs)


def _drop_process_jobs(pool: Any) -> int:
    """Cancel the pending jobs, and fail those that count as running but still wait for a worker."""
    count = sum(not job.future.cancelled() and job.future.cancel() for job in list(pool._pending_work_items.values()))
    calls, results = pool._call_queue, pool._result_queue
    if calls is not None and results is not None and pool._pending_work_items:
        with suppress(OSError, ValueError):  # the pool has just ended, and closed its queues
            for call in _take_jobs(calls):
                results.put(sys.modules[PROCESS_MODULE]._ResultItem(call.work_id, exception=CancelledError()))
                count += 1
    return count


def _take_jobs(jobs: Any) -> list[Any]:
    """Take the jobs out of a pool's queue. A None tells a worker to exit, and stays."""
    items = []
    with suppress(queue.Empty):
        while (item := jobs.get_nowait()) is not None:
            items.append(item)
        jobs.put(None)
    return items
