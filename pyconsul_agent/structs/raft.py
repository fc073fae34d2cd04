"""Raft's data types: log entries, configurations and the messages between servers.

Names are hashicorp/raft's; the wire form is `docs/internals/raft.md`. Every request and response embeds a header, which
is flattened into the same map. `Leader` and `Candidate` carry the sender's "ip:port" as bytes.
"""

from __future__ import annotations

import enum

from pyconsul_agent.structs.base import GoStruct, GoTime, wire

DAMAGED_PREFIX = "damaged-"
"""The name prefix of the directories in raft/ that contain a damaged log."""
DIVERGED_PREFIX = "diverged-"
"""The name prefix of the directories in raft/ that contain committed entries which the cluster has lost."""


class EntryType(enum.IntEnum):
    """The type of a Raft log entry."""

    COMMAND = 0
    NOOP = 1
    ADD_PEER_DEPRECATED = 2
    REMOVE_PEER_DEPRECATED = 3
    BARRIER = 4
    CONFIGURATION = 5


class Suffrage(enum.IntEnum):
    """A server's voting status, which determines whether it takes part in elections and commits."""

    VOTER = 0
    NONVOTER = 1
    STAGING = 2


class LogState(enum.IntEnum):
    """A pyconsul extension: whether a server's log is known to hold every entry that it has ever acknowledged."""

    COMPLETE = 0
    NEW = 1
    """The server started without a log, and has not caught up yet. It may be new, or its disk may have been wiped."""
    LOST = 2
    """The server set a damaged log aside, and has not caught up yet."""


class LogEntry(GoStruct):
    """One entry of the log. `type` is an EntryType value; unknown values are preserved."""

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
    """The header of every request and response. pyconsul and raft 1.7 set `id` and `addr`; raft 1.3 does not."""

    protocol_version: int = wire("ProtocolVersion", default=0)
    id: bytes | None = wire("ID", default=None, omit_zero=True)
    addr: bytes | None = wire("Addr", default=None, omit_zero=True)
    log_id: bytes | None = wire("LogID", default=None, omit_zero=True)
    """A pyconsul extension that Consul ignores: the identity of the sender's log, if it has one (`raft.identity`)."""


class EntryDigest(GoStruct):
    """A pyconsul extension that distinguishes entries with the same index and term.

    `time_ns` is 0 if there is no time.
    """

    checksum: int = wire("Checksum", default=0)
    time_ns: int = wire("Time", default=0)


class Claim(GoStruct):
    """A pyconsul extension: the size of a leader's cluster, sent to a server that has another cluster's log."""

    voters: int = wire("Voters", default=0)
    last_index: int = wire("LastIndex", default=0)
    receiver_votes: bool = wire("ReceiverVotes", default=False, omit_zero=True)
    """Whether the receiver is a voter in the sender's cluster."""
    leading_ms: int = wire("LeadingMs", default=0, omit_zero=True)
    """How long the sender has been the leader, or 0 until it is certain that there are two clusters."""


class AppendEntriesRequest(RPCHeader):
    """A leader's request that replicates entries, advances the commit index or serves as a heartbeat.

    In a heartbeat, `entries` is None and all fields except the term and leader are zero.
    """

    term: int = wire("Term", default=0)
    leader: bytes | None = wire("Leader", default=None)
    prev_log_entry: int = wire("PrevLogEntry", default=0)
    prev_log_term: int = wire("PrevLogTerm", default=0)
    entries: tuple[LogEntry, ...] | None = wire("Entries", default=None)
    leader_commit_index: int = wire("LeaderCommitIndex", default=0)
    prev_log_digest: EntryDigest | None = wire("PrevLogDigest", default=None, omit_zero=True)
    """A pyconsul extension: the previous entry's digest, sent while the leader searches for where the logs match."""
    claim: Claim | None = wire("Claim", default=None, omit_zero=True)
    """A pyconsul extension: the leader's cluster size, sent in heartbeats to a server that has rejected its log."""
    committed: int = wire("Committed", default=0, omit_zero=True)
    """A pyconsul extension: the leader's commit index in a heartbeat. It commits nothing, and only reveals a lag."""


