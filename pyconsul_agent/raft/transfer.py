"""Leadership transfer. Implements docs/internals/raft.md section 4.7.

The leader chooses a target, stops accepting proposals, brings the target up to date, sends it a TimeoutNow, and waits
to be deposed.
"""

from __future__ import annotations

from pyconsul_agent.errors import LeadershipTransferInProgress, NoSuccessor, NotLeader, RaftError
from pyconsul_agent.raft import messages, replication
from pyconsul_agent.raft.quorum import is_voter, voters
from pyconsul_agent.raft.state import State, Transfer
from pyconsul_agent.raft.types import LEAVING_ERROR, Role


def start(s: State, target: str, now: float) -> int:
    """Start a transfer. The returned ticket resolves when we step down, or with the reason for the failure."""
    ticket = s.new_ticket()
    if s.role is not Role.LEADER:
        s.answer(ticket, 0, NotLeader())
        return ticket
    if s.transfer is not None:
        s.answer(ticket, 0, LeadershipTransferInProgress())
        return ticket
    target, *fallbacks = [target] if target else _rank_targets(s) or [""]
    if target == s.me.id:
        s.answer(ticket, 0, RaftError("cannot transfer leadership to itself"))
    elif target not in s.peers or not is_voter(s.latest, target):
        s.answer(ticket, 0, RaftError("cannot find peer"))
    else:
        s.transfer = Transfer(ticket, target, now + s.config.election_timeout_s, others=fallbacks)
    return ticket


def _rank_targets(s: State) -> list[str]:
    voter_peers = [s.peers[server.id] for server in voters(s.latest) if server.id != s.me.id]
    return [peer.server.id for peer in sorted(voter_peers, key=lambda peer: (peer.heartbeat_failures > 0, -peer.match))]


def step(s: State, now: float) -> None:
    """Send the TimeoutNow as soon as the target has our whole log, or at once if we cannot replicate it."""
    transfer = s.transfer
    if transfer is None:
        return
    peer = s.peers.get(transfer.target)
    if peer is None or peer.leaving_index:
        _fail(s, "cannot find peer")
    elif not transfer.sequence and (transfer.stalls or peer.match == s.log.last):
        s.lease_void = True
        transfer.sequence = s.request(peer.server, messages.timeout_now(s, transfer.stalls))


def tick(s: State, now: float) -> None:
    """Abort the transfer after one election timeout, and remain the leader."""
    if s.transfer is not None and now >= s.transfer.until:
        _fail(s, "leadership transfer timeout")


def handle_reply(s: State, sequence: int, error: str | None, now: float) -> bool:
    """Handle the response to our TimeoutNow. If it was lost, keep waiting: the target may still have acted on it."""
    if s.transfer is None or s.transfer.sequence != sequence:
        return False
    if error == LEAVING_ERROR:
        _try_next_target(s, s.transfer, now)
    elif error:
        _fail(s, f"failed to make TimeoutNow RPC to {s.transfer.target}: {error}")
    return True


def _try_next_target(s: State, transfer: Transfer, now: float) -> None:
    candidates = [
        server_id
        for server_id in transfer.others
        if is_voter(s.latest, server_id) and replication.is_following(s, server_id, now)
    ]
    if candidates:
        s.transfer = Transfer(
            transfer.ticket, candidates[0], transfer.until, others=candidates[1:], stalls=transfer.stalls
        )
    else:
        _fail(s, f"cannot transfer leadership to {transfer.target}: {LEAVING_ERROR}", NoSuccessor)


def _fail(s: State, reason: str, kind: type[RaftError] = RaftError) -> None:
    assert s.transfer is not None
    s.answer(s.transfer.ticket, 0, kind(reason))
    s.transfer = None
