"""The identity of a log, which keeps the logs of two clusters apart (docs/internals/raft.md#log-identity).

Raft assumes that two entries with the same index and term are the same entry. That holds only within one cluster: every
cluster begins with term 2 at index 2. So a log has an ID, which every request carries and every server checks first.

A leader proposes the ID in a no-op entry, which Consul ignores. The first ID to be committed wins. A server learns it
from that entry or from a leader whose entries it accepts, and stores it with its term. Consul and earlier releases send
no ID, so a missing ID is never a reason to refuse a request.

A recovery keeps the ID. If the servers that it gave up still have a quorum, the log forks into two with the same ID.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable

from pyconsul_agent.raft.quorum import is_voter, servers_of, voters
from pyconsul_agent.raft.roles import become_follower
from pyconsul_agent.raft.state import Peer, State
from pyconsul_agent.raft.types import ANOTHER_LEADER_ERROR, FOREIGN_LOG_ERROR, Role
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND
from pyconsul_agent.structs.raft import (
    AppendEntriesRequest,
    Claim,
    EntryDigest,
    EntryType,
    InstallSnapshotRequest,
    LogEntry,
    LogState,
    RaftRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
)

PROPOSAL_PREFIX = b"pyconsul-log-id:"
FOREIGN_SERVERS_MAX = 64
FOREIGN_SERVER_TTL_S = 30.0
"""How long a server is considered part of another cluster after the last rejected request.

A leader contacts each of its peers far more often than this.
"""


# -- getting an ID ----------------------------------------------------------------------------------------------
def first_proposal(s: State) -> bytes | None:
    """Return the data for a new leader's first entry: a proposed log ID, if no other server can already have one."""
    is_alone = len(servers_of(s.latest)) == 1
    return _log_id_proposal(s) if s.log.last <= 1 or is_alone else None


def propose_missing_id(s: State) -> bytes | None:
    """Propose an ID for a log that started without one, once every peer has reported that it has none either.

    A quorum is not enough. A server that joined through a Consul snapshot has never seen the entry with the ID. If it
    proposed another while the only server that knows the first is down, that server would be refused on its return.
    """
    if s.applying_index < s.term_start or s.transfer is not None or s.restoring:
        return None
    return _log_id_proposal(s) if all(peer.lacks_log_id for peer in s.peers.values()) else None


def _log_id_proposal(s: State) -> bytes | None:
    if s.log_id or not s.new_log_id or s.proposed_in_term == s.term:
        return None
    s.proposed_in_term = s.term
    return PROPOSAL_PREFIX + s.new_log_id


def adopt_committed_id(s: State, entries: Iterable[LogEntry]) -> None:
    """Adopt the first ID that these committed entries propose."""
    for entry in entries:
        if entry.type == EntryType.NOOP and entry.data and entry.data.startswith(PROPOSAL_PREFIX):
            adopt_log_id(s, entry.data.removeprefix(PROPOSAL_PREFIX))


def adopt_log_id(s: State, log_id: bytes | None) -> None:
    """Adopt the ID of a log that matches ours, unless we already have one."""
    if log_id and not s.log_id:
        s.log_id = log_id
        s.log_identity_dirty = True


# -- refusing others --------------------------------------------------------------------------------------------
def entry_digest(entry: LogEntry) -> EntryDigest:
    """Return a digest that distinguishes two entries with the same index and term."""
    appended_at = entry.appended_at
    time_ns = 0 if appended_at.is_zero else appended_at.unix_seconds * NANOSECONDS_PER_SECOND + appended_at.nanoseconds
    return EntryDigest(checksum=zlib.crc32(entry.data or b"", entry.type), time_ns=time_ns)


def stored_digest(s: State, index: int) -> EntryDigest | None:
    """Return the digest of our entry at `index`, or None if there is none that can be compared.

    Entry 1 is never comparable: each founding server writes its own, with the servers in any order.
    """
    if index < 2 or not s.log.first <= index <= s.log.last:
        return None
    return entry_digest(s.log.entries(index, index, 0)[0])


