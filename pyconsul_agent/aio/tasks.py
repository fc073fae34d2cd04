"""Ties asyncio tasks to the component that owns them, so that they stop when the component does."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from pyconsul_agent.aio.defect_record import TaskKind
from pyconsul_agent.aio.defects import log_defect
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.supervisor import TASK_FAILED, Supervisor, Work, run_vital


class TaskOwner:
    """Starts tasks, tracks them until they finish, and cancels the rest on close.

    The method that starts a task chooses what its failure does. With `keep_running`, the work runs again. With
    `start_vital`, the agent stops. With `start`, the task ends. Each logs the error.
    """

    def __init__(self, log: Log) -> None:
        self._log = log
        self._tasks: set[asyncio.Task[None]] = set()
        self._finishing = asyncio.Event()

    def __len__(self) -> int:
        return len(self._tasks)

    def keep_running(
        self,
        work: Work,
        kind: str,
        *,
        name: str = "",
        is_monitoring: bool = False,
        on_keeps_failing: Callable[[], None] | None = None,
    ) -> None:
        """Start lasting work, which runs again after a failure. `Supervisor` explains the callbacks.

        A second run must not repeat a one-time step, revive an old status or extend a deadline. Findings show `kind`
        to every agent, so an ID belongs only in the task's `name`.
        """
        _ = self.keep_running_task(
            work, kind, name=name, is_monitoring=is_monitoring, on_keeps_failing=on_keeps_failing
        )

    def keep_running_task(
        self,
        work: Work,
        kind: str,
        *,
        name: str = "",
        is_monitoring: bool = False,
        on_keeps_failing: Callable[[], None] | None = None,
        on_expected_error: Callable[[BaseException], None] | None = None,
    ) -> asyncio.Task[None]:
        """Like `keep_running`, but return the task so that the caller can cancel it."""
        supervisor = Supervisor(
            self._log,
            TaskKind(kind, is_monitoring),
            finishing=self._finishing,
            on_keeps_failing=on_keeps_failing,
            on_expected_error=on_expected_error,
        )
        return self.start_task(supervisor.run(work), name or kind)

    def start_vital(self, work: Work, name: str, stop: Callable[[Exception], None]) -> None:
        """Start work that cannot run again safely. If it fails, `stop` must log the error and stop the agent."""
        self.start(run_vital(work, stop), name)

    def start(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        """Start a task for one request, connection or one-time step. If it fails, it must release its waiters."""
        self.start_task(coroutine, name).set_name(name)

    def start_task(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Like `start`, but return the task so that the caller can cancel it or observe its completion."""
        task = asyncio.get_running_loop().create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log_defect(self._log, TASK_FAILED, error, task=task.get_name())

    async def wait_cancelled(self) -> None:
        """Wait for tasks that were cancelled individually. Cancelling them again would interrupt their cleanup."""
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def finish(self) -> None:
        """Wait for lasting work that was asked to return. Work that has failed gets one last run, without a pause."""
        self._finishing.set()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def close(self) -> None:
        """Cancel every task except the caller's, and wait for them to finish."""
        tasks = [task for task in self._tasks if task is not asyncio.current_task()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def run_until_first_done(*coroutines: Coroutine[Any, Any, object]) -> None:
    """Run the coroutines until one finishes, then cancel the others, wait for them, and raise its error, if any."""
    tasks = [asyncio.get_running_loop().create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    for task, end in zip(tasks, outcomes, strict=True):
        if task in done and isinstance(end, BaseException):
            raise end


async def run_all(coroutines: Sequence[Coroutine[Any, Any, object]]) -> None:
    """Run the coroutines concurrently to completion, then raise the error of the first that failed, in list order."""
    if len(coroutines) == 1:
        await coroutines[0]
        return
    for end in await asyncio.gather(*coroutines, return_exceptions=True):
        if isinstance(end, BaseException):
            raise end
