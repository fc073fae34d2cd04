"""The entry point of the raft state machine: dispatches each input to its rule, and returns the effects.

This module contains no protocol rules. It must not access the clock, disk, network or state machine; see `raft.types`
for the contract with its driver.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import Any

from pyconsul_agent.errors import EnqueueTimeout, LeadershipTransferInProgress, NotLeader, RestoredWhileCommitting
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft import (
    election,
    follower,
    handover,
    identity,
    lease,
    membership,
    replication,
    snapshotting,
    transfer,
)
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.log import Log
from pyconsul_agent.raft.roles import become_follower
from pyconsul_agent.raft.state import PENDING_VERIFIES_MAX, State, Ticket
from pyconsul_agent.raft.types import (
    Change,
    CompletedWork,
    HardState,
    InitialState,
    LogReader,
    LostWrites,
    Ready,
    Reply,
    Role,
    VoteRejection,
)
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.raft import (
    AppendEntriesRequest,
    Configuration,
    EntryType,
    InstallSnapshotRequest,
    LogEntry,
    LogState,
    RaftRequest,
    RaftResponse,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RequestVoteResponse,
    Server,
    SnapshotMeta,
    TimeoutNowRequest,
)

PROTOCOL_VERSION_MAX = 3
HELD_MESSAGES_MAX = 4096
"""Limit on messages waiting for a disk write. Only a hung disk reaches it, and those requests have timed out."""


class Raft:
    """One server's part in the consensus protocol.

    Every input takes `now` (monotonic seconds, never smaller than before). After any input call `ready` until it
    returns None, and arm one timer for `deadline`.
    """

    def __init__(
        self,
        config: RaftConfig,
        local_server: Server,
        initial_state: InitialState,
        reader: LogReader,
        rng: random.Random,
        now: float,
        new_log_id: bytes = b"",
    ) -> None:
        """Initialize the server from its stored state.

        `local_server` holds this server's ID and advertised "ip:port"; its suffrage is ignored. `new_log_id` is
        proposed if this server leads a log that has no ID. It must be unique, and newer IDs must sort higher.
        """
        hard_state = initial_state.hard_state
        s = State(config=config, me=local_server, rng=rng, log=Log(config, initial_state, reader))
        # A received snapshot is stored before the term that came with it. After a crash between the two writes, the
        # stored term is older than the term of our last entry.
        s.term = max(hard_state.term, s.log.last_term)
        s.vote_term = hard_state.vote_term
        s.voted_for = hard_state.voted_for
        s.log_id = hard_state.log_id
        s.new_log_id = new_log_id
        s.yielded = hard_state.yielded
        s.log_state = hard_state.log_state if s.term else LogState.NEW
        snapshotting.load(s, initial_state)
        s.timer_at = now + s.random_timeout(config.heartbeat_timeout_s)
        if s.term:
            # We do not know which leader we followed before the restart.
            s.lease_bound_until = now + config.read_lease_s
        election.on_start(s, now)
        s.event("raft_follower", address=local_server.address, leader="")
        self._s = s

    # -- inputs from peers and time -----------------------------------------------------------------------------
    def receive(self, token: int, request: RaftRequest, now: float) -> None:
        """Handle a peer's request. A later Ready contains exactly one Reply with `token`.

        For an InstallSnapshotRequest, the driver must have received all `size` bytes before it calls this.
        """
        s = self._s
        if s.stopped:
            s.reply(token, None, "raft is already shutdown")
            return
        if not s.config.protocol_version - 1 <= request.protocol_version <= PROTOCOL_VERSION_MAX:
            s.reply(token, None, "operation not supported with current protocol version")
            return
        if refusal := identity.rejection_reason(s, request, now):
            s.reply(token, None, refusal)
            return
        if s.role is Role.LEADER:
            replication.on_peer_request(s, request, now)
        match request:
            case AppendEntriesRequest():
                follower.append_entries(s, token, request, now)
            case RequestVoteRequest():
                election.handle_vote_request(s, token, request, now)
            case RequestPreVoteRequest():
                election.handle_pre_vote_request(s, token, request, now)
            case InstallSnapshotRequest():
                follower.install_snapshot(s, token, request, now)
            case TimeoutNowRequest():
                election.handle_timeout_now(s, token, request, now)

    def received_reply(self, sequence: int, reply: RaftResponse | str | None, now: float) -> None:
        """Handle the response to the Request `sequence`: a message, the peer's error text, or None if it was lost.

        Must be called once for every Request. Unknown sequence numbers, from an earlier role, are ignored.
        """
        s = self._s
        if s.pre_vote is not None and sequence in s.pre_vote.requests:
            election.handle_pre_vote_reply(s, s.pre_vote, sequence, reply, now)
        elif isinstance(reply, RequestVoteResponse):
            election.handle_vote_reply(s, sequence, reply, now)
        elif s.role is Role.LEADER:
            if not transfer.handle_reply(s, sequence, reply if isinstance(reply, str) else None, now):
                replication.handle_reply(s, sequence, reply, now)
        elif not isinstance(reply, str | None):
            return
        else:
            s.vote_requests.pop(sequence, None)

    def peer_reachable(self, server_id: str, now: float) -> None:
        """Retry pending work for a server that showed signs of life: it dialed us, or gossip reports it alive."""
        peer = self._s.peers.get(server_id)
        if peer is not None:
            replication.on_peer_reachable(peer, now)
        else:
            election.on_peer_reachable(self._s, server_id, now)

    def peer_refused(self, server_id: str, now: float) -> None:
        """Record evidence that a server is down: all its connections closed, and a new one was refused.

        A connection attempt that times out is not such evidence.
        """
        election.on_peer_refused(self._s, server_id, now)

    def leader_unreachable(self, server_id: str) -> None:
        """Report to this leader that we cannot connect to its server port. An empty ID withdraws the report."""
        self._s.unreachable_leader = server_id

    def tick(self, now: float) -> None:
        """Run the timers that are due. Call this at `deadline`; calling it earlier is harmless."""
        s = self._s
        if s.stopped:
            return
        election.tick(s, now)
        if s.role is Role.LEADER:
            transfer.tick(s, now)
            replication.check_quorum(s, now)

    def expire(self, due_at: float) -> None:
        """Treat the leader as timed out, so that the election timer fires at `due_at`. Used by scenario files."""
        election.expire_leader(self._s, due_at)

    # -- inputs from this server --------------------------------------------------------------------------------
    def set_trailing_logs(self, entries: int) -> None:
        """Set how many log entries are kept after future snapshots, so that slow followers can catch up."""
        self._s.config = replace(self._s.config, trailing_logs=entries)

    def bootstrap(self, configuration: Configuration, now: float) -> None:
        """Store a new server's first configuration (entry 1, term 1). Raises ValueError if it has any state."""
        membership.bootstrap(self._s, configuration, now)
        election.on_bootstrap(self._s, now)

    def propose(
        self,
        kind: int,
        data: bytes | None,
        now: float,
        extensions: bytes | None = None,
        appended_at: GoTime = GoTime(),  # noqa: B008 -- frozen
    ) -> int:
        """Propose a COMMAND or BARRIER entry. The returned ticket resolves once it is committed and handed out."""
        s = self._s
        ticket = s.new_ticket()
        size = len(data or b"") + len(extensions or b"")
        error = self._proposal_error(size)
        if error is not None:
            s.answer(ticket, 0, error)
            return ticket
        entry = replication.append(s, kind, data, extensions, appended_at)
        s.tickets.append(Ticket(entry.index, ticket, size))
        s.tickets_bytes += size
        return ticket

    def change(self, change: Change, now: float) -> int:
        """Request a membership change. The returned ticket resolves when it is committed, or with a RaftError."""
        return membership.queue_change(self._s, change, now)

    def transfer(self, now: float, target: str = "") -> int:
        """Transfer leadership to the server with ID `target`, by default the most up-to-date voter. Return a ticket."""
        return transfer.start(self._s, target, now)

    def leave(self) -> None:
        """Mark this server as leaving: it declines leadership transfers and lets other servers campaign first."""
        self._s.leaving = True

    def verify(self, now: float) -> int:
        """Confirm leadership with heartbeats sent after this call. The ticket resolves with the commit index."""
        s = self._s
        ticket = s.new_ticket()
        if s.role is not Role.LEADER:
            s.answer(ticket, 0, NotLeader())
        elif len(s.pending_verifications) >= PENDING_VERIFIES_MAX:
            s.answer(ticket, 0, EnqueueTimeout())
        else:
            s.pending_verifications.append((ticket, s.sequence))
        return ticket

    def snapshot_taken(self, meta: SnapshotMeta, now: float, keep_after: int = 0) -> None:
        """Record that the driver stored a snapshot at `meta.index`, which allows the log to be compacted."""
        snapshotting.on_snapshot_taken(self._s, meta, keep_after)

    def begin_restore(self, now: float) -> SnapshotMeta:
        """Start restoring a user's snapshot, and refuse proposals until `restored` is called.

        Returns the index, term and configuration to store the snapshot under. Raises NotLeader unless this server
        leads.
        """
        return snapshotting.begin_restore(self._s)

    def restored(self, meta: SnapshotMeta | None, now: float) -> bool:
        """Finish a restore. `meta` describes the stored snapshot, or is None if storing it failed.

        If this returns True, replace the state machine before applying a later entry. If it returns False,
        leadership was lost or `meta` is None, and the stored snapshot must be discarded.
        """
        return snapshotting.finish_restore(self._s, meta)

    def stop(self, now: float) -> None:
        """Fail the pending tickets and stop sending messages."""
        s = self._s
        become_follower(s, now)
        s.stopped = True
        s.timer_at = float("inf")

    # -- effects ------------------------------------------------------------------------------------------------
    def ready(self, now: float, *, has_room: bool = True) -> Ready | None:
        """Return the next batch of effects, or None if there is nothing to do before `deadline`.

        Pass `has_room=False` while the state machine is behind. Committed entries are then withheld, and everything
        else continues. Call again once it has caught up.

        Until `advance` is called for a Ready with `must_sync`, further Readies have nothing to store, no `after_sync`
        and no `committed`. This lets the driver respond to heartbeats during a disk write.
        """
        s = self._s
        if s.role is Role.LEADER and not s.stopped:
            self._step_leader(now)
        if s.storing:
            if len(s.after) > HELD_MESSAGES_MAX:
                self._drop_oldest_replies()
            if not (s.before or s.answers or s.events):
                return None
            return self._emit(before_sync=tuple(s.before))
        log = s.log
        # Entries held back for group commit do not start a transaction, but are included if one starts anyway.
        is_holding_entries = s.role is Role.LEADER and s.released <= log.stable
        entries = () if is_holding_entries else log.unstable()
        install = None
        should_revert = False
        if not (entries or log.truncate_from or log.compact_to or s.settle):
            if s.installing:
                s.installing.dispatched = True
                install = s.installing.effect
            elif s.reverting:
                should_revert = s.revert_dispatched = True
        # Do this first, because a committed entry may set the log ID.
        committed_entries = () if install or should_revert or not has_room else self._take_committed()
        hard_state = self._hard_state() if s.hard_state_dirty or s.log_identity_dirty else None
        needs_trim = log.truncate_from is not None or log.compact_to is not None or s.settle
        needs_storage = bool(entries) or hard_state is not None or install is not None or should_revert or needs_trim
        if not needs_storage:
            if not (s.before or s.after or committed_entries or s.answers or s.events):
                return None
            return self._emit(flushed=True, before_sync=(*s.before, *s.after), committed=committed_entries)
        if entries:
            log.mark_storing()
        truncate_from = log.truncate_from
        compact_to = log.compact_to
        settle = s.settle
        log.truncate_from = log.compact_to = None
        s.settle = False
        s.storing, s.hard_state_storing, s.hard_state_dirty = True, s.hard_state_dirty, False
        s.storing_since = now
        s.log_identity_dirty = False
        return self._emit(
            flushed=True,
            before_sync=tuple(s.before),
            hard_state=hard_state,
            truncate_from=truncate_from,
            entries=entries,
            install=install,
            compact_to=compact_to,
            settle=settle,
            revert=should_revert,
            after_sync=tuple(s.after),
            committed=committed_entries,
        )

    def _hard_state(self) -> HardState:
        s = self._s
        return HardState(s.term, s.vote_term, s.voted_for, s.log_id, s.log_state, s.yielded)

    def _drop_oldest_replies(self) -> None:
        s = self._s
        older_half, newer_half = s.after[: HELD_MESSAGES_MAX // 2], s.after[HELD_MESSAGES_MAX // 2 :]
        s.before += [
            Reply(reply.token, None, "the disk is stalled") for reply in older_half if isinstance(reply, Reply)
        ]
        s.after = [*(reply for reply in older_half if not isinstance(reply, Reply)), *newer_half]

    def ready_to_apply(self, now: float) -> Ready | None:
        """Return a Ready with only the committed entries and messages, if this leader also has entries to store.

        The writes are left for `ready`, as if the disk were still busy. Calling this is optional.
        """
        s = self._s
        if s.role is not Role.LEADER or s.storing or s.installing or s.reverting:
            return None
        if not s.applying_index < s.log.stable < s.log.last:
            return None
        self._step_leader(now)
        entries = self._take_committed()
        return self._emit(before_sync=tuple(s.before), committed=entries) if entries else None

    def advance(self, completed_work: CompletedWork, now: float) -> None:
        """Record that a Ready with `must_sync` is stored. Call this once for each such Ready, and for no others."""
        s = self._s
        assert s.storing, "advance was called without a pending Ready that has data to store"
        s.storing = s.hard_state_storing = False
        s.log.mark_stable(completed_work.stable_index)
        if s.installing is not None and s.installing.dispatched:
            follower.finish_snapshot_install(s, completed_work, now)
        elif s.revert_dispatched:
            assert completed_work.reverted is not None
            snapshotting.on_restore_reverted(s, completed_work.reverted, completed_work.applied_index)
        election.count_own_vote(s, now)

    def _step_leader(self, now: float) -> None:
        """Do the leader's work once per Ready, so that any number of inputs is handled in one batch."""
        s = self._s
        if replication.advance_commit(s):
            membership.on_commit(s)
            membership.leave_if_removed(s, now)
            if s.role is not Role.LEADER:
                return
        membership.step(s, now)
        if not s.log_id and (proposal := identity.propose_missing_id(s)):
            replication.append(s, EntryType.NOOP, proposal)
        replication.release_entries(s, now)
        handover.step(s, now)
        transfer.step(s, now)
        replication.flush(s, now)
        lease.step(s)

    def _take_committed(self) -> tuple[LogEntry, ...]:
        """Take the next committed entries to apply. Only durable entries qualify, so a restart cannot lose them."""
        s = self._s
        low, high = s.applying_index + 1, min(s.commit_index, s.log.stable)
        if low > high:
            return ()
        high = min(high, s.applying_index + s.config.ready_committed_max)
        entries = tuple(s.log.entries(low, high, s.config.ready_committed_bytes_max))
        s.applying_index = entries[-1].index
        if not s.log_id:
            identity.adopt_committed_id(s, entries)
        while s.tickets and s.tickets[0].index <= s.applying_index:
            proposal = s.tickets.popleft()
            s.tickets_bytes -= proposal.size
            s.answer(proposal.ticket, proposal.index)
        s.log.trim(s.applying_index)
        return entries

    def _emit(self, *, flushed: bool = False, **effects: Any) -> Ready:
        """Build a Ready from `effects` and the pending ticket results and events."""
        s = self._s
        result = Ready(answers=tuple(s.answers), events=tuple(s.events), **effects)
        s.before.clear()
        if flushed:
            s.after.clear()
        s.answers.clear()
        s.events.clear()
        return result

    def _proposal_error(self, size: int) -> Exception | None:
        """Return the error with which to refuse a proposal of `size` bytes, or None if it can be accepted."""
        s = self._s
        if s.role is not Role.LEADER:
            return NotLeader()
        if s.transfer is not None:
            return LeadershipTransferInProgress()
        if s.restoring:
            return RestoredWhileCommitting()
        is_full = len(s.tickets) >= s.config.proposals_max or s.tickets_bytes + size > s.config.proposals_bytes_max
        return EnqueueTimeout() if is_full and s.tickets else None

    # -- read-only views ----------------------------------------------------------------------------------------
    @property
    def deadline(self) -> float | None:
        """The latest time at which `tick` must be called."""
        s = self._s
        if s.stopped:
            return None
        if s.role is not Role.LEADER:
            return s.timer_at if s.forget_at is None else min(s.timer_at, s.forget_at)
        due_at = replication.quorum_contact(s, float("inf")) + s.config.leader_lease_timeout_s
        if s.transfer is not None:
            due_at = min(due_at, s.transfer.until)
        due_at = min(due_at, replication.deadline(s))
        return None if due_at == float("inf") else due_at

    @property
    def is_idle_leader(self) -> bool:
        """Whether this server leads, and all peers know everything. If so, `ready` need not follow `received_reply`."""
        return self._s.role is Role.LEADER and replication.is_idle(self._s)

    @property
    def role(self) -> Role:
        """Follower, candidate or leader. As in Consul, a server that requests pre-votes counts as a candidate."""
        return self._s.role if self._s.pre_vote is None else Role.CANDIDATE

    @property
    def vote_term(self) -> int:
        """The term of our last vote."""
        return self._s.vote_term

    @property
    def term(self) -> int:
        """Current term (perhaps not durable yet)."""
        return self._s.term

    @property
    def leader_address(self) -> str:
        """The known leader's address, "" if none."""
        return self._s.leader_address

    @property
    def leader_id(self) -> str:
        """The known leader's ID, "" if unknown."""
        return self._s.leader_id

    @property
    def refusals(self) -> Mapping[str, VoteRejection]:
        """The servers that have denied this server a vote since it last had a leader, by ID."""
        return self._s.refusals

    @property
    def commit_index(self) -> int:
        """Highest index known to be committed."""
        return self._s.commit_index

    @property
    def committed_term_start(self) -> int:
        """The index of this leader's first entry, once it is committed. Until then, and in other roles, 0."""
        return self._s.term_start if lease.own_entry_committed(self._s) else 0

    @property
    def log_id(self) -> bytes:
        """The ID of the log, or empty if it has none yet."""
        return self._s.log_id

    @property
    def durable_commit_index(self) -> int:
        """The highest index that is both committed and durable here, or 0 while a snapshot may be reverted."""
        s = self._s
        return 0 if s.unproven else min(s.commit_index, s.log.stable)

    @property
    def lost_writes(self) -> LostWrites | None:
        """The evidence that the current leader lacks committed entries, if there is any."""
        return self._s.lost_writes

    @property
    def caught_up_index(self) -> int:
        """The commit index at which this server first caught up with the cluster after startup, or 0."""
        return self._s.caught_up_index

    @property
    def last_index(self) -> int:
        """The highest index in the log or snapshot, whether or not it is durable."""
        return self._s.log.last

    def entries_after(self, index: int, bytes_max: int) -> list[LogEntry] | None:
        """Return all entries after `index`, or None if they are not in memory or exceed `bytes_max`."""
        log = self._s.log
        if index == log.last:
            return []
        if not max(log.first, log.offset) <= index + 1 <= log.last:
            return None
        entries = log.entries(index + 1, log.last, bytes_max)
        return entries if entries[-1].index == log.last else None

    @property
    def last_term(self) -> int:
        """Term of `last_index`."""
        return self._s.log.last_term

    @property
    def configuration(self) -> Configuration:
        """The latest configuration, committed or not. It is empty until a bootstrap or a leader provides one."""
        return self._s.latest

    @property
    def configuration_index(self) -> int:
        """Index of the latest configuration, 0 if there is none."""
        return self._s.latest_index

    @property
    def committed_configuration(self) -> tuple[int, Configuration]:
        """The committed configuration that a snapshot must include, as (index, configuration)."""
        return membership.committed_configuration(self._s)

    @property
    def uncommitted_configurations(self) -> int:
        """The number of uncommitted configuration entries in the log (at most 1 on a leader)."""
        return sum(index > self._s.commit_index for index, _ in self._s.configurations)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the log does not have that entry."""
        return self._s.log.term(index)

    @property
    def snapshot(self) -> SnapshotMeta | None:
        """The newest snapshot known."""
        return self._s.snapshot

    @property
    def unproven(self) -> int:
        """The index of a restored user snapshot that may still be reverted, or 0 if there is none."""
        return self._s.unproven

    @property
    def recovering(self) -> bool:
        """Whether a recovery is in progress, in which case this server needs every surviving server's vote to lead."""
        return self._s.recovering

    @property
    def log_state(self) -> int:
        """The LogState that indicates whether this server's log is known to contain every entry it has acknowledged."""
        return self._s.log_state

    @property
    def is_stray(self) -> bool:
        """Whether this server has yielded to another cluster, and must not serve any of its own data."""
        return self._s.is_stray

    def foreign_servers(self, now: float) -> list[str]:
        """Return the IDs of the servers that were recently found to have the log of another cluster."""
        return identity.foreign_servers(self._s, now)

    def is_replica(self, server_id: str, now: float) -> bool:
        """Return whether that server follows this leader, and has a complete log that matches the leader's."""
        return replication.is_replica(self._s, server_id, now)

    def write_pending_s(self, now: float) -> float:
        """Return how long the current write to the log has taken so far; 0 if there is none."""
        s = self._s
        return now - s.storing_since if s.storing and s.installing is None and not s.reverting else 0.0

    def last_contact(self, now: float) -> float | None:
        """Return the seconds since the last contact with the leader: 0 on the leader, None if there was none."""
        if self._s.role is Role.LEADER:
            return 0.0
        return None if self._s.last_contact is None else now - self._s.last_contact

    def behind_s(self, now: float) -> float:
        """Return for how long this follower has been missing entries that the leader has committed, or 0."""
        return follower.behind_s(self._s, now)

    def overdue_responses_s(self, now: float) -> dict[str, float]:
        """Return for how long each voter has been silent beyond the heartbeat interval. Used only for metrics."""
        s = self._s
        if s.role is not Role.LEADER:
            return {}
        interval_s = replication.heartbeat_interval_s(s)
        voter_ids = [server.id for server in s.current_voters() if server.id in s.peers]
        return {voter_id: max(now - s.peers[voter_id].contact - interval_s, 0.0) for voter_id in voter_ids}

    @property
    def is_handover_term(self) -> bool:
        """Whether the current term began with a transfer of leadership."""
        return self._s.handover_term == self._s.term

    @property
    def is_transferring(self) -> bool:
        """Whether this leader is transferring leadership, and is therefore refusing proposals."""
        return self._s.transfer is not None

    def lease_valid(self, now: float) -> bool:
        """Return whether this leader may serve a default-mode read without a heartbeat round (promise P3).

        Do not yield to the event loop between this call and reading the state.
        """
        self._s.read_at = now
        return lease.is_valid(self._s, now)
