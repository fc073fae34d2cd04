"""The state of one raft server with its invariants, and the primitives by which the rules emit effects.

No rules here. The modules election, replication, lease, transfer, membership and snapshotting work on it.
"""

from __future__ import annotations

import random
from collections import deque

from pyconsul_agent.errors import RaftError
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.log import Log
from pyconsul_agent.raft.quorum import voters
from pyconsul_agent.raft.types import Answer, Change, Event, InstallSnapshot, Outgoing, Refusal, Reply, Request, Role
from pyconsul_agent.record import MutableRecord, field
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
VERIFIES_MAX = 65536
HEARTBEATS_IN_FLIGHT_MAX = 8


class Sent(MutableRecord):
    """An AppendEntries or InstallSnapshot request in flight."""

    previous: int
    """Index of the entry before those in the request. For a snapshot, the snapshot's index."""
    last: int
    """The peer's log matches ours up to here if it accepts. `last == previous` when no entries are carried."""
    commit: int
    """The commit index in the request, or 0 for a snapshot."""
    at: float
    """Send time. An acceptance extends the lease from here, not from its arrival."""
    size: int = 0
    """Bytes of its entries, by `log.size_of`."""


class Peer(MutableRecord):
    """A leader's replication progress for one other server. It lasts for one term of leadership at most."""

    server: Server
    next: int
    """Index of the next entry to send: `1 <= next <= log.last + 1`. It advances on sending while `pipelining`, else on
    acceptance. A refusal or failure moves it back, a refusal even to `match` or below."""
    contact: float
    """When the peer last responded, even with an error; initially, when it became a peer.

    The leader steps down if no quorum has responded within `leader_lease_timeout_s`.
    """
    heartbeat_at: float
    """When the next regular heartbeat is due."""
    match: int = 0
    """Highest index up to which it has confirmed that its durable log equals ours; 0 until then. `match <= log.last`,
    and it decreases only if the peer has lost entries. The commit index follows from the voters' `match`."""
    pipelining: bool = False
    """False (probing): `appends` holds at most one request. True from an accepted AppendEntries until the next refusal,
    failure or snapshot: requests leave without waiting, up to the `inflight_*` limits."""
    appends: dict[int, Sent] = field(default_factory=dict)
    """Sequence -> request in flight. Emptied when one of them is refused or fails, so later replies are ignored."""
    appends_bytes: int = 0
    """The sum of `size` over `appends`."""
    snapshot_sequence: int = 0
    """Sequence of the InstallSnapshot in flight, or 0. If set, `appends` holds only it and `pipelining` is off."""
    heartbeats: dict[int, float] = field(default_factory=dict)
    """Sequence -> send time of the heartbeats in flight; at most `HEARTBEATS_IN_FLIGHT_MAX`."""
    failures: int = 0
    """Failed `appends` requests since the last success or sign of life. Determines the length of the backoff."""
    retry_at: float = 0.0
    """When the backoff ends. While probing, no entries or snapshot are sent before this time."""
    heartbeat_failures: int = 0
    """Heartbeats lost since the last sign of life. While it is not 0, no extra heartbeat is sent for `verifies`."""
    commit_known: int = 0
    """Highest commit index that it has confirmed. 0 again after lost heartbeats, since it may have restarted."""
    commit_sent: int = 0
    """Highest commit index sent to it, capped at that request's `last`. A refusal or failure resets it to
    `commit_known`."""
    commit_at: float | None = None
    """When to send the commit index without entries; None if that is not scheduled."""
    leased_at: float = float("-inf")
    """Send time of the newest request that it accepted as our follower. Never decreases; the read lease rests on it."""
    acknowledged: int = 0
    """Highest sequence that it accepted as our follower. Never decreases; `verifies` are proven by it."""
    served_at: float = float("-inf")
    """When the peer was last sent entries, or a heartbeat to confirm leadership."""
    rests_until: float = 0.0
    """The peer receives only regular heartbeats until this time. 0 if requests to it are not delayed."""
    leaving_index: int = 0
    """0 for a server of the latest configuration. Else the index of its removal: it gets no more heartbeats, and is
    dropped once it has that entry and was sent its commit, when a request fails, or at `leaving_until`."""
    leaving_until: float = 0.0
    """When to drop a removed peer. Only meaningful while `leaving_index` is set."""
    log_state: int = LogState.COMPLETE
    cannot_connect: bool = False
    """Whether the peer's last heartbeat response reported that it cannot connect to our server port."""
    lacks_log_id: bool = False
    """It has accepted our entries in this term, and had no log ID then."""
    is_foreign: bool = False
    """Its last response said that it has the log of another cluster."""


