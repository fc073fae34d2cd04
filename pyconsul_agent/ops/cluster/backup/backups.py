"""Schedules the backups of a server."""

from __future__ import annotations

from contextlib import suppress

from pyconsul_agent.aio.tasks import run_until_first_done
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.errors import ConsulError, DecodeError, NoLeader, StorageError, format_os_error
from pyconsul_agent.ops.cluster.backup.backup_copies import BackupCopier, Destination, Series
from pyconsul_agent.ops.cluster.backup.backup_directory import BackupDirectory, read_chunks
from pyconsul_agent.ops.cluster.backup.backup_retention import Retention
from pyconsul_agent.ops.cluster.backup.backup_writer import (
    BEFORE_RESTORE_RETENTION,
    BackupWriter,
    pre_restore_directory,
    save_before_restore,
)
from pyconsul_agent.ops.cluster.backup.series import BackupSeries
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.server.core import Core
from pyconsul_agent.structs.methods import STATUS_RAFT_STATS, Empty
from pyconsul_agent.structs.observations import BackupStatus
from pyconsul_agent.wire.backup import FORMAT_1, without_checksum

FIRST_BACKUP_DELAY_S = 5.0
STARTUP_GRACE_S = 120.0
"""The grace period after startup during which a backup is not reported as overdue."""
CHECK_INTERVAL_S = 5.0
RETRY_S, RETRY_S_MAX = 5.0, 60.0
CATCH_UP_S_MAX, CATCH_UP_POLL_S = 10.0, 0.05


