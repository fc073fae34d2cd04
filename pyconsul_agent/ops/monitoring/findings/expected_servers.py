"""Infers from gossip how many servers a cluster without enrollment should have. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from pyconsul_agent.structs.member import MemberStatus

RECOMMENDED_SERVERS = 3


class ExpectedServers:
    """Every server keeps this count, so it does not depend on which one leads, or on that server's flags."""

    def __init__(self) -> None:
        self._peak = 0
        self.count = 0
        self.replaced: set[str] = set()
        """The servers that have left, and whose places others have taken."""

    def observe(
        self, statuses: Mapping[str, MemberStatus], bootstrap_expect: int, consul_names: Collection[str] = ()
    ) -> None:
        """Update the count from each server's status, and the largest `bootstrap_expect` that any announces.

        `consul_names` are the servers that run Consul.
        """
        left = {name for name, status in statuses.items() if status is MemberStatus.LEFT}
        alive_count = sum(status is MemberStatus.ALIVE for status in statuses.values())
        # During a move to or from Consul, the servers of one kind replace those of the other, however many overlap.
        consul_count = sum(statuses[name] is MemberStatus.ALIVE for name in consul_names)
        size = max(consul_count, alive_count - consul_count)
        self.replaced &= left
        # Pruning a server lowers the peak. A restarted server has seen no peak, and assumes the recommended size.
        known_count = len(statuses) - len(self.replaced)
        self._peak = min(max(self._peak, size, RECOMMENDED_SERVERS), known_count)
        # A fourth or sixth server adds no failure tolerance. It is a replacement that started before the old one left.
        has_spare = self._peak > RECOMMENDED_SERVERS and self._peak % 2 == 0
        self.count = max(self._peak - has_spare, bootstrap_expect)
        if alive_count >= self.count:
            self.replaced = left
