"""Reconnects to failed members, and to those known before a restart that have not been seen since.

Nodes do not coordinate, so each makes an attempt at random, such that the whole pool makes a few per round.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence

from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.effects import Reconnect
from pyconsul_agent.serf.table import MemberTable
from pyconsul_agent.wire.gossip import Address

RECENT_RECONNECTS_MAX = 32
"""The cap on the whole pool's average attempts per round to reach recently failed members."""


class Reconnector:
    """Chooses this node's share of the reconnection attempts."""

    def __init__(self, config: SerfConfig, table: MemberTable, rng: random.Random) -> None:
        self._config = config
        self._table = table
        self._rng = rng

    def reconnect_any(self) -> list[Reconnect]:
        """Run a round for all missing members. On average, the pool makes one attempt per missing member."""
        missing_members = self._table.missing(-math.inf)
        return self._attempt(missing_members, len(missing_members))

    def reconnect_recent(self, now: float) -> list[Reconnect]:
        """Run a round for the members that failed recently."""
        missing_members = self._table.missing(now - self._config.reconnect_soon_s)
        return self._attempt(missing_members, min(len(missing_members), RECENT_RECONNECTS_MAX))

    def _attempt(self, missing_members: Sequence[tuple[str, Address]], attempts: int) -> list[Reconnect]:
        if not missing_members:
            return []
        table = self._table
        alive_count = len(table.records) - len(table.failed) - len(table.left)
        if self._rng.random() <= attempts / max(alive_count, 1):
            return [Reconnect(*self._rng.choice(missing_members))]
        return []
