"""Proof of leadership for reads: the read lease (promise P3), and the heartbeat rounds that `verify` requests.

A follower that accepts a heartbeat sent at time t does not vote for another server for one heartbeat timeout after t.
Even with evidence that the leader is down, it waits until t + `read_lease_s`. So if a quorum accepts the heartbeat, no
other server can lead before t + `read_lease_s`. Sending a TimeoutNow voids this guarantee for the rest of the term.
"""

from __future__ import annotations

import math

from pyconsul_agent.raft.quorum import quorum_value
from pyconsul_agent.raft.state import Peer, State
from pyconsul_agent.raft.types import Role


def record_ack(peer: Peer, sequence: int, sent_at: float) -> None:
    """Record that the peer accepted us as leader in the request `sequence`, which was sent at `sent_at`."""
    peer.leased_at = max(peer.leased_at, sent_at)
    peer.acknowledged = max(peer.acknowledged, sequence)


def own_entry_committed(s: State) -> bool:
    """Return whether this leader has committed an entry of its own term.

    Until then, its commit index may be behind what an earlier leader acknowledged. The result is also False while a
    restored snapshot is unproven, because either the snapshot or the entries before it may still be lost.
    """
    return s.role is Role.LEADER and s.commit_index >= s.term_start and not s.unproven


def is_valid(s: State, now: float) -> bool:
    """Return whether a read may be served: we know every acknowledged write, and no other server can be leader."""
    return own_entry_committed(s) and has_no_rival(s, now)


def has_no_rival(s: State, now: float) -> bool:
    """Return whether this leader can be sure that no other server has been elected."""
    if s.lease_void or s.transfer is not None or s.stopped:
        return False
    term, configuration, end = s.lease_end
    if now >= end or term != s.term or configuration is not s.latest:
        end = _expires_at(s, now)
        s.lease_end = s.term, s.latest, end
    return now < end


def _expires_at(s: State, now: float) -> float:
    """Return when the lease expires, given the heartbeats accepted so far. Later heartbeats can only extend it."""
    if _is_only_voter(s):
        return math.inf
    leased_at = quorum_value(
        [now if server.id == s.me.id else s.peers[server.id].leased_at for server in s.current_voters()]
    )
    return leased_at + min(s.config.read_lease_s, s.config.heartbeat_timeout_s)


def step(s: State) -> None:
    """Resolve the `verify` tickets for which a quorum has confirmed our leadership."""
    if not s.pending_verifications or not own_entry_committed(s):
        return
    own_sequence = s.sequence
    quorum_ack = quorum_value(
        [own_sequence if server.id == s.me.id else s.peers[server.id].acknowledged for server in s.current_voters()]
    )
    while s.pending_verifications and (s.pending_verifications[0][1] < quorum_ack or _is_only_voter(s)):
        ticket, _ = s.pending_verifications.popleft()
        s.answer(ticket, s.commit_index)


def _is_only_voter(s: State) -> bool:
    voters = s.current_voters()
    return len(voters) == 1 and voters[0].id == s.me.id
