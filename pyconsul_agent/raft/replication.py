"""Log replication on the leader: heartbeats, entries, the followers' replies, and the commit index.

Implements docs/internals/raft.md 4.5 and 4.6; the follower's side is in `follower`.

Each peer has two streams, so heartbeats never queue behind entries. Entries are sent one request at a time until the
first success, and are then pipelined until an error or rejection. Heartbeats are sent at least every 120 ms,
regardless of raft_multiplier. Autopilot considers a server healthy only if it heard from its leader within 200 ms, and
the read lease is renewed by heartbeat responses. hashicorp/raft achieves the same with a constant trickle of empty
appends, which pyconsul does not send.
"""

from __future__ import annotations

import math
from operator import attrgetter

from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.raft import identity, lease, messages
from pyconsul_agent.raft.quorum import is_voter, quorum_size, quorum_value, servers_of
from pyconsul_agent.raft.roles import become_follower
from pyconsul_agent.raft.state import HEARTBEATS_IN_FLIGHT_MAX, InflightRequest, LeaderHealth, Peer, State
from pyconsul_agent.raft.types import ANOTHER_LEADER_ERROR, FOREIGN_LOG_ERROR, SNAPSHOTS_BUSY_ERROR, Role
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.raft import (
    AppendEntriesResponse,
    EntryType,
    InstallSnapshotResponse,
    LogEntry,
    LogState,
    RaftRequest,
    RaftResponse,
)

HEARTBEAT_S = 0.12
"""The interval between rounds of heartbeats. It leaves 30 ms for a round trip before the read lease expires."""
HEARTBEAT_S_MIN = 0.03
LEASE_MARGIN_S = 0.025
"""The part of the read lease that is left for jitter when heartbeats are sent faster."""
READS_RECENT_S = 10.0
COMMIT_NOTICE_S = 0.002
"""How long a new commit index waits for an entry to travel with. The writer gets its response in that time."""
GROUP_S = 0.005
"""How long entries or proofs of leadership wait to share a request, if the network's round trip is longer than this."""
BACKOFF_BASE_S = 0.01
BACKOFF_FAILURES_MAX = 12


# -- leadership -------------------------------------------------------------------------------------------------
def become_leader(s: State, now: float) -> None:
    """Become the leader: set up the peers, then append the no-op entry that lets this term commit."""
    assert s.role is Role.CANDIDATE and not s.hard_state_dirty, s.role
    s.role = Role.LEADER
    s.from_transfer = False
    s.quick_tries = 0
    s.pre_vote = None
    s.leader_address, s.leader_id = s.me.address, s.me.id
    s.term_start = s.log.last + 1
    s.released = s.log.last
    s.elected_at = now
    identity.note_election(s, now)
    s.peers.clear()
    s.leader_health = LeaderHealth()
    s.outranked = False
    s.awaited_commit = s.current_at = s.lost_writes = None
    s.mark_log_complete()
    sync_peers(s, now)
    append(s, EntryType.NOOP, identity.first_proposal(s))


def append(
    s: State, kind: int, data: bytes | None, extensions: bytes | None = None, appended_at: GoTime | None = None
) -> LogEntry:
    """Append an entry in our term to the log. `flush` sends it to the peers, and the next Ready stores it."""
    assert s.role is Role.LEADER
    entry = LogEntry(
        index=s.log.last + 1,
        term=s.term,
        type=kind,
        data=data,
        extensions=extensions,
        appended_at=appended_at or GoTime(),
    )
    s.log.append(entry)
    return entry


def sync_peers(s: State, now: float, appended_index: int = 0) -> None:
    """Update `peers` to match the latest configuration, whose entry is at index `appended_index`.

    A removed server stays a peer briefly, so that it can receive its own removal.
    """
    members = {server.id: server for server in servers_of(s.latest) if server.id != s.me.id}
    for server_id, server in members.items():
        peer = s.peers.get(server_id)
        if peer is None:
            s.peers[server_id] = Peer(
                server=server, next=appended_index or s.log.last + 1, contact=now, heartbeat_at=now
            )
        else:
            if peer.server.address != server.address:
                peer.failures = 0
                peer.retry_at = now
            peer.server = server
            peer.leaving_index = 0
    for server_id, peer in list(s.peers.items()):
        if server_id not in members and not peer.leaving_index:
            peer.leaving_index = appended_index or s.log.last
            peer.leaving_until = now + s.config.heartbeat_timeout_s


