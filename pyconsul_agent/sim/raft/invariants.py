"""A simulated Raft server with its disk and state machine, and a checker for Raft's safety invariants.

Both the random harness and the scripted scenarios use this module, so it must not depend on how messages are delivered.
"""

from __future__ import annotations

import random
import zlib

from pyconsul_agent.primitives.record import MutableRecord, field, replace
from pyconsul_agent.raft import messages
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.core import Raft
from pyconsul_agent.raft.types import (
    HardState,
    InitialState,
    Outgoing,
    Ready,
    Request,
    Role,
)
from pyconsul_agent.structs.raft import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    LogEntry,
    RaftRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RequestVoteResponse,
    Server,
    SnapshotMeta,
)


class InvariantViolation(AssertionError):
    """A Raft invariant was violated."""


def require(condition: bool, invariant: str, *details: object) -> None:
    """Raise InvariantBroken if the condition is false."""
    if not condition:
        raise InvariantViolation(f"{invariant}: {details!r}")


class HashStateMachine(MutableRecord):
    """A state machine that is only a rolling hash."""

    index: int = 0
    digest: int = 0

    def apply(self, entry: LogEntry) -> None:
        """Add an entry to the rolling hash."""
        self.digest = zlib.crc32(
            b"%d %d %d " % (entry.index, entry.term, entry.type) + (entry.data or b""), self.digest
        )
        self.index = entry.index

    def copy(self) -> HashStateMachine:
        """Return a snapshot of the state machine."""
        return HashStateMachine(self.index, self.digest)


