"""The replicated state machine that raft drives: applies log entries, and saves and restores snapshots.

What it must not know: raft's terms and votes (but for chunking), the network, any clock. `now` is a function handed in
that only dates lock delays and the timers of expiring keys, which are local to a server.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from typing import Any, Protocol

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.fsm import apply as commands
from pyconsul_agent.fsm import snapshot as stream
from pyconsul_agent.fsm.chunking import Assembler
from pyconsul_agent.fsm.proposed import ProposedRequests
from pyconsul_agent.record import fields
from pyconsul_agent.state import dropped_data, kv
from pyconsul_agent.state.gateway import GATEWAY_SERVICES, MESH_TOPOLOGY
from pyconsul_agent.state.recorder import Recorder
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.commands import IGNORE_UNKNOWN, CommandType
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.structs.requests import KVSRequest, TxnRequest
from pyconsul_agent.wire.msgpack import decode, encode, pack, unpack
from pyconsul_agent.wire.raft import NOTES_CACHED, ChunkInfo, decode_chunk_info, decode_note

DIGEST_BYTES = 16
_LOG_VERIFIER = (bytes([CommandType.LOG_VERIFIER]), bytes([CommandType.LOG_VERIFIER | IGNORE_UNKNOWN]))
DERIVED = frozenset([GATEWAY_SERVICES, MESH_TOPOLOGY])
"""Tables that follow from others."""


Measure = Callable[[int, str, str, float], None]
"""Hears of each command: type byte, operation and kind of things as far as it has them, seconds."""


class Observer(Recorder, Protocol):
    """Keeps a journal of changes."""

    def applying(self, entry: LogEntry, actor: str, forgets: bytes) -> None:
        """The commits that follow are those of this entry; the rest is its note (`wire.raft.encode_note`)."""

    def snapshotting(self) -> None:
        """A snapshot is taken of the state as it is now."""


def _nowhere(message: str) -> None:
    """Warnings of a machine that nobody listens to."""


@lru_cache(maxsize=NOTES_CACHED)  # all writes of a token have the same
def _read_extensions(data: bytes) -> tuple[ChunkInfo, str, bytes]:
    """Raises DecodeError."""
    info = decode_chunk_info(data)
    return info, *decode_note(info.note)


class StateMachine:
    """Applies log entries to a Store."""

    def __init__(
        self,
        store: Store,
        now: Callable[[], float],
        *,
        warn: Callable[[str], None] = _nowhere,
        measure: Measure | None = None,
    ) -> None:
        self.store = store
        self.proposed = ProposedRequests()
        self._now = now
        self._warn = warn
        self._measure = measure
        self._chunks = Assembler()
        self._warned: set[int] = set()
        self._findings: list[str] = []
        self._observer: Observer | None = None

    def observe(self, observer: Observer) -> None:
        """Tell `observer` of every commit from now on."""
        self._observer = self.store.recorder = observer

    def apply(self, entry: LogEntry) -> object:
        """Apply one committed entry and return the command's result; refusals are exception values.

        Raises UnknownCommand for a command that only a newer version knows: the server must then stop.
        """
        if entry.type != EntryType.COMMAND:
            return None
        data = entry.data or b""
        if data[:1] in _LOG_VERIFIER:
            return None
        actor, forgets = "", b""
        try:
            if entry.extensions:
                info, actor, forgets = _read_extensions(entry.extensions)
                whole = self._chunks.add(info, entry.term, data)
                if whole is None:
                    return None
                data = whole
            if not data:
                raise DecodeError("empty command")
        except DecodeError as error:
            return error
        if self._observer is not None:
            self._observer.applying(entry, actor, forgets)
        return self._command(entry.index, data)

    def _command(self, index: int, data: bytes) -> object:
        kind = data[0]
        handler = commands.find(kind)
        if handler is None:
            if kind not in self._warned:
                self._warned.add(kind)
                self._warn(f"command type {kind} is not implemented and is passed over")
            return None
        began = self._now()
        body, proposed = data[1:], self.proposed.requests
        known = proposed.pop(body, None) if proposed else None
        if kind == CommandType.TXN and type(known) is TxnRequest:
            handler = partial(commands.decoded_txn, known)
        elif kind == CommandType.KVS:
            try:
                request = known if type(known) is KVSRequest else decode(KVSRequest, body)
            except DecodeError as error:
                return error
            if request.op == "set" and not (
                request.dir_ent.flags or request.dir_ent.lock_index or request.expire_after
            ):
                kv.set_value(self.store, index, request.dir_ent.key, request.dir_ent.value)
                if self._measure is not None:
                    self._measure(kind, "set", "", self._now() - began)
                return None
            handler = partial(commands.decoded_kvs, request)
        txn = self.store.begin(index, began)
        result = commands.run(txn, handler, body)
        if self._measure is not None:
            self._measure(kind & ~IGNORE_UNKNOWN, txn.op, txn.of, self._now() - began)
        if isinstance(result, commands.Defect):  # who proposed it hears of it; whoever follows must, too
            self._warn(f"entry {index}, type {kind}: {result}")
        if txn.met_unknown:
            self._warn_of_findings()
        return result

    def _warn_of_findings(self) -> None:
        told, self._findings = self._findings, dropped_data.findings(self.store)
        for finding in self._findings:
            if finding not in told:
                self._warn(f"the state has data of a later version of Consul, {finding}")

    def snapshot(self) -> Callable[[], Iterable[bytes]]:
        """Freeze the state now; the returned function writes it, on any thread, in pieces of one record."""
        if self._observer is not None:
            self._observer.snapshotting()
        image = self.store.snapshot()
        chunks = self._chunks.plain()
        return lambda: stream.write(image, chunks)

    def restore(self, pieces: Iterable[bytes]) -> Callable[[], None]:
        """Build the state that a snapshot stream tells, without touching what readers see; may run on any thread.

        The returned function, called on the loop, puts it in place in one step and wakes all blocked reads.
        Raises DecodeError, then nothing changed.
        """
        fresh, chunks = stream.read(pieces)

        def switch() -> None:
            fresh.expiries.restart(self._now())
            self.store.restore(fresh)
            self._chunks = chunks
            self._warn_of_findings()

        return switch

    def blank(self) -> Callable[[], None]:
        """As `restore`, for the state before any command."""

        def switch() -> None:
            self.store.restore(Store())
            self._chunks = Assembler()

        return switch

    def state_digest(self) -> bytes:
        """A hash of every row of every table, whatever way the state came about. Slow: for tests and checkers."""
        total = hashlib.blake2b(digest_size=DIGEST_BYTES)
        for table in self.store.tables.all():
            if table.name in DERIVED:  # a restore works them out anew, with other indexes
                continue
            for key in table.keys():  # noqa: SIM118  (a table is not a dict)
                total.update(b"%s %d " % (table.name.encode(), len(key)))
                total.update(key)
                total.update(_row_bytes(table.rows[key]))
        return total.digest()


def _row_bytes(row: Any) -> bytes:
    """A row as bytes that do not depend on the order of maps."""
    if isinstance(row, int):
        return b"%d" % row
    if all("wire" in field.metadata for field in fields(row)):
        return _canonical(encode(row))
    return b"".join(_canonical(encode(getattr(row, field.name))) + b";" for field in fields(row))


def _canonical(data: bytes) -> bytes:
    return pack(_sorted_maps(unpack(data)))


def _sorted_maps(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _sorted_maps(value[key]) for key in sorted(value, key=repr)}
    if isinstance(value, list):
        return [_sorted_maps(item) for item in value]
    return value