def rejection_reason(s: State, request: RaftRequest, now: float) -> str | None:
    """Return the reason to reject a request without processing it, or None."""
    if s.log_id and request.log_id and request.log_id != s.log_id:
        return _refuse_foreign_log(s, request, now)
    if not isinstance(request, AppendEntriesRequest | InstallSnapshotRequest):
        return None
    if s.yielded or s.diverged_from == (request.id, request.term):
        return _refuse_foreign_log(s, request, now)
    if isinstance(request, AppendEntriesRequest) and request.prev_log_digest and _has_diverged(s, request):
        s.diverged_from = request.id, request.term
        return _refuse_foreign_log(s, request, now)
    if (request.addr or request.leader or b"").decode("utf-8", "replace") == s.leader_address:
        return None
    claim = (request.claim if isinstance(request, AppendEntriesRequest) else None) or Claim()
    # Only the latest configuration counts here. After a restart, the earlier ones still list the servers that left.
    if claim.leading_ms and servers_of(s.latest) and not is_voter(s.latest, _sender(request)):
        return _refuse_foreign_log(s, request, now)  # also while our own cluster is electing a leader
    if _has_live_leader(s, now) and not _is_known_voter(s, request):
        return ANOTHER_LEADER_ERROR
    is_own_quorum = _is_sole_voter(s) and s.log_state == LogState.COMPLETE and not s.recovering
    return ANOTHER_LEADER_ERROR if is_own_quorum and _is_fork(s, request, claim) else None


def _is_fork(s: State, request: RaftRequest, claim: Claim) -> bool:
    """Return whether the leader of another cluster continues our log, and does not count us as its voter."""
    return bool(s.log_id) and request.log_id == s.log_id and not claim.receiver_votes


def _has_diverged(s: State, request: AppendEntriesRequest) -> bool:
    """Return whether our entry at the sender's previous index and term differs from the sender's entry.

    This detects divergence in logs that have no ID yet, and between the two halves of a cluster that continued
    separately after a recovery. Consul before 1.10 drops entry timestamps, so a missing time is not compared.
    """
    leader_digest = request.prev_log_digest
    index = request.prev_log_entry
    own_digest = stored_digest(s, index) if s.log.term(index) == request.prev_log_term else None
    if leader_digest is None or own_digest is None:
        return False
    times_differ = bool(own_digest.time_ns and leader_digest.time_ns) and own_digest.time_ns != leader_digest.time_ns
    return times_differ or own_digest.checksum != leader_digest.checksum


def _has_live_leader(s: State, now: float) -> bool:
    if s.role is Role.LEADER:
        return True
    last_contact_at = s.trusted_contact
    return (
        bool(s.leader_address) and last_contact_at is not None and now - last_contact_at < s.config.heartbeat_timeout_s
    )


def _is_known_voter(s: State, request: AppendEntriesRequest | InstallSnapshotRequest) -> bool:
    """Return whether the sender could have been elected, as far as we know. Without a configuration, any server could.

    If a real leader is unknown here because we lag, we follow it as soon as the former leader is silent.
    """
    sender = _sender(request)
    address = (request.addr or request.leader or b"").decode("utf-8", "replace")
    known_voters = [server for _, configuration in s.configurations for server in voters(configuration)]
    if not known_voters:
        return True
    if sender:
        return any(server.id in (sender, address) for server in known_voters)  # protocol 2 uses addresses as IDs
    return any(server.address == address for server in known_voters)


def _sender(request: RaftRequest) -> str:
    return (request.id or b"").decode("utf-8", "replace")


def _refuse_foreign_log(s: State, request: RaftRequest, now: float) -> str:
    record_foreign_server(s, _sender(request), (request.addr or b"").decode("utf-8", "replace"), now)
    if isinstance(request, AppendEntriesRequest) and request.claim is not None:
        _resolve_cluster_conflict(s, request, request.claim, now)
    elif isinstance(request, RequestVoteRequest | RequestPreVoteRequest) and _is_sole_voter(s):
        # The other cluster has no leader that could send a claim, perhaps because it needs this server for a quorum.
        _resolve_cluster_conflict(s, request, Claim(voters=2, last_index=request.last_log_index), now)
    return FOREIGN_LOG_ERROR


