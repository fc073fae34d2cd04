"""Describes the usable part of a Raft log, so that a recovery can compare logs and replay the best one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.raft.messages import configuration_in
from pyconsul_agent.raft.quorum import servers_of
from pyconsul_agent.structs.raft import Configuration, LogEntry, SnapshotMeta


class LogCopy(Record, kw_only=True):
    """A snapshot, if any, and the intact entries that follow it without a gap."""

    directory: str
    addresses: Mapping[str, str]
    """The last address of each server in any configuration of this copy, by ID. It includes servers that left."""
    term: int = 0
    index: int = 0
    written_s: int = 0
    """When the last entry with a timestamp was written, in Unix seconds, or 0 if that is unknown."""
    reached: int = 0
    """The highest index that the log is known to have had before it was damaged."""
    configuration: Configuration = Configuration()
    configuration_index: int = 0
    log_id: bytes = b""
    state: Callable[[], Iterable[bytes]] | None = None
    """Reads the snapshot. Like `entries`, it blocks."""
    entries: Callable[[], Iterable[LogEntry]] = tuple

    @property
    def position(self) -> tuple[int, int]:
        """The last term and index. Of two copies, the one with the higher position is the better one."""
        return self.term, self.index


def describe(
    directory: str,
    snapshot: SnapshotMeta | None,
    state: Callable[[], Iterable[bytes]],
    entries: Callable[[], Iterable[LogEntry]],
    *,
    reached: int,
    log_id: bytes,
) -> LogCopy:
    """Read the entries once, and return a description of the copy. `state` is used only if there is a snapshot."""
    base = snapshot or SnapshotMeta()
    term = base.term
    index = base.index
    written_unix_s = 0
    configuration = base.configuration
    configuration_index = base.configuration_index
    addresses = {server.id: server.address for server in servers_of(configuration)}
    for entry in entries():
        term, index = entry.term, entry.index
        if not entry.appended_at.is_zero:
            written_unix_s = entry.appended_at.unix_seconds
        if (new_configuration := configuration_in(entry)) is not None:
            configuration = new_configuration
            configuration_index = index
            addresses.update((server.id, server.address) for server in servers_of(configuration))
    return LogCopy(
        directory=directory,
        addresses=addresses,
        term=term,
        index=index,
        written_s=written_unix_s,
        reached=max(reached, index),
        configuration=configuration,
        configuration_index=configuration_index,
        log_id=log_id,
        state=state if snapshot else None,
        entries=entries,
    )
