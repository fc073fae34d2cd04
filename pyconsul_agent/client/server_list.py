"""Maintains the order in which a client agent tries servers (docs/internals/rpc.md#client-side). Performs no I/O.

The first server is used until a call to it fails for any reason, and then moves to the end. The list is shuffled
periodically, so that clients spread across the servers again after failures. Servers that are known to be unreachable
stay at the end.
"""

from __future__ import annotations

import random
from collections.abc import Collection

from pyconsul_agent.runtime.rpc.pool import ServerAddress

REBALANCE_MIN_S = 120.0
REBALANCE_JITTER_S = 60.0
REBALANCES_PER_S = 64.0
"""The target rate of new connections for each server, regardless of the cluster's size."""


class ServerList:
    """The known servers, starting with the one to use."""

    def __init__(self, random: random.Random) -> None:
        self._random = random
        self._servers: tuple[ServerAddress, ...] = ()
        self._unreachable: frozenset[ServerAddress] = frozenset()

    def __len__(self) -> int:
        return len(self._servers)

    @property
    def servers(self) -> tuple[ServerAddress, ...]:
        """All known servers, in order."""
        return self._servers

    @property
    def first(self) -> ServerAddress | None:
        """The server to use now."""
        return self._servers[0] if self._servers else None

    @property
    def unreachable(self) -> tuple[ServerAddress, ...]:
        """The known servers that are avoided because they are unreachable."""
        return tuple(server for server in self._servers if server in self._unreachable)

    def avoid(self, unreachable_servers: Collection[ServerAddress]) -> None:
        """Keep these servers behind all others, until the next call of this method."""
        self._unreachable = frozenset(unreachable_servers)
        self._keep_unreachable_last()

    def deprioritize(self, server: ServerAddress) -> None:
        """Add a server to those that are tried last, until the next call to `avoid`.

        Every error rotates the list, so two harmless errors could otherwise bring a frozen server back to the front.
        """
        if any(other != server and other not in self._unreachable for other in self._servers):
            self.avoid(self._unreachable | {server})

    def _keep_unreachable_last(self) -> None:
        if self._unreachable:
            self._servers = tuple(sorted(self._servers, key=lambda server: server in self._unreachable))

    def add(self, server: ServerAddress) -> None:
        """Add a server. If one with that name is known, update its address and keep its position."""
        for position, known_server in enumerate(self._servers):
            if known_server.name == server.name:
                self._servers = (*self._servers[:position], server, *self._servers[position + 1 :])
                return
        self._servers = (*self._servers, server)
        self._keep_unreachable_last()

    def remove(self, name: str) -> ServerAddress | None:
        """Remove the server with this name and return it, or None if it is unknown."""
        for server in self._servers:
            if server.name == name:
                self._servers = tuple(other for other in self._servers if other is not server)
                return server
        return None

    def mark_failed(self, server: ServerAddress) -> None:
        """Move a server to the end after a call to it has failed."""
        if len(self._servers) > 1 and server in self._servers:
            self._servers = (*(other for other in self._servers if other != server), server)
            if any(other not in self._unreachable for other in self._servers[:-1]):
                self._keep_unreachable_last()

    def shuffled(self) -> list[ServerAddress]:
        """Return the servers in a random order, to be tested and passed to `set_order`."""
        order = list(self._servers)
        self._random.shuffle(order)
        return order

    def set_order(self, order: list[ServerAddress]) -> bool:
        """Adopt an order whose first server has responded. Returns False, with no change, if that server is gone."""
        # Servers may have joined or left while the first one was pinged. Adopting the order as it is would undo that.
        known_servers = set(self._servers)
        if not order or order[0] not in known_servers:
            return False
        ordered_servers = [server for server in order if server in known_servers]
        self._servers = (*ordered_servers, *(server for server in self._servers if server not in set(ordered_servers)))
        self._keep_unreachable_last()
        return True

    def rebalance_after_s(self, nodes: int) -> float:
        """Return the seconds until the next rebalance in a cluster of `nodes` members."""
        min_delay_s = REBALANCE_MIN_S + self._random.uniform(0.0, REBALANCE_JITTER_S)
        if not self._servers:
            return min_delay_s
        return max(min_delay_s, nodes / REBALANCES_PER_S / len(self._servers))