class Backups:
    """Saves backups into the directory `path`. With an interval of 0, it only maintains the key files."""

    def __init__(
        self,
        core: Core,
        series: BackupSeries,
        *,
        path: str,
        retention: Retention,
        destination: Destination | None,
    ) -> None:
        env = core.env
        self._core = core
        self._series = series
        self._interval_s = retention.interval_s
        self._log = core.log.named("backup")
        self._now = env.clock.monotonic
        self._path = path
        self._owner = series.owner
        self._folder = BackupDirectory(env.files, path, f"{self._owner}.backup")
        self._writer = BackupWriter(core, self._folder, retention)
        self._started_at = self._now()
        self._saved_at: float | None = None
        self._saved_generation = 0
        """The generation of the newest backup."""
        self._newest: tuple[str, float] | None = None
        """The path and time of the newest verified backup that still exists."""
        self._is_replacement = False
        """Whether the newest backup was saved early, because the one before it had disappeared."""
        self._needs_replacement = False
        self._saved_index = 0
        """The applied index when this process started its newest backup."""
        self._failure: str | None = None
        self._copier: BackupCopier | None = None
        if destination is not None:
            pre_restore_dir = pre_restore_directory(env.files, path, self._owner, "backup")
            self._copier = BackupCopier(
                env,
                core.agreed_time,
                core.log,
                destination,
                owner=self._owner,
                regular_series=Series(self._folder, retention),
                pre_restore_series=Series(pre_restore_dir, BEFORE_RESTORE_RETENTION),
                is_intact=self._is_intact,
            )

    def status(self) -> BackupStatus:
        """Return the backup status for use in diagnostic findings."""
        age_s = None if self._saved_at is None else self._now() - self._saved_at
        is_watched = self._interval_s > 0 and self._now() - self._started_at > STARTUP_GRACE_S
        is_overdue = is_watched and (age_s is None or age_s > 2 * self._interval_s + RETRY_S_MAX)
        return BackupStatus(
            age_s=None if self._newest is None else self._now() - self._newest[1],
            is_overdue=is_overdue,
            failure=self._failure or self._series.key_failure or "",
            copy_problem=(self._copier and self._copier.problem) or "",
        )

    def newest_paths(self) -> list[str]:
        """Return this server's backups of the current cluster, newest first. Blocks, and raises OSError."""
        return [self._folder.path_at(time) for time in reversed(self._folder.times(self._wall_s()))]

    async def run(self) -> None:
        """Maintain the key files and save scheduled backups, until cancelled."""
        duties = [self._series.maintain_key()]
        if self._interval_s:
            duties.append(self._save_regularly())
        if self._copier is not None:
            duties.append(self._copier.run())
        await run_until_first_done(*duties)

    async def save_before_restore(self) -> str:
        """Save the state that a restore is about to replace, and return the path. Raises OSError and ConsulError."""
        path = await save_before_restore(self._core, self._path, self._owner, public_keys=self._series.public_keys())
        self._request_copy()
        return path

    def _request_copy(self) -> None:
        if self._copier is not None:
            self._copier.request()

    async def _save_regularly(self) -> None:
        failures = 0
        while True:
            try:
                await self._run_backup()
            except (OSError, StorageError, DecodeError) as error:
                failure = format_os_error(error) if isinstance(error, OSError) else str(error)
                if failure != self._failure:
                    self._log.error("cannot save a backup, trying again", error=failure)
                self._failure = failure
                await self._check_newest_exists()
            else:
                failures = 0
                continue
            await sleep(backoff_s(failures, RETRY_S, RETRY_S_MAX))
            failures += 1

    async def _run_backup(self) -> None:
        if not self._saved_generation:
            await self._resume_schedule()
        due_at = self._started_at + FIRST_BACKUP_DELAY_S
        await sleep(max(due_at - self._now(), 0))
        if self._saved_at is not None:
            due_at = self._saved_at + self._interval_s
        await self._wait_until_due(due_at)
        try:
            if not self._has_state_only_in_memory():
                await self._catch_up()
            await self._save()
        except StorageError, DecodeError:
            raise
        # This is a cluster problem rather than a backup failure. If it persists, backups are reported as overdue.
        except (ConsulError, TimeoutError) as error:
            self._log.debug("skipping this backup", reason=str(error) or "this server lags behind the leader")
            await sleep(RETRY_S)

    async def _wait_until_due(self, due_at: float) -> None:
        """Wait until `due_at`, or until there is a reason to save a backup early."""
        while self._now() < due_at and not self._needs_replacement:
            check_at = min(due_at, self._now() + CHECK_INTERVAL_S)
            if await self._series.wait_until_outdated(self._saved_generation, check_at):
                return
            await self._check_newest_exists()
            if self._has_state_only_in_memory():
                return

    async def _check_newest_exists(self) -> None:
        """Request a replacement if the newest backup has disappeared.

        A replacement is not replaced, so that a job that moves each backup off the machine does not cause a loop.
        """
        if self._newest is None or await self._writer.exists(path := self._newest[0]):
            return
        self._newest = None
        with suppress(OSError):  # the next attempt to save reports what is wrong with the directory
            self._newest = await self._find_newest()
        if self._is_replacement:
            self._log.warn("the newest backup has disappeared again; the next one is saved on schedule", path=path)
        else:
            self._log.warn("the newest backup has disappeared, saving a new one", path=path)
            self._needs_replacement = True

    def _has_state_only_in_memory(self) -> bool:
        """Return whether the Raft log is detached, and the newest backup is missing or lacks applied entries.

        That state is saved without catching up, because there may never be a leader again.
        """
        raft = self._core.raft
        is_unsaved = self._needs_replacement or raft.applied_index > self._saved_index
        return raft.storage.detached_reason is not None and raft.has_caught_up and is_unsaved

    def _wall_s(self) -> int:
        return self._core.env.clock.wall_ns() // 10**9

    async def _resume_schedule(self) -> None:
        """Resume the schedule from the newest backup if it is intact, so that restarts add no backups."""
        generation = self._series.known_generation()
        if newest := await self._find_newest():
            self._newest = newest
            self._saved_at = newest[1]
            self._request_copy()
        self._saved_generation = generation

    async def _find_newest(self) -> tuple[str, float] | None:
        """Return the path and time of the directory's newest backup, if that is intact. Raises OSError."""
        now = self._wall_s()
        times = await self._writer.worker(lambda: self._folder.times(now))
        if not times or times[-1] > now:
            return None
        path = self._folder.path_at(times[-1])
        if await self._is_intact(path):
            return path, self._now() - (now - times[-1])
        self._log.warn("the newest backup cannot be verified", path=path)
        return None

    async def _is_intact(self, path: str) -> bool:
        env = self._core.env
        try:
            if await self._writer.worker(lambda: env.files.read_parts(path, [(0, len(FORMAT_1))])) == [FORMAT_1]:
                return False  # the old format has no checksum to verify
            await self._writer.run_on_worker(without_checksum(read_chunks(env.files, path)))
        except OSError, DecodeError:
            return False
        return True

    async def _catch_up(self) -> None:
        """Wait until this server has applied all earlier commits. Raises ConsulError or TimeoutError."""
        raft = self._core.raft
        async with timeout(CATCH_UP_S_MAX):
            if raft.is_leader:
                target_index = raft.last_index
                await raft.verify()
            elif (leader := self._core.directory.server_at(raft.leader_address)) is not None:
                target_index = (await self._core.pool.call(leader, STATUS_RAFT_STATS, Empty())).last_index
            else:
                raise NoLeader
            # This server may have adopted a new generation from another server before its own state has it, or may hold
            # a restore that is later undone. A backup taken then would count as current although it is not.
            while not (
                raft.settled
                and raft.applied_index >= target_index
                and self._series.applied_generation() >= self._series.known_generation()
            ):
                await sleep(CATCH_UP_POLL_S)

    async def _save(self) -> None:
        started_at = self._now()
        # Read the generation before the snapshot. If a rotation completes during the save, the backup may lack it, and
        # must still count as outdated.
        generation = self._series.applied_generation()
        index = self._core.raft.applied_index
        self._newest = await self._writer.save(self._series.public_keys()), started_at
        self._saved_index = index
        self._is_replacement, self._needs_replacement = self._needs_replacement, False
        self._saved_at = started_at
        self._saved_generation = generation
        self._failure = None
        self._request_copy()
