"""Notifies subscribers when the raft leader changes."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.raft.core import Raft
from pyconsul_agent.raft.types import Role


class LeadershipWatch:
    """Detects leader changes by comparing the core's state, after each Ready or tick, with the last report."""

    def __init__(self) -> None:
        self.leadership: list[Callable[[bool, int], None]] = []
        """The callbacks for gaining or losing leadership, called with `(is_leader, term)`."""
        self.leader: list[Callable[[str, str], None]] = []
        """The callbacks for leader changes, called with `(address, id)`. Both are empty when no leader is known."""
        self._leading_term: int | None = None
        self._leader = ("", "")

    def notify_changes(self, raft: Raft, *, can_lead: bool) -> None:
        """Call the subscribers for each change. A loss of leadership is reported even if it was regained in a new term.

        While `can_lead` is False, this server is not reported as the leader.
        """
        is_leader = raft.role is Role.LEADER
        leading_term = raft.term if is_leader and can_lead else None
        if leading_term != self._leading_term:
            previous_term, self._leading_term = self._leading_term, leading_term
            if previous_term is not None:
                for callback in self.leadership:
                    callback(False, previous_term or 0)
            if leading_term is not None:
                for callback in self.leadership:
                    callback(True, leading_term or 0)
        leader = ("", "") if is_leader and not can_lead else (raft.leader_address, raft.leader_id)
        if leader != self._leader:
            self._leader = leader
            for listener in self.leader:
                listener(*leader)

    def end(self) -> None:
        """Report the loss of leadership on shutdown, if this server was the leader."""
        previous_term, self._leading_term = self._leading_term, None
        if previous_term is not None:
            for callback in self.leadership:
                callback(False, previous_term or 0)
