"""Gives up the work on a directory that hangs, but not on one that is merely slow."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable
from typing import Any, cast

from pyconsul_agent.env.base import Files, Worker

STALL_S = 15
"""How long one operation on a file may take."""
SYNCED_BYTES_PER_S = 4 << 20
"""The slowest flush that is expected. A flush is one operation, whatever the size of the file."""


class StallGuard:
    """Runs jobs on a worker for as long as they keep finishing operations on `files`."""

    def __init__(self, worker: Worker, files: Files, path: str) -> None:
        self._worker = worker
        self._path = path
        self._idle_s = 0
        self._has_stalled = False
        self.size_bytes = 0
        """The size of the file that is being written."""
        self.files = cast(Files, _ObservedFiles(files, self._note_progress))

    def _note_progress(self) -> None:
        self._idle_s = 0

    async def __call__[T](self, function: Callable[[], T]) -> T:
        """Run a job. Raises TimeoutError, which is an OSError, if this or an earlier job has stalled."""
        if not self._has_stalled:
            self._idle_s = 0
            job = asyncio.ensure_future(self._worker(function))
            try:
                while self._idle_s < STALL_S + self.size_bytes // SYNCED_BYTES_PER_S:
                    await asyncio.wait([job], timeout=1)
                    if job.done():
                        return job.result()
                    self._idle_s += 1
            finally:
                job.cancel()
            self._has_stalled = True
        raise TimeoutError(errno.ETIMEDOUT, "the directory does not respond", self._path)


class _ObservedFiles:
    """Passes every call on to `files`, and reports its end."""

    def __init__(self, files: Files, on_done: Callable[[], None]) -> None:
        self._files = files
        self._on_done = on_done

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def observed(*arguments: Any, **options: Any) -> Any:
            result = getattr(self._files, name)(*arguments, **options)
            self._on_done()
            return result

        return observed