def advance_commit(s: State) -> bool:
    """Commit up to the highest entry of our term that a quorum has stored. Return whether anything was committed."""
    voters = s.current_voters()
    if not voters:
        return False
    index = quorum_value([s.log.stable if server.id == s.me.id else s.peers[server.id].match for server in voters])
    if s.unproven and index >= max(s.unproven, s.term_start):
        s.unproven = 0
        s.settle = True
        s.commit_index = max(s.commit_index, index)
        return True
    if index <= s.commit_index or index < s.term_start:
        return False
    assert s.log.term(index) == s.term, (index, s.term)
    s.commit_index = index
    s.caught_up_index = s.caught_up_index or index
    return True


# -- sending ----------------------------------------------------------------------------------------------------
def release_entries(s: State, now: float) -> None:
    """Release new entries for sending, unless many earlier ones are in flight and can commit without them.

    This is group commit: a disk sync and a message cost far more than an entry. Held entries are released when the
    earlier ones commit, when they fill a request, or at `_release_at`.
    """
    if s.released == s.log.last:
        return
    is_busy = s.released - s.commit_index >= s.config.group_after and now < _release_at(s)
    can_commit = s.released >= max(s.term_start, s.latest_index) and not s.unproven and not s.restoring
    if not (is_busy and can_commit and s.log.last - s.released < s.config.append_entries_max):
        s.released = s.log.last
        s.released_at = now


def _release_at(s: State) -> float:
    """Return when held entries stop waiting for the earlier ones.

    If the quorum is near, they wait only for disks and processors, which smaller batches would slow down further.
    """
    near_count = 0
    voters = s.current_voters()
    for server in voters:
        if server.id == s.me.id or s.peers[server.id].distance_s <= GROUP_S:
            near_count += 1
    return math.inf if near_count >= quorum_size(len(voters)) else s.released_at + GROUP_S


def flush(s: State, now: float) -> None:
    """Send each peer the heartbeats and entries that are due."""
    _choose_batched_voters(s, now)
    for peer in list(s.peers.values()):
        if peer.leaving_index and (_knows_removal(peer) or now >= peer.leaving_until):
            _remove_peer(s, peer)
            continue
        if not peer.leaving_index:
            _flush_heartbeat(s, peer, now)
        if not peer.idle_until:
            _flush_entries(s, peer, now)


def _choose_batched_voters(s: State, now: float) -> None:
    """Choose which voters to send fewer, larger batches to under load, as the quorum does not need them.

    The most up-to-date voters form the quorum. If one of them slows down, another overtakes it after one pause.
    """
    config = s.config
    if s.log.last - s.commit_index >= config.group_after or len(s.pending_verifications) > 1:
        s.busy_at = now
    for peer in s.peers.values():
        peer.idle_until = 0.0
    if now >= s.busy_at + config.spare_pause_s or s.transfer is not None:
        return
    voters = s.current_voters()
    voter_peers = [s.peers[server.id] for server in voters if server.id != s.me.id]
    voter_peers.sort(key=attrgetter("match", "acknowledged"))
    for peer in voter_peers[: len(voters) - quorum_size(len(voters))]:
        idle_until = peer.served_at + config.spare_pause_s
        if peer.pipelining and now < idle_until and s.released - peer.next + 1 < config.append_entries_max:
            peer.idle_until = idle_until


def _knows_removal(peer: Peer) -> bool:
    """Return whether a removed server has received its removal entry and was sent the commit for it.

    Such a server will not campaign.
    """
    return peer.match >= peer.leaving_index and peer.commit_sent >= peer.leaving_index


def _flush_heartbeat(s: State, peer: Peer, now: float) -> None:
    is_due = now >= peer.heartbeat_at and len(peer.heartbeats) < HEARTBEATS_IN_FLIGHT_MAX
    needs_verification = bool(s.pending_verifications) and now >= _verification_at(s, peer)
    if not (is_due or needs_verification):
        return
    sequence = s.request(peer.server, messages.heartbeat(s, identity.claim_for(s, peer, now)), heartbeat=True)
    peer.heartbeats[sequence] = now
    if needs_verification:
        peer.served_at = now
    peer.heartbeat_at = _next_heartbeat_round(s, now)


