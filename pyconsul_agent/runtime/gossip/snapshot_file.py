"""The disk side of serf's snapshot file: read once at start, then appended to in order by one task."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Blocking, Files
from pyconsul_agent.serf.effects import AppendSnapshot, ReplaceSnapshot
from pyconsul_agent.wire.serf_snapshot import SnapshotState, replay

PENDING_WRITES_MAX = 1024
"""The maximum number of queued writes (one per half second). Beyond it, the oldest are dropped and logged."""
SNAPSHOT_BYTES_MAX = 64 * 1024 * 1024
"""The maximum file size. A larger file was not written by this agent, which compacts it much earlier."""

_ENCODING, _ERRORS = "utf-8", "surrogateescape"


class SnapshotFile:
    """One pool's snapshot file. Without a path, every method is a no-op."""

    def __init__(
        self,
        files: Files,
        blocking: Blocking,
        log: Log,
        path: str | None,
        measure_write: Callable[[str, float], None] = lambda name, seconds: None,
    ) -> None:
        """Set up the file.

        `measure_write` is called after each write with `appendLine` or `compact` and the duration in seconds.
        """
        self._measure_write = measure_write
        self._files = files
        self._blocking = blocking
        self._log = log
        self._path = path
        self._pending_writes: deque[AppendSnapshot | ReplaceSnapshot] = deque()
        self._wake = asyncio.Event()
        self._finishing = False
        self.bytes_at_start = 0

    async def load(self, *, rejoin_after_leave: bool) -> SnapshotState | None:
        """Return the file's state, which is empty for a new file, or None if there is no path. Raises OSError."""
        path = self._path
        if path is None:
            return None

        def read() -> bytes:
            directory = path.rpartition("/")[0]
            if directory and not self._files.is_dir(directory):
                self._files.make_dirs(directory)
                self._files.sync_dir(directory.rpartition("/")[0] or "/")
            if not self._files.exists(path):
                self._files.write_atomic(path, b"")  # so that its name survives a power failure
                return b""
            if self._files.size(path) > SNAPSHOT_BYTES_MAX:
                raise OSError(f"{path} is longer than {SNAPSHOT_BYTES_MAX} bytes")
            return self._files.read(path)

        data = await self._blocking(read)
        self.bytes_at_start = len(data)
        state = replay(data.decode(_ENCODING, _ERRORS), rejoin_after_leave=rejoin_after_leave)
        if state.odd_lines:
            self._log.warn("Unrecognized snapshot lines", path=path, count=state.odd_lines)
        return state

    def write(self, effect: AppendSnapshot | ReplaceSnapshot) -> None:
        """Queue a write."""
        if self._path is None:
            return
        if len(self._pending_writes) >= PENDING_WRITES_MAX:
            self._pending_writes.popleft()
            self._log.error("serf snapshot: the disk is too slow, a write was dropped", path=self._path)
        self._pending_writes.append(effect)
        self._wake.set()

    def finish(self) -> None:
        """Make `run` return once the queued writes are done."""
        self._finishing = True
        self._wake.set()

    async def run(self) -> None:
        """Perform queued writes until `finish` is called."""
        while True:
            self._wake.clear()
            while self._pending_writes:
                await self._write_one(self._pending_writes.popleft())
            if self._finishing:
                return
            await self._wake.wait()

    async def _write_one(self, effect: AppendSnapshot | ReplaceSnapshot) -> None:
        path = self._path
        assert path is not None
        data = effect.text.encode(_ENCODING, _ERRORS)

        def write() -> None:
            if isinstance(effect, AppendSnapshot):
                self._files.append(path, data, sync=effect.sync)
            else:
                self._files.write_atomic(path, data)

        loop = asyncio.get_running_loop()
        started_at = loop.time()
        try:
            await self._blocking(write)
            self._measure_write(
                "appendLine" if isinstance(effect, AppendSnapshot) else "compact", loop.time() - started_at
            )
        except OSError as error:
            self._log.error("Failed to update snapshot", path=path, error=str(error))
