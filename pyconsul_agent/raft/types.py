"""The input and output types of the raft core, and its contract with the driver.

The core (`raft.core.Raft`) is a state machine without clock, disk or network:

    raft.receive(token, request, now)          a peer's request; `token` identifies it in the Reply
    raft.received_reply(sequence, reply, now)  the response to a Request, an error text, or None if it was lost
    raft.peer_reachable(id, now)               that server is reachable again, so end its backoff
    raft.peer_refused(id, now)                 evidence that its process is gone
    raft.tick(now)                             time has passed; call at `raft.deadline`
    raft.bootstrap(configuration, now)         first configuration of a new server
    raft.propose(kind, data, now, extensions, appended_at) -> ticket
    raft.change(change, now) -> ticket         membership change
    raft.transfer(now, target) -> ticket       leadership transfer
    raft.leave()                               this server is leaving, so another server should lead
    raft.verify(now) -> ticket                 a round of heartbeats that proves leadership
    raft.snapshot_taken(meta, now)             the driver stored a snapshot; the log may be compacted
    raft.begin_restore(now) / restored(meta, now)   a user's snapshot replaces the state machine
                                                    (raft.snapshotting explains how that survives crashes)
    ready = raft.ready(now)                    the next batch of effects, or None
    ready = raft.ready_to_apply(now)           optional, before `ready`: committed entries, with nothing to store
    raft.advance(done, now)                    report that a Ready has been stored

The driver processes a Ready in this order. First it sends `before_sync`. Then it persists `hard_state`,
`truncate_from`, `entries`, `install` and `compact_to` in one transaction. Finally it sends `after_sync` and calls
`advance`. This order guarantees that nothing is acknowledged before it is durable.

Call `advance` only for a Ready whose `must_sync` is true. At most one such Ready is outstanding at a time. The input
methods and `ready` may be called during a disk write. The resulting Ready has only `before_sync`, `answers`
and `events`, so a heartbeat never waits for the disk. Writes that accumulate during that time form the next
transaction (group commit).

A ticket is resolved in the Ready that delivers its entry, or in a later one, so apply `committed` before handling
`answers`. A Ready with `install` or `revert` stores nothing else, except possibly `hard_state`.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Protocol

from pyconsul_agent.primitives.record import Record, field
from pyconsul_agent.structs.raft import (
    Configuration,
    LogEntry,
    LogState,
    RaftRequest,
    RaftResponse,
    Server,
    SnapshotMeta,
)

UNEXPECTED_COMMAND = "unexpected command"
"""The error that a peer returns for an unknown request type."""
LEAVING_ERROR = "server is leaving"
"""The error text with which a leaving server declines a TimeoutNow (pyconsul only)."""
SNAPSHOTS_BUSY_ERROR = "too many concurrent snapshot transfers"
"""A follower's response while it is still storing snapshots for which the leader has stopped waiting."""
FOREIGN_LOG_ERROR = "the two servers have the logs of different clusters"
ANOTHER_LEADER_ERROR = "the server has a leader, and does not know the sender as a voter"
"""The error texts with which `identity` refuses a request (pyconsul only)."""


class Role(enum.Enum):
    """A server's role in its current term."""

    FOLLOWER = "Follower"
    CANDIDATE = "Candidate"
    LEADER = "Leader"


class VoteRejection(Record):
    """A record of a vote request from `asked_in_term` that was denied by a server in `term`."""

    asked_in_term: int
    term: int
    is_weak: bool = False
    """Whether the voter agreed but may have lost its log, so that its vote counts only with enough other votes."""


class HardState(Record):
    """State that must be durable before any vote or response of its term is sent. `voted_for` is an address."""

    term: int = 0
    vote_term: int = 0
    voted_for: bytes = b""
    log_id: bytes = b""
    log_state: int = LogState.COMPLETE
    yielded: bool = False
    """Whether this server has yielded to another cluster.

    See `State` for details of `log_id`, `log_state` and `yielded`. Messages do not wait for these three fields to be
    stored.
    """


class Request(Record, eq=False):
    """An effect that sends `message` to `to`. The driver reports the response under `sequence`.

    `heartbeat` requests use a separate connection, so they never queue behind entries. For an InstallSnapshotRequest
    the driver attaches the stream of its snapshot `snapshot_id`.
    """

    sequence: int
    to: Server
    message: RaftRequest
    heartbeat: bool = False
    snapshot_id: str = ""


class Reply(Record):
    """The response to the incoming request `token`: an error text (or empty), and a message (None for some errors)."""

    token: int
    message: RaftResponse | None
    error: str = ""


