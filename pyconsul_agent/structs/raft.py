"""Raft's vocabulary: log entries, configurations and the messages between servers.

Names are hashicorp/raft's; the wire form is `docs/internals/raft.md`. Every request and response embeds a header,
which is flattened into the same map. `Leader` and `Candidate` carry the sender's "ip:port" as bytes.
"""

from __future__ import annotations

import enum

from pyconsul_agent.structs.base import GoStruct, GoTime, wire

DAMAGED_PREFIX = "damaged-"
"""Starts the names of the directories in raft/ that hold a damaged log."""


class EntryType(enum.IntEnum):
    """What a log entry is for."""

    COMMAND = 0
    NOOP = 1
    ADD_PEER_DEPRECATED = 2
    REMOVE_PEER_DEPRECATED = 3
    BARRIER = 4
    CONFIGURATION = 5


class Suffrage(enum.IntEnum):
    """What part a server has in elections and commitment."""

    VOTER = 0
    NONVOTER = 1
    STAGING = 2


class LogState(enum.IntEnum):
    """Ours: whether a server's log is known to hold every entry that the server has ever acknowledged."""

    COMPLETE = 0
    NEW = 1
    """The server started without a log, and has not caught up yet. It may be new, or its disk may have been wiped."""
    LOST = 2
    """The server set a damaged log aside, and has not caught up yet."""


class LogEntry(GoStruct):
    """One entry of the log. `type` is an EntryType value; unknown ones are kept as they came."""

    index: int = wire("Index", default=0)
    term: int = wire("Term", default=0)
    type: int = wire("Type", default=0)
    data: bytes | None = wire("Data", default=None)
    extensions: bytes | None = wire("Extensions", default=None)
    appended_at: GoTime = wire("AppendedAt", default=GoTime())


class Server(GoStruct):
    """A member of a configuration. `suffrage` is a Suffrage value."""

    suffrage: int = wire("Suffrage", default=0)
    id: str = wire("ID", default="")
    address: str = wire("Address", default="")


class Configuration(GoStruct):
    """The servers of the cluster, in the order in which they were added."""

    servers: tuple[Server, ...] | None = wire("Servers", default=())


class RPCHeader(GoStruct):
    """In every request and response. `id` and `addr` are filled by us and by raft 1.7, absent in 1.3."""

    protocol_version: int = wire("ProtocolVersion", default=0)
    id: bytes | None = wire("ID", default=None, omit_zero=True)
    addr: bytes | None = wire("Addr", default=None, omit_zero=True)
    log_id: bytes | None = wire("LogID", default=None, omit_zero=True)
    """Ours: the identity of the sender's log, if it has one (`raft.identity`). Others do not read it."""


class EntryDigest(GoStruct):
    """Ours: what distinguishes two entries with the same index and term. `time_ns` is 0 for an entry without a time."""

    checksum: int = wire("Checksum", default=0)
    time_ns: int = wire("Time", default=0)


class Claim(GoStruct):
    """Ours: the size of a leader's cluster, for a server that has the log of another."""

    voters: int = wire("Voters", default=0)
    last_index: int = wire("LastIndex", default=0)


class AppendEntriesRequest(RPCHeader):
    """A leader's entries, commit index, or (all but term and leader zero, entries None) heartbeat."""

    term: int = wire("Term", default=0)
    leader: bytes | None = wire("Leader", default=None)
    prev_log_entry: int = wire("PrevLogEntry", default=0)
    prev_log_term: int = wire("PrevLogTerm", default=0)
    entries: tuple[LogEntry, ...] | None = wire("Entries", default=None)
    leader_commit_index: int = wire("LeaderCommitIndex", default=0)
    prev_log_digest: EntryDigest | None = wire("PrevLogDigest", default=None, omit_zero=True)
    """Ours: sent while the leader looks for the place where the two logs match."""
    claim: Claim | None = wire("Claim", default=None, omit_zero=True)
    """Ours: in heartbeats to a server that has refused the leader's log."""


