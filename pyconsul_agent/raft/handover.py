"""A leader that cannot do its work hands leadership to a server that can (docs/internals/raft.md#handover).

Heartbeats need neither the disk nor an incoming connection, so no follower ever notices that these have failed. The
leader has to notice, and it acts only on evidence that the other voters form a healthier quorum:

* Its disk hangs or is far too slow. The leader times one entry at a time, and compares its own write latency with the
  commit latency. An entry that commits before it is durable locally was stored by a quorum of the other voters. Equally
  slow disks or a busy machine increase both latencies, so they never cause a handover.
* A quorum of the other voters report in their responses that they cannot connect to it.
* It commits nothing, for whatever reason, although a quorum of the other voters respond. The next leader may have the
  same problem, so each such handover tells the successor to wait twice as long.
  That also ends a restore whose snapshot a quorum cannot store: the successor lacks it, so it is undone.

The first two rules cover leaders that still commit.
"""

from __future__ import annotations

from operator import attrgetter

from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.raft import replication, transfer
from pyconsul_agent.raft.quorum import quorum_size
from pyconsul_agent.raft.state import Peer, State
from pyconsul_agent.structs.raft import LogState

SLOW_WRITE_S = 1.0
SLOW_FACTOR = 4.0
"""A write is slow if it takes at least `SLOW_WRITE_S` and this many times as long as on the other voters."""
SLOW_WRITE_THRESHOLD_S = 4.0
"""The total time of consecutive slow writes, the current one included, after which the leader hands over."""
RETRY_S = 5.0
"""The pause between the end of a failed handover and the next attempt."""
PATIENCE_S = 8.0
PATIENCE_S_MAX = 300.0
"""How long a leader may commit nothing: at first, and after repeated handovers for that reason."""
STALL_HISTORY_S = 3 * PATIENCE_S_MAX
SNAPSHOT_REFUSALS_MIN = 3
"""After this many refusals in a row, a follower no longer counts as receiving a snapshot."""

REASON_NO_COMMITS = "the leader cannot commit, although a quorum of the other servers respond"
REASON_SLOW_DISK = "the leader's disk is stalled or much slower than the disks of the other servers"
REASON_UNREACHABLE = "the other servers cannot connect to the leader's server port"


def step(s: State, now: float) -> None:
    """Measure this leader's progress, and start a leadership transfer if another server would do better."""
    stalled_s = _stalled_s(s, now)
    if _slow_writes_s(s, now) >= max(SLOW_WRITE_THRESHOLD_S, s.config.leader_lease_timeout_s):
        _start_transfer(s, REASON_SLOW_DISK, now)
    elif s.leader_health.has_complaints and _is_unreachable(s, now):
        _start_transfer(s, REASON_UNREACHABLE, now)
    elif stalled_s >= PATIENCE_S and stalled_s >= _commit_timeout_s(s, now) and _may_hand_over(s, now):
        s.stalls = _recent_stalls(s, now) + 1
        s.stalled_at = now
        successors = _eligible_successors(s, now)
        refusing = [peer for peer in successors if _keeps_refusing(s, peer)]
        s.leader_health.stalled_since = now
        if len(refusing) >= quorum_size(len(s.current_voters())):
            successors = refusing  # a server that has the snapshot could commit no more than this one
        _start_transfer(s, REASON_NO_COMMITS, now, target=max(successors, key=attrgetter("match")).server.id)


def _stalled_s(s: State, now: float) -> float:
    """Return how long entries have waited without any commit, while the other voters could have elected a leader."""
    health = s.leader_health
    has_progress = s.committed != health.last_commit or s.committed >= s.log.last
    if has_progress or health.stalled_since is None:
        health.last_commit = s.committed
        health.stalled_since = now if s.committed < s.log.last else None
        return 0.0
    if now - health.stalled_since >= SLOW_WRITE_S and len(_eligible_successors(s, now)) < quorum_size(
        len(s.current_voters())
    ):
        health.stalled_since = now
    return now - health.stalled_since


