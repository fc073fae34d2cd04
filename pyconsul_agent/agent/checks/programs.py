"""Runs the programs of checks, so that those that cannot be killed do not pile up."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Process, ProcessResult
from pyconsul_agent.primitives.record import Record

POLL_S = 0.1
SURVIVOR_NOTE = (
    "The program could not be killed: it may be waiting for a disk or a mount, or running as another user. "
    "The check runs again when the program has ended."
)

_RunKey = tuple[str, tuple[str, ...]]


class _KilledRun(Record):
    is_alive: Callable[[], bool]
    deadline: float
    """When the run times out, on the event loop's clock. A cancelled run is killed before that."""


class CheckPrograms:
    """Remembers the killed runs that are still alive, at most one for each check and command.

    It outlives the probes, which a reload or a registration replaces. A check with a new command starts afresh, so that
    an operator can fix it.
    """

    def __init__(self) -> None:
        self._killed_runs: dict[_RunKey, _KilledRun] = {}

    async def run(
        self, process: Process, check_id: str, arguments: Sequence[str], *, timeout_s: float, output_bytes_max: int
    ) -> ProcessResult:
        """Run a check's program like `Process.run`. While its previous run survives, report a timeout instead."""
        key = (check_id, tuple(arguments))
        if await self._is_blocked(key, timeout_s):
            return ProcessResult(-1, b"", truncated=False, timed_out=True, has_survivors=True)
        deadline = asyncio.get_running_loop().time() + timeout_s
        return await process.run(
            arguments,
            timeout_s=timeout_s,
            output_bytes_max=output_bytes_max,
            on_kill=partial(self._remember, key, deadline),
        )

    async def _is_blocked(self, key: _RunKey, timeout_s: float) -> bool:
        """Return whether the previous run has outlasted both its kill and its timeout."""
        if (run := self._killed_runs.get(key)) is None:
            return False
        # A changed definition cancels a healthy run, and starts the next one while the kernel is still ending the
        # first. That is no failure, so the first run keeps the rest of its time.
        now = asyncio.get_running_loop().time
        deadline = min(run.deadline, now() + timeout_s)
        while run.is_alive():
            if now() >= deadline:
                return True
            await sleep(POLL_S)
        self._killed_runs.pop(key, None)
        return False

    def _remember(self, key: _RunKey, deadline: float, is_alive: Callable[[], bool]) -> None:
        self._killed_runs = {other: run for other, run in self._killed_runs.items() if run.is_alive()}
        self._killed_runs[key] = _KilledRun(is_alive, deadline)
