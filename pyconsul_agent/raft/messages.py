"""Builds the requests that a raft leader sends, from its state."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypedDict

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.raft.quorum import voters
from pyconsul_agent.raft.state import State
from pyconsul_agent.structs.raft import (
    AppendEntriesRequest,
    Claim,
    Configuration,
    EntryDigest,
    EntryType,
    InstallSnapshotRequest,
    LogEntry,
    Server,
    SnapshotMeta,
    Suffrage,
    TimeoutNowRequest,
)
from pyconsul_agent.wire import msgpack


class Header(TypedDict):
    """The fields that every request and response has."""

    protocol_version: int
    id: bytes
    addr: bytes
    log_id: bytes | None


def header(s: State) -> Header:
    """Return this server's header. Raft 1.7 reads `id` and `addr`, and raft 1.3 ignores them."""
    return {
        "protocol_version": s.config.protocol_version,
        "id": s.me.id.encode(),
        "addr": s.address_bytes,
        "log_id": s.log_id or None,
    }


def heartbeat(s: State, claim: Claim | None = None) -> AppendEntriesRequest:
    """Build a heartbeat. It has no log position, so the receiver responds without queueing it (section 1)."""
    return AppendEntriesRequest(
        **header(s),
        term=s.term,
        leader=s.address_bytes,
        claim=claim,
        committed=s.committed,
    )


def append(
    s: State, previous: int, previous_term: int, entries: Sequence[LogEntry], digest: EntryDigest | None = None
) -> AppendEntriesRequest:
    """Build a request with our commit index and the entries, if any, that follow (previous, previous_term)."""
    return AppendEntriesRequest(
        **header(s),
        term=s.term,
        leader=s.address_bytes,
        prev_log_entry=previous,
        prev_log_term=previous_term,
        entries=tuple(entries),
        leader_commit_index=s.committed,
        prev_log_digest=digest,
    )


def install_snapshot(s: State, meta: SnapshotMeta) -> InstallSnapshotRequest:
    """Build the request that precedes a snapshot stream. `peers` is the legacy list for version 0 receivers."""
    return InstallSnapshotRequest(
        **header(s),
        term=s.term,
        leader=s.address_bytes,
        last_log_index=meta.index,
        last_log_term=meta.term,
        peers=msgpack.pack([server.address for server in voters(meta.configuration)]),
        configuration=msgpack.encode(meta.configuration),
        configuration_index=meta.configuration_index,
        size=meta.size,
        unproven=bool(s.unproven) and meta.index == s.unproven,
    )


def timeout_now(s: State, stalls: int = 0) -> TimeoutNowRequest:
    """Build a request that makes the receiver start an election immediately."""
    return TimeoutNowRequest(**header(s), stalls=stalls)


def configuration_in(entry: LogEntry) -> Configuration | None:
    """Return the configuration in an entry, or None for other entry types. Raises DecodeError."""
    if entry.type == EntryType.CONFIGURATION:
        return msgpack.decode(Configuration, entry.data or b"")
    if entry.type in (EntryType.ADD_PEER_DEPRECATED, EntryType.REMOVE_PEER_DEPRECATED):
        return decode_legacy_peers(entry.data or b"")
    return None


def decode_legacy_peers(data: bytes) -> Configuration:
    """Decode a peer list of protocols 0 and 1: an array of "ip:port", which are also the IDs. Raises DecodeError."""
    addresses = msgpack.decode(list[str], data)
    if not isinstance(addresses, list):
        raise DecodeError("peer list is not an array")
    return Configuration(
        servers=tuple(Server(suffrage=Suffrage.VOTER, id=address, address=address) for address in addresses)
    )