def _verification_at(s: State, peer: Peer) -> float:
    """Return when to send an extra heartbeat for the newest `verify` call, which only a later request can confirm."""
    _, verify_sequence = s.pending_verifications[-1]
    if peer.acknowledged > verify_sequence or peer.heartbeat_failures or peer.idle_until:
        return math.inf
    if not peer.heartbeats:
        return -math.inf
    newest_sequence = max(peer.heartbeats)
    is_full = len(peer.heartbeats) >= HEARTBEATS_IN_FLIGHT_MAX
    if newest_sequence > verify_sequence or is_full or peer.distance_s <= GROUP_S:
        return math.inf
    # Spread the heartbeats over the round trip. Sent in a burst, they would leave no room for the rest of it.
    return peer.heartbeats[newest_sequence] + max(GROUP_S, peer.distance_s / HEARTBEATS_IN_FLIGHT_MAX)


def heartbeat_interval_s(s: State) -> float:
    """Return the time between two rounds of heartbeats."""
    return min(HEARTBEAT_S, s.config.heartbeat_timeout_s / 10)


def _next_heartbeat_round(s: State, now: float) -> float:
    """Return the time of the next round of heartbeats. All peers share it, so that the leader wakes up only once."""
    if now >= s.heartbeat_round_at:
        s.heartbeat_round_at = now + min(heartbeat_interval_s(s), _interval_for_reads_s(s, now))
    return s.heartbeat_round_at


def _interval_for_reads_s(s: State, now: float) -> float:
    """Return an interval at which, while reads arrive, a quorum's responses renew the lease before it ends."""
    if now >= s.read_at + READS_RECENT_S:
        return HEARTBEAT_S
    voters = s.current_voters()
    round_trips_s = sorted(0.0 if server.id == s.me.id else s.peers[server.id].round_trip_s for server in voters)
    spare_s = s.config.read_lease_s - round_trips_s[quorum_size(len(voters)) - 1]
    if spare_s <= HEARTBEAT_S_MIN:  # no rate would keep the lease valid
        return HEARTBEAT_S
    return max(spare_s - LEASE_MARGIN_S, HEARTBEAT_S_MIN)


def _flush_entries(s: State, peer: Peer, now: float) -> None:
    while peer.snapshot_sequence == 0 and not peer.is_rival:
        if not peer.pipelining and (peer.appends or now < peer.retry_at):
            return
        is_full = (
            len(peer.appends) >= s.config.inflight_requests_max or peer.appends_bytes >= s.config.inflight_bytes_max
        )
        if is_full:
            return
        if peer.next > s.released and not _commit_is_due(s, peer, now):
            return
        if not _send_entries(s, peer, now):
            return


def _commit_is_due(s: State, peer: Peer, now: float) -> bool:
    if max(peer.commit_known, peer.commit_sent) >= min(s.committed, s.log.last):
        peer.commit_at = None
        return False
    if peer.commit_at is None:
        peer.commit_at = max(now + COMMIT_NOTICE_S, peer.notified_at + s.config.commit_timeout_s)
    return now >= peer.commit_at


def _send_entries(s: State, peer: Peer, now: float) -> bool:
    log = s.log
    config = s.config
    previous = peer.next - 1
    previous_term = log.term(previous)
    if previous_term is None or (peer.next <= log.last and peer.next < log.first):
        _send_snapshot(s, peer, now)
        return False
    entries: list[LogEntry] = []
    if peer.next <= s.released:
        high = min(s.released, previous + config.append_entries_max)
        entries = log.entries(peer.next, high, config.append_bytes_max)
        assert entries, f"stored entry {peer.next} is missing"
    else:
        peer.notified_at = now
    digest = None if peer.pipelining else identity.stored_digest(s, previous)
    sequence = s.request(peer.server, messages.append(s, previous, previous_term, entries, digest))
    inflight = InflightRequest(previous, previous + len(entries), s.committed, now, log.bytes_of(entries))
    peer.appends[sequence] = inflight
    peer.appends_bytes += inflight.size
    peer.served_at = now
    peer.commit_sent = max(peer.commit_sent, min(inflight.commit, inflight.last))
    peer.commit_at = None
    if peer.pipelining:
        peer.next = inflight.last + 1
    return peer.pipelining