class Fitness(MutableRecord):
    """What `handover` knows about this leader's disk and port. It lasts for one term of leadership."""

    timed_index: int = 0
    """The entry whose write is being timed, or 0."""
    timed_since: float = 0.0
    quorum_took_s: float | None = None
    """How long the other voters needed to commit that entry, if they were faster than our disk."""
    slow_writes_s: float = 0.0
    """The total time of the consecutive slow writes before the one that is being timed."""
    has_complaints: bool = False
    """Some peer may have `cannot_connect` set."""
    is_handing_over: bool = False
    retry_at: float = float("-inf")


class Ticket(MutableRecord):
    """A caller that waits for the entry `index`."""

    index: int
    ticket: int
    size: int


class PreVote(MutableRecord):
    """A round of pre-votes for the next term. It is never stored."""

    granted: set[str]
    """IDs of the servers that would vote for us, including our own."""
    requests: dict[int, str]
    """Sequence -> voter's ID, for the requests whose responses still count."""
    weak: dict[str, int] = field(default_factory=dict)
    """Voter's ID -> LogState, for those in `granted` that may have lost entries."""


class Transfer(MutableRecord):
    """A leadership transfer under way. `sequence` is that of the TimeoutNow, 0 before it is sent."""

    ticket: int
    target: str
    """ID of the voter that is to lead. The TimeoutNow leaves once its `match` is `log.last`."""
    until: float
    """When the transfer fails. A change of target does not extend it."""
    sequence: int = 0
    others: list[str] = field(default_factory=list)
    """IDs of the voters to try next if the target is leaving."""


class Installing(MutableRecord):
    """A received snapshot that is being installed."""

    effect: InstallSnapshot
    request: InstallSnapshotRequest
    given: bool = False
    """Whether a Ready has passed `effect` to the driver. The next `advance` reports the outcome."""


