"""The state of one raft server with its invariants, and the primitives by which the rules emit effects.

This module contains no protocol rules. Those are in `election`, `replication`, `lease`, `transfer`, `membership` and
`snapshotting`.
"""

from __future__ import annotations

import random
from collections import deque

from pyconsul_agent.errors import RaftError
from pyconsul_agent.primitives.record import MutableRecord, field
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.log import Log
from pyconsul_agent.raft.quorum import voters
from pyconsul_agent.raft.types import (
    Change,
    Event,
    InstallSnapshot,
    LostWrites,
    Outgoing,
    Reply,
    Request,
    Role,
    TicketResult,
    VoteRejection,
)
from pyconsul_agent.structs.raft import (
    Configuration,
    InstallSnapshotRequest,
    LogState,
    RaftRequest,
    RaftResponse,
    Server,
    SnapshotMeta,
)

CHANGES_QUEUED_MAX = 64
PENDING_VERIFIES_MAX = 65536
HEARTBEATS_IN_FLIGHT_MAX = 8
ROUND_TRIPS_KEPT = 16


class InflightRequest(MutableRecord):
    """An AppendEntries or InstallSnapshot request in flight."""

    previous: int
    """Index of the entry before those in the request. For a snapshot, the snapshot's index."""
    last: int
    """The index up to which the peer's log matches ours if it accepts the request.

    It equals `previous` if the request has no entries.
    """
    commit: int
    """The commit index in the request, or 0 for a snapshot."""
    at: float
    """The time when the request was sent.

    If it is accepted, the lease is extended from this time, not from when the response arrives.
    """
    size: int = 0
    """The total size of the request's entries, as measured by `log.entry_size`."""


class Peer(MutableRecord):
    """A leader's replication progress for one other server. It lasts for one term of leadership at most."""

    server: Server
    next: int
    """Index of the next entry to send: `1 <= next <= log.last + 1`.

    It advances on sending while `pipelining`, and otherwise on acceptance. A refusal or failure moves it back. A
    refusal can move it back to `match` or below.
    """
    contact: float
    """When the peer last responded, even with an error; initially, when it became a peer.

    The leader steps down if no quorum has responded within `leader_lease_timeout_s`.
    """
    heartbeat_at: float
    """When the next regular heartbeat is due."""
    match: int = 0
    """The highest index up to which the peer has confirmed that its durable log matches ours, initially 0.

    It never exceeds `log.last`, and decreases only if the peer has lost entries. The commit index is derived from the
    voters' `match` values.
    """
    pipelining: bool = False
    """Whether requests are pipelined, up to the `inflight_*` limits.

    Pipelining starts when an AppendEntries is accepted, and stops at the next rejection, failure or snapshot. Otherwise
    the leader is probing, and `appends` contains at most one request.
    """
    appends: dict[int, InflightRequest] = field(default_factory=dict)
    """The requests in flight, by sequence number.

    Cleared when one of them is rejected or fails, so that later replies are ignored.
    """
    appends_bytes: int = 0
    """The sum of `size` over `appends`."""
    snapshot_sequence: int = 0
    """The sequence number of the InstallSnapshot in flight, or 0.

    If set, that is the only request in `appends`, and `pipelining` is off.
    """
    snapshot_refusals: int = 0
    """The snapshots in a row that the peer has refused, as when its disk is too full, but not because it was busy."""
    snapshot_refused_at: float = 0.0
    heartbeats: dict[int, float] = field(default_factory=dict)
    """The send times of the heartbeats in flight, by sequence number. There are at most `HEARTBEATS_IN_FLIGHT_MAX`."""
    failures: int = 0
    """Failed `appends` requests since the last success or sign of life. Determines the length of the backoff."""
    retry_at: float = 0.0
    """When the backoff ends. While probing, no entries or snapshot are sent before this time."""
    heartbeat_failures: int = 0
    """Heartbeats lost since the last sign of life.

    While it is not 0, no extra heartbeat is sent for `pending_verifications`.
    """
    commit_known: int = 0
    """The highest commit index that the peer has confirmed.

    Reset to 0 after lost heartbeats, because the peer may have restarted.
    """
    commit_sent: int = 0
    """The highest commit index sent to the peer, capped at that request's `last`.

    A refusal or failure resets it to `commit_known`.
    """
    commit_at: float | None = None
    """When to send the commit index without entries; None if that is not scheduled."""
    notified_at: float = float("-inf")
    """When the commit index was last sent without entries."""
    round_trip_s: float = float("inf")
    """How long the last heartbeat took. It is infinite if that one failed."""
    recent_round_trips_s: deque[float] = field(default_factory=lambda: deque(maxlen=ROUND_TRIPS_KEPT))
    distance_s: float = 0.0
    """The shortest recent round trip. It shows the network's delay, because load slows down only some heartbeats."""
    leased_at: float = float("-inf")
    """The send time of the newest request that the peer accepted as our follower.

    It never decreases, and the read lease is based on it.
    """
    acknowledged: int = 0
    """The highest sequence number that the peer accepted as our follower.

    It never decreases, and is used to resolve `pending_verifications`.
    """
    served_at: float = float("-inf")
    """When the peer was last sent entries, or a heartbeat to confirm leadership."""
    idle_until: float = 0.0
    """The time until which the peer receives only regular heartbeats, or 0 if its requests are not delayed."""
    leaving_index: int = 0
    """The index of the entry that removed this peer, or 0 if the peer is in the latest configuration.

    A removed peer gets no more heartbeats. It is dropped once it has that entry and was sent its commit, when a request
    fails, or at `leaving_until`.
    """
    leaving_until: float = 0.0
    """When to drop a removed peer. Only meaningful while `leaving_index` is set."""
    log_state: int = LogState.COMPLETE
    last_log: int = 0
    """The peer's last index according to its last heartbeat response, including entries that are not durable yet."""
    cannot_connect: bool = False
    """Whether the peer's last heartbeat response reported that it cannot connect to our server port."""
    lacks_log_id: bool = False
    """Whether the peer had no log ID when it accepted our entries in this term."""
    refused_since: float | None = None
    """When the peer began to refuse us as its leader, or None if it has accepted a request since."""
    is_rival: bool = False
    """Whether the peer has refused us for longer than a change of leader explains. It then gets only claims."""


