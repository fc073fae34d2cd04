"""The deadlines that keep a lock from having two holders.

The holder of a lock learns of its loss only through a blocking query at its agent. If that agent is cut off, or does
not return from a restart, the query receives nothing. Meanwhile gossip declares the agent failed, which ends its
sessions, and a rival gets the lock when the lock delay is over. So the agent must fail the query first:

    holder_stops_s < rival_starts_s

Both count from the cut, or from the restart's signal. Every wait that hides an election or a restart from applications
adds to the left side. This says nothing about a holder that retries its query, or whose machine is paused.
"""

from __future__ import annotations

import math
from typing import NamedTuple

LOCK_DELAY_S = 15.0
"""A session's default `LockDelay`."""
LOCK_DELAY_MAX_S = 60.0
HOLD_TIMEOUT_S = 7.0
"""The default `rpc_hold_timeout`, for which a call waits for a leader."""

RESTART_FINISH_S = 4.0
"""How long the requests that a restarting agent has accepted may take. Its blocking queries start again."""
RESTART_HOLD_S = 15.0
"""How long requests wait for the next process."""
RESTART_GRACE_S = RESTART_HOLD_S
"""How long a member that has announced its restart is not declared failed.

It does not count toward `rival_starts_s`, because the announcement can be lost, and Consul ignores it.
"""

CONTACT_INTERVAL_S = 3.0
"""The longest time from an agent's last contact with the leader until it searches for one."""
CONTACT_RETRY_S = 0.5
CONTACT_SEARCH_S_MIN = 8.0
"""How long a slow server may take to respond, even with a short `rpc_hold_timeout`."""

RAFT_SILENCE_MIN_S = 1.2
"""The minimum silence before leadership is lost. A machine may stall for a second just before a heartbeat is due."""
RAFT_JITTER_FRACTION = 0.15
"""The most that a follower adds to its heartbeat timeout."""


class LockDeadlines(NamedTuple):
    """The settings that the inequality depends on, from `performance` and `gossip_lan`."""

    hold_timeout_s: float = HOLD_TIMEOUT_S
    raft_multiplier: int = 5
    probe_interval_s: float = 1.0
    suspicion_mult: int = 4

    @property
    def leader_silence_s(self) -> float:
        """How long a cut-off server may still name a leader."""
        heartbeat_timeout_s = max(float(self.raft_multiplier), RAFT_SILENCE_MIN_S)
        return heartbeat_timeout_s * (1 + RAFT_JITTER_FRACTION)

    @property
    def client_search_s(self) -> float:
        """How long a client searches for a server that names a leader. That outlasts the servers' own wait for one."""
        return max(CONTACT_SEARCH_S_MIN, self.hold_timeout_s + 2 * CONTACT_RETRY_S)

    @property
    def follower_search_s(self) -> float:
        """How long a follower tries to call a leader. It begins earlier than a client, before the election does."""
        return self.leader_silence_s + self.client_search_s

    @property
    def holder_stops_s(self) -> float:
        """The latest time at which the holder's query fails.

        In a partition, a client that is cut off together with a server takes as long as a follower's search.
        """
        in_partition_s = CONTACT_INTERVAL_S + self.follower_search_s + CONTACT_RETRY_S
        at_restarting_leader_s = self.leader_silence_s + self.hold_timeout_s + RESTART_FINISH_S
        return max(in_partition_s, at_restarting_leader_s, RESTART_HOLD_S)

    @property
    def session_ends_s(self) -> float:
        """The earliest time at which gossip declares the agent failed. Larger clusters take longer."""
        return self.suspicion_mult * self.probe_interval_s

    @property
    def rival_starts_s(self) -> float:
        """The earliest time at which another session gets a lock that has the default delay."""
        return self.session_ends_s + LOCK_DELAY_S

    @property
    def safe_lock_delay_s(self) -> int:
        """The shortest lock delay, in whole seconds, with which the inequality holds."""
        return math.floor(self.holder_stops_s - self.session_ends_s) + 1

    def warning(self) -> str | None:
        """Return a warning if the inequality does not hold with the default lock delay."""
        if self.holder_stops_s < self.rival_starts_s:
            return None
        if self.safe_lock_delay_s <= LOCK_DELAY_MAX_S:
            advice = f"Give sessions a LockDelay of at least {self.safe_lock_delay_s}s, or"
        else:
            advice = f"A safe LockDelay would be {self.safe_lock_delay_s}s, but {LOCK_DELAY_MAX_S:g}s is the limit, so"
        return (
            f"a lock can have two holders: a cut-off holder may notice only after {self.holder_stops_s:.1f}s, "
            f"and its lock can be free after {self.rival_starts_s:.1f}s. {advice} use the defaults of "
            "performance.rpc_hold_timeout, performance.raft_multiplier, gossip_lan.probe_interval and "
            "gossip_lan.suspicion_mult"
        )
