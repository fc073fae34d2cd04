"""Keeps verified copies of one server's backups in an S3 bucket.

Each round compares the local directory with the bucket, so no persistent queue is needed to survive a restart or an S3
outage. A server only writes and deletes objects named after its own node and cluster. Servers therefore need no
coordination, and it does not matter which one is the leader.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.aws.s3_bucket import S3Bucket
from pyconsul_agent.env.base import Env
from pyconsul_agent.errors import NetError, format_os_error
from pyconsul_agent.ops.cluster.backup.backup_directory import BackupDirectory
from pyconsul_agent.ops.cluster.backup.backup_retention import Retention, oldest_first
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.server.agreed_time import AgreedTime

RETRY_S, RETRY_S_MAX = 5.0, 120.0
OVERDUE_S_MIN, OVERDUE_S_MAX = 60.0, 900.0
"""The bounds on the delay after which an upload is overdue. Within them, the delay equals the backup interval."""


class Destination(Record):
    """The destination for backup copies, and whether the server deletes expired copies from it."""

    bucket: S3Bucket
    prunes: bool


class Series(Record):
    """A series of backups with the same file name suffix and retention policy."""

    folder: BackupDirectory
    retention: Retention


class BackupCopier:
    """Copies the backups whose names contain `owner`. `is_intact` checks a local file."""

    def __init__(
        self,
        env: Env,
        agreed_time: AgreedTime,
        log: Log,
        destination: Destination,
        *,
        owner: str,
        regular_series: Series,
        pre_restore_series: Series,
        is_intact: Callable[[str], Awaitable[bool]],
    ) -> None:
        self._env = env
        self._agreed_time = agreed_time
        self._bucket = destination.bucket
        self._deletes_expired = destination.prunes
        self._owner = owner
        self._regular_series = regular_series
        self._pre_restore_series = pre_restore_series
        self._is_intact = is_intact
        self._log = log.named("backup")
        self._worker = env.blocking.worker("backup-copies", may_abandon=True)
        self._overdue_s = min(max(regular_series.retention.interval_s, OVERDUE_S_MIN), OVERDUE_S_MAX)
        self._save_notifier = Notifier()
        self._waiting_since: float | None = None
        self._failure: str | None = None
        self._unverified_uploads: set[str] = set()
        """The names of the backups whose upload has started but has not been verified by reading it back."""
        self._has_verified = False

    @property
    def problem(self) -> str | None:
        """A description of why uploads are failing or overdue, and how to fix it. None if they are up to date."""
        if self._failure or self._waiting_since is None:
            return self._failure
        if self._env.clock.monotonic() - self._waiting_since > self._overdue_s:
            return f"a copy is overdue by more than {self._overdue_s:.0f}s: check the network and the store"
        return None

    def request(self) -> None:
        """Request an upload round, because there is a local backup that may not be in the bucket yet."""
        if self._waiting_since is None:
            self._waiting_since = self._env.clock.monotonic()
        self._save_notifier.notify()

    async def run(self) -> None:
        """Upload backups whenever requested, retrying after failures, until cancelled."""
        copied_version = failures = 0
        while True:
            await self._save_notifier.after(copied_version)
            # Take the version before the round. A backup saved after the round lists the directory is missed by it, and
            # must trigger another round.
            target_version = self._save_notifier.version
            try:
                await self._sync_bucket()
            except (NetError, OSError) as error:
                failure = str(error) if isinstance(error, NetError) else format_os_error(error)
                if failure != self._failure:
                    self._log.error("cannot update the copies in S3, trying again", error=failure)
                self._failure = failure
                await sleep(backoff_s(failures, RETRY_S, RETRY_S_MAX))
                failures += 1
            else:
                copied_version = target_version
                failures = 0
                self._failure = None
                is_current = copied_version == self._save_notifier.version
                self._waiting_since = None if is_current else self._env.clock.monotonic()

    async def _sync_bucket(self) -> None:
        """Upload the backups that are missing from the bucket, and only then delete expired copies."""
        now = self._agreed_time.estimate_s()
        all_series = (self._regular_series, self._pre_restore_series)
        local = [await self._worker(partial(self._local_sizes, series.folder, now)) for series in all_series]
        local_names = [name for sizes in local for name in sizes]
        self._unverified_uploads.intersection_update(local_names)
        remote_sizes = await self._bucket.sizes(self._owner, local_names)
        for series, sizes in zip(all_series, local, strict=True):
            remote_sizes |= await self._copy_missing(series, sizes, remote_sizes, now)
        if expired_names := [
            name for series in all_series for name in self._expired_names(series, list(remote_sizes), now)
        ]:
            await self._bucket.delete(expired_names)

    async def _copy_missing(
        self, series: Series, local: Mapping[str, int], remote: Mapping[str, int], now: int
    ) -> dict[str, int]:
        """Upload a series' missing backups, newest first. Return the sizes of the new copies."""
        directory = series.folder
        copied_sizes = {}
        expired_names = self._expired_names(series, list({**remote, **local}), now)
        times = oldest_first(directory.parse_timestamps(local), now)
        for time in reversed(times):
            name = directory.name_at(time)
            path = directory.path_at(time)
            is_newest = series is self._regular_series and time == times[-1]
            # The previous run of this agent may have stopped between an upload and its verification.
            needs_verification = name in self._unverified_uploads or (is_newest and not self._has_verified)
            if name in expired_names or (remote.get(name) == local[name] and not needs_verification):
                continue
            if not await self._is_intact(path):  # a damaged file must not overwrite a good copy
                if is_newest:
                    raise OSError(errno.EIO, "the file is damaged or unreadable: check the disk", path)
                self._log.warn("not copying a backup that failed verification", path=path)
                continue
            self._unverified_uploads.add(name)
            await self._bucket.copy(path, local[name], exists=name in remote)
            self._unverified_uploads.remove(name)
            self._has_verified |= is_newest
            copied_sizes[name] = local[name]
            self._log.info("backup copied and verified", url=self._bucket.url_of(name))
        return copied_sizes

    def _expired_names(self, series: Series, names: Sequence[str], now: int) -> list[str]:
        if not self._deletes_expired:
            return []
        directory = series.folder
        return [directory.name_at(time) for time in series.retention.expired(directory.parse_timestamps(names), now)]

    def _local_sizes(self, directory: BackupDirectory, now: int) -> dict[str, int]:
        sizes = {}
        for time in directory.times(now):
            with suppress(FileNotFoundError):  # the writer may have pruned the file since it was listed
                sizes[directory.name_at(time)] = self._env.files.size(directory.path_at(time))
        return sizes