def _send_snapshot(s: State, peer: Peer, now: float) -> None:
    meta = s.snapshot
    assert meta is not None, f"no entry before {peer.next} and no snapshot (first is {s.log.first})"
    peer.pipelining = False
    sequence = s.request(peer.server, messages.install_snapshot(s, meta), snapshot_id=meta.id)
    peer.appends.clear()
    peer.appends_bytes = 0
    peer.appends[sequence] = InflightRequest(meta.index, meta.index, 0, now)
    peer.snapshot_sequence = sequence


def _remove_peer(s: State, peer: Peer) -> None:
    s.event("raft_peer_removed", peer_id=peer.server.id, address=peer.server.address, last_index=peer.leaving_index)
    s.peers.pop(peer.server.id, None)


# -- responses --------------------------------------------------------------------------------------------------
def handle_reply(s: State, sequence: int, reply: RaftResponse | str | None, now: float) -> bool:
    """Handle the response to a request sent in the current term. Return False if `sequence` is unknown."""
    for peer in s.peers.values():
        if sequence in peer.heartbeats:
            _on_heartbeat_response(s, peer, sequence, _drop_if_refused(s, peer, reply, now), now)
            return True
        if sequence in peer.appends:
            _on_append_reply(s, peer, sequence, _drop_if_refused(s, peer, reply, now), now)
            return True
    return False


def _drop_if_refused(s: State, peer: Peer, reply: RaftResponse | str | None, now: float) -> RaftResponse | str | None:
    """Treat the response of a server that rejects us as lost, so that it does not count as contact with the quorum."""
    if reply is None:
        return None
    if not isinstance(reply, str):
        peer.refused_since = None
        peer.is_rival = False
        return reply
    if reply not in (FOREIGN_LOG_ERROR, ANOTHER_LEADER_ERROR):
        return reply
    if peer.refused_since is None:
        peer.refused_since = now
    # One cluster can briefly have two leaders. The deposed one steps down within its lease timeout, and its followers
    # forget it a heartbeat timeout later. If we still have a quorum after that, there are two clusters.
    overlap_s = s.config.leader_lease_timeout_s + s.config.heartbeat_timeout_s
    peer.is_rival = quorum_contact(s, now) > peer.refused_since + overlap_s
    if reply == FOREIGN_LOG_ERROR or peer.is_rival:
        peer.match = 0
        identity.record_foreign_server(s, peer.server.id, peer.server.address, now)
    return None


def _on_heartbeat_response(s: State, peer: Peer, sequence: int, reply: RaftResponse | str | None, now: float) -> None:
    sent_at = peer.heartbeats.pop(sequence)
    if reply is None:
        peer.heartbeat_failures += 1
        _record_round_trip(peer, math.inf)
        peer.heartbeat_at = max(peer.heartbeat_at, now + backoff(s, peer.heartbeat_failures))
        return
    if isinstance(reply, AppendEntriesResponse) and reply.term > s.term:
        _on_higher_term(s, reply.term, now)
        return
    record_contact(peer, now)
    if isinstance(reply, AppendEntriesResponse) and reply.success:
        lease.record_ack(peer, sequence, sent_at)
        _record_round_trip(peer, now - sent_at)
        peer.log_state = reply.log_state
        peer.cannot_connect = reply.cannot_connect
        peer.last_log = reply.last_log
        s.leader_health.has_complaints |= reply.cannot_connect
        if reply.log_state != LogState.COMPLETE and not peer.appends:
            peer.commit_known = peer.commit_sent = 0  # resend the commit index to find out which entries it lacks


def _record_round_trip(peer: Peer, round_trip_s: float) -> None:
    peer.round_trip_s = round_trip_s
    peer.recent_round_trips_s.append(round_trip_s)
    peer.distance_s = min(peer.recent_round_trips_s)


