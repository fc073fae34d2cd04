"""Saves a server's state as a file in a backup directory, without blocking the event loop."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice, takewhile

from pyconsul_agent.aio.supervisor import is_cancelling
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Env, Files, Worker
from pyconsul_agent.ops.cluster.backup.backup_directory import BackupDirectory
from pyconsul_agent.ops.cluster.backup.backup_retention import Retention
from pyconsul_agent.ops.cluster.backup.stall_guard import StallGuard
from pyconsul_agent.server.core import Core
from pyconsul_agent.wire import backup
from pyconsul_agent.wire.snapshot import write_archive

STEPS_PER_BATCH = 16
CLEANUP_S_MAX = 0.5
"""How long a cancelled save waits for the removal of its file, which may be on a share that hangs."""
BEFORE_RESTORE_RETENTION = Retention(retain=5)


class BackupWriter:
    """Saves backups into one directory, one at a time. With a `guard`, a save fails if that directory hangs."""

    def __init__(
        self, core: Core, folder: BackupDirectory, retention: Retention, guard: StallGuard | None = None
    ) -> None:
        self._env = core.env
        self._raft = core.raft
        self._agreed_time = core.agreed_time
        self._guard = guard
        self._folder = folder
        self._retention = retention
        self._log = core.log.named("backup")
        self.worker = guard or _make_worker(core.env)
        """The thread for every access to the directory, which may be on a share that hangs."""
        self._state_bytes = 0

    async def save(self, public_keys: Sequence[bytes]) -> str:
        """Save and verify a backup, delete the expired ones, and return its path.

        Without a key the file is an ordinary archive. Raises OSError and ConsulError.
        """
        directory = self._folder
        token_bytes = self._env.token_bytes
        time = await self.worker(partial(directory.prepare, self._agreed_time.estimate_s(), self._state_bytes))
        source = await self._raft.open_snapshot()
        try:
            self._state_bytes = size = source.meta.size
            if self._guard is not None:
                self._guard.size_bytes = size
            content: Iterable[bytes] = write_archive(source.meta, source.chunks(), time)
            extract_archive: Callable[[Iterable[bytes]], Iterable[bytes]] = iter
            if public_keys:
                file_key = token_bytes(backup.KEY_BYTES)
                content = backup.encrypt_archive(content, public_keys, file_key, token_bytes)
                extract_archive = partial(backup.decrypt_with_file_key, file_key=file_key)
            await self.run_on_worker(directory.saving(content, extract_archive, time, size))
        finally:
            with suppress(OSError):  # includes the timeout; the next save tries again
                async with timeout(CLEANUP_S_MAX if is_cancelling() else None):
                    await self.worker(directory.discard)
            await source.close()
        self._log.info("backup saved and verified", path=directory.path_at(time), index=source.meta.index)
        for path in await self.worker(partial(directory.prune, time, self._retention, size)):
            self._log.warn("removed a backup early, because its disk is nearly full", path=path)
        return directory.path_at(time)

    async def exists(self, path: str) -> bool:
        """Return whether a backup exists."""
        return await self.worker(partial(self._env.files.exists, path))

    async def run_on_worker(self, steps: Iterator[object]) -> None:
        """Run the steps on the worker in batches. After a cancellation, no further step starts."""
        is_awaited = True
        awaited_steps = takewhile(lambda _: is_awaited, steps)
        try:
            while await self.worker(lambda: list(islice(awaited_steps, STEPS_PER_BATCH))):
                continue
        finally:
            is_awaited = False


def _make_worker(env: Env) -> Worker:
    return env.blocking.worker("backups", may_abandon=True)


async def save_before_restore(core: Core, directory: str, owner: str, *, public_keys: Sequence[bytes]) -> str:
    """Save the state that a restore is about to replace, and return the path. Raises OSError and ConsulError.

    These files have their own names and retention, so that regular backups do not displace them. They may use the
    disk's reserve, since a restore is often urgent. For the same reason, a directory that hangs is soon given up.
    """
    guard = StallGuard(_make_worker(core.env), core.env.files, directory)
    folder = pre_restore_directory(guard.files, directory, owner, "backup" if public_keys else "snap")
    return await BackupWriter(core, folder, BEFORE_RESTORE_RETENTION, guard).save(public_keys)


def pre_restore_directory(files: Files, directory: str, owner: str, extension: str) -> BackupDirectory:
    """Return the `BackupDirectory` for the backups that are saved just before a restore."""
    return BackupDirectory(files, directory, f"{owner}-before-restore.{extension}", reserve_bytes=0)