class Disk(MutableRecord):
    """A server's durable state. Each Ready is stored atomically."""

    hard: HardState = HardState()
    log: dict[int, LogEntry] = field(default_factory=dict)
    first: int = 0
    last: int = 0
    snapshot: SnapshotMeta | None = None
    state: HashStateMachine = field(default_factory=HashStateMachine)
    votes: dict[int, bytes] = field(default_factory=dict)
    kept: Disk | None = None
    """The state replaced by a restored snapshot, which is kept until the restore is committed."""

    def restored(self, meta: SnapshotMeta, state: HashStateMachine) -> None:
        """Install a restored snapshot provisionally, keeping the previous state in case it must be reverted."""
        log = {index: entry for index, entry in self.log.items() if index < meta.index}
        self.kept = Disk(
            log=log, first=min(log, default=0), last=max(log, default=0), snapshot=self.snapshot, state=self.state
        )
        self.log = {}
        self.first = 0
        self.last = 0
        self.snapshot = meta
        self.state = state

    def _revert_to_kept_state(self) -> None:
        saved_state = self.kept
        assert saved_state is not None
        self.log = saved_state.log
        self.first = saved_state.first
        self.last = saved_state.last
        self.snapshot = saved_state.snapshot
        self.state = saved_state.state
        self.kept = None

    def term(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is not in the log."""
        entry = self.log.get(index)
        return entry.term if entry else None

    def entries(self, low: int, high: int, bytes_max: int) -> list[LogEntry]:
        """Return the entries from `low` to `high`, inclusive."""
        return [self.log[index] for index in range(low, high + 1)]

    def holds(self, index: int, term: int) -> bool:
        """Return whether the entry, or a snapshot that covers it, is durable."""
        return self.term(index) == term or (self.snapshot is not None and index <= self.snapshot.index)

    def store(self, ready: Ready, received_state: HashStateMachine | None) -> None:
        """Perform the storage part of a Ready."""
        if ready.hard_state is not None:
            hard_state = ready.hard_state
            require(hard_state.term >= self.hard.term, "I6 term goes backwards on disk", self.hard, hard_state)
            first_vote = self.votes.setdefault(hard_state.vote_term, hard_state.voted_for)
            require(first_vote == hard_state.voted_for, "I6 two votes in a term", hard_state, first_vote)
            self.hard = hard_state
        if ready.truncate_from is not None:
            for index in range(ready.truncate_from, self.last + 1):
                del self.log[index]
            self.last = ready.truncate_from - 1
        for entry in ready.entries:
            require(not self.log or entry.index == self.last + 1, "log gap on disk", entry.index, self.last)
            if not self.log:
                self.first = entry.index
            self.log[entry.index] = entry
            self.last = entry.index
        if ready.compact_to is not None:
            for index in range(self.first, min(ready.compact_to, self.last) + 1):
                del self.log[index]
            self.first = ready.compact_to + 1
        if ready.settle:
            self.kept = None
        if ready.revert:
            self._revert_to_kept_state()
        if ready.install is not None:
            assert received_state is not None
            meta = replace(ready.install.meta, id=f"s{received_state.index}")
            if ready.install.unproven:
                self.restored(meta, received_state.copy())
            else:
                self.log = {}
                self.kept = None
                self.snapshot = meta
                self.state = received_state.copy()
        if not self.log:
            self.first = self.last = 0

    def initial(self) -> InitialState:
        """Return the state that a server loads at startup."""
        configurations = []
        for index in sorted(self.log):
            configuration = messages.configuration_in(self.log[index])
            if configuration is not None:
                configurations.append((index, configuration))
        last_term = self.log[self.last].term if self.log else 0
        is_snapshot_unverified = self.kept is not None
        return InitialState(
            self.hard, self.snapshot, self.first, self.last, last_term, tuple(configurations), is_snapshot_unverified
        )


class Node(MutableRecord):
    """A simulated server: its disk and, while it is running, its Raft core and state machine."""

    server: Server
    disk: Disk = field(default_factory=Disk)
    raft: Raft | None = None
    machine: HashStateMachine = field(default_factory=HashStateMachine)
    storing: Ready | None = None
    life: int = 0
    """A counter that increases with each crash and start. Events scheduled for an earlier run are dropped."""
    tokens: dict[int, tuple[Node, int, int, RaftRequest]] = field(default_factory=dict)
    """Pending incoming requests by token, as (sender, sender's `life`, sequence number, request)."""
    streams: dict[int, HashStateMachine] = field(default_factory=dict)
    seen: tuple[int, int] = (0, 0)
    timer_at: float = float("inf")
    pending_requests: dict[int, tuple[str, int]] = field(default_factory=dict)
    """Pending reads and writes by ticket, as (kind, highest acknowledged index when the request was made)."""

    @property
    def id(self) -> str:
        """The node's Raft server ID."""
        return self.server.id

    def start(self, config: RaftConfig, rng: random.Random, now: float) -> None:
        """Start the server from the state on its disk."""
        self.life += 1
        self.tokens.clear()
        self.streams.clear()
        self.pending_requests.clear()
        self.storing = None
        self.machine = self.disk.state.copy()
        self.seen = (0, 0)
        self.timer_at = float("inf")
        self.raft = Raft(config, self.server, self.disk.initial(), self.disk, rng, now)


class InvariantChecker:
    """Observes events on all servers and raises InvariantBroken if they violate an invariant."""

    def __init__(self) -> None:
        self.leaders: dict[int, str] = {}
        self.entries: dict[tuple[int, int], tuple[int, bytes | None]] = {}
        self.digests: dict[int, int] = {}
        self.terms: dict[int, int] = {}
        self.committed = 0
        self.acknowledged = 0

    def check_stored(self, entries: tuple[LogEntry, ...]) -> None:
        """Check that entries with the same index and term are identical (I2)."""
        for entry in entries:
            content = (entry.type, entry.data)
            first_content = self.entries.setdefault((entry.index, entry.term), content)
            require(first_content == content, "I2 log matching", entry.index, entry.term)

    def check_applied(self, node: Node, entry: LogEntry) -> None:
        """Check that state machines at the same index have the same state (I4)."""
        digest = self.digests.setdefault(node.machine.index, node.machine.digest)
        require(digest == node.machine.digest, "I4 state machines differ", node.id, node.machine.index)
        require(self.terms.setdefault(entry.index, entry.term) == entry.term, "I4 term differs", node.id, entry.index)
        self.committed = max(self.committed, entry.index)

    def check_restore(self, node: Node, meta: SnapshotMeta, state: HashStateMachine) -> None:
        """Check that a committed snapshot restore agrees with what other servers have committed (I3 and I4)."""
        require(self.digests.setdefault(meta.index, state.digest) == state.digest, "I4 restored states differ", node.id)
        require(
            self.terms.setdefault(meta.index, meta.term) == meta.term,
            "I4 a restore overwrote a committed entry",
            node.id,
            meta,
        )
        self.committed = max(self.committed, meta.index)

    def check_node(self, node: Node, now: float) -> None:
        """Check a server's current indexes, leadership, membership changes and lease (I1, I3, I5 and I8)."""
        raft = node.raft
        if raft is None:
            return
        commit_index = raft.commit_index
        applied_index = node.machine.index
        require(
            applied_index <= commit_index <= raft.last_index,
            "I5 order",
            node.id,
            applied_index,
            commit_index,
            raft.last_index,
        )
        require(
            commit_index >= node.seen[0] and applied_index >= node.seen[1], "I5 index decreased", node.id, node.seen
        )
        node.seen = (commit_index, applied_index)
        if raft.role is not Role.LEADER:
            return
        known_leader = self.leaders.get(raft.term)
        if known_leader is None:
            self.leaders[raft.term] = node.id
            self._check_leader_completeness(node, raft)
        require(self.leaders[raft.term] == node.id, "I1 two leaders", raft.term, known_leader, node.id)
        is_settled = raft.term_at(commit_index) == raft.term  # before that its commit index may just be behind
        require(raft.uncommitted_configurations <= 1 or not is_settled, "I8 two concurrent membership changes", node.id)
        self.check_lease(node, now)

    def check_lease(self, node: Node, now: float) -> None:
        """Check that a server with a valid read lease has every acknowledged write (P3)."""
        if node.raft is not None and node.raft.lease_valid(now):
            commit_index = node.raft.commit_index
            require(
                commit_index >= self.acknowledged, "P3 stale default read", node.id, commit_index, self.acknowledged
            )

    def _check_leader_completeness(self, node: Node, raft: Raft) -> None:
        for index in range(max(1, self.committed - 16), self.committed + 1):
            term = raft.term_at(index)
            is_compacted = raft.snapshot is not None and index <= raft.snapshot.index
            require(term == self.terms.get(index, term) or is_compacted, "I3 completeness", node.id, index, term)
            require(term is not None or is_compacted, "I3 entry missing", node.id, index)

    def check_sent(self, node: Node, effect: Outgoing) -> None:
        """Check that any term, vote or data confirmed by an outgoing message is already on the sender's disk (I7)."""
        message = effect.message
        hard_state = node.disk.hard
        term = getattr(message, "term", 0)
        if isinstance(message, RequestPreVoteRequest):
            term -= 1  # a pre-vote carries the sender's next term
        if isinstance(effect, Request):
            require(term <= hard_state.term, "I7 term not durable", node.id, term, hard_state)
            return
        request = node.tokens[effect.token][3]
        if isinstance(message, RequestVoteResponse | AppendEntriesResponse):
            require(term <= hard_state.term, "I7 term not durable", node.id, term, hard_state)
        if isinstance(message, RequestVoteResponse) and message.granted:
            assert isinstance(request, RequestVoteRequest)
            is_vote_durable = (hard_state.vote_term, hard_state.voted_for) == (request.term, request.candidate)
            require(is_vote_durable, "I7 vote not durable", node.id, request.term, hard_state)
        if isinstance(message, AppendEntriesResponse) and message.success:
            assert isinstance(request, AppendEntriesRequest)
            for entry in request.entries or ():
                if hard_state.term == request.term:  # else a later leader may have replaced them in the same write
                    require(node.disk.holds(entry.index, entry.term), "I7 entry not durable", node.id, entry.index)
        if isinstance(message, InstallSnapshotResponse) and message.success:
            assert isinstance(request, InstallSnapshotRequest)
            is_durable = node.disk.holds(request.last_log_index, request.last_log_term)
            require(is_durable, "I7 snapshot not durable", node.id, request.last_log_index)
