"""The serf state machine: intents, events and queries on top of SWIM's knowledge of who is alive.

It sits between `swim.Swim` and the driver, acting as Swim's Delegate and receiving its notifications (`handle`). All
its output is returned as effects by `take()`. It calls no other component, and has no sockets, clock, files or keys.
Protocol: docs/internals/gossip.md, sections 9 to 13.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.serf.admission import Admission, Veto, same_identity
from pyconsul_agent.serf.broadcasts import Broadcasts
from pyconsul_agent.serf.coalesce import Coalescer
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.conflict import NameConflicts
from pyconsul_agent.serf.coordinate import CoordinateClient, CoordinateError
from pyconsul_agent.serf.effects import SerfEffect
from pyconsul_agent.serf.events import UserEvents
from pyconsul_agent.serf.intents import IntentHandler, SerfState
from pyconsul_agent.serf.queries import CONFLICT_QUERY, QueryHandler
from pyconsul_agent.serf.reconnect import Reconnector
from pyconsul_agent.serf.rounds import PeriodicSchedule
from pyconsul_agent.serf.snapshot import SnapshotRecorder, known_addresses
from pyconsul_agent.serf.table import MemberTable, node_tags
from pyconsul_agent.structs.coordinate import VivaldiCoordinate
from pyconsul_agent.structs.member import RESTART_TAG, Member, MemberEventKind, MemberStatus
from pyconsul_agent.swim.effects import (
    DeliverUserMessage,
    Effect,
    LogLevel,
    MergeRemoteState,
    Node,
    NotifyConflict,
    NotifyJoin,
    NotifyLeave,
    NotifyUpdate,
    PingComplete,
    log_line,
)
from pyconsul_agent.swim.keyring import Keyring
from pyconsul_agent.swim.timing import retransmit_limit
from pyconsul_agent.wire.gossip import Address
from pyconsul_agent.wire.msgpack import TEXT_ERROR_HANDLER
from pyconsul_agent.wire.serf import (
    META_BYTES_MAX,
    Filter,
    JoinIntent,
    LeaveIntent,
    PushPullState,
    Query,
    QueryResponse,
    Relay,
    UserEventMessage,
    decode,
    decode_as,
    decode_coordinate,
    encode,
    encode_coordinate,
    encode_tags,
)
from pyconsul_agent.wire.serf_snapshot import SnapshotState

LEAVE_REPEAT_INTERVAL_S = 30.0
"""The interval for repeating the leave intent of a member that is still present. Longer than any leave takes."""
MESSAGE_BYTES_MAX = 16 * 1024
"""The maximum size of a serf message, which also bounds queued broadcasts. No peer sends more than 9 KiB."""


class Serf:
    """The serf state machine of one node in one gossip pool."""

    def __init__(
        self,
        config: SerfConfig,
        *,
        name: str,
        tags: Mapping[str, str],
        rng: random.Random,
        veto: Veto | None = None,
        snapshot: SnapshotState | None = None,
        snapshot_bytes: int = 0,
    ) -> None:
        """Create a node.

        `snapshot` is the file's state at startup (empty for a new file), or None if no file is kept.
        """
        self.config = config
        self.name = name
        self._tags: dict[str, str] = {}
        self._meta = b""
        self.set_tags(tags)
        self._admission = Admission(config.allowed_networks, veto)
        self._table = MemberTable(name, config)
        self._coordinates = CoordinateClient(rng)
        self._broadcasts = Broadcasts(config)
        self._effects: list[SerfEffect] = []
        emit = self._effects.append
        self._events = UserEvents(emit)
        self._intents = IntentHandler(name, self._table, self._broadcasts, emit)
        query_name_owner = self._query_name_owner if config.resolve_name_conflicts else None
        self._name_conflicts = NameConflicts(name, query_name_owner, emit)
        self._queries = QueryHandler(name, self._table, rng, self._name_conflicts.filter_effect)
        self._queries.answers_key_queries = config.answers_key_queries
        self._coalescer = Coalescer(
            config.coalesce_period_s,
            config.quiescent_period_s,
            config.user_coalesce_period_s,
            config.user_quiescent_period_s,
        )
        self.duplicate_member: tuple[str, Address] | None = None
        """The name and address of another member with this node's ID, or None if the last join found none."""
        self._now = 0.0
        self._joins_ignoring_old = 0
        self._snapshot_recorder: SnapshotRecorder | None = None
        self._reconnector = Reconnector(config, self._table, rng)
        self._schedule = PeriodicSchedule()
        self._frequent_schedule = PeriodicSchedule()
        """The tasks with short intervals, which set a deadline only while they have work."""
        self._started_at = 0.0
        if snapshot is not None:
            self._snapshot_recorder = SnapshotRecorder(config, snapshot, snapshot_bytes)
            self._table.lost = {node: address for node, address in known_addresses(snapshot).items() if node != name}
            self._table.clock.witness(snapshot.clock)
            self._events.clock.witness(snapshot.event_clock)
            self._queries.clock.witness(snapshot.query_clock)
            self._events.min_time = snapshot.event_clock + 1
            self._queries.ignore_before(snapshot.query_clock + 1)

    # --- driving ------------------------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Start the periodic tasks. The local member appears with Swim's first notification."""
        self._started_at = now
        config = self.config
        intervals_s = {
            "reap": config.reap_interval_s,
            "reconnect": config.reconnect_interval_s,
            "leavers": LEAVE_REPEAT_INTERVAL_S,
            "queues": config.queue_check_interval_s,
        }
        self._schedule.start(intervals_s, now)
        short_intervals_s = {"reconnect soon": config.reconnect_soon_interval_s, "snapshot": config.snapshot_interval_s}
        self._frequent_schedule.start(short_intervals_s, now)

    def take(self) -> list[SerfEffect]:
        """Return the effects since the last call, in order."""
        self._collect_effects()
        if self._coalescer.is_on:
            self._effects[:] = self._coalescer.apply(self._effects, self._now)
        if not self._effects:
            return []
        effects = self._effects.copy()
        self._effects.clear()
        return effects

    def next_deadline(self, now: float) -> float | None:
        """Return when `tick` must next be called, or None before `start`."""
        deadline = self._schedule.next_due_at
        if deadline is not None:
            if self._table.failed or self._table.lost:
                deadline = min(deadline, self._frequent_schedule.next_round_at("reconnect soon", now))
            if self._snapshot_recorder is not None and self._snapshot_recorder.is_behind(*self._last_clock_times()):
                deadline = min(deadline, self._frequent_schedule.next_round_at("snapshot", now))
        flush_deadline = self._coalescer.next_deadline() if self._coalescer.is_on else None
        if flush_deadline is not None:
            deadline = flush_deadline if deadline is None else min(deadline, flush_deadline)
        query_deadline = self._queries.next_deadline()
        prunes = self._table.pending_prunes
        for time in (self._broadcasts.next_deadline(), min(prunes.values()) if prunes else None, query_deadline):
            if time is not None and (deadline is None or time < deadline):
                deadline = time
        return deadline

    def tick(self, now: float) -> None:
        """Run the tasks that are due: reaping, reconnects, pruning, timeouts and snapshot flushes."""
        self._now = now
        self._table.prune_due(now)
        self._queries.expire(now)
        is_due = self._schedule.take_due
        if is_due("reap", now):
            self._table.reap(now)
            if now - self._started_at > self.config.reconnect_timeout_s:
                self._table.lost.clear()
        if is_due("reconnect", now) and self.state is SerfState.ALIVE:
            self._effects += self._reconnector.reconnect_any()
        if self._frequent_schedule.take_due("reconnect soon", now) and self.state is SerfState.ALIVE:
            self._effects += self._reconnector.reconnect_recent(now)
        if is_due("leavers", now):
            self._intents.repeat_leave_intents()
        if is_due("queues", now):
            self._effects += self._broadcasts.check_depth(len(self._table.records))
        self._effects += self._broadcasts.expired(now)
        if self._frequent_schedule.take_due("snapshot", now):
            self.flush_snapshot()

    def handle(self, effect: Effect, now: float) -> None:
        """Handle one notification from Swim. Other effects are meant for the driver and are ignored."""
        self._now = now
        match effect:
            case NotifyJoin(node):
                self._table.handle_join(node, now)
            case NotifyLeave(node):
                if not self._table.handle_leave(node, now):
                    self._log(LogLevel.WARN, "Bad state when leave", node=node.name)
                self._intents.drop_unsendable()
            case NotifyUpdate(node):
                self._table.handle_update(node)
            case NotifyConflict(existing, other):
                self._name_conflicts.on_conflict(existing, other, now)
            case DeliverUserMessage(data):
                self.receive(data, now)
            case MergeRemoteState(data, join):
                self._merge_remote_state(data, join, now)
            case PingComplete(node, rtt_s, payload):
                self._ping_complete(node, rtt_s, payload)
            case _:
                return
        self._collect_effects()

    def _collect_effects(self) -> None:
        """Collect the pending output of the subcomponents as effects."""
        if self._table.changes:
            for change in self._table.changes:
                self._effects.append(change)
                if self._snapshot_recorder is not None:
                    self._snapshot_recorder.member_event(change)
                if change.kind is MemberEventKind.REAP:
                    self._coordinates.forget(change.member.name)
            self._table.changes.clear()
        self._effects += self._broadcasts.sent()

    def _log(self, level: LogLevel, message: str, **pairs: object) -> None:
        self._effects.append(log_line(level, message, **pairs))

    # --- messages -----------------------------------------------------------------------------------------------

    def receive(self, data: bytes, now: float) -> None:
        """Handle one serf message from any sender, starting with its type byte."""
        if len(data) > MESSAGE_BYTES_MAX:
            self._log(LogLevel.WARN, "serf message is too long", bytes=len(data))
            return
        try:
            message = decode(data)
        except DecodeError as error:
            self._log(LogLevel.WARN, "serf message ignored", error=error.reason)
            return
        match message:
            case JoinIntent():
                self._intents.receive_join(message, data, now)
            case LeaveIntent():
                self._intents.receive_leave(message, data, now)
            case UserEventMessage():
                if self._events.deliver(message):
                    self._broadcasts.events.queue(data)
            case Query():
                if self._queries.receive(message, self._tags, now):
                    self._broadcasts.queries.queue(data)
            case Relay():
                self._queries.forward(message)
            case QueryResponse():
                self._queries.handle_response(message)
            case _:
                self._log(LogLevel.WARN, "ignored a serf message whose type is valid only as a payload", type=data[0])

    def _merge_remote_state(self, data: bytes, join: bool, now: float) -> None:
        try:
            state = decode_as(PushPullState, data)
        except DecodeError as error:
            self._log(LogLevel.ERROR, "failed to decode remote state", error=error.reason)
            return
        clocks = (self._table.clock, self._events.clock, self._queries.clock)
        for clock, remote_ltime in zip(clocks, (state.ltime, state.event_ltime, state.query_ltime), strict=True):
            if remote_ltime > 0:
                clock.witness(remote_ltime - 1)
        self._intents.merge(state.status_ltimes or {}, state.left_members or (), now)
        if join and self._joins_ignoring_old:
            self._events.min_time = max(self._events.min_time, state.event_ltime)
        self._events.merge(state.events or ())

    # --- queries ------------------------------------------------------------------------------------------------

    def respond(self, ltime: int, id: int, payload: bytes, now: float) -> bool:
        """Respond to a query.

        Return False if it has expired or has a response. Raises ValueError if the payload is too long.
        """
        return self._queries.respond(ltime, id, payload, now)

    def ask(
        self,
        name: str,
        payload: bytes,
        now: float,
        *,
        timeout_s: float,
        ack: bool = False,
        relay_factor: int = 0,
        filters: Sequence[Filter] = (),
    ) -> int:
        """Query all members that pass every filter, including this one, and return the query's ID.

        `QueryAnswered` effects with that ID follow until `QueryFinished`. Raises ValueError if the query is too long or
        too many are running.
        """
        local_member = self._table.records[self.name].member
        query, data = self._queries.ask(
            name, payload, local_member, now, timeout_s=timeout_s, ack=ack, relay_factor=relay_factor, filters=filters
        )
        if self._queries.receive(query, self._tags, now):
            self._broadcasts.queries.queue(data)
        return query.id

    def _query_name_owner(self, local_node: Node, now: float) -> int:
        """Ask all members which node owns this node's name."""
        timeout_s = self.query_timeout_s(len(self._table.records))
        return self.ask(CONFLICT_QUERY, local_node.name.encode("utf-8", TEXT_ERROR_HANDLER), now, timeout_s=timeout_s)

    def end_query(self, id: int) -> None:
        """End a query early, because all members have responded."""
        self._queries.forget(id)

    def set_keyring(self, keyring: Keyring | None) -> None:
        """Set the keyring that key queries operate on."""
        self._queries.keyring = keyring

    # --- what this node says ------------------------------------------------------------------------------------

    def begin_join(self) -> None:
        """Start a join. Until `finish_join`, user events older than the peer's clock are ignored."""
        self._joins_ignoring_old += 1
        self.mark_name_free()
        self.duplicate_member = None

    def mark_name_free(self) -> None:
        """Record that no other node is using this node's name."""
        self._name_conflicts.taken_by = None

    def finish_join(self, count: int, now: float) -> None:
        """Finish a join that reached `count` members."""
        self._joins_ignoring_old -= 1
        if count:
            self._intents.announce_join(now)

    def begin_leave(self, now: float) -> int:
        """Announce the leave, and return a ticket for `IntentSent`. After that effect, the caller makes Swim leave."""
        self._intents.state = SerfState.LEAVING
        if self._snapshot_recorder is not None:
            self._snapshot_recorder.leave()
        return self._intents.announce_leave(self.name, now, prune=False)

    def finish_leave(self) -> None:
        """Complete the leave, after Swim has left."""
        self._intents.state = SerfState.LEFT
        self.flush_snapshot()

    def force_leave(self, name: str, now: float, *, prune: bool = False) -> int:
        """Mark a failed member as left, or with `prune` erase it. Return the announcement's ticket."""
        return self._intents.announce_leave(name, now, prune=prune)

    def user_event(self, name: str, payload: bytes, *, coalesce: bool = False) -> None:
        """Broadcast a user event and deliver it locally. Raises UserEventTooLong."""
        limit = self.config.user_event_bytes_max
        message, data = self._events.create_event(name, payload, coalesce=coalesce, bytes_max=limit)
        self._events.deliver(message)
        self._broadcasts.events.queue(data)

    def set_tags(self, tags: Mapping[str, str]) -> None:
        """Replace the tags, which the driver then has Swim announce. Raises ValueError if they are too long."""
        meta = encode_tags(tags)
        if len(meta) > META_BYTES_MAX:
            raise ValueError(f"Encoded length of tags exceeds limit of {META_BYTES_MAX} bytes")
        self._tags = dict(tags)
        self._meta = meta

    def forget_broadcasts(self) -> None:
        """Discard all pending broadcasts, for simulations that start with an established pool."""
        self._broadcasts.forget()
        self._collect_effects()

    def flush_snapshot(self) -> None:
        """Emit the pending changes to the snapshot file."""
        if self._snapshot_recorder is None:
            return
        self._collect_effects()
        self._snapshot_recorder.clocks(*self._last_clock_times())
        write = self._snapshot_recorder.flush()
        if write is not None:
            self._effects.append(write)

    def _last_clock_times(self) -> tuple[int, int, int]:
        return self._table.clock.time - 1, self._events.clock.time - 1, self._queries.clock.time - 1

    def _ping_complete(self, node: Node, rtt_s: float, payload: bytes) -> None:
        if not payload:
            return
        try:
            self._coordinates.observe(node.name, decode_coordinate(payload), rtt_s)
        except (DecodeError, CoordinateError) as error:
            self._log(LogLevel.DEBUG, "rejected a peer's network coordinate", node=node.name, error=str(error))

    # --- Swim's questions (its Delegate) --------------------------------------------------------------------------

    def node_meta(self, limit: int) -> bytes:
        """Return this node's encoded tags."""
        assert len(self._meta) <= limit
        return self._meta

    def may_have_broadcasts(self) -> bool:
        """Return whether any broadcast is queued."""
        return len(self._broadcasts) > 0

    def get_broadcasts(self, overhead: int, limit: int) -> Sequence[bytes]:
        """Return messages to piggyback: intents first, then queries, then user events."""
        return self._broadcasts.get(overhead, limit, len(self._table.records))

    def local_state(self, join: bool) -> bytes:
        """Return serf's part of a push/pull."""
        state = PushPullState(
            ltime=self._table.clock.time,
            status_ltimes={name: record.status_ltime for name, record in self._table.records.items()},
            left_members=tuple(self._table.left),
            event_ltime=self._events.clock.time,
            events=self._events.slots(),
            query_ltime=self._queries.clock.time,
        )
        return encode(state)

    def ack_payload(self) -> bytes:
        """Return this node's encoded coordinate."""
        return encode_coordinate(self._coordinates.coordinate)

    def alive_veto(self, node: Node) -> str | None:
        """Return why this node must be rejected, or None to accept it."""
        return self._admission.alive_veto(node)

    def merge_veto(self, nodes: Sequence[Node]) -> str | None:
        """Return why a whole remote member list must be rejected, or None to accept it."""
        for node in nodes:
            if node.name != self.name and not node.is_gone and same_identity(self._meta, node.meta):
                self.duplicate_member = (node.name, node.endpoint)
        return self._admission.merge_veto(nodes)

    def address_allowed(self, address: str) -> bool:
        """Return whether the configuration allows members at this address."""
        return self._admission.address_allowed(address)

    def same_identity(self, old_meta: bytes | None, new_meta: bytes | None) -> bool:
        """Return whether both nodes' metadata contains the same, non-empty node ID."""
        return same_identity(old_meta, new_meta)

    def is_restarting(self, meta: bytes | None) -> bool:
        """Return whether a node's metadata announces its planned restart."""
        return RESTART_TAG in node_tags(meta or b"")

    # --- views --------------------------------------------------------------------------------------------------

    @property
    def state(self) -> SerfState:
        """This node's lifecycle state."""
        return self._intents.state

    @property
    def name_taken_by(self) -> Address | None:
        """The address of another node with this node's name, or None if the last join found none."""
        return self._name_conflicts.taken_by

    def members(self) -> list[Member]:
        """Return all known members sorted by name, including failed and left ones."""
        return [record.member for _, record in sorted(self._table.records.items())]

    def buffered_intents(self) -> int:
        """Return the number of intents buffered for members that are not known yet."""
        return len(self._table.intents)

    def known_addresses(self) -> set[Address]:
        """Return the last known addresses of the members that have not left."""
        member_addresses = {
            (record.member.address, record.member.port)
            for record in self._table.records.values()
            if record.status is not MemberStatus.LEFT
        }
        return member_addresses | set(self._table.lost.values())

    def member(self, name: str) -> Member | None:
        record = self._table.records.get(name)
        return None if record is None else record.member

    @property
    def tags(self) -> Mapping[str, str]:
        """The local node's tags."""
        return self._tags

    @property
    def coordinate(self) -> VivaldiCoordinate:
        """The local node's network coordinate."""
        return self._coordinates.coordinate

    def cached_coordinate(self, name: str) -> VivaldiCoordinate | None:
        """Return the last coordinate that a member reported, or this node's own."""
        return self._coordinates.coordinate if name == self.name else self._coordinates.cached(name)

    def query_timeout_s(self, alive_count: int) -> float:
        """Return the default query timeout for a pool with `alive_count` live nodes."""
        return self.config.gossip_interval_s * retransmit_limit(self.config.query_timeout_mult, alive_count)

    def stats(self) -> dict[str, int]:
        """Return the pool's statistics for `consul info`. The driver adds health and encryption."""
        return {
            "coordinate_resets": self._coordinates.resets,
            "event_queue": len(self._broadcasts.events),
            "event_time": self._events.clock.time,
            "failed": len(self._table.failed),
            "intent_queue": len(self._broadcasts.intents),
            "left": len(self._table.left),
            "member_time": self._table.clock.time,
            "members": len(self._table.records),
            "query_queue": len(self._broadcasts.queries),
            "query_time": self._queries.clock.time,
        }