def _on_append_reply(s: State, peer: Peer, sequence: int, reply: RaftResponse | str | None, now: float) -> None:
    inflight = peer.appends.pop(sequence)
    peer.appends_bytes -= inflight.size
    was_snapshot = sequence == peer.snapshot_sequence
    if was_snapshot:
        peer.snapshot_sequence = 0
    if reply is None or isinstance(reply, str):
        if reply is not None:
            peer.contact = now
            if was_snapshot:
                peer.snapshot_refusals = 0 if reply == SNAPSHOTS_BUSY_ERROR else peer.snapshot_refusals + 1
                peer.snapshot_refused_at = now
        _on_append_failed(s, peer, inflight, now)
        return
    if isinstance(reply, AppendEntriesResponse | InstallSnapshotResponse) and reply.term > s.term:
        _on_higher_term(s, reply.term, now)
        return
    peer.contact = now
    _on_heartbeats_resumed(peer, now)
    if isinstance(reply, InstallSnapshotResponse) and was_snapshot and reply.success:
        _on_append_accepted(s, peer, sequence, inflight, now)
    elif isinstance(reply, AppendEntriesResponse) and not was_snapshot and reply.success:
        _on_append_accepted(s, peer, sequence, inflight, now)
        peer.commit_known = max(peer.commit_known, min(inflight.commit, inflight.last))
        if not peer.pipelining:
            peer.pipelining = True
            _on_logs_match(s, peer, reply)
            s.event("raft_pipelining", peer_id=peer.server.id, address=peer.server.address)
    elif isinstance(reply, AppendEntriesResponse) and not was_snapshot:
        _on_append_rejected(s, peer, inflight, reply, now)
    else:
        _on_append_failed(s, peer, inflight, now)


def _on_logs_match(s: State, peer: Peer, reply: AppendEntriesResponse) -> None:
    peer.lacks_log_id = not reply.log_id
    s.foreign.pop(peer.server.id, None)
    if is_voter(s.latest, peer.server.id):
        identity.adopt_log_id(s, reply.log_id)


def _on_higher_term(s: State, term: int, now: float) -> None:
    """Step down for a peer's higher term, typically from failed campaigns while it was partitioned or removed.

    If our lease still holds, campaign immediately: the followers will re-elect us, and cannot elect another server yet.
    """
    has_no_rival = lease.has_no_rival(s, now)
    become_follower(s, now, term)
    if has_no_rival:
        _campaign_at_once(s, now)


def _campaign_at_once(s: State, now: float) -> None:
    """Skip the election timeout that began when we stepped down."""
    s.trusted_contact = None
    s.timer_at = now


def _on_append_accepted(s: State, peer: Peer, sequence: int, inflight: InflightRequest, now: float) -> None:
    peer.failures = peer.snapshot_refusals = 0
    peer.retry_at = now
    peer.match = max(peer.match, inflight.last)
    peer.next = max(peer.next, inflight.last + 1)
    lease.record_ack(peer, sequence, inflight.at)


def _on_append_rejected(
    s: State, peer: Peer, inflight: InflightRequest, reply: AppendEntriesResponse, now: float
) -> None:
    _leave_pipeline(s, peer)
    peer.match = min(peer.match, reply.last_log)  # it may have lost entries that it had acknowledged
    peer.next = max(min(inflight.previous, reply.last_log + 1), 1)
    if reply.no_retry_backoff and inflight.previous > 0:
        return
    peer.failures += 1
    peer.retry_at = now + backoff(s, peer.failures)


def _on_append_failed(s: State, peer: Peer, inflight: InflightRequest, now: float) -> None:
    if peer.leaving_index:
        _remove_peer(s, peer)
        return
    earliest_index = min([inflight.previous, *(other_request.previous for other_request in peer.appends.values())])
    _leave_pipeline(s, peer)
    peer.next = max(min(peer.next, earliest_index + 1), 1)
    peer.failures += 1
    peer.retry_at = now + backoff(s, peer.failures)


def _leave_pipeline(s: State, peer: Peer) -> None:
    if peer.pipelining:
        s.event("raft_pipeline_aborted", peer_id=peer.server.id, address=peer.server.address)
    peer.pipelining = False
    peer.appends.clear()
    peer.appends_bytes = 0
    peer.snapshot_sequence = 0
    peer.commit_sent = peer.commit_known


def is_following(s: State, server_id: str, now: float) -> bool:
    """Return whether this server's recent responses show that it follows us."""
    peer = s.peers.get(server_id)
    return peer is not None and not peer.heartbeat_failures and now - peer.leased_at < s.config.heartbeat_timeout_s


def is_replica(s: State, server_id: str, now: float) -> bool:
    """Return whether this server follows us, has accepted our log, and has lost no entry that it acknowledged."""
    if not is_following(s, server_id, now):
        return False
    peer = s.peers[server_id]
    return peer.match > 0 and peer.log_state == LogState.COMPLETE