class AppendEntriesResponse(RPCHeader):
    """The response to AppendEntries. `last_log` is the follower's last index when the request arrived."""

    term: int = wire("Term", default=0)
    last_log: int = wire("LastLog", default=0)
    success: bool = wire("Success", default=False)
    no_retry_backoff: bool = wire("NoRetryBackoff", default=False)
    log_state: int = wire("LogState", default=0, omit_zero=True)
    """A pyconsul extension: the follower's LogState."""
    cannot_connect: bool = wire("CannotConnect", default=False, omit_zero=True)
    """A pyconsul extension: whether the follower is unable to connect to the leader's server port."""


class RequestVoteRequest(RPCHeader):
    """A candidate's request for a vote."""

    term: int = wire("Term", default=0)
    candidate: bytes | None = wire("Candidate", default=None)
    last_log_index: int = wire("LastLogIndex", default=0)
    last_log_term: int = wire("LastLogTerm", default=0)
    leadership_transfer: bool = wire("LeadershipTransfer", default=False)


class RequestVoteResponse(RPCHeader):
    """The response to a vote request. `peers` was used only in protocol 1 and is now nil."""

    term: int = wire("Term", default=0)
    peers: bytes | None = wire("Peers", default=None)
    granted: bool = wire("Granted", default=False)
    weak_vote: int = wire("WeakVote", default=0, omit_zero=True)
    """A pyconsul extension: the LogState of a voter that agrees but may have lost entries. `granted` is then false."""


class RequestPreVoteRequest(RPCHeader):
    """A pre-vote request (raft 1.7).

    The header's id and addr identify the candidate; `term` is its current term + 1.
    """

    term: int = wire("Term", default=0)
    last_log_index: int = wire("LastLogIndex", default=0)
    last_log_term: int = wire("LastLogTerm", default=0)


class RequestPreVoteResponse(RPCHeader):
    """The response to a pre-vote request, which does not change the responder's state."""

    term: int = wire("Term", default=0)
    granted: bool = wire("Granted", default=False)
    weak_vote: int = wire("WeakVote", default=0, omit_zero=True)
    """A pyconsul extension: the LogState of a voter that agrees but may have lost entries. `granted` is then false."""


class InstallSnapshotRequest(RPCHeader):
    """A request to install a snapshot. Exactly `size` bytes of the FSM stream follow it on the wire."""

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
    """A pyconsul extension: whether this is a user-restored snapshot that may not have reached a quorum yet.

    Consul ignores this field.
    """


class InstallSnapshotResponse(RPCHeader):
    """The response to InstallSnapshot. `success` is false if the snapshot was rejected or could not be restored."""

    term: int = wire("Term", default=0)
    success: bool = wire("Success", default=False)


class TimeoutNowRequest(RPCHeader):
    """A request to start an election immediately, for a leadership transfer."""

    stalls: int = wire("Stalls", default=0, omit_zero=True)
    """A pyconsul extension: how many leaders in a row, including the sender, handed over for lack of commits."""


class TimeoutNowResponse(RPCHeader):
    """The acknowledgment of a TimeoutNow request. The election follows."""


RaftRequest = (
    AppendEntriesRequest | RequestVoteRequest | RequestPreVoteRequest | InstallSnapshotRequest | TimeoutNowRequest
)
RaftResponse = (
    AppendEntriesResponse | RequestVoteResponse | RequestPreVoteResponse | InstallSnapshotResponse | TimeoutNowResponse
)


class SnapshotMeta(GoStruct):
    """The metadata of a state machine snapshot. `size` is in bytes, and `id` identifies it in the snapshot store."""

    id: str = ""
    index: int = 0
    term: int = 0
    configuration: Configuration = Configuration()
    configuration_index: int = 0
    size: int = 0
    recovered: bool = False
    """Whether the snapshot was created by a `peers.json` recovery.

    This flag is stored only on the local disk, and is never sent or archived.
    """
