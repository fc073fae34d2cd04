"""Writes a Ready's entries and hard state to disk, and loads snapshots into the state machine.

Operations run one at a time, under `lock`. The snapshot is the newest one at startup, one that a leader sent, or the
one from before a restore that was never committed. A worker thread builds the state, and the event loop swaps it in.
The state of a user's restore stays hidden until that restore is committed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Clock, Worker
from pyconsul_agent.errors import ConsulError, DecodeError, StorageDamaged, StorageError
from pyconsul_agent.raft.types import CompletedWork, InitialState, InstallSnapshot, Ready
from pyconsul_agent.runtime.raft.apply import Applier, LoadedState, StateMachine
from pyconsul_agent.runtime.raft.snapshot_files import SnapshotSink
from pyconsul_agent.runtime.raft.storage import RaftStorage
from pyconsul_agent.structs.raft import SnapshotMeta
from pyconsul_agent.telemetry.server_meters import RaftMeter


class Persister:
    """Performs the operations that change the storage and the state machine together."""

    def __init__(
        self, storage: RaftStorage, fsm: StateMachine, blocking: Worker, log: Log, clock: Clock, meter: RaftMeter
    ) -> None:
        """Set up the persister. `blocking` runs restores, which take seconds, so it must not be the log's worker."""
        self._now = clock.monotonic
        self._meter = meter
        self.storage = storage
        self._fsm = fsm
        self._blocking = blocking
        self._log = log
        self.lock = asyncio.Lock()
        self.sinks: dict[int, SnapshotSink] = {}
        """Snapshots received and not installed yet, by the token of their request."""
        self.stable_index = 0
        """The highest durable index."""
        self.before_restore: Callable[[], None] = lambda: None
        """Called before a second state is built beside the current one."""
        self.is_state_readable: Callable[[], bool] = lambda: False
        """Returns whether the current state is a committed one, which readers may keep during a restore."""
        self.restored = asyncio.Event()
        """Set once the snapshot found at startup has been loaded. No other state may be installed before that."""

    async def load(self, has_peers: Callable[[], bool], own_id: str) -> InitialState:
        """Return what is stored. A damaged log is set aside if other servers can replace it. Raises StorageError."""
        try:
            initial_state = await self.storage.load()
        except StorageDamaged as error:
            if not has_peers() or await self._is_last_server(own_id):
                raise
            directory = await self.storage.set_aside()
            self._log.error(
                "the raft log is damaged: setting it aside and fetching it again from the other servers",
                error=error.reason,
                directory=directory,
            )
            initial_state = await self.storage.load()
        self.stable_index = max(initial_state.last_index, initial_state.snapshot.index if initial_state.snapshot else 0)
        if initial_state.snapshot is None:
            self.restored.set()
        return initial_state

    async def _is_last_server(self, own_id: str) -> bool:
        """Return whether the damaged log shows that all other servers have left, although gossip remembers some.

        A first configuration proves nothing, because the damage may hide the entries that added the other servers.
        """
        log_copy = await self.storage.read_intact_log()
        return log_copy.configuration_index > 1 and [server.id for server in log_copy.configuration.servers or ()] == [
            own_id
        ]

    async def restore_newest(self, snapshot: SnapshotMeta, applier: Applier) -> None:
        """Load the snapshot found at startup, before any entry is applied. Raises StorageError."""
        applier.show(await self._load_stored(snapshot))
        self.restored.set()
        self._log.info("raft snapshot restored", id=snapshot.id, index=snapshot.index, bytes=snapshot.size)

    async def _load_stored(self, snapshot: SnapshotMeta) -> LoadedState:
        source = await self.storage.open_snapshot(snapshot.id)
        started_at = self._now()
        try:
            swap = await self._blocking(lambda: self._fsm.restore(source.chunks(), drops_unknown=True))
            self._meter.record_duration("raft.fsm.restore", self._now() - started_at)
            return LoadedState(snapshot, swap)
        except DecodeError as error:
            raise StorageError(f"failed to restore snapshot {snapshot.id}: {error}") from error
        finally:
            await source.close()

    async def store(self, ready: Ready, applier: Applier, position: int) -> CompletedWork:
        """Perform the writes of `ready`. `position` is the number of batches queued before it. Raises StorageError."""
        async with self.lock:
            if ready.install is not None:
                return await self._install_snapshot(ready, ready.install, applier, position)
            return await (self._revert_restore(ready, applier, position) if ready.revert else self._commit(ready))

    async def _commit(self, ready: Ready) -> CompletedWork:
        started_at = self._now()
        await self.storage.commit(
            hard_state=ready.hard_state,
            truncate_from=ready.truncate_from,
            entries=ready.entries,
            compact_to=ready.compact_to,
            settled=ready.settle,
        )
        if ready.compact_to is not None:
            self._meter.record_duration("raft.compactLogs", self._now() - started_at)
        if ready.truncate_from is not None:
            self.stable_index = min(self.stable_index, ready.truncate_from - 1)
        if ready.entries:
            self.stable_index = ready.entries[-1].index
        return CompletedWork(stable_index=self.stable_index)

    async def _install_snapshot(
        self, ready: Ready, install: InstallSnapshot, applier: Applier, position: int
    ) -> CompletedWork:
        await self.restored.wait()
        await applier.wait_drained(position)
        sink = self.sinks.pop(install.token)
        name = sink.meta.id
        meta = install.meta
        hidden_meta = None if applier.hidden is None else applier.hidden.meta
        applier.hidden = None  # there is memory for only two states
        self.before_restore()
        started_at = self._now()
        try:
            swap = await self._blocking(lambda: self._fsm.restore(sink.chunks(), drops_unknown=True))
        except StorageError:
            raise
        except ConsulError as error:
            await sink.abort()
            if hidden_meta is not None:
                applier.hidden = await self._load_stored(hidden_meta)
            if ready.hard_state is not None:
                await self.storage.commit(hard_state=ready.hard_state)
            reason = f"failed to restore snapshot {name}: {error}"
            self._log.error("raft snapshot refused", error=reason)
            return CompletedWork(stable_index=self.stable_index, installed=False, install_error=reason)
        if install.unproven:
            await self.storage.commit(hard_state=ready.hard_state, restored=sink.meta)
            await sink.publish()
        else:
            await sink.publish()
            await self.storage.commit(hard_state=ready.hard_state, clear_log=True)
        if install.unproven and self.is_state_readable():
            applier.hidden = LoadedState(sink.meta, swap)
        else:
            applier.show(LoadedState(sink.meta, swap))
        self.stable_index = meta.index
        self._meter.record_duration("raft.fsm.restore", self._now() - started_at)
        self._log.info("raft snapshot installed", id=name, index=meta.index, bytes=sink.meta.size)
        return CompletedWork(stable_index=meta.index, installed=True, snapshot_id=name)

    async def _revert_restore(self, ready: Ready, applier: Applier, position: int) -> CompletedWork:
        """Revert a restore that was never committed; see raft.snapshotting."""
        await self.restored.wait()
        await applier.wait_drained(position)
        if ready.hard_state is not None:
            await self.storage.commit(hard_state=ready.hard_state)
        reverted_state = await self.storage.revert()
        applier.hidden = None
        snapshot = reverted_state.snapshot or SnapshotMeta()
        self.stable_index = max(reverted_state.last_index, snapshot.index)
        # Only a server that has restarted since the restore no longer has the previous state in memory.
        if not (self.is_state_readable() and snapshot.index <= applier.index <= self.stable_index):
            applier.show(await self._load_stored(snapshot) if snapshot.id else LoadedState(snapshot, self._fsm.blank()))
        return CompletedWork(stable_index=self.stable_index, reverted=reverted_state, applied_index=applier.index)

    async def close(self) -> None:
        """Discard the snapshots that were not installed, and close the storage."""
        for sink in self.sinks.values():
            await sink.abort()
        self.sinks.clear()
        await self.storage.close()
