"""Resolves a name conflict between two nodes by a majority vote of the pool (docs/internals/gossip.md 10)."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.primitives.record import MutableRecord
from pyconsul_agent.serf.admission import same_identity
from pyconsul_agent.serf.effects import NameLost, QueryAnswered, QueryFinished, SerfEffect
from pyconsul_agent.swim.effects import LogLevel, Node, log_line
from pyconsul_agent.wire.gossip import Address, address_text
from pyconsul_agent.wire.serf import decode_conflict


class NameVote(MutableRecord):
    """The responses to a `_serf_conflict` query about this node's own name."""

    id: int
    endpoint: Address
    answers: int = 0
    agreed: int = 0

    def count(self, payload: bytes) -> None:
        """Count one node's vote for the name's owner. An unreadable response is not counted."""
        try:
            member = decode_conflict(payload)
            is_match = member is not None and (address_text(member.address or b""), member.port) == self.endpoint
        except DecodeError:
            return
        self.answers += 1
        self.agreed += is_match

    @property
    def is_lost(self) -> bool:
        """Whether this node lacks a majority of the responses."""
        return self.agreed < self.answers // 2 + 1


class NameConflicts:
    """Tracks conflicts in which two nodes claim the same name."""

    def __init__(
        self, name: str, query_name_owner: Callable[[Node, float], int] | None, emit: Callable[[SerfEffect], None]
    ) -> None:
        """Set up conflict handling.

        `query_name_owner` sends a `_serf_conflict` query and returns its ID, or raises ValueError. If it is None, no
        vote is held.
        """
        self.taken_by: Address | None = None
        """The address of another node with this node's name, or None if the last join found none."""
        self._name = name
        self._query_name_owner = query_name_owner
        self._emit = emit
        self._vote: NameVote | None = None

    def on_conflict(self, existing: Node, other_node: Node, now: float) -> None:
        """Handle `other_node` claiming the name of `existing`."""
        if existing.name == self._name:
            text = "Node name conflicts with another node. Names must be unique!"
            address = endpoint(other_node.address, other_node.port)
            self._emit(log_line(LogLevel.ERROR, text, node=other_node.name, address=address))
            if not same_identity(existing.meta, other_node.meta):  # otherwise it is this node at a previous address
                self.taken_by = other_node.endpoint
            self._start_name_vote(existing, now)
        else:
            pairs = {
                "existing": endpoint(existing.address, existing.port),
                "other": endpoint(other_node.address, other_node.port),
            }
            self._emit(
                log_line(LogLevel.WARN, "Name conflict: two nodes claim the same name", node=other_node.name, **pairs)
            )

    def filter_effect(self, effect: SerfEffect) -> None:
        """Pass on an effect from the query handler, unless it belongs to this node's name vote."""
        vote = self._vote
        if vote is None or not isinstance(effect, QueryAnswered | QueryFinished) or effect.id != vote.id:
            self._emit(effect)
        elif isinstance(effect, QueryAnswered):
            vote.count(effect.payload or b"")
        else:
            self._vote = None
            if vote.is_lost:
                self._emit(NameLost(vote.answers, vote.agreed))
            else:
                text = "majority in name conflict resolution"
                self._emit(log_line(LogLevel.INFO, text, answers=vote.answers, agreed=vote.agreed))

    def _start_name_vote(self, local_node: Node, now: float) -> None:
        if self._query_name_owner is None or self._vote is not None:
            return
        try:
            number = self._query_name_owner(local_node, now)
        except ValueError as error:
            self._emit(log_line(LogLevel.ERROR, "failed to start the name conflict query", error=str(error)))
            return
        self._vote = NameVote(number, local_node.endpoint)
