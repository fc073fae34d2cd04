"""Serf's member list, and the rules for a member's status (docs/internals/gossip.md 10).

It combines two sources: memberlist's notifications that a node is alive or gone, and the join and leave intents that
members broadcast. A departed node is `left` instead of `failed` only if its intent arrived first. The table has no
queues, and no timeouts but its own. Changes are collected in `changes`.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from functools import lru_cache

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import MutableRecord, field, replace
from pyconsul_agent.serf.clock import LamportClock
from pyconsul_agent.serf.config import INTENTS_MAX, SerfConfig
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.member import Member, MemberEvent, MemberEventKind, MemberStatus
from pyconsul_agent.swim.effects import Node
from pyconsul_agent.wire.go.gotypes import parse_duration
from pyconsul_agent.wire.gossip import Address
from pyconsul_agent.wire.serf import JoinIntent, LeaveIntent, decode_tags

RECONNECT_TIMEOUT_TAG = "rc_tm"


TAG_CACHE_SIZE = 2048


@lru_cache(maxsize=TAG_CACHE_SIZE)
def node_tags(meta: bytes) -> Mapping[str, str]:
    """Decode the tags in a node's meta, or return none if it is unreadable. The result is cached: do not modify it."""
    try:
        return decode_tags(meta)
    except DecodeError:
        return {}


def node_to_member(node: Node, status: MemberStatus) -> Member:
    """Convert a node record to a serf member. Unreadable tags are treated as empty."""
    versions = node.versions if len(node.versions) >= 6 else bytes(6)
    return Member(
        name=node.name,
        address=node.address,
        port=node.port,
        tags=node_tags(node.meta or b""),
        status=status,
        protocol_min=versions[0],
        protocol_max=versions[1],
        protocol_current=versions[2],
        delegate_min=versions[3],
        delegate_max=versions[4],
        delegate_current=versions[5],
    )


class IntentKind(enum.Enum):
    """The kind of an intent."""

    JOIN = "join"
    LEAVE = "leave"


class Intent(MutableRecord):
    """The newest intent for a name that is not a member yet."""

    kind: IntentKind
    ltime: int
    seen_at: float


class Record(MutableRecord):
    """A member and this node's private state for it. `gone_at` is when it failed or left, in seconds."""

    member: Member
    status_ltime: int = 0
    gone_at: float = 0.0

    @property
    def status(self) -> MemberStatus:
        return self.member.status


class LeaveOutcome(enum.Enum):
    """What to do after a leave intent."""

    IGNORE = 0
    REBROADCAST = 1
    REFUTE = 2


