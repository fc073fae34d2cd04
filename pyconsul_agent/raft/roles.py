"""Transitions a server to follower, and updates its term and known leader.

The other Raft modules call these functions when the server sees a higher term or a leader, or loses its quorum.
"""

from __future__ import annotations

from pyconsul_agent.errors import LeadershipLost, NotLeader
from pyconsul_agent.raft.quorum import servers_of
from pyconsul_agent.raft.state import State
from pyconsul_agent.raft.types import Role


def set_term(s: State, term: int) -> None:
    """Adopt a higher term. Messages that carry it are held until it is durable."""
    assert term > s.term, (term, s.term)
    s.term = term
    s.hard_state_dirty = True
    s.pre_vote = None


def clear_leader(s: State) -> None:
    """Forget the current leader."""
    s.leader_address = s.leader_id = ""
    s.forget_at = None


def set_leader(s: State, address: bytes, server_id: bytes) -> None:
    """Record the sender of a request as the leader of the current term."""
    text = address.decode("utf-8", "replace")
    if text != s.leader_address or not s.leader_id:
        s.leader_address = text
        configured_id = next((server.id for server in servers_of(s.latest) if server.address == text), "")
        s.leader_id = server_id.decode("utf-8", "replace") if server_id else configured_id


def record_leader_contact(s: State, now: float) -> None:
    """Record that we accepted a request from the leader, which renews its lease and cancels our campaign."""
    s.last_contact = s.trusted_contact = now
    s.lease_bound_until = now + s.config.read_lease_s
    s.forget_at = None
    s.quick_tries = 0
    s.deferred = s.outranked = False
    s.pre_vote = None  # campaigning now would violate the lease that we just renewed
    s.refusals.clear()


def become_follower(s: State, now: float, term: int | None = None) -> None:
    """Become a follower, in `term` if that is higher than ours, and abort any work as candidate or leader."""
    previous = s.role
    if term is not None and term > s.term:
        set_term(s, term)
    clear_leader(s)
    s.role = Role.FOLLOWER
    s.from_transfer = False
    s.pre_vote = None
    s.votes.clear()
    s.vote_requests.clear()
    pipelined_servers = [peer.server for peer in s.peers.values() if peer.pipelining]
    if previous is Role.LEADER:
        _end_leadership(s)
        s.last_contact = s.trusted_contact = now
    if previous is not Role.FOLLOWER:
        s.timer_at = now + s.random_timeout(s.config.heartbeat_timeout_s)
        s.event("raft_follower", address=s.me.address, leader="")
    for server in pipelined_servers:
        s.event("raft_pipeline_aborted", peer_id=server.id, address=server.address)


def _end_leadership(s: State) -> None:
    s.peers.clear()
    # A committed entry is applied only once it is durable here. Callers must not wait for a disk that may never return.
    last_kept_index = min(s.commit_index, s.log.stable) if s.leader_health.is_handing_over else s.commit_index
    kept_proposals = [proposal for proposal in s.tickets if proposal.index <= last_kept_index]
    for proposal in s.tickets:
        if proposal.index > last_kept_index:
            s.answer(proposal.ticket, proposal.index, LeadershipLost())
    s.tickets.clear()
    s.tickets.extend(kept_proposals)  # these are committed, and succeed when their entries are handed out
    s.tickets_bytes = sum(proposal.size for proposal in kept_proposals)
    for ticket, *_ in s.changes:
        s.answer(ticket, 0, NotLeader())
    s.changes.clear()
    for ticket, _ in s.pending_verifications:
        s.answer(ticket, 0, NotLeader())
    s.pending_verifications.clear()
    if s.transfer is not None:
        s.answer(s.transfer.ticket, 0, None if s.transfer.sequence else LeadershipLost())
        s.transfer = None
    s.restoring = s.lease_void = False
