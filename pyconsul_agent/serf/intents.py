"""The join and leave intents that this node sends, accepts, rebroadcasts and refutes.

The member table decides how an intent changes the member list. This module decides which messages are sent as a result
(docs/internals/gossip.md 10).
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping

from pyconsul_agent.serf.broadcasts import Broadcasts
from pyconsul_agent.serf.effects import IntentSent, SendUserMessage, SerfEffect
from pyconsul_agent.serf.table import LeaveOutcome, MemberTable
from pyconsul_agent.structs.member import MemberStatus
from pyconsul_agent.wire.serf import JoinIntent, LeaveIntent, encode


class SerfState(enum.Enum):
    """The lifecycle state of this node."""

    ALIVE = "alive"
    LEAVING = "leaving"
    LEFT = "left"


class IntentHandler:
    """Handles this node's own intents and those that it receives."""

    def __init__(
        self, name: str, table: MemberTable, broadcasts: Broadcasts, emit: Callable[[SerfEffect], None]
    ) -> None:
        self.state = SerfState.ALIVE
        self._name = name
        self._table = table
        self._broadcasts = broadcasts
        self._emit = emit

    # --- what others say ------------------------------------------------------------------------------------------

    def receive_join(self, message: JoinIntent, data: bytes, now: float) -> None:
        """Handle a join intent. `data` is the raw message, for rebroadcasting."""
        if self._table.join_intent(message, now):
            self._broadcasts.intents.queue(data)

    def receive_leave(self, message: LeaveIntent, data: bytes, now: float) -> None:
        """Handle a leave intent, sent by the leaving node itself or on behalf of a failed one."""
        outcome = self._apply_leave_intent(message, now)
        if outcome is LeaveOutcome.REBROADCAST:
            self._broadcasts.intents.queue(data)
        elif outcome is LeaveOutcome.REFUTE:
            self._refute_leave(now)

    def merge(self, status_ltimes: Mapping[str, int], left_members: Iterable[str], now: float) -> None:
        """Merge a peer's member statuses from a push/pull, without rebroadcasting them."""
        left_names = dict.fromkeys(left_members)
        for name in left_names:
            message = LeaveIntent(ltime=status_ltimes.get(name, 0) + 1, node=name)
            if self._apply_leave_intent(message, now) is LeaveOutcome.REFUTE:
                self._refute_leave(now)
        for name in sorted(status_ltimes.keys() - left_names.keys()):
            intent = JoinIntent(ltime=status_ltimes[name], node=name)
            should_refute = self.state is SerfState.ALIVE and self._table.is_unannounced_own_status(intent)
            self._table.join_intent(intent, now)
            if should_refute:
                self._refute_leave(now)

    def _apply_leave_intent(self, message: LeaveIntent, now: float) -> LeaveOutcome:
        return self._table.leave_intent(message, now, local_is_staying=self.state is SerfState.ALIVE)

    def _refute_leave(self, now: float) -> None:
        """Refute a claim that this node has left.

        Push/pulls spread that claim with a time one higher, so exceed that too.
        """
        self._table.clock.increment()
        self.announce_join(now)

    # --- what this node says --------------------------------------------------------------------------------------

    def announce_join(self, now: float) -> None:
        """Broadcast a join intent for this node."""
        message = JoinIntent(ltime=self._table.clock.time, node=self._name)
        self._table.join_intent(message, now)
        self._broadcasts.intents.queue(encode(message))

    def announce_leave(self, name: str, now: float, *, prune: bool) -> int:
        """Broadcast a leave intent for a member, which may be this node. Return a ticket for `IntentSent`."""
        message = LeaveIntent(ltime=self._table.clock.time, node=name, prune=prune)
        self._table.clock.increment()
        self._apply_leave_intent(message, now)
        ticket = self._broadcasts.new_ticket()
        if self._any_peer_has_status(MemberStatus.ALIVE):
            self._broadcasts.announce(encode(message), ticket, now)
        else:
            self._emit(IntentSent(ticket, timed_out=False))
        return ticket

    def repeat_leave_intents(self) -> None:
        """Repeat the leave intents of members that are marked as leaving but are still present.

        Other nodes ignore the repeat, but the member itself refutes it. Without this, a node that missed the refutation
        would consider the member leaving forever, since push/pulls do not distinguish leaving members from staying
        ones. The intent is also sent directly to the member: nodes do not rebroadcast what they already know, so gossip
        alone could miss it repeatedly.
        """
        for message in self._table.leave_intents():
            data = encode(message)
            self._broadcasts.intents.queue(data)
            member = self._table.records[message.node].member
            self._emit(SendUserMessage((member.address, member.port), data))

    def drop_unsendable(self) -> None:
        """Stop waiting for broadcasts if no recipient is left, so that two nodes leaving at once need not time out."""
        if self._broadcasts.is_awaited and not self._any_peer_has_status(MemberStatus.ALIVE, MemberStatus.LEAVING):
            for effect in self._broadcasts.complete_all_tickets():
                self._emit(effect)

    def _any_peer_has_status(self, *statuses: MemberStatus) -> bool:
        """Return whether any other member has one of these statuses."""
        return any(record.status in statuses for name, record in self._table.records.items() if name != self._name)