class MemberTable(MutableRecord):
    """The member list. Events accumulate in `changes` until the caller drains them."""

    local_name: str
    config: SerfConfig
    clock: LamportClock = field(default_factory=LamportClock)
    records: dict[str, Record] = field(default_factory=dict)
    intents: dict[str, Intent] = field(default_factory=dict)
    failed: list[str] = field(default_factory=list)
    left: list[str] = field(default_factory=list)
    changes: list[MemberEvent] = field(default_factory=list)
    pending_prunes: dict[str, float] = field(default_factory=dict)
    lost: dict[str, Address] = field(default_factory=dict)
    """The members from the snapshot that have not been seen since the restart."""

    # --- memberlist's word ------------------------------------------------------------------------------------

    def handle_join(self, node: Node, now: float) -> None:
        """Handle memberlist's notification that `node` is alive."""
        record = self.records.get(node.name)
        status = MemberStatus.ALIVE
        self.lost.pop(node.name, None)
        if record is None:
            record = self.records[node.name] = Record(node_to_member(node, status))
            intent = self.intents.get(node.name)
            if intent is not None:
                record.status_ltime = intent.ltime
                if intent.kind is IntentKind.LEAVE:
                    status = MemberStatus.LEAVING
        else:
            self._remove_from_departed(node.name)
        record.member = node_to_member(node, status)
        record.gone_at = 0.0
        self._emit_event(MemberEventKind.JOIN, record)

    def handle_leave(self, node: Node, now: float) -> bool:
        """Handle memberlist's notification that `node` is gone.

        Return False for an unexpected status ("Bad state when leave").
        """
        record = self.records.get(node.name)
        if record is None:
            return True
        if record.status is MemberStatus.LEAVING:
            self._set_status(record, MemberStatus.LEFT)
            self.left.append(node.name)
            kind = MemberEventKind.LEAVE
        elif record.status is MemberStatus.ALIVE:
            self._set_status(record, MemberStatus.FAILED)
            self.failed.append(node.name)
            kind = MemberEventKind.FAILED
        else:
            return False
        record.gone_at = now
        self._emit_event(kind, record)
        return True

    def handle_update(self, node: Node) -> None:
        """Handle memberlist's notification of new tags or versions."""
        record = self.records.get(node.name)
        if record is None:
            return
        record.member = node_to_member(node, record.status)
        self._emit_event(MemberEventKind.UPDATE, record)

    # --- intents ----------------------------------------------------------------------------------------------

    def is_unannounced_own_status(self, message: JoinIntent) -> bool:
        """Return whether a peer holds a status for this node that this node never announced.

        Only this node announces its joins, so a newer time must come from a leave intent. A peer that still shows this
        node as leaving spreads that time in its push/pulls, where it looks like a join. (Before this node's first
        announcement, it may also date from before a restart.)
        """
        record = self.records.get(self.local_name)
        return message.node == self.local_name and record is not None and 0 < record.status_ltime < message.ltime

    def join_intent(self, message: JoinIntent, now: float) -> bool:
        """Apply a join intent. Return True if it is new and must be rebroadcast."""
        self.clock.witness(message.ltime)
        record = self.records.get(message.node)
        if record is None:
            return self._buffer_intent(IntentKind.JOIN, message.node, message.ltime, now)
        if message.ltime <= record.status_ltime:
            return False
        record.status_ltime = message.ltime
        if record.status is MemberStatus.LEAVING:
            self._set_status(record, MemberStatus.ALIVE)
        return True

    def leave_intent(self, message: LeaveIntent, now: float, *, local_is_staying: bool) -> LeaveOutcome:
        """Apply a leave intent, sent by the leaving node itself or on behalf of a failed one."""
        self.clock.witness(message.ltime)
        record = self.records.get(message.node)
        if record is None:
            is_new = self._buffer_intent(IntentKind.LEAVE, message.node, message.ltime, now)
            return LeaveOutcome.REBROADCAST if is_new else LeaveOutcome.IGNORE
        is_about_us = message.node == self.local_name and local_is_staying
        # Refute on a tie too: nodes that received the leave first treat our join with the same time as old.
        if message.ltime < record.status_ltime or (message.ltime == record.status_ltime and not is_about_us):
            return LeaveOutcome.IGNORE
        if is_about_us:
            return LeaveOutcome.REFUTE
        record.status_ltime = message.ltime
        if record.status is MemberStatus.ALIVE:
            self._set_status(record, MemberStatus.LEAVING)
        elif record.status is MemberStatus.FAILED:
            self._set_status(record, MemberStatus.LEFT)
            self.failed.remove(message.node)
            self.left.append(message.node)
            self._emit_event(MemberEventKind.LEAVE, record)
        if message.prune:
            self._prune(record, now)
        return LeaveOutcome.REBROADCAST

    def leave_intents(self) -> list[LeaveIntent]:
        """Return the accepted leave intent of every other member that is currently leaving."""
        return [
            LeaveIntent(ltime=record.status_ltime, node=name)
            for name, record in self.records.items()
            if record.status is MemberStatus.LEAVING and name != self.local_name
        ]

    def _buffer_intent(self, kind: IntentKind, name: str, ltime: int, now: float) -> bool:
        existing_intent = self.intents.get(name)
        if existing_intent is not None:
            if ltime <= existing_intent.ltime:
                return False
        elif len(self.intents) >= INTENTS_MAX:
            return False
        self.intents[name] = Intent(kind, ltime, now)
        return True

    def _prune(self, record: Record, now: float) -> None:
        if record.status is MemberStatus.LEAVING:
            wait_s = self.config.broadcast_timeout_s + self.config.leave_propagate_delay_s
            self.pending_prunes[record.member.name] = now + wait_s
        else:
            self._erase_member(record.member.name)

    # --- forgetting -------------------------------------------------------------------------------------------

    def prune_due(self, now: float) -> None:
        """Erase pruned members whose grace period has expired, unless they have become alive again."""
        for name in [name for name, deadline in self.pending_prunes.items() if deadline <= now]:
            del self.pending_prunes[name]
            record = self.records.get(name)
            if record is not None and record.status is not MemberStatus.ALIVE:
                self._erase_member(name)

    def reap(self, now: float) -> None:
        """Erase members that failed or left long ago, and intents for members that never appeared."""
        for name in self._expired_names(self.failed, now, self.config.reconnect_timeout_s):
            self._erase_member(name)
        for name in self._expired_names(self.left, now, self.config.tombstone_timeout_s):
            self._erase_member(name)
        limit = now - self.config.recent_intent_s
        for name in [name for name, intent in self.intents.items() if intent.seen_at < limit]:
            del self.intents[name]

    def missing(self, since: float) -> list[tuple[str, Address]]:
        """Return the names and addresses of members that failed at or after `since`, or were not seen
        after a restart.
        """
        failed_records = [self.records[name] for name in self.failed if self.records[name].gone_at >= since]
        failed_addresses = [
            (record.member.name, (record.member.address, record.member.port)) for record in failed_records
        ]
        return [*failed_addresses, *self.lost.items()]

    def _expired_names(self, names: Iterable[str], now: float, timeout_s: float) -> list[str]:
        expired_names = []
        for name in names:
            record = self.records[name]
            if now - record.gone_at > (_reconnect_timeout_s(record.member) or timeout_s):
                expired_names.append(name)
        return expired_names

    def _erase_member(self, name: str) -> None:
        self._remove_from_departed(name)
        record = self.records.pop(name)
        self._emit_event(MemberEventKind.REAP, record)

    # --- inner workings -----------------------------------------------------------------------------------------

    def _remove_from_departed(self, name: str) -> None:
        if name in self.failed:
            self.failed.remove(name)
        if name in self.left:
            self.left.remove(name)

    def _set_status(self, record: Record, status: MemberStatus) -> None:
        record.member = replace(record.member, status=status)

    def _emit_event(self, kind: MemberEventKind, record: Record) -> None:
        self.changes.append(MemberEvent(kind, record.member))


def _reconnect_timeout_s(member: Member) -> float:
    """Return the member's own reconnect timeout, or 0 if its tag is missing or invalid."""
    text = member.tags.get(RECONNECT_TIMEOUT_TAG)
    if not text:
        return 0.0
    try:
        return seconds(parse_duration(text))
    except ValueError:
        return 0.0