def record_contact(peer: Peer, now: float) -> None:
    """Record a response from the peer, and end its backoff."""
    peer.contact = now
    on_peer_reachable(peer, now)


def on_peer_reachable(peer: Peer, now: float) -> None:
    """End the peer's backoff. This does not count as a response, so it does not contribute to a quorum."""
    peer.failures = 0
    peer.retry_at = min(peer.retry_at, now)
    _on_heartbeats_resumed(peer, now)


def on_peer_request(s: State, request: RaftRequest, now: float) -> None:
    """End the backoff of a peer that sent us a request. Raft 1.3 sends no ID, so the address is matched too."""
    address = request.addr or getattr(request, "candidate", None) or getattr(request, "leader", None) or b""
    for peer in s.peers.values():
        is_sender = peer.server.address.encode() == address or peer.server.id.encode() == request.id
        if is_sender and (peer.failures or peer.heartbeat_failures):
            on_peer_reachable(peer, now)


def _on_heartbeats_resumed(peer: Peer, now: float) -> None:
    if peer.heartbeat_failures:
        peer.heartbeat_failures = 0
        peer.commit_known = peer.commit_sent = 0  # it may have restarted, and heartbeats carry no commit index
        peer.heartbeat_at = min(peer.heartbeat_at, now)


def backoff(s: State, failures: int) -> float:
    """Return the retry delay, which doubles from 10 ms up to half a heartbeat timeout.

    The cap ensures that a returning peer hears from us before it starts an election.
    """
    exponent = max(min(failures, BACKOFF_FAILURES_MAX) - 2, 0)
    return backoff_s(exponent, BACKOFF_BASE_S, s.config.heartbeat_timeout_s / 2)


def deadline(s: State) -> float:
    """Return the next time at which `flush` has work to do."""
    due_at = _release_at(s) if s.released < s.log.last else math.inf
    for peer in s.peers.values():
        if peer.leaving_index:
            due_at = min(due_at, peer.leaving_until)
        elif len(peer.heartbeats) < HEARTBEATS_IN_FLIGHT_MAX:
            due_at = min(due_at, peer.heartbeat_at)
            if s.pending_verifications and peer.heartbeats:
                due_at = min(due_at, _verification_at(s, peer))
        if peer.snapshot_sequence or peer.is_rival:
            continue
        if peer.idle_until:
            due_at = min(due_at, peer.idle_until)
        elif not peer.pipelining and not peer.appends and peer.retry_at > 0 and peer.next <= s.released:
            due_at = min(due_at, peer.retry_at)
        elif peer.commit_at is not None:
            due_at = min(due_at, peer.commit_at if peer.pipelining else max(peer.commit_at, peer.retry_at))
    return due_at


def is_idle(s: State) -> bool:
    """Return whether this leader has nothing to do before its next round of heartbeats."""
    if s.before or s.answers or s.events or s.pending_verifications or s.changes or s.transfer is not None:
        return False
    if s.leader_health.has_complaints:
        return False
    last = s.log.last
    for peer in s.peers.values():
        is_current = peer.pipelining and peer.commit_known == last and not peer.leaving_index
        if not is_current or peer.heartbeat_failures or len(peer.heartbeats) > 1:
            return False
    return True


def quorum_contact(s: State, now: float) -> float:
    """Return the time of the last contact with a quorum of voters, using `now` for this server."""
    voters = s.current_voters()
    if not voters:
        return now
    return quorum_value([now if server.id == s.me.id else s.peers[server.id].contact for server in voters])


def check_quorum(s: State, now: float) -> None:
    """Step down if no quorum has responded within the leader lease timeout, and ask to be elected again.

    The missing voter may only be stalled. When it resumes, it reads our queued heartbeats, and then votes for no other
    server for a whole heartbeat timeout. If we waited for our own timer too, a stall of 3 s would leave the cluster
    without a leader for up to 10 s. Our pre-vote follows those heartbeats instead, and is granted at once. Servers that
    have another leader by then refuse it.
    """
    # Use the same arithmetic as `Raft.deadline`. With different rounding, a tick at the deadline could do nothing.
    if now >= quorum_contact(s, now) + s.config.leader_lease_timeout_s:
        s.event("raft_lease_lost")
        become_follower(s, now)
        if s.config.pre_vote:
            _campaign_at_once(s, now)