class LeaderHealth(MutableRecord):
    """The health of this leader's commits, disk and port, as tracked by `handover` during one term of leadership."""

    newest_index: int = 0
    newest_since: float = 0.0
    """When the newest entry was released to the followers."""
    timed_index: int = 0
    """The entry whose write is being timed, or 0."""
    timed_since: float = 0.0
    quorum_took_s: float | None = None
    """How long the other voters needed to commit the timed entry, if they were faster than our disk."""
    slow_writes_s: float = 0.0
    """The total time of the consecutive slow writes before the one that is being timed."""
    has_complaints: bool = False
    """Whether any peer may have `cannot_connect` set."""
    last_commit: int = 0
    stalled_since: float | None = None
    """Since when entries have been waiting while the commit index stayed at `last_commit`; None if none are."""
    is_handing_over: bool = False
    retry_at: float = float("-inf")


class Ticket(MutableRecord):
    """A caller that is waiting for the log entry at `index`."""

    index: int
    ticket: int
    size: int


class PreVote(MutableRecord):
    """A round of pre-votes for the next term. It is never stored."""

    granted: set[str]
    """IDs of the servers that would vote for us, including our own."""
    requests: dict[int, str]
    """The voter IDs of the outstanding pre-vote requests, by sequence number."""
    weak_votes: dict[str, int] = field(default_factory=dict)
    """The LogState of each voter in `granted` that may have lost entries, by voter ID."""


class Transfer(MutableRecord):
    """A leadership transfer in progress. `sequence` identifies the TimeoutNow request, and is 0 until it is sent."""

    ticket: int
    target: str
    """The ID of the intended new leader. The TimeoutNow is sent once its `match` reaches `log.last`."""
    until: float
    """The deadline for the transfer. Changing the target does not extend it."""
    sequence: int = 0
    others: list[str] = field(default_factory=list)
    """IDs of the voters to try next if the target is leaving."""
    stalls: int = 0
    """`State.stalls` if the reason is that nothing commits, or 0. The target then need not have our whole log."""


class PendingSnapshot(MutableRecord):
    """A received snapshot that is being installed."""

    effect: InstallSnapshot
    request: InstallSnapshotRequest
    dispatched: bool = False
    """Whether a Ready has passed `effect` to the driver. The next `advance` reports the outcome."""