def record_foreign_server(s: State, server_id: str, address: str, now: float) -> None:
    """Record that a server has the log of another cluster, and log an event unless that was already known."""
    if server_id not in foreign_servers(s, now):
        s.event("raft_foreign_log", peer_id=server_id, address=address)
    s.foreign.pop(server_id, None)
    s.foreign[server_id] = now
    if len(s.foreign) > FOREIGN_SERVERS_MAX:
        del s.foreign[next(iter(s.foreign))]


def foreign_servers(s: State, now: float) -> list[str]:
    """Return the IDs of the servers that were recently found to have the log of another cluster."""
    return [server_id for server_id, seen_at in s.foreign.items() if now - seen_at < FOREIGN_SERVER_TTL_S]


# -- yielding ---------------------------------------------------------------------------------------------------
def note_election(s: State, now: float) -> None:
    """Record the time of an election that this server won or voted in, if it completes a recovery."""
    if s.recovering:
        s.recovered_at = now


def claim_for(s: State, peer: Peer, now: float) -> Claim | None:
    """Return the claim for this leader's next heartbeat to a peer, or None if the peer does not refuse us."""
    if peer.refused_since is None:
        return None
    return Claim(
        voters=len(s.current_voters()),
        last_index=s.log.last,
        receiver_votes=is_voter(s.latest, peer.server.id),
        leading_ms=int((now - s.elected_at) * 1000) if peer.is_rival else 0,
    )


def _is_sole_voter(s: State) -> bool:
    return len(s.current_voters()) == 1 and is_voter(s.latest, s.me.id)


def _resolve_cluster_conflict(s: State, request: RaftRequest, claim: Claim, now: float) -> None:
    """Stop serving if two clusters share a gossip pool and the other cluster takes precedence over this server's.

    Client agents use any server in their pool, so keeping the logs apart is not enough: a stray founder would still
    acknowledge their writes. A cluster of several voters that has a leader yields only if its recovery was needless.
    """
    if s.is_stray:
        return
    if _is_fork(s, request, claim):
        # The size of a fork proves nothing: two servers that left outnumber the sole voter that remained.
        if _led_during_our_recovery(s, claim, now):
            _become_stray(s, request, now, is_permanent=True)
    elif (_is_sole_voter(s) or not s.leader_address) and _is_outranked(s, request, claim):
        _become_stray(s, request, now, is_permanent=_is_sole_voter(s))


def _led_during_our_recovery(s: State, claim: Claim, now: float) -> bool:
    """Return whether the sender has led since before our recovery, which proves that its quorum was not lost.

    This cannot hold in both directions, so one side always keeps serving. It compares durations, not wall clocks.
    """
    return s.recovered_at is not None and claim.leading_ms / 1000 > now - s.recovered_at


def _become_stray(s: State, request: RaftRequest, now: float, *, is_permanent: bool) -> None:
    s.event("raft_stray", address=(request.addr or b"").decode("utf-8", "replace"))
    s.outranked = True
    if is_permanent:
        s.yielded = s.log_identity_dirty = True
        become_follower(s, now)


def _is_outranked(s: State, request: RaftRequest, claim: Claim) -> bool:
    """Return whether the sender's cluster wins on two of three criteria: more voters, an older log, a longer log.

    No single criterion is safe. A lone production server may meet a new test cluster, and a server that bootstrapped by
    mistake may have a wrong clock or may have accepted many writes.
    """
    has_more_voters = claim.voters > len(s.current_voters())
    is_older = bool(request.log_id and s.log_id) and (request.log_id or b"") < s.log_id
    is_longer = claim.last_index > s.log.last
    return has_more_voters + is_older + is_longer >= 2