class AppendEntriesResponse(RPCHeader):
    """`last_log` is the follower's last index as it was when the request came in."""

    term: int = wire("Term", default=0)
    last_log: int = wire("LastLog", default=0)
    success: bool = wire("Success", default=False)
    no_retry_backoff: bool = wire("NoRetryBackoff", default=False)
    log_state: int = wire("LogState", default=0, omit_zero=True)
    """Ours: the follower's LogState."""
    cannot_connect: bool = wire("CannotConnect", default=False, omit_zero=True)
    """Ours: the follower cannot connect to the leader's server port."""


class RequestVoteRequest(RPCHeader):
    """A candidate's plea."""

    term: int = wire("Term", default=0)
    candidate: bytes | None = wire("Candidate", default=None)
    last_log_index: int = wire("LastLogIndex", default=0)
    last_log_term: int = wire("LastLogTerm", default=0)
    leadership_transfer: bool = wire("LeadershipTransfer", default=False)


class RequestVoteResponse(RPCHeader):
    """`peers` is a relic of protocol 1; nil since."""

    term: int = wire("Term", default=0)
    peers: bytes | None = wire("Peers", default=None)
    granted: bool = wire("Granted", default=False)
    weak_vote: int = wire("WeakVote", default=0, omit_zero=True)
    """Ours: the LogState of a voter that agrees, but may have lost entries. `granted` is false then."""


class RequestPreVoteRequest(RPCHeader):
    """Raft 1.7: would you vote for me? The candidate is the header's id and addr; term is current + 1."""

    term: int = wire("Term", default=0)
    last_log_index: int = wire("LastLogIndex", default=0)
    last_log_term: int = wire("LastLogTerm", default=0)


class RequestPreVoteResponse(RPCHeader):
    """The answer changes nothing at the responder."""

    term: int = wire("Term", default=0)
    granted: bool = wire("Granted", default=False)
    weak_vote: int = wire("WeakVote", default=0, omit_zero=True)
    """As in RequestVoteResponse."""


class InstallSnapshotRequest(RPCHeader):
    """Followed on the wire by exactly `size` bytes of the FSM stream."""

    snapshot_version: int = wire("SnapshotVersion", default=1)
    term: int = wire("Term", default=0)
    leader: bytes | None = wire("Leader", default=None)
    last_log_index: int = wire("LastLogIndex", default=0)
    last_log_term: int = wire("LastLogTerm", default=0)
    peers: bytes | None = wire("Peers", default=None)
    configuration: bytes | None = wire("Configuration", default=None)
    configuration_index: int = wire("ConfigurationIndex", default=0)
    size: int = wire("Size", default=0)
    unproven: bool = wire("Unproven", default=False, omit_zero=True)
    """Ours: a user's restore, of which the sender does not know yet whether a quorum has it. Others do not read it."""


class InstallSnapshotResponse(RPCHeader):
    """`success` is false when the snapshot was refused or could not be restored."""

    term: int = wire("Term", default=0)
    success: bool = wire("Success", default=False)


class TimeoutNowRequest(RPCHeader):
    """Stand for election at once (leadership transfer)."""


class TimeoutNowResponse(RPCHeader):
    """Acknowledged; the election follows."""


RaftRequest = (
    AppendEntriesRequest | RequestVoteRequest | RequestPreVoteRequest | InstallSnapshotRequest | TimeoutNowRequest
)
RaftResponse = (
    AppendEntriesResponse | RequestVoteResponse | RequestPreVoteResponse | InstallSnapshotResponse | TimeoutNowResponse
)


class SnapshotMeta(GoStruct):
    """What a snapshot of the state machine covers. `size` is in bytes; `id` names it in its store."""

    id: str = ""
    index: int = 0
    term: int = 0
    configuration: Configuration = Configuration()
    configuration_index: int = 0
    size: int = 0
    recovered: bool = False
    """Made by a recovery from `peers.json`. Kept on this server's disk only: not sent, and in no archive."""