class State(MutableRecord):
    """One server's raft state. Times are monotonic seconds.

    Between any two inputs, `log.snapshot_index <= applying_index <= commit_index <= log.last`, and
    `applying_index <= log.stable`.
    """

    config: RaftConfig
    me: Server
    rng: random.Random
    log: Log
    # term, vote, and stored or pending state
    term: int = 0
    """The current term. It never decreases, and `term >= log.last_term`."""
    vote_term: int = 0
    """The term of our last vote: `vote_term <= term`. We vote for at most one candidate in a term."""
    voted_for: bytes = b""
    """The address of the candidate we last voted for, or empty if none.

    The vote is binding only while `vote_term == term`.
    """
    voted_id: str | None = None
    """The ID of the candidate we last voted for, since another server may have taken over its address.

    It is not stored. After a restart it is None, and even the same candidate is refused for the rest of `vote_term`.
    """
    hard_state_dirty: bool = False
    """Whether the term or vote has changed since it was last included in a Ready."""
    hard_state_storing: bool = False
    """Whether the current Ready is persisting the term and vote, which implies `storing`.

    While this or `hard_state_dirty` is set, every new message goes to `after`.
    """
    storing: bool = False
    """Whether a Ready with `must_sync` is waiting for `advance`. There is at most one at a time."""
    storing_since: float = 0.0
    log_id: bytes = b""
    """The identity of our log; empty until one is known to be committed. It never changes afterwards."""
    new_log_id: bytes = b""
    """The log ID to propose if we become the leader of a log without one. If empty, no ID is proposed."""
    log_state: int = LogState.COMPLETE
    """Whether our log is known to be complete.

    Unless this is COMPLETE, our votes have limited weight (see `election._is_quorum`).
    """
    yielded: bool = False
    """Whether this server yielded to another cluster, as the only voter or after a needless recovery.

    If so, it never campaigns again until an operator recovers it.
    """
    log_identity_dirty: bool = False
    """Whether `log_id`, `log_state` or `yielded` has changed since it was last included in a Ready."""
    snapshot: SnapshotMeta | None = None
    """The newest stored snapshot. Its index is `log.snapshot_index`."""
    configurations: list[tuple[int, Configuration]] = field(default_factory=list)
    """The known configurations, as (index, configuration) pairs in index order.

    Only the first can be at or below `commit_index`; the last is in effect. Empty until a bootstrap or a leader
    provides one.
    """
    # every role
    role: Role = Role.FOLLOWER
    stopped: bool = False
    """Whether `Raft.stop` was called. This is never cleared, and the server remains a follower."""
    leader_address: str = ""
    """The address of the current term's leader, which may be this server, or empty if no leader is known."""
    leader_id: str = ""
    """The leader's ID.

    It may be empty even if the address is known: raft 1.3 sends none, and `latest` may lack the address.
    """
    last_contact: float | None = None
    """When we last accepted a leader's request, granted a vote or stepped down. Used only for reporting."""
    trusted_contact: float | None = None
    """The election rules' copy of `last_contact`. It is reset to None when they give up on the leader early."""
    lease_bound_until: float = float("-inf")
    """The time until which a leader's read lease may depend on us.

    Until then, we keep that leader and vote for no other.
    """
    commit_index: int = 0
    """Highest index known to be committed.

    Not stored: it starts at the snapshot's index, and decreases only when a restore is reverted. It includes an
    `unproven` snapshot, so peers are sent `committed` instead.
    """
    awaited_commit: tuple[int, float] | None = None
    """A commit index of the leader that we have not reached yet, and when we learned of it."""
    current_at: float | None = None
    """The last time at which we are known to have had every entry that the leader had committed by then."""
    committed_before_start: int = 0
    """An index that was committed before this server restarted. It is used only by `lost_writes`."""
    lost_writes: LostWrites | None = None
    """Set while we refuse the entries and snapshots of a leader that lacks committed entries."""
    caught_up_index: int = 0
    """The commit index at which this server first caught up with the cluster after startup, or 0."""
    applying_index: int = 0
    """Highest index that the state machine was given, in `Ready.committed` or as a snapshot."""
    timer_at: float = 0.0
    """When the election timer fires. A leader ignores it."""
    forget_at: float | None = None
    """When to forget a leader whose process is known to be gone; never before `lease_bound_until`. None without such
    evidence."""
    logged_no_peers: bool = False
    """Whether `raft_no_peers` has been logged since the last configuration entry was appended."""
    quick_tries: int = 0
    """The number of remaining campaigns to retry after `election.QUICK_RETRY_DELAY_S` instead of an election timeout.

    Reset to 0 when we hear from a leader or become the leader.
    """
    missed_configuration_index: int = 0
    """The index of our latest configuration when we last saw a candidate whose log lacked it."""
    leaving: bool = False
    """Whether `Raft.leave` was called.

    This is never cleared. A leaving server declines leadership transfers and lets other servers campaign first.
    """
    deferred: bool = False
    """Whether this leaving server has already postponed a campaign since it last heard from a leader."""
    installing: PendingSnapshot | None = None
    """The snapshot that is being installed, if any.

    During the installation, we reject entries and other snapshots, and do not campaign.
    """
    foreign: dict[str, float] = field(default_factory=dict)
    """When each server was last found to have another cluster's log, by server ID, oldest first."""
    diverged_from: tuple[bytes | None, int] | None = None
    """ID and term of a leader whose log differs from ours in an entry with the same index and term."""
    recovered_at: float | None = None
    """When this process voted in the first election after a recovery, or None if it did not."""
    outranked: bool = False
    """Whether the leader of a larger or older cluster has claimed this server since we last had our own leader."""
    unreachable_leader: str = ""
    """The ID of a leader whose server port we cannot connect to."""
    # candidate
    pre_vote: PreVote | None = None
    """The latest pre-vote round, which does not change `role`.

    It is cleared when we hear from a leader, grant a vote or change terms.
    """
    votes: set[str] = field(default_factory=set)
    """The IDs of the servers that voted for us in `term`.

    Our own vote is included only once it is durable. Empty unless we are a candidate.
    """
    weak_votes: dict[str, int] = field(default_factory=dict)
    """The LogState of each other voter in `votes` that may have lost entries, by voter ID."""
    vote_requests: dict[int, str] = field(default_factory=dict)
    """The voter IDs of this election's vote requests, by sequence number."""
    refusals: dict[str, VoteRejection] = field(default_factory=dict)
    """Each voter's most recent refusal since we last had a leader, by voter ID. Used only for diagnostics."""
    handover_term: int = 0
    """The latest term whose election a leader has asked for. Used only for diagnostics."""
    from_transfer: bool = False
    """Whether this campaign was started by a TimeoutNow.

    If so, it skips the pre-vote, and voters grant their vote even if they have a leader.
    """
    # leader
    elected_at: float = 0.0
    """When our leadership started."""
    term_start: int = 0
    """The index of the no-op entry that started our leadership.

    Only entries from this index onward are committed by counting replicas. Reads and membership changes wait until
    `commit_index >= term_start`.
    """
    leader_health: LeaderHealth = field(default_factory=LeaderHealth)
    stalls: int = 0
    """How many leaders in a row have handed over because they could not commit, the last one at `stalled_at`."""
    stalled_at: float = float("-inf")
    proposed_in_term: int = 0
    """The last term in which we proposed a log ID."""
    heartbeat_round_at: float = float("-inf")
    """When the next round of heartbeats is due."""
    read_at: float = float("-inf")
    """When a read last asked for the lease."""
    busy_at: float = float("-inf")
    """When several entries or `verify` calls were last waiting for a quorum at the same time."""
    released: int = 0
    """The highest index that may be sent to peers.

    On the leader, `released <= log.last`. Later entries form the next batch.
    """
    released_at: float = float("-inf")
    """When `released` last advanced."""
    peers: dict[str, Peer] = field(default_factory=dict)
    """The replication state of each peer, by ID.

    This covers every other server in `latest`, and removed servers with a `leaving_index`. Empty unless we are the
    leader.
    """
    tickets: deque[Ticket] = field(default_factory=deque)
    """Callers waiting for their entries, by ascending index, all above `applying_index`. When leadership ends, those at
    or below `commit_index` stay and the others fail."""
    tickets_bytes: int = 0
    """The sum of `size` over `tickets`."""
    changes: deque[tuple[int, Change, float]] = field(default_factory=deque)
    """Membership changes that are not in the log yet, oldest first; at most `CHANGES_QUEUED_MAX`, and only on a leader.

    Each is (ticket, change, deadline for a quorum of the remaining voters to respond).
    """
    pending_verifications: deque[tuple[int, int]] = field(default_factory=deque)
    """The pending leadership checks, as (ticket, `sequence` at request time) pairs, oldest first.

    Only a leader has any, up to `PENDING_VERIFIES_MAX`. A check succeeds when a quorum has acknowledged a higher
    sequence number.
    """
    transfer: Transfer | None = None
    """The leadership transfer in progress, if any.

    During a transfer, the leader rejects proposals and membership changes, and its lease is invalid.
    """
    lease_void: bool = False
    """Whether the lease is void for the rest of this term.

    This is set after sending a TimeoutNow, whose recipient could win an election at any time.
    """
    restoring: bool = False
    """Whether this leader is between `begin_restore` and `restored`.

    During that time, proposals are rejected and membership changes wait.
    """
    unproven: int = 0
    """Index of a restored user snapshot that no quorum is known to have, or 0.

    Entries up to this index must not be treated as committed.
    """
    settle: bool = False
    """Whether the restored snapshot has been committed, and the next Ready must report that to storage."""
    reverting: bool = False
    """Whether we are reverting to the pre-restore state because a leader without the restored snapshot was elected."""
    revert_dispatched: bool = False
    """Whether a Ready has passed the revert to the driver. Implies `reverting`."""
    # output, and caches
    sequence: int = 0
    """The sequence number of the last request.

    It increases monotonically, even across terms, so it orders requests by creation time.
    """
    ticket: int = 0
    """The last ticket issued. Each ticket is resolved exactly once."""
    before: list[Outgoing] = field(default_factory=list)
    """Messages that can be sent immediately: the next `Ready.before_sync`."""
    after: list[Outgoing] = field(default_factory=list)
    """Messages that can be sent only after all earlier changes are durable."""
    answers: list[TicketResult] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    lease_end: tuple[int, Configuration | None, float] = (0, None, 0.0)
    """The cache for `lease.has_no_rival`: a term, a configuration, and the lease expiry computed for them."""
    _voters_cache: tuple[Configuration, list[Server]] | None = None
    """The cached result of `current_voters`, which is valid while its configuration is the same object as `latest`."""

    # -- views --------------------------------------------------------------------------------------------------
    @property
    def latest(self) -> Configuration:
        """The configuration in effect (uncommitted ones are in effect too)."""
        return self.configurations[-1][1] if self.configurations else Configuration()

    @property
    def latest_index(self) -> int:
        """The index of the latest configuration, or 0 if there is none."""
        return self.configurations[-1][0] if self.configurations else 0

    @property
    def address_bytes(self) -> bytes:
        """Our address, encoded for messages."""
        return self.me.address.encode()

    @property
    def committed(self) -> int:
        """The commit index that may be reported to peers. It excludes an unproven snapshot."""
        return min(self.commit_index, self.unproven - 1) if self.unproven else self.commit_index

    @property
    def recovering(self) -> bool:
        """Whether our log still ends at a recovery snapshot, meaning that no leader has appended to it since."""
        return self.snapshot is not None and self.snapshot.recovered and self.log.last == self.snapshot.index

    @property
    def is_stray(self) -> bool:
        """Whether this server's data belongs to a different cluster from the one that it has joined."""
        return self.yielded or self.outranked

    def mark_log_complete(self) -> None:
        """Record that our log holds every committed entry that we may ever have acknowledged."""
        if self.log_state != LogState.COMPLETE:
            self.log_state = LogState.COMPLETE
            self.log_identity_dirty = True

    def current_voters(self) -> list[Server]:
        """Return the voters of the latest configuration. The list is cached and must not be modified."""
        latest_configuration = self.latest
        if self._voters_cache is None or self._voters_cache[0] is not latest_configuration:
            self._voters_cache = (latest_configuration, voters(latest_configuration))
        return self._voters_cache[1]

    def random_timeout(self, base: float) -> float:
        """Return a uniformly random duration in [base, 2 * base)."""
        return base * (1.0 + self.rng.random())

    # -- effects ------------------------------------------------------------------------------------------------
    def request(self, server: Server, message: RaftRequest, *, heartbeat: bool = False, snapshot_id: str = "") -> int:
        """Queue a request, to be sent once our term and vote are durable. Return its sequence number."""
        self.sequence += 1
        self._emit(Request(self.sequence, server, message, heartbeat, snapshot_id), False)
        return self.sequence

    def reply(self, token: int, message: RaftResponse | None, error: str = "", *, wait: bool = False) -> None:
        """Queue a response. With `wait`, it is sent only after all current changes are durable."""
        self._emit(Reply(token, message, error), wait)

    def _emit(self, effect: Outgoing, wait: bool) -> None:
        # A message that reveals a term or vote must wait until they are on disk.
        (self.after if wait or self.hard_state_dirty or self.hard_state_storing else self.before).append(effect)

    def event(self, name: str, **fields: object) -> None:
        """Queue a log event for the operator."""
        self.events.append(Event(name, tuple(fields.items())))

    def new_ticket(self) -> int:
        """Return a new ticket, which identifies a waiting caller."""
        self.ticket += 1
        return self.ticket

    def answer(self, ticket: int, index: int = 0, error: RaftError | Exception | None = None) -> None:
        """Resolve a ticket with an index or an error."""
        self.answers.append(TicketResult(ticket, index, error))
