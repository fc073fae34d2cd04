"""Finds the best copy of the log that one server has, for a recovery."""

from __future__ import annotations

from pyconsul_agent.errors import StorageDamaged
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.raft.quorum import voters
from pyconsul_agent.runtime.raft.log_copy import LogCopy
from pyconsul_agent.runtime.raft.storage import RaftStorage
from pyconsul_agent.structs.raft import LogState
from pyconsul_agent.structs.recovery import DataCopy


class RecoverableData(Record):
    """What a server can contribute to a recovery."""

    best: LogCopy
    is_complete: bool
    """Whether the log still has every entry that the server has acknowledged."""
    is_recovering: bool = False
    """Whether the server has already applied a recovery request, and has had no leader since."""

    @property
    def log(self) -> DataCopy:
        """The best copy, as it is reported to `cluster recover`."""
        best_copy = self.best
        return DataCopy(
            path=best_copy.directory,
            term=best_copy.term,
            index=best_copy.index,
            written_s=best_copy.written_s,
            voters=tuple(voters(best_copy.configuration)),
        )


async def inspect_stopped_server(storage: RaftStorage) -> RecoverableData:
    """Examine a storage that is not in use, and close it. Raises StorageError."""
    try:
        try:
            state = await storage.load()
        except StorageDamaged:
            return await inspect_open_storage(storage, LogState.LOST)
        recoverable = await inspect_open_storage(
            storage, state.hard_state.log_state if state.hard_state.term else LogState.NEW
        )
    finally:
        await storage.close()
    snapshot = state.snapshot
    is_recovering = snapshot is not None and snapshot.recovered and state.last_index <= snapshot.index
    return replace(recoverable, is_recovering=is_recovering)


async def inspect_open_storage(storage: RaftStorage, log_state: int) -> RecoverableData:
    """Examine the storage of a server whose log has this LogState. Raises StorageError.

    Damaged logs count only until a leader has replaced them.
    """
    copies = [await storage.read_intact_log()]
    if log_state == LogState.LOST:
        copies += await storage.damaged_copies()
    best_copy = max(copies, key=lambda copy: copy.position)
    highest_index = max(copy.reached for copy in copies)
    return RecoverableData(replace(best_copy, reached=highest_index), is_complete=log_state == LogState.COMPLETE)
