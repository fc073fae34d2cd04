"""Checks that there is at most one leader per term (I1)."""

from __future__ import annotations

from pyconsul_agent.sim.history import Violation


class SingleLeaderChecker:
    """Records which server was elected in each term."""

    def __init__(self) -> None:
        self.leaders: dict[int, str] = {}

    def elected(self, server: str, term: int) -> None:
        """Record an election. Raises Violation if the term already has a different leader."""
        known_leader = self.leaders.setdefault(term, server)
        if known_leader != server:
            raise Violation(f"I1 more than one leader was elected: {known_leader} and {server} in term {term}")
