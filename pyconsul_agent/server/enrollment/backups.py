"""The backups of an enrolled server: when one is due, from which state it is made, and `backup.key`."""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from pyconsul_agent.backoff import backoff_s
from pyconsul_agent.env.timeouts import sleep, timeout
from pyconsul_agent.errors import ConsulError, DecodeError, NoLeader, StorageError, reason_of
from pyconsul_agent.runtime.enrollment.identity_store import IdentityStore
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.enrollment.backup_folder import BackupFolder
from pyconsul_agent.server.enrollment.rows import Rows
from pyconsul_agent.structs.methods import STATUS_RAFT_STATS, Empty
from pyconsul_agent.structs.observations import BackupStatus
from pyconsul_agent.wire.backup import KEY_FILE, KEY_FILE_BYTES_MAX, decode_keys, encode_keys, encrypted
from pyconsul_agent.wire.snapshot import write_archive

FIRST_AFTER_S = 5.0
GRACE_S = 120.0
"""After the start, in which a backup is not overdue."""
RETRY_S, RETRY_S_MAX = 5.0, 60.0
CATCH_UP_S_MAX, CATCH_UP_LOOK_S = 10.0, 0.05
STEPS_AT_ONCE = 16
KEYS_MAX = 256


class Backups:
    """Saves into the folder `path`. With an `interval_s` of 0 it only keeps the key file."""

    def __init__(self, core: Core, identity_store: IdentityStore, *, path: str, interval_s: float, retain: int) -> None:
        env, trust = core.env, identity_store.trust
        self._core = core
        self._identity_store = identity_store
        self._interval_s = interval_s
        self._retain = retain
        self._log = core.log.named("backup")
        self._now = env.clock.monotonic
        self._worker = env.blocking.worker("backups")
        self._rows = Rows(core.store, core.raft, trust.cluster)
        # A new or a restored cluster is another owner, so its state pushes out no backup of the earlier one.
        lineage = hashlib.sha256(f"{trust.cluster} {trust.restored}".encode()).hexdigest()[:8]
        self._folder = BackupFolder(env.files, path, f"{identity_store.identity.name}-{lineage}")
        self._began = self._now()
        self._saved_at: float | None = None
        self._keys: list[bytes] = []
        self._generation = 0
        """Of the trust in the newest backup."""
        self._state_bytes = 0
        self._failure = ""

    def status(self) -> BackupStatus:
        """For the findings."""
        age_s = None if self._saved_at is None else self._now() - self._saved_at
        is_watched = self._interval_s > 0 and self._now() - self._began > GRACE_S
        is_overdue = is_watched and (age_s is None or age_s > 2 * self._interval_s + RETRY_S_MAX)
        return BackupStatus(age_s=age_s, is_overdue=is_overdue, failure=self._failure)

    async def run(self) -> None:
        """Until cancelled."""
        failures = 0
        while True:
            try:
                await self._turn()
            except (OSError, StorageError, DecodeError) as error:
                failure = reason_of(error) if isinstance(error, OSError) else str(error)
                if failure != self._failure:
                    self._log.error("cannot save a backup, trying again", error=failure)
                self._failure = failure
            else:
                failures = 0
                continue
            await sleep(backoff_s(failures, RETRY_S, RETRY_S_MAX))
            failures += 1

    async def _turn(self) -> None:
        if self._keys[:1] != [key := self._key()]:
            before, self._keys, self._failure = self._keys, await self._worker(lambda: self._store_key(key)), ""
            if before:
                self._log.warn(f"a server's removal has replaced the backups' key: copy {KEY_FILE} again")
        if not self._interval_s:
            await self._identity_store.changed.until(lambda: self._key() != key)
            return
        if not self._generation:
            await self._take_over()
        due = self._began + FIRST_AFTER_S
        await sleep(max(due - self._now(), 0))
        if self._saved_at is not None:
            due = self._saved_at + self._interval_s
        await self._identity_store.changed.until(lambda: self._key() != key or self._is_outdated(), due)
        if self._key() != key:
            return
        try:
            await self._catch_up()
            await self._save(key)
        except (StorageError, DecodeError):
            raise
        except (ConsulError, TimeoutError) as error:  # no fault of the backups; if it lasts, they become overdue
            self._log.debug("no backup now", reason=str(error) or "this server lags behind the leader")
            await sleep(RETRY_S)

    def _is_outdated(self) -> bool:
        """Machines return only to a backup that has their CA, so each rotation and removal is followed by one."""
        trust = self._identity_store.trust
        return trust.generation > self._generation and not trust.stage

    def _key(self) -> bytes:
        """The key follows from the seed of the tokens, which only the removal of a server replaces."""
        return hmac.digest(self._identity_store.trust.seeds[-1].encode(), b"backup", "sha256")

    def _store_key(self, key: bytes) -> list[bytes]:
        """Put it first in the key file, before those of earlier backups."""
        files, path = self._core.env.files, f"{self._core.config.data_dir}/{KEY_FILE}"
        stored: list[bytes] = []
        try:
            stored = decode_keys(files.read(path, bytes_max=KEY_FILE_BYTES_MAX)) if files.exists(path) else []
        except DecodeError:  # its other lines may be the only keys of earlier backups
            files.rename(path, f"{path}.damaged")
        keys = list(dict.fromkeys([key, *stored]))[:KEYS_MAX]
        if keys != stored:
            files.write_atomic(path, encode_keys(keys))
        return keys

    async def _take_over(self) -> None:
        """Go on from the newest backup of an earlier run if it is whole, so that restarts save no further ones."""
        now, generation = self._identity_store.now, self._identity_store.trust.generation
        for time in (await self._worker(lambda: self._folder.times(now)))[-1:]:
            try:
                await self._carry_out(self._folder.verifying(self._folder.path_at(time), self._keys[:1]))
            except (OSError, DecodeError):
                self._log.warn("the newest backup cannot be verified", path=self._folder.path_at(time))
            else:
                self._saved_at = self._now() - (now - time) if time <= now else None
        self._generation = generation

    async def _catch_up(self) -> None:
        """Return once the state here has all that was committed before. Raises ConsulError, TimeoutError."""
        raft = self._core.raft
        async with timeout(CATCH_UP_S_MAX):
            if raft.is_leader:
                wanted = raft.last_index
                await raft.verify()
            elif (leader := self._core.directory.server_at(raft.leader_address)) is not None:
                wanted = (await self._core.pool.call(leader, STATUS_RAFT_STATS, Empty())).last_index
            else:
                raise NoLeader
            while not (
                raft.settled
                and raft.applied_index >= wanted
                and self._rows.trust().generation >= self._identity_store.trust.generation
            ):
                await sleep(CATCH_UP_LOOK_S)

    async def _save(self, key: bytes) -> None:
        folder, began, time = self._folder, self._now(), self._identity_store.now
        generation = self._rows.trust().generation
        await self._worker(lambda: folder.prepare(self._state_bytes))
        source = await self._core.raft.open_snapshot()
        try:
            self._state_bytes = size = source.meta.size
            backup = encrypted(write_archive(source.meta, source.chunks(), time), key, self._core.env.token_bytes)
            await self._carry_out(folder.saving(backup, key, time, size))
        finally:
            with suppress(OSError):  # the next save tries again
                await self._worker(folder.discard)
            await source.close()
        self._saved_at, self._generation, self._failure = began, generation, ""
        self._log.info("backup saved and verified", path=folder.path_at(time), index=source.meta.index)
        for path in await self._worker(lambda: folder.prune(time, self._retain, self._interval_s, size)):
            self._log.warn("a backup is removed early, since its disk is nearly full", path=path)

    async def _carry_out(self, steps: Iterator[None]) -> None:
        """On the worker, in portions, so that a stop need not wait for all."""
        while await self._worker(lambda: list(islice(steps, STEPS_AT_ONCE))):
            continue
