"""Extra pings between the probes, which find dead members sooner.

With one probe a second from each member, chance can leave a dead member unprobed for many seconds. So each probe is
accompanied by a few pings to random members. A member that does not respond is probed immediately (`Prober`), but not
suspected yet. memberlist sends no such pings, and its members see them as ordinary pings.

In a large pool, random pings would be most of the traffic. While no member is suspected, each member instead sends one
ping to one of the three members that follow it by name, in turn. So each member has three watchers, and is pinged
within three intervals even if two of them are dead or run Consul.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.swim.awareness import Awareness
from pyconsul_agent.swim.config import SwimConfig
from pyconsul_agent.swim.effects import Node
from pyconsul_agent.swim.members import Membership
from pyconsul_agent.swim.timing import DETECTION_INTERVALS, extra_pings

LARGE_POOL_SIZE = 16


class _PendingPing(Record):
    """A ping that is waiting for its ack."""

    node: Node
    sent_at: float
    ends_at: float


class ExtraPings:
    """One member's extra pings. At most one interval's worth, scaled by the local health, is pending at once."""

    def __init__(
        self,
        config: SwimConfig,
        *,
        members: Membership,
        awareness: Awareness,
        ping: Callable[[Node], int],
    ) -> None:
        """Set up the pings. `ping` sends one to a member and returns its sequence number."""
        self._config = config
        self._members = members
        self._awareness = awareness
        self._ping = ping
        self._pending_pings: dict[int, _PendingPing] = {}
        self._watched_to_ping: list[str] = []
        """The watched members that have not been pinged yet in this round."""

    def next_deadline(self) -> float | None:
        """Return when the first pending ping times out, if there is one."""
        return min(ping.ends_at for ping in self._pending_pings.values()) if self._pending_pings else None

    def start(self, now: float, but: str) -> None:
        """Ping as many members as the pool size requires, excluding `but`, which is being probed anyway."""
        count = extra_pings(len(self._members), self._config.extra_pings_max)
        if not count:
            return
        ends_at = now + self._awareness.scaled(self._config.probe_timeout_s)
        if len(self._members) >= LARGE_POOL_SIZE and not self._members.suspicions:
            targets = self._next_watched(but)
        else:
            targets = self._members.choose(count, lambda node: not node.is_gone and node.name != but)
        for node in targets:
            self._pending_pings[self._ping(node)] = _PendingPing(node, now, ends_at)

    def _next_watched(self, excluded_name: str) -> list[Node]:
        """Return the watched member whose turn it is, unless it is `excluded_name` or has gone."""
        local_name = self._members.name
        nodes = self._members.nodes
        if not self._watched_to_ping:
            candidates = [
                (name < local_name, name) for name, node in nodes.items() if name != local_name and not node.is_gone
            ]
            self._watched_to_ping = [name for _, name in heapq.nsmallest(DETECTION_INTERVALS, candidates)]
        node = nodes.get(self._watched_to_ping.pop()) if self._watched_to_ping else None
        return [] if node is None or node.is_gone or node.name == excluded_name else [node]

    def handle_ack(self, sequence_number: int, now: float) -> bool:
        """Handle an ack, and return whether it belonged to an extra ping."""
        ping = self._pending_pings.pop(sequence_number, None)
        if ping is None:
            return False
        self._members.record_response(ping.node, now)
        return True

    def unanswered(self, now: float) -> Iterator[tuple[Node, float]]:
        """Yield the current record of each member whose ping has timed out, and when it was pinged."""
        if not self._pending_pings:
            return
        for number in [number for number, ping in self._pending_pings.items() if ping.ends_at <= now]:
            ping = self._pending_pings.pop(number)
            node = self._members.nodes.get(ping.node.name)
            if node is not None and not node.is_gone and node.endpoint == ping.node.endpoint:
                yield node, ping.sent_at

    def forget(self) -> None:
        """Drop the pending pings after a local stall, during which silence proves nothing."""
        self._pending_pings.clear()