class State(MutableRecord):
    """One server's raft state. Times are monotonic seconds.

    Between any two inputs, `log.snapshot_index <= handed <= commit_index <= log.last` and `handed <= log.stable`.
    """

    config: RaftConfig
    me: Server
    rng: random.Random
    log: Log
    # term, vote, and what storage holds or is being given
    term: int = 0
    """The current term. It never decreases, and `term >= log.last_term`."""
    vote_term: int = 0
    """The term of our last vote: `vote_term <= term`. We vote for at most one candidate in a term."""
    voted_for: bytes = b""
    """That candidate's address; empty before the first vote. It binds us only while `vote_term == term`."""
    voted_id: str | None = None
    """That candidate's ID, since another server may have taken over its address.

    It is not stored. After a restart it is None, and even the same candidate is refused for the rest of `vote_term`.
    """
    hard_dirty: bool = False
    """Term or vote have changed since a Ready last took them."""
    hard_storing: bool = False
    """The Ready under way stores term and vote; implies `storing`. While this or `hard_dirty` is set, every new message
    goes to `after`."""
    storing: bool = False
    """A Ready with `must_sync` awaits its `advance`. There is at most one at a time."""
    storing_since: float = 0.0
    log_id: bytes = b""
    """The identity of our log; empty until one is known to be committed. It never changes afterwards."""
    new_log_id: bytes = b""
    """The ID that we propose if we lead a log without one. Empty: we propose none."""
    log_state: int = LogState.COMPLETE
    """Unless it is COMPLETE, our votes are weak (`election._is_quorum`)."""
    yielded: bool = False
    """We were the only voter and gave way to another cluster. We never stand again, until an operator recovers us."""
    standing_dirty: bool = False
    """`log_id`, `log_state` or `yielded` have changed since a Ready last took them."""
    snapshot: SnapshotMeta | None = None
    """The newest stored snapshot. Its index is `log.snapshot_index`."""
    configurations: list[tuple[int, Configuration]] = field(default_factory=list)
    """(index, configuration) by ascending index. Only the first can be at or below `commit_index`; the last is in
    effect. Empty until a bootstrap or a leader brings one."""
    # every role
    role: Role = Role.FOLLOWER
    stopped: bool = False
    """Set by `Raft.stop` and never cleared; the role stays follower."""
    leader_address: str = ""
    """The leader of `term`, our own address while we lead; empty if none is known."""
    leader_id: str = ""
    """Its ID. May be empty although the address is known: raft 1.3 sends none, and `latest` may lack the address."""
    last_contact: float | None = None
    """When we last accepted a leader's request, granted a vote or ceased to lead. Only reported; no rule reads it."""
    trusted_contact: float | None = None
    """The same time for the election rules, which reset it to None when they give up on the leader early."""
    bound_until: float = float("-inf")
    """Until this time a leader's read lease may depend on us, so we neither vote for others nor drop that leader."""
    commit_index: int = 0
    """Highest index known to be committed. Not stored: it starts at the snapshot's index, and decreases only when a
    restore is reverted. It includes an `unproven` snapshot, so peers are told `committed` instead."""
    caught_up_at: int = 0
    """The first commit index since startup that was known to be current in the cluster, or 0."""
    handed: int = 0
    """Highest index that the state machine was given, in `Ready.committed` or as a snapshot."""
    timer_at: float = 0.0
    """When the election timer fires. A leader ignores it."""
    forget_at: float | None = None
    """When to forget a leader whose process is known to be gone; never before `bound_until`. None without such
    evidence."""
    no_peers_told: bool = False
    """The event `raft_no_peers` was emitted, and no configuration entry was appended since."""
    quick_tries: int = 0
    """Campaigns left that are repeated after `election.QUICK_DELAY_S` instead of an election timeout. Set to 0 when a
    leader is heard or we become one."""
    lacked: int = 0
    """Index of our latest configuration at the last time that a candidate was found to lack it."""
    leaving: bool = False
    """Set by `Raft.leave` and never cleared: we decline transfers, and let others stand first."""
    deferred: bool = False
    """Whether this leaving server has already postponed a campaign since it last heard from a leader."""
    installing: Installing | None = None
    """While it is set, we refuse entries and further snapshots, and do not stand for election."""
    foreign: dict[str, float] = field(default_factory=dict)
    """Server's ID -> when it last turned out to have the log of another cluster; the oldest first."""
    diverged_from: tuple[bytes | None, int] | None = None
    """ID and term of a leader whose log differs from ours in an entry with the same index and term."""
    outranked: bool = False
    """The leader of a larger or older cluster has claimed us, and we have had no leader of our own since."""
    unreachable_leader: str = ""
    """The ID of a leader whose server port we cannot connect to."""
    # candidate
    pre_vote: PreVote | None = None
    """The latest round, until a leader is heard, a vote is given or the term changes. `role` stays what it was."""
    votes: set[str] = field(default_factory=set)
    """IDs of the servers that voted for us in `term`; our own only once it is durable. Empty unless a candidate."""
    weak_votes: dict[str, int] = field(default_factory=dict)
    """Voter's ID -> LogState, for the others in `votes` that may have lost entries."""
    vote_requests: dict[int, str] = field(default_factory=dict)
    """Sequence -> voter's ID, of this election only."""
    refusals: dict[str, Refusal] = field(default_factory=dict)
    """Voter's ID -> its last refusal since a leader was known. Used only for diagnostics."""
    from_transfer: bool = False
    """This campaign began with a TimeoutNow: it has no pre-vote, and voters grant it although they have a leader."""
    # leader
    term_start: int = 0
    """Index of the Noop that began our leadership. Replicas are counted towards a commit only from there on, and reads
    are proven and membership changes begun only once `commit_index >= term_start`."""
    fitness: Fitness = field(default_factory=Fitness)
    proposed_in_term: int = 0
    """The last term in which we proposed a log ID."""
    busy_at: float = float("-inf")
    """When several entries or `verify` calls were last waiting for a quorum at the same time."""
    released: int = 0
    """Highest index that may go to peers: `released <= log.last` while we lead. Later entries form the next group."""
    peers: dict[str, Peer] = field(default_factory=dict)
    """By ID: every other server of `latest`, and removed ones with a `leaving_index`. Empty unless we lead."""
    tickets: deque[Ticket] = field(default_factory=deque)
    """Callers waiting for their entries, by ascending index, all above `handed`. When leadership ends, those at or
    below `commit_index` stay and the others fail."""
    tickets_bytes: int = 0
    """The sum of `size` over `tickets`."""
    changes: deque[tuple[int, Change, float]] = field(default_factory=deque)
    """Membership changes that are not in the log yet, oldest first; at most `CHANGES_QUEUED_MAX`, and only on a leader.

    Each is (ticket, change, deadline for a quorum of the remaining voters to respond).
    """
    verifies: deque[tuple[int, int]] = field(default_factory=deque)
    """(ticket, `sequence` when it was asked), oldest first; at most `VERIFIES_MAX`, none unless we lead. One is proven
    when a quorum has acknowledged a higher sequence."""
    transfer: Transfer | None = None
    """Only while we lead. While it is set, proposals and membership changes are refused and the lease does not count.
    """
    lease_void: bool = False
    """We have sent a TimeoutNow, which may still win an election at any time: no lease for the rest of this term."""
    restoring: bool = False
    """We lead and are between `begin_restore` and `restored`: proposals are refused, membership changes wait."""
    unproven: int = 0
    """Index of a restored user snapshot that no quorum is known to have, or 0.

    Entries up to this index must not be treated as committed.
    """
    settle: bool = False
    """The restored snapshot has been committed, and the next Ready must report that to storage."""
    reverting: bool = False
    """A leader without the restored snapshot was elected, so we are reverting to the state before the restore."""
    revert_given: bool = False
    """A Ready has handed the revert to the driver; implies `reverting`."""
    # output, and caches
    sequence: int = 0
    """The number of the last request. It only grows, across terms too, so it orders requests by when they were made."""
    ticket: int = 0
    """The last ticket issued. Each ticket is resolved exactly once."""
    before: list[Outgoing] = field(default_factory=list)
    """Messages that can be sent immediately: the next `Ready.before_sync`."""
    after: list[Outgoing] = field(default_factory=list)
    """Messages that can be sent only after all earlier changes are durable."""
    answers: list[Answer] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    lease_end: tuple[int, Configuration | None, float] = (0, None, 0.0)
    """Cache of `lease.has_no_rival`: a term, a configuration, and a time until which the lease holds for these two."""
    _voting: tuple[Configuration, list[Server]] | None = None
    """Cache of `voting`; valid while its configuration is the very object `latest`."""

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
        """Whether our log still ends in the snapshot of a recovery: no leader has added to it since."""
        return self.snapshot is not None and self.snapshot.recovered and self.log.last == self.snapshot.index

    @property
    def is_stray(self) -> bool:
        """Whether our data belong to another cluster than the one that we are in."""
        return self.yielded or self.outranked

    def complete_log(self) -> None:
        """Record that our log holds every committed entry that we may ever have acknowledged."""
        if self.log_state != LogState.COMPLETE:
            self.log_state = LogState.COMPLETE
            self.standing_dirty = True

    def voting(self) -> list[Server]:
        """Return the voters of the latest configuration. The list is cached and must not be modified."""
        latest = self.latest
        if self._voting is None or self._voting[0] is not latest:
            self._voting = (latest, voters(latest))
        return self._voting[1]

    def random_timeout(self, base: float) -> float:
        """Return a uniformly random duration in [base, 2 * base)."""
        return base * (1.0 + self.rng.random())

    # -- effects ------------------------------------------------------------------------------------------------
    def request(self, to: Server, message: RaftRequest, *, heartbeat: bool = False, snapshot_id: str = "") -> int:
        """Queue a request, to be sent once our term and vote are durable. Return its sequence number."""
        self.sequence += 1
        self._emit(Request(self.sequence, to, message, heartbeat, snapshot_id), False)
        return self.sequence

    def reply(self, token: int, message: RaftResponse | None, error: str = "", *, wait: bool = False) -> None:
        """Queue a response. With `wait`, it is sent only after all current changes are durable."""
        self._emit(Reply(token, message, error), wait)

    def _emit(self, effect: Outgoing, wait: bool) -> None:
        # A message that reveals a term or vote must wait until they are on disk.
        (self.after if wait or self.hard_dirty or self.hard_storing else self.before).append(effect)

    def event(self, name: str, **fields: object) -> None:
        """Queue a log event for the operator."""
        self.events.append(Event(name, tuple(fields.items())))

    def new_ticket(self) -> int:
        """Return a new ticket, which identifies a waiting caller."""
        self.ticket += 1
        return self.ticket

    def answer(self, ticket: int, index: int = 0, error: RaftError | Exception | None = None) -> None:
        """Resolve a ticket with an index or an error."""
        self.answers.append(Answer(ticket, index, error))
