"""A leader that cannot do its work hands leadership to a server that can (docs/internals/raft.md#handover).

Heartbeats need neither the disk nor an incoming connection, so no follower ever notices that these have failed. The
leader has to notice, and it acts only on evidence that the other voters form a healthier quorum:

* Its disk hangs or is far too slow. The leader times one entry at a time, and compares its own write latency with the
  commit latency. An entry that commits before it is durable locally was stored by a quorum of the other voters. Equally
  slow disks or a busy machine increase both latencies, so they never cause a handover.
* A quorum of the other voters report in their responses that they cannot connect to it.
"""

from __future__ import annotations

from pyconsul_agent.raft import replication, transfer
from pyconsul_agent.raft.quorum import quorum_size
from pyconsul_agent.raft.state import State

SLOW_WRITE_S = 1.0
SLOW_FACTOR = 4.0
"""A write is slow if it takes at least `SLOW_WRITE_S` and this many times as long as on the other voters."""
STALL_S = 4.0
"""The total time of consecutive slow writes, the current one included, after which the leader hands over."""
RETRY_S = 5.0
"""The pause between the end of a failed handover and the next attempt."""

SLOW_DISK = "the leader's disk is stalled or much slower than the disks of the other servers"
UNREACHABLE = "the other servers cannot connect to the leader's server port"


def step(s: State, now: float) -> None:
    """Measure disk latency, and start a leadership transfer if this leader's disk is slow or its port is
    unreachable.
    """
    if _slow_writes_s(s, now) >= max(STALL_S, s.config.leader_lease_timeout_s):
        _hand_over(s, SLOW_DISK, now)
    elif s.fitness.has_complaints and _is_unreachable(s, now):
        _hand_over(s, UNREACHABLE, now)


def _slow_writes_s(s: State, now: float) -> float:
    """Return the total time of the consecutive slow writes up to now."""
    fitness = s.fitness
    if not fitness.timed_index:
        if s.released > s.log.stable:
            fitness.timed_index, fitness.timed_since, fitness.quorum_took_s = s.released, now, None
        return 0.0
    took_s = now - fitness.timed_since
    is_durable = s.log.stable >= fitness.timed_index
    if fitness.quorum_took_s is None and not is_durable and s.commit_index >= fitness.timed_index:
        fitness.quorum_took_s = took_s
    is_slow = fitness.quorum_took_s is not None and took_s > max(SLOW_WRITE_S, SLOW_FACTOR * fitness.quorum_took_s)
    total_s = fitness.slow_writes_s + took_s if is_slow else 0.0
    if is_durable:
        fitness.timed_index, fitness.slow_writes_s = 0, total_s
    return total_s


def _is_unreachable(s: State, now: float) -> bool:
    voters = s.voting()
    others = [s.peers[server.id] for server in voters if server.id != s.me.id]
    complaining = [peer for peer in others if peer.cannot_connect and replication.answers(s, peer.server.id, now)]
    s.fitness.has_complaints = bool(complaining)
    return len(complaining) >= quorum_size(len(voters))


def _hand_over(s: State, reason: str, now: float) -> None:
    if s.transfer is not None or s.restoring or now < s.fitness.retry_at:
        return
    s.fitness.retry_at = now + s.config.election_timeout_s + RETRY_S
    s.fitness.is_handing_over = True
    s.event("raft_handover", reason=reason)
    transfer.start(s, "", now)
