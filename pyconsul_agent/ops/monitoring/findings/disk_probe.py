"""Checks that the data directory has space, and that writes to it finish."""

from __future__ import annotations

import asyncio
import errno
import math
import sys

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.config.options import PRE_RESTORE_DIR_PREFIX, Options
from pyconsul_agent.env.base import Env
from pyconsul_agent.env.download import REFUSED_PACKAGE_FILE
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.structs.observations import Observations
from pyconsul_agent.structs.raft import DAMAGED_PREFIX, DIVERGED_PREFIX
from pyconsul_agent.telemetry.stopwatch import Stopwatch

PROBE_FILE = "disk-probe"
PROBE_BYTES_MAX = 512
WRITE_INTERVAL_S = 9.0
"""The minimum time between test writes. It is just under two diagnosis intervals, so every second check writes."""
WAIT_TIMEOUT_S = 1.5
NON_DISK_ERRNOS = (errno.EMFILE, errno.ENFILE)


class Inspection(Record):
    """The result of inspecting the data directory. The fields are those of `Observations`."""

    space: tuple[int, int] | None = None
    missing_python: str = ""
    has_refused_package: bool = False
    unused_raft: str = ""
    set_aside: tuple[str, ...] = ()
    damaged_logs: tuple[str, ...] = ()
    diverged_logs: tuple[str, ...] = ()


class DiskProbe:
    """Inspects the data directory at each check, and regularly appends a byte to a file and syncs it.

    It has a dedicated thread and at most one job in flight, so a hung disk blocks neither the findings nor the shared
    thread, and no jobs pile up behind it.
    """

    def __init__(self, options: Options, env: Env, log: Log) -> None:
        self._options = options
        self._files = env.files
        self._now = env.clock.monotonic
        self._worker = env.blocking.worker("disk probe")
        self._tasks = TaskOwner(log)
        self._inspect_stopwatch = Stopwatch()
        self._write_stopwatch = Stopwatch()
        self._write_due_at = -math.inf
        self._write_error: str | None = None
        self._inspect_error: str | None = "timed out waiting for the disk"
        self._inspection = Inspection()
        self._had_python = env.files.exists(sys.executable)

    async def observe(self, observations: Observations) -> Observations:
        """Return the observations in `observations` with the disk's state added. Waits at most `WAIT_TIMEOUT_S`."""
        if not self._tasks:
            inspection = self._tasks.start_task(self._inspect(), "disk inspection")
            await asyncio.wait([inspection], timeout=WAIT_TIMEOUT_S)
            if inspection.done() and (self._write_stopwatch.was_slow or self._now() >= self._write_due_at):
                self._tasks.start(self._write(), "disk probe")
        now = self._now()
        unobserved_items = () if self._inspect_error is None else (f"its disk ({self._inspect_error})",)
        return replace(
            observations,
            disk=self._inspection.space,
            disk_stalled_s=max(self._inspect_stopwatch.stalled_s(now), self._write_stopwatch.stalled_s(now)),
            disk_slow_s=max(self._inspect_stopwatch.slow_s(now), self._write_stopwatch.slow_s(now)),
            disk_error=self._write_error or "",
            missing_python=self._inspection.missing_python,
            has_refused_package=self._inspection.has_refused_package,
            unused_raft=self._inspection.unused_raft,
            set_aside=self._inspection.set_aside,
            damaged_logs=self._inspection.damaged_logs,
            diverged_logs=self._inspection.diverged_logs,
            unseen=observations.unseen + unobserved_items,
        )

    async def close(self) -> None:
        """Stop waiting for the job in flight."""
        await self._tasks.close()

    async def _inspect(self) -> None:
        self._inspect_stopwatch.start(self._now())
        try:
            self._inspection = await self._worker(self._read_directory)
        except OSError as error:
            self._inspection = replace(self._inspection, space=None)
            self._inspect_error = error.strerror or str(error)
        except Exception:  # the last result must not pass for a current one
            self._inspect_error = "internal error"
            raise
        else:
            self._inspect_error = None
        finally:
            self._inspect_stopwatch.stop(self._now())

    def _read_directory(self) -> Inspection:
        options = self._options
        files = self._files
        raft = f"{options.data_dir}/raft"
        has_raft = files.is_dir(raft)
        return Inspection(
            space=files.space(options.data_dir),
            missing_python=sys.executable if self._had_python and not files.exists(sys.executable) else "",
            has_refused_package=files.exists(f"{sys.prefix}/{REFUSED_PACKAGE_FILE}"),
            unused_raft=raft if has_raft and not options.server else "",
            set_aside=self._paths_in(options.data_dir, PRE_RESTORE_DIR_PREFIX) if options.enrolled else (),
            damaged_logs=self._paths_in(raft, DAMAGED_PREFIX) if has_raft and options.server else (),
            diverged_logs=self._paths_in(raft, DIVERGED_PREFIX) if has_raft and options.server else (),
        )

    def _paths_in(self, directory: str, prefix: str) -> tuple[str, ...]:
        return tuple(f"{directory}/{name}" for name in self._files.list_dir(directory) if name.startswith(prefix))

    async def _write(self) -> None:
        self._write_stopwatch.start(self._now())
        try:
            await self._worker(self._append_and_sync)
        except OSError as error:
            if error.errno not in NON_DISK_ERRNOS:
                self._write_error = error.strerror or str(error)
        else:
            self._write_error = None
            self._write_due_at = self._now() + WRITE_INTERVAL_S
        finally:
            self._write_stopwatch.stop(self._now())

    def _append_and_sync(self) -> None:
        files = self._files
        path = f"{self._options.data_dir}/{PROBE_FILE}"
        if files.exists(path) and files.size(path) >= PROBE_BYTES_MAX:
            files.remove(path)
        files.append(path, b".", sync=True)
