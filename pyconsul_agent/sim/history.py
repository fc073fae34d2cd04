"""The record of a simulation: the clients' operations with their results, and the entries of the replicated log.

This is the only input to the history checkers.
"""

from __future__ import annotations

import json

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import MutableRecord, Record, asdict, field
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.structs.requests import KVSRequest, SessionRequest
from pyconsul_agent.wire.msgpack import decode


class Violation(AssertionError):
    """An invariant was violated. The message starts with the invariant's name."""


class Operation(MutableRecord, kw_only=True):
    """A client request and its outcome.

    `f` is put, cas, delete, get, acquire, release, session, destroy, renew, register or deregister. `outcome` is ok,
    fail (definitely not applied), info (unknown) or open (no response yet).
    """

    number: int
    worker: int
    node: str
    f: str
    key: str = ""
    value: str = ""
    guard: int | None = None
    mode: str = ""
    """A read's consistency mode: default, consistent or stale."""
    session: str = ""
    begin: float = 0.0
    end: float = 0.0
    outcome: str = "open"
    applied_before: int = 0
    """The highest index that any server had applied when the operation began."""
    applied_after: int = 0
    """The highest index that any server had applied when the operation ended."""
    read: str | None = None
    """The value that a read returned, or None if the key did not exist."""
    index: int = 0
    """The ModifyIndex of the entry that was read."""
    lock_index: int = 0
    header: int = 0
    """The X-Consul-Index header in the response to a read."""
    detail: str = ""


class History(MutableRecord):
    """All client operations, in the order they started."""

    operations: list[Operation] = field(default_factory=list)

    def lines(self) -> str:
        """Return the operations in JSON Lines format."""
        return "".join(json.dumps(asdict(operation), sort_keys=True) + "\n" for operation in self.operations)

    def count(self, outcome: str) -> int:
        """Return the number of operations with the given outcome."""
        return sum(operation.outcome == outcome for operation in self.operations)


class AppliedEntry(Record):
    """A log entry and its result on the first server that applied it. `at` is the virtual time in seconds."""

    index: int
    at: float
    kind: int
    request: KVSRequest | SessionRequest | None
    result: object


class AppliedLog(MutableRecord):
    """The applied log entries, which the checkers use as the authoritative order of writes."""

    entries: dict[int, AppliedEntry] = field(default_factory=dict)
    highest: int = 0

    def add(self, entry: LogEntry, result: object, at: float) -> None:
        """Record an applied entry, unless another server has already applied that index."""
        if entry.index in self.entries:
            return
        data = entry.data or b""
        kind = data[0] if entry.type == EntryType.COMMAND and data else -1
        request: KVSRequest | SessionRequest | None = None
        try:
            if kind == CommandType.KVS:
                request = decode(KVSRequest, data[1:])
            elif kind == CommandType.SESSION:
                request = decode(SessionRequest, data[1:])
        except DecodeError:
            request = None
        self.entries[entry.index] = AppliedEntry(entry.index, at, kind, request, result)
        self.highest = max(self.highest, entry.index)

    def key_writes(self) -> list[tuple[int, AppliedEntry, KVSRequest]]:
        """Return the KV writes in log order."""
        entries = (self.entries[index] for index in sorted(self.entries))
        return [(entry.index, entry, entry.request) for entry in entries if isinstance(entry.request, KVSRequest)]

    def session_writes(self) -> list[tuple[int, AppliedEntry, SessionRequest]]:
        """Return the session writes in log order."""
        entries = (self.entries[index] for index in sorted(self.entries))
        return [(entry.index, entry, entry.request) for entry in entries if isinstance(entry.request, SessionRequest)]
