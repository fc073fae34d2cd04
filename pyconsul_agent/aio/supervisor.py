"""Decides what happens when a task fails (docs/internals/architecture.md#failing-tasks). `TaskOwner` starts them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from pyconsul_agent.aio.defect_record import KEEPS_FAILING_COUNT, RECOVERY_S_MIN, TaskKind, recovery_s
from pyconsul_agent.aio.defects import EXPECTED_ERRORS, KEEPS_FAILING, log_defect
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.primitives.backoff import backoff_s

Work = Callable[[], Awaitable[object]]

TASK_FAILED = "task failed"
PAUSE_S_MIN, PAUSE_S_MAX = 0.5, 10.0
EXPECTED_ERROR_PAUSE_S = 5.0


def is_cancelling() -> bool:
    """Return whether the current task was asked to end. An error in its cleanup can replace the CancelledError."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _current_task_name() -> str:
    task = asyncio.current_task()
    assert task is not None
    return task.get_name()


async def run_vital(work: Work, stop: Callable[[Exception], None]) -> None:
    """Run work that cannot run again safely, and call `stop` if it fails."""
    try:
        await work()
    except Exception as error:
        stop(error)


class Supervisor:
    """Runs lasting work again after each failure, until it returns or its task is cancelled.

    `on_keeps_failing` is called after each failure of a task that keeps failing. If the work does not handle
    `EXPECTED_ERRORS` itself, `on_expected_error` logs them, and they do not count. Once `finishing` is set, the work
    gets one last run.
    """

    def __init__(
        self,
        log: Log,
        kind: TaskKind,
        *,
        finishing: asyncio.Event | None = None,
        on_keeps_failing: Callable[[], None] | None = None,
        on_expected_error: Callable[[BaseException], None] | None = None,
    ) -> None:
        self._log = log
        self._kind = kind
        self._finishing = finishing or asyncio.Event()
        self._on_keeps_failing = on_keeps_failing
        self._on_expected_error = on_expected_error
        self._failures = 0
        self._recovery_s = RECOVERY_S_MIN

    async def run(self, work: Work) -> None:
        """Run the work in the current task."""
        name = _current_task_name()
        try:
            while (pause_s := await self._run_once(work, name)) is not None:
                if self._finishing.is_set():
                    return
                with suppress(TimeoutError):
                    async with timeout(pause_s):
                        await self._finishing.wait()
        finally:
            self._forget_failures()

    async def _run_once(self, work: Work, name: str) -> float | None:
        """Run the work. Return the pause before its next run, or None if it has returned."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        recovery_timer = None
        if self._failures:
            recovery_timer = loop.call_later(self._recovery_s, self._note_recovery, name)
        try:
            await work()
        except (Exception, asyncio.CancelledError) as error:
            # A task that was not cancelled itself gets CancelledError from a future that another task has cancelled.
            if is_cancelling():
                raise
            if self._on_expected_error is not None and isinstance(error, EXPECTED_ERRORS):
                self._on_expected_error(error)
                return EXPECTED_ERROR_PAUSE_S
            log_defect(self._log, TASK_FAILED, error, task=name)
            self._count_failure(name, loop.time() - started_at)
            return backoff_s(self._failures - 1, PAUSE_S_MIN, PAUSE_S_MAX)
        finally:
            if recovery_timer is not None:
                recovery_timer.cancel()
        return None

    def _count_failure(self, name: str, ran_s: float) -> None:
        self._failures += 1
        self._recovery_s = recovery_s(ran_s)
        if self._failures == KEEPS_FAILING_COUNT:
            self._log.error(KEEPS_FAILING, task=name)
            self._log.defects.failing_tasks[self] = self._kind
        if self._failures >= KEEPS_FAILING_COUNT and self._on_keeps_failing is not None:
            try:
                self._on_keeps_failing()
            except Exception as error:  # the same bug may affect it, and the work must still run again
                log_defect(self._log, TASK_FAILED, error, task=name)

    def _note_recovery(self, name: str) -> None:
        if self._failures >= KEEPS_FAILING_COUNT:
            self._log.info("a task that kept failing works again", task=name)
        self._forget_failures()

    def _forget_failures(self) -> None:
        if self._failures >= KEEPS_FAILING_COUNT:
            del self._log.defects.failing_tasks[self]
        self._failures = 0
