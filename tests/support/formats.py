"""Structs and one-shot decoding helpers that only tests need. The helpers use the agent's own decoders."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.raft import AppendEntriesRequest, LogEntry, SnapshotMeta
from pyconsul_agent.wire.raft import RequestDecoder
from pyconsul_agent.wire.snapshot import STATE_BYTES_MAX, ArchiveReader


class OldRequestHeader(GoStruct):
    """The request header that a Consul 0.5 legacy RPC client sends."""

    command: str = wire("Command", "")
    seq: int = wire("Seq", 0)


def decode_entries(batch: bytes) -> tuple[LogEntry, ...]:
    """Decode a msgpack array of log entries as a follower does, inside AppendEntries. Raises DecodeError."""
    decoder = RequestDecoder()
    decoder.feed(b"\x00\x81\xa7Entries" + batch)
    request = decoder.next()
    assert isinstance(request, AppendEntriesRequest), "the batch is incomplete"
    return request.entries or ()


def read_archive(data: bytes, *, state_bytes_max: int = STATE_BYTES_MAX) -> tuple[SnapshotMeta, bytes]:
    """Decode a complete in-memory snapshot archive. Raises DecodeError."""
    state = bytearray()
    reader = ArchiveReader(state.extend, state_bytes_max=state_bytes_max)
    reader.feed(data)
    return reader.finish(), bytes(state)
