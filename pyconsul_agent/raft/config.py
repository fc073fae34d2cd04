"""The settings of the raft core.

Durations are in seconds, already scaled by `performance.raft_multiplier` where that applies.
"""

from __future__ import annotations

from pyconsul_agent.lock_deadlines import RAFT_SILENCE_MIN_S
from pyconsul_agent.structs.base import GoStruct


class RaftConfig(GoStruct):
    """Raft timing and limits.

    The defaults match Consul with `raft_multiplier` 1. Use `scaled` for other multipliers.
    """

    protocol_version: int = 3
    heartbeat_timeout_s: float = 1.0
    election_timeout_s: float = 1.0
    leader_lease_timeout_s: float = 0.5
    """A leader steps down if no quorum has responded for this long."""
    commit_timeout_s: float = 0.05
    """The shortest time between two requests to a follower that carry only the commit index."""
    read_lease_s: float = 0.15
    """How long default reads can skip the heartbeat round after sending heartbeats that a quorum accepted (P3)."""
    trailing_logs: int = 10240
    evidence_elections: bool = True
    """Forget a leader without waiting for a timeout if its connections closed and its address refuses new ones."""
    pre_vote: bool = True
    """Begin a new term only when a quorum has said that it would vote for us."""
    fast_bootstrap: bool = True
    """Whether to campaign immediately after bootstrapping a new cluster (promise P17)."""

    append_entries_max: int = 64
    append_bytes_max: int = 1 << 20
    """The maximum data size of one AppendEntries request. A single entry may exceed it."""
    group_after: int = 4
    """While this many entries are waiting for a quorum, new entries are held back and then sent together."""
    spare_pause_s: float = 0.025
    """Under concurrent load, the longest pause between two requests to a voter that the quorum does not need."""
    inflight_requests_max: int = 128
    inflight_bytes_max: int = 16 << 20
    ready_committed_max: int = 1024
    ready_committed_bytes_max: int = 8 << 20
    memory_entries_max: int = 2048
    memory_bytes_max: int = 16 << 20
    """Limits on the in-memory tail of the log. Entries that are not yet durable or applied are always kept."""
    proposals_max: int = 8192
    proposals_bytes_max: int = 64 << 20
    """Limits on uncommitted proposals. Beyond either limit, a proposal fails immediately with EnqueueTimeout."""

    @staticmethod
    def scaled(multiplier: int) -> RaftConfig:
        """Return a configuration with Consul's timing for a `performance.raft_multiplier` from 1 to 10.

        compat: at 1 and 2, Consul times out sooner than RAFT_SILENCE_MIN_S. Reads are unaffected because they have
        their own lease.
        """
        return RaftConfig(
            heartbeat_timeout_s=max(1.0 * multiplier, RAFT_SILENCE_MIN_S),
            election_timeout_s=1.0 * multiplier,
            leader_lease_timeout_s=max(0.5 * multiplier, RAFT_SILENCE_MIN_S),
        )
