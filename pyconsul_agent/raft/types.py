"""The input and output types of the raft core, and its contract with the driver.

The core (`raft.core.Raft`) is a state machine without clock, disk or network:

    raft.receive(token, request, now)          a peer's request; `token` names it until its Reply comes out
    raft.received_reply(sequence, reply, now)  the answer to a Request that came out, or an error text / None (lost)
    raft.peer_reachable(id, now)               something was heard of that server: end its back-off
    raft.peer_refused(id, now)                 evidence that its process is gone
    raft.tick(now)                             time has passed; call at `ready.deadline`
    raft.bootstrap(configuration, now)         first configuration of a virgin server
    raft.propose(kind, data, now, extensions, appended_at) -> ticket
    raft.change(change, now) -> ticket         membership
    raft.transfer(now, target) -> ticket       leadership transfer
    raft.leave()                               this server is on its way out: others are to lead
    raft.verify(now) -> ticket                 a round of heartbeats that proves leadership
    raft.snapshot_taken(meta, now)             the driver stored a snapshot; the log may be cut
    raft.begin_restore(now) / restored(meta, now)   a user's snapshot replaces the state machine
                                                    (raft.snapshotting tells how that survives crashes)
    ready = raft.ready(now)                    what to do now (None: nothing)
    ready = raft.ready_to_apply(now)           optional, before `ready`: what is committed, with nothing to store
    raft.advance(done, now)                    what has been done

The driver performs a Ready in this order: `before_sync` leaves at once; `hard_state`, `truncate_from`, `entries`,
`install`, `compact_to` become durable in one transaction; then `after_sync` leaves and `advance` is called.
That split is the promise that nothing is acknowledged before it is durable, in one data type.

`advance` answers exactly those Readies whose `must_sync` is true; there is at most one of them at a time. Inputs and
`ready` may be called while the disk works: such a Ready has only `before_sync`, `answers`, `events`, `deadline`, so
that a heartbeat never waits for a disk. What comes in meanwhile becomes one transaction afterwards (group commit).
A ticket is answered in the Ready that hands out its entry (or a later one): apply `committed`, then do `answers`.
A Ready with `install` or `revert` stores nothing else but perhaps `hard_state`.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Protocol

from pyconsul_agent.record import Record, field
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
"""The error text of a peer that does not know a request."""
LEAVING = "server is leaving"
"""The error text with which a leaving server declines a TimeoutNow (pyconsul only)."""
ANOTHER_LOG = "the two servers have the logs of different clusters"
ANOTHER_LEADER = "the server has a leader, and does not know the sender as a voter"
"""The error texts with which `identity` refuses a request (pyconsul only)."""


class Role(enum.Enum):
    """A server's role in its current term."""

    FOLLOWER = "Follower"
    CANDIDATE = "Candidate"
    LEADER = "Leader"


LEADING = Role.LEADER
"""An alias for the read path: in Python 3.11, looking up an enum member costs as much as three calls."""


class Refusal(Record):
    """A vote that we requested in `asked_in_term`, and that a server in `term` did not grant."""

    asked_in_term: int
    term: int
    is_weak: bool = False
    """The voter agreed, but it may have lost its log, so its vote counts only together with enough others."""


class HardState(Record):
    """State that must be durable before any vote or response of its term is sent. `voted_for` is an address."""

    term: int = 0
    vote_term: int = 0
    voted_for: bytes = b""
    log_id: bytes = b""
    log_state: int = LogState.COMPLETE
    yielded: bool = False
    """`log_id`, `log_state` and `yielded` are described in `State`. Messages do not wait for them to be stored."""


class Request(Record, eq=False):
    """Send `message` to `to`; hand its answer back under `sequence`.

    `heartbeat` requests go over a connection of their own, not behind entries. For an InstallSnapshotRequest the
    driver attaches the stream of its snapshot `snapshot_id`.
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


class Answer(Record, eq=False):
    """The result of a ticket. `error` is None on success; a proposal was then committed at `index`."""

    ticket: int
    index: int = 0
    error: Exception | None = None


class InstallSnapshot(Record):
    """Replace the log and the state machine by the received snapshot that the driver holds under `token`.

    Afterwards the stored log is empty and the next entry is `meta.index` + 1. `meta.id` is empty: the driver's store
    names it. If it cannot be restored nothing may change; say so with `Done.installed` False and the reason.
    """

    token: int
    meta: SnapshotMeta
    unproven: bool = False
    """Keep what is replaced (the snapshot before it, entries before its index) until `settle` or `revert`."""


class Ready(Record, eq=False):
    """One batch of effects, to be performed in the order that the module docstring describes."""

    before_sync: tuple[Outgoing, ...] = ()
    hard_state: HardState | None = None
    truncate_from: int | None = None
    """Delete stored entries with index >= this, before appending."""
    entries: tuple[LogEntry, ...] = ()
    install: InstallSnapshot | None = None
    compact_to: int | None = None
    """Delete stored entries with index <= this."""
    settle: bool = False
    """The newest snapshot is committed, so the state kept from before it can be deleted."""
    revert: bool = False
    """Discard the newest snapshot and the entries after it, and continue from the state kept from before it."""
    after_sync: tuple[Outgoing, ...] = ()
    committed: tuple[LogEntry, ...] = ()
    """Newly committed entries in order, to be applied; each is given exactly once per process."""
    answers: tuple[Answer, ...] = ()
    events: tuple[Event, ...] = ()
    deadline: float | None = None
    """Call `tick` no later than this (monotonic seconds)."""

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


class Done(Record, eq=False):
    """What the driver has finished: the highest index that is durable, and whether an install succeeded."""

    stable_index: int = 0
    installed: bool | None = None
    install_error: str = ""
    """The error text for the sender, `failed to restore snapshot <id>: <cause>`."""
    snapshot_id: str = ""
    """The ID under which the installed snapshot is stored."""
    reverted: InitialState | None = None
    """The stored state after a `revert`."""


class Event(Record):
    """Something an operator should see; `name` is a log event name, `fields` its values in order."""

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
    """For `move_servers`: ID -> new address.

    One entry moves all servers, since two may have swapped addresses. This is safe because the voters do not change.
    """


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
    """The snapshot comes from a user restore and is not known to be committed. The state that it replaced is kept."""


class LogReader(Protocol):
    """Durable entries that the core no longer holds in memory. Reads are short and synchronous."""

    def term(self, index: int) -> int | None:
        """Return the term of the stored entry, or None if it does not exist."""

    def entries(self, low: int, high: int, bytes_max: int) -> list[LogEntry]:
        """Return stored entries `low`..`high` inclusive, limited to `bytes_max` bytes but at least one entry."""