Outgoing = Request | Reply


class TicketResult(Record, eq=False):
    """The result of a ticket. `error` is None on success; a proposal was then committed at `index`."""

    ticket: int
    index: int = 0
    error: Exception | None = None


class InstallSnapshot(Record):
    """Replace the log and the state machine with the received snapshot that the driver holds under `token`.

    Afterwards the stored log is empty and the next entry is `meta.index` + 1. `meta.id` is empty: the driver's store
    assigns it. If the snapshot cannot be restored, the driver must change nothing, and must report
    `CompletedWork.installed` as False with the reason.
    """

    token: int
    meta: SnapshotMeta
    unproven: bool = False
    """Whether to keep the previous snapshot and the earlier entries until `settle` or `revert`."""


class Ready(Record, eq=False):
    """One batch of effects, to be performed in the order that the module docstring describes."""

    before_sync: tuple[Outgoing, ...] = ()
    hard_state: HardState | None = None
    truncate_from: int | None = None
    """If set, delete the stored entries from this index onward before appending."""
    entries: tuple[LogEntry, ...] = ()
    install: InstallSnapshot | None = None
    compact_to: int | None = None
    """If set, delete the stored entries up to and including this index."""
    settle: bool = False
    """Whether the newest snapshot is committed, so the state kept from before it can be deleted."""
    revert: bool = False
    """Discard the newest snapshot and the entries after it, and continue from the state kept from before it."""
    after_sync: tuple[Outgoing, ...] = ()
    committed: tuple[LogEntry, ...] = ()
    """The newly committed entries to apply, in order. Each entry is delivered exactly once per process."""
    answers: tuple[TicketResult, ...] = ()
    events: tuple[Event, ...] = ()

    @property
    def must_sync(self) -> bool:
        """Whether storage must complete a write before `after_sync` can be sent."""
        return bool(
            self.hard_state is not None
            or self.entries
            or self.truncate_from is not None
            or self.install is not None
            or self.compact_to is not None
            or self.settle
            or self.revert
        )


class CompletedWork(Record, eq=False):
    """The driver's report of completed work: the highest durable index, and whether an install succeeded."""

    stable_index: int = 0
    installed: bool | None = None
    install_error: str | None = None
    """The error text for the sender, `failed to restore snapshot <id>: <cause>`."""
    snapshot_id: str = ""
    """The ID under which the installed snapshot is stored."""
    reverted: InitialState | None = None
    """The stored state after a `revert`."""
    applied_index: int = 0
    """The last entry that the state machine has after a `revert`, if that is beyond the stored snapshot."""


class Event(Record):
    """An event to log for the operator. `name` is the log event name, and `fields` contains its values in order."""

    name: str
    fields: tuple[tuple[str, object], ...] = ()


class Change(Record):
    """A membership change. `kind`: add_voter, add_nonvoter, demote_voter, remove_server, move_servers.

    `previous_index`, if not 0, must be the latest configuration's index.
    """

    kind: str
    server: Server = Server()
    previous_index: int = 0
    addresses: Mapping[str, str] = field(default_factory=dict)
    """The new address of each server by ID, for `move_servers`.

    One entry moves all servers, since two may have swapped addresses. This is safe because the voters do not change.
    """


class LostWrites(Record):
    """Evidence that the leader of `term` lacks some of this server's entries up to `committed`."""

    term: int
    committed: int
    is_own_cluster: bool
    """Whether that leader's log has our log ID. Otherwise it may be a stray server."""


class InitialState(Record):
    """The contents of storage at startup."""

    hard_state: HardState = HardState()
    snapshot: SnapshotMeta | None = None
    first_index: int = 0
    """Index of the first stored entry, 0 if the log is empty."""
    last_index: int = 0
    last_term: int = 0
    configurations: tuple[tuple[int, Configuration], ...] = ()
    """(index, configuration) of every configuration entry still in the log, in order."""
    unproven: bool = False
    """Whether the snapshot comes from a user restore and is not known to be committed.

    The state that it replaced is kept.
    """
    committed: int = 0
    """An index that was known to be committed before the restart, or 0. It may be far behind."""


class LogReader(Protocol):
    """Reads durable entries that the core no longer holds in memory. Reads are short and synchronous."""

    def term(self, index: int) -> int | None:
        """Return the term of the stored entry, or None if it does not exist."""

    def entries(self, low: int, high: int, bytes_max: int) -> list[LogEntry]:
        """Return stored entries `low`..`high` inclusive, limited to `bytes_max` bytes but at least one entry."""