def _eligible_successors(s: State, now: float) -> list[Peer]:
    """Return the other voters that respond, and whose votes count fully."""
    voter_peers = [s.peers[server.id] for server in s.current_voters() if server.id != s.me.id]
    responsive_peers = [peer for peer in voter_peers if replication.is_following(s, peer.server.id, now)]
    return [peer for peer in responsive_peers if peer.log_state == LogState.COMPLETE]


def _commit_timeout_s(s: State, now: float) -> float:
    """Return how long to wait for a commit.

    Followers that are still storing entries or receiving a snapshot would be just as slow under another leader, and an
    election would add to their work.
    """
    idle_peers = [
        peer
        for peer in _eligible_successors(s, now)
        if _keeps_refusing(s, peer) or (peer.last_log <= peer.match and not peer.snapshot_sequence and not s.unproven)
    ]
    if len(idle_peers) < quorum_size(len(s.current_voters())):
        return PATIENCE_S_MAX
    return backoff_s(_recent_stalls(s, now), PATIENCE_S, PATIENCE_S_MAX)


def _keeps_refusing(s: State, peer: Peer) -> bool:
    """Return whether the peer has refused several snapshots in a row, the last one after `PATIENCE_S` without a commit.

    Earlier refusals prove nothing: the peer may have found room since, and be storing the snapshot now.
    """
    stalled_since = s.leader_health.stalled_since
    assert stalled_since is not None
    return peer.snapshot_refusals >= SNAPSHOT_REFUSALS_MIN and peer.snapshot_refused_at >= stalled_since + PATIENCE_S


def _recent_stalls(s: State, now: float) -> int:
    return s.stalls if now - s.stalled_at < STALL_HISTORY_S else 0


def _slow_writes_s(s: State, now: float) -> float:
    """Return the total time of the consecutive slow writes up to now.

    The followers may have been writing an entry for a while when we begin to time it. That time counts, or an equally
    slow disk that finishes a moment later would look fast.
    """
    health = s.leader_health
    if s.released != health.newest_index:
        health.newest_index = s.released
        health.newest_since = now
    if not health.timed_index:
        if s.released > s.log.stable:
            health.timed_index = s.released
            health.timed_since = health.newest_since if s.commit_index < s.released else now
            health.quorum_took_s = None
        return 0.0
    took_s = now - health.timed_since
    is_durable = s.log.stable >= health.timed_index
    if health.quorum_took_s is None and not is_durable and s.commit_index >= health.timed_index:
        health.quorum_took_s = took_s
    is_slow = health.quorum_took_s is not None and took_s > max(SLOW_WRITE_S, SLOW_FACTOR * health.quorum_took_s)
    total_s = health.slow_writes_s + took_s if is_slow else 0.0
    if is_durable:
        health.timed_index = 0
        health.slow_writes_s = total_s
    return total_s


def _is_unreachable(s: State, now: float) -> bool:
    voters = s.current_voters()
    voter_peers = [s.peers[server.id] for server in voters if server.id != s.me.id]
    complaining = [
        peer for peer in voter_peers if peer.cannot_connect and replication.is_following(s, peer.server.id, now)
    ]
    s.leader_health.has_complaints = bool(complaining)
    return len(complaining) >= quorum_size(len(voters))


def _may_hand_over(s: State, now: float) -> bool:
    return s.transfer is None and not s.restoring and now >= s.leader_health.retry_at


def _start_transfer(s: State, reason: str, now: float, target: str = "") -> None:
    """Start a transfer. A `target` is asked to campaign without the entries that this leader cannot replicate."""
    if not _may_hand_over(s, now):
        return
    s.leader_health.retry_at = now + s.config.election_timeout_s + RETRY_S
    s.leader_health.is_handing_over = True
    s.event("raft_handover", reason=reason)
    transfer.start(s, target, now)
    if target and s.transfer is not None:
        s.transfer.stalls = s.stalls
