"""Leader election: timers, pre-votes, candidacy and votes. Implements docs/internals/raft.md 4.2 to 4.4.

This differs from hashicorp/raft in several ways. A known leader blocks votes for only one heartbeat timeout, not until
the randomized timer fires. A follower's timer starts at the last contact. A leader is forgotten early on evidence that
it is down. A newly bootstrapped server campaigns immediately. The first elections without a winner are retried quickly.
A candidate waits for its own disk before it campaigns again. The first leader after a recovery needs the vote of every
survivor.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pyconsul_agent.error_codes import ErrorCode, find_code
from pyconsul_agent.lock_deadlines import RAFT_JITTER_FRACTION
from pyconsul_agent.raft import identity, messages, replication
from pyconsul_agent.raft.quorum import find_server, is_voter, quorum_size, servers_of, voters
from pyconsul_agent.raft.roles import become_follower, clear_leader, set_term
from pyconsul_agent.raft.state import PreVote, State
from pyconsul_agent.raft.types import LEAVING_ERROR, Role, VoteRejection
from pyconsul_agent.structs.raft import (
    LogState,
    RaftResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    Server,
    Suffrage,
    TimeoutNowRequest,
    TimeoutNowResponse,
)

LAST_MESSAGE_SKEW_S = 0.005
"""The delay that allows for a leader's last message reaching its followers at slightly different times."""
CAMPAIGN_STAGGER_S = 0.05
"""The interval between the campaigns of followers that detected the same leader failure."""
TIMER_JITTER_FRACTION = RAFT_JITTER_FRACTION
"""The random spread of the followers' timers, as a fraction of the heartbeat timeout.

A follower that still has a leader refuses to vote, so an election waits for the slowest member of a quorum. Pre-votes
break ties.
"""
LEAVING_SERVER_DELAY_S = 0.5
QUICK_RETRY_DELAY_S = 0.2
BOOTSTRAP_DELAY_S = 0.3
QUICK_TRIES = 10
TRIES_AT_RETURN = 3
STALLS_MAX = 16
STALL_TIMEOUT_S = 25.0
"""How long a follower keeps its leader while its responses wait for its disk. The leader sends no more heartbeats then,
until its connection times out after 10 s."""


def tick(s: State, now: float) -> None:
    """Handle the election timer of a follower or candidate."""
    if s.forget_at is not None and now >= s.forget_at:
        s.trusted_contact = None
        clear_leader(s)
    if s.role is Role.LEADER or now < s.timer_at:
        return
    if s.role is Role.CANDIDATE and s.leader_address:
        become_follower(s, now)  # we campaigned for a transfer, but another server won this term
        return
    if _is_campaigning(s):
        if s.hard_state_dirty or s.hard_state_storing:
            # Our vote is not durable yet, so no request has been sent. A new term would only add another write, and
            # with a disk that is slower than this timer no election would ever finish.
            s.timer_at = _quick_retry_deadline(s, now)
            return
        s.event("raft_election_again")
        _campaign(s, now)
        return
    last_contact_at = s.trusted_contact
    timeout = s.config.heartbeat_timeout_s
    if last_contact_at is not None and now - last_contact_at < timeout:
        s.timer_at = max(last_contact_at + timeout * (1.0 + TIMER_JITTER_FRACTION * s.rng.random()), now)
        return
    if (
        last_contact_at is not None
        and (s.hard_state_dirty or s.hard_state_storing)
        and now - last_contact_at < STALL_TIMEOUT_S
    ):
        # We cannot campaign yet, and our agent can still forward to the leader.
        s.timer_at = _quick_retry_deadline(s, now)
        return
    last_leader = s.leader_address
    clear_leader(s)
    s.timer_at = now + s.random_timeout(timeout)
    if not servers_of(s.latest):
        if not s.logged_no_peers:
            s.logged_no_peers = True
            s.event("raft_no_peers")
        return
    if s.leaving and not s.deferred:
        # Only postpone the campaign: ours may be the only log that can win, or all servers may be leaving.
        s.deferred = True
        s.timer_at = now + (LEAVING_SERVER_DELAY_S if s.quick_tries else timeout)
        return
    # Other followers may campaign too and split the vote. Retry quickly: an election timeout is up to 10 s by default.
    s.quick_tries = QUICK_TRIES
    _campaign(s, now, last_leader=last_leader)


def _is_campaigning(s: State) -> bool:
    return s.role is Role.CANDIDATE or s.pre_vote is not None


def _quick_retry_deadline(s: State, now: float) -> float:
    return now + s.random_timeout(min(QUICK_RETRY_DELAY_S, s.config.election_timeout_s))


def expire_leader(s: State, due_at: float) -> None:
    """Discard the last leader contact, and set the election timer to `due_at`."""
    s.trusted_contact = s.forget_at = None
    s.lease_bound_until = float("-inf")
    s.timer_at = due_at


def can_campaign(s: State) -> bool:
    """Return whether we may campaign: as a voter that is not replacing its log and has not yielded to
    another cluster.
    """
    if s.yielded or s.installing or s.reverting or s.stopped:
        return False
    return is_voter(s.latest, s.me.id) or _is_removal_uncommitted(s)


def _is_removal_uncommitted(s: State) -> bool:
    """Return whether we vote in the committed configuration, and our removal or demotion is not yet committed.

    Our log may be longer than those of the remaining voters, so we may be the only server that can win (Ongaro's
    thesis, 4.2.2). hashicorp/raft does not campaign in this case, and with two voters waits forever. Our own vote does
    not count toward the quorum. After a restart the commit index is unknown, so we rely on having seen a candidate that
    lacks the removal.
    """
    if len(s.configurations) < 2 or s.latest_index <= s.commit_index:
        return False
    index, configuration = s.configurations[-2]
    is_last_committed = 0 < index <= s.commit_index or s.missed_configuration_index == s.latest_index
    return is_last_committed and is_voter(configuration, s.me.id)


def _record_missing_configuration(s: State, request: RequestVoteRequest | RequestPreVoteRequest) -> None:
    if request.last_log_index < s.latest_index:
        s.missed_configuration_index = s.latest_index


def _campaign(s: State, now: float, *, last_leader: str = "", from_transfer: bool = False) -> None:
    """Start one election attempt, and set the timer for the next."""
    if not can_campaign(s):
        if _is_campaigning(s):
            become_follower(s, now)
        s.timer_at = now + s.random_timeout(s.config.heartbeat_timeout_s)
        return
    clear_leader(s)
    s.from_transfer = from_transfer
    if not is_voter(s.latest, s.me.id):
        s.timer_at = now + 2 * s.random_timeout(s.config.election_timeout_s)  # the remaining voters go first
    elif s.quick_tries > 0:
        # There is no leader, and some servers may still be starting or the vote was split. Retry quickly for a while.
        s.quick_tries -= 1
        s.timer_at = _quick_retry_deadline(s, now)
    else:
        s.timer_at = now + s.random_timeout(s.config.election_timeout_s)
    s.event("raft_taking_over" if from_transfer else "raft_election_start", last_leader=last_leader)
    if s.config.pre_vote and not from_transfer and not _is_quorum(s, {s.me.id}, {}):
        _request_pre_votes(s)
    else:
        _become_candidate(s)


def _voters(s: State) -> Sequence[Server]:
    return servers_of(s.latest) if s.recovering else s.current_voters()


def _is_quorum(s: State, server_ids: set[str], incomplete_log_states: Mapping[str, int]) -> bool:
    """Return whether these servers can elect us.

    After a recovery an acknowledged entry may be on one survivor alone, so a majority proves nothing: only a log that
    every survivor accepts holds all such entries.

    `incomplete_log_states` has the other voters that may have lost their logs. Suppose that A and B commit an entry
    while C is down, and that B then loses its disk and A stops. The votes of B and C are a majority, but neither has
    the entry. So the voters with complete logs must intersect every quorum without the help of the weak ones. That also
    covers a vote that B cast in this term and has forgotten.

    Servers that merely started empty are usually new. If every voter agrees, no better log exists, and waiting for one
    would stop the cluster forever. A lone voter proves nothing that way: it may be replaying an old configuration.
    """
    electors = _voters(s)
    quorum = len(electors) if s.recovering else quorum_size(len(electors))
    logs = {**incomplete_log_states, s.me.id: s.log_state}
    states = [logs.get(server.id, LogState.COMPLETE) for server in electors if server.id in server_ids]
    if len(states) < quorum:
        return False
    if states.count(LogState.COMPLETE) > len(electors) - quorum:
        return True
    return len(states) == len(electors) > 1 and LogState.LOST not in states


def _request_pre_votes(s: State) -> None:
    message = RequestPreVoteRequest(
        **messages.header(s), term=s.term + 1, last_log_index=s.log.last, last_log_term=s.log.last_term
    )
    requests = {}
    for server in _voters(s):
        if server.id != s.me.id:
            sequence = s.request(server, message)
            requests[sequence] = server.id
    s.pre_vote = PreVote({s.me.id}, requests)


def handle_pre_vote_reply(
    s: State, pre_vote: PreVote, sequence: int, reply: RaftResponse | str | None, now: float
) -> None:
    """Count a response in this pre-vote round. Any response from a voter without pre-vote support counts as a grant."""
    voter = pre_vote.requests.pop(sequence)
    proposed_term = s.term + 1
    if isinstance(reply, RequestPreVoteResponse):
        if reply.weak_vote:
            pre_vote.weak_votes[voter] = reply.weak_vote
            s.refusals[voter] = VoteRejection(proposed_term, reply.term, is_weak=True)
        elif not reply.granted:
            s.refusals[voter] = VoteRejection(proposed_term, reply.term)
            if reply.term > proposed_term:
                _adopt_term(s, reply.term, now)
            return
    elif not _lacks_pre_vote(reply):
        return
    pre_vote.granted.add(voter)
    if _is_quorum(s, pre_vote.granted, pre_vote.weak_votes) and can_campaign(s):
        s.timer_at = max(s.timer_at, _quick_retry_deadline(s, now))
        _become_candidate(s)


def _lacks_pre_vote(reply: RaftResponse | str | None) -> bool:
    """Return whether the reply to a pre-vote request shows that the voter does not support pre-votes."""
    if isinstance(reply, str):
        return find_code(reply, ErrorCode.UNKNOWN_RAFT_COMMAND) is not None
    return isinstance(reply, RequestVoteResponse)


def _adopt_term(s: State, term: int, now: float) -> None:
    """Adopt a higher term. That term may have no leader either, so campaign again soon if pre-vote is enabled."""
    was_campaigning = s.config.pre_vote and _is_campaigning(s)
    become_follower(s, now, term)
    if was_campaigning:
        s.timer_at = _quick_retry_deadline(s, now)


def _become_candidate(s: State) -> None:
    """Start a new term and request votes."""
    clear_leader(s)
    s.role = Role.CANDIDATE
    set_term(s, s.term + 1)
    s.vote_term = s.term
    s.voted_for = s.address_bytes
    s.voted_id = s.me.id
    s.votes.clear()
    s.weak_votes.clear()
    s.vote_requests.clear()
    s.event("raft_candidate", address=s.me.address, term=s.term)
    message = RequestVoteRequest(
        **messages.header(s),
        term=s.term,
        candidate=s.address_bytes,
        last_log_index=s.log.last,
        last_log_term=s.log.last_term,
        leadership_transfer=s.from_transfer,
    )
    for server in _voters(s):
        if server.id != s.me.id:
            sequence = s.request(server, message)
            s.vote_requests[sequence] = server.id


def count_own_vote(s: State, now: float) -> None:
    """Count our vote for ourselves, once it is durable."""
    if s.role is Role.CANDIDATE and not s.hard_state_dirty and s.vote_term == s.term and s.voted_for == s.address_bytes:
        s.votes.add(s.me.id)
        _tally_votes(s, now)


def handle_vote_reply(s: State, sequence: int, reply: RequestVoteResponse, now: float) -> None:
    """Count a RequestVote response. A response from an earlier election can only raise our term."""
    voter = s.vote_requests.pop(sequence, None)
    if voter is not None and not reply.granted:
        s.refusals[voter] = VoteRejection(s.term, reply.term, is_weak=bool(reply.weak_vote))
    if reply.term > s.term:
        _adopt_term(s, reply.term, now)
        return
    if voter is None or s.role is not Role.CANDIDATE or not (reply.granted or reply.weak_vote) or reply.term != s.term:
        return
    if reply.weak_vote:
        s.weak_votes[voter] = reply.weak_vote
    else:
        s.refusals.pop(voter, None)
    s.votes.add(voter)
    _tally_votes(s, now)


def _tally_votes(s: State, now: float) -> None:
    """Become the leader if our own vote is durable and a quorum has voted for us."""
    if s.me.id not in s.votes or not _is_quorum(s, s.votes, s.weak_votes):
        return
    tally = sum(server.id in s.votes for server in s.current_voters())
    s.votes.clear()
    s.vote_requests.clear()
    s.event("raft_election_won", tally=tally)
    incomplete_logs = len(s.weak_votes)
    if s.log_state != LogState.COMPLETE:
        incomplete_logs += 1
    if incomplete_logs >= quorum_size(len(_voters(s))):
        s.event("raft_elected_by_empty_logs", last_index=s.log.last)
    s.event("raft_leader", address=s.me.address)
    replication.become_leader(s, now)


def handle_vote_request(s: State, token: int, request: RequestVoteRequest, now: float) -> None:
    """Handle a RequestVote, following the steps of section 4.4."""
    candidate = request.addr or request.candidate or b""
    candidate_id = (request.id or b"").decode("utf-8", "replace")
    _record_missing_configuration(s, request)
    is_granted, is_durable = _decide_vote(s, request, candidate, candidate_id, now)
    log_state: int = LogState.COMPLETE
    if is_granted:
        s.trusted_contact = s.last_contact = now
        s.pre_vote = None
        log_state = _log_state_for_vote(s, request)
        if log_state == LogState.COMPLETE:
            s.mark_log_complete()
    response = RequestVoteResponse(
        **messages.header(s), term=s.term, granted=is_granted and not log_state, weak_vote=log_state
    )
    s.reply(token, response, wait=not is_durable)


def _log_state_for_vote(s: State, request: RequestVoteRequest | RequestPreVoteRequest) -> int:
    """Return the LogState to report with our vote. In a cluster's first election, an empty log counts as complete."""
    is_founding = s.log_state == LogState.NEW and request.last_log_index <= 1
    return LogState.COMPLETE if is_founding else s.log_state


def _decide_vote(
    s: State, request: RequestVoteRequest, candidate: bytes, candidate_id: str, now: float
) -> tuple[bool, bool]:
    """Decide on a vote. Return whether it is granted, and whether the response can be sent without a disk write."""
    address = candidate.decode("utf-8", "replace")
    candidate_server = _find_candidate(s, candidate_id) if candidate_id else None
    if not candidate or (candidate_id and servers_of(s.latest) and candidate_server is None):
        # A vote for an empty address is stored like no vote at all, so we could vote twice in this term.
        return _deny_vote(s, address, "the candidate is not in the configuration")
    if not request.leadership_transfer and (has_recent_leader(s, address, now) or is_bound_by_lease(s, address, now)):
        if not s.leader_address:
            return _deny_vote(s, address, "the last leader's lease may still be valid")
        s.event("raft_vote_refused", candidate=address, leader=s.leader_address)
        return False, True
    if request.term < s.term:
        return False, True
    if request.term > s.term:
        _adopt_term(s, request.term, now)
    if request.leadership_transfer:
        s.handover_term = s.term
    if candidate_server is not None and candidate_server.suffrage != Suffrage.VOTER:
        return _deny_vote(s, address, "the candidate is not a voter")
    if s.vote_term == s.term and s.voted_for:
        if s.voted_for == candidate and s.voted_id == candidate_id:
            s.event("raft_duplicate_vote", term=s.term)
            return _log_is_up_to_date(s, request.last_log_term, request.last_log_index), True
        return False, True
    if not _log_is_up_to_date(s, request.last_log_term, request.last_log_index):
        return _deny_vote(s, address, "the candidate's log is behind this server's log")
    s.vote_term, s.voted_for, s.voted_id = s.term, candidate, candidate_id
    s.hard_state_dirty = True
    identity.note_election(s, now)
    return True, False


def _find_candidate(s: State, candidate_id: str) -> Server | None:
    """Find a candidate in the newest configuration that lists it, searching back to the last committed one.

    A former leader may have replicated the candidate's removal only to us. If another voter is down, this candidate may
    be the only one that can win, and it needs our vote.
    """
    for _, configuration in reversed(s.configurations):
        server = find_server(configuration, candidate_id)
        if server is not None:
            return server
    return None


def _deny_vote(s: State, address: str, reason: str) -> tuple[bool, bool]:
    s.event("raft_vote_denied", candidate=address, reason=reason)
    return False, True


def has_recent_leader(s: State, candidate: str, now: float) -> bool:
    """Return whether we heard from a leader other than `candidate` within the last heartbeat timeout."""
    if not s.leader_address or s.leader_address == candidate:
        return False
    if s.role is Role.LEADER:
        return True
    return s.trusted_contact is not None and now - s.trusted_contact < s.config.heartbeat_timeout_s


def is_bound_by_lease(s: State, candidate: str, now: float) -> bool:
    """Return whether another leader's read lease may still depend on us, even from before a restart."""
    return now < s.lease_bound_until and s.leader_address != candidate


def _log_is_up_to_date(s: State, term: int, index: int) -> bool:
    return (term, index) >= (s.log.last_term, s.log.last)


def handle_pre_vote_request(s: State, token: int, request: RequestPreVoteRequest, now: float) -> None:
    """Respond whether we would vote for the candidate, without changing our term or vote."""
    address = (request.addr or b"").decode("utf-8", "replace")
    candidate_id = (request.id or b"").decode("utf-8", "replace")
    candidate_server = _find_candidate(s, candidate_id)
    _record_missing_configuration(s, request)
    is_configured = bool(servers_of(s.latest))
    is_granted = (
        (candidate_server is not None or not is_configured)
        and not has_recent_leader(s, address, now)
        and not is_bound_by_lease(s, address, now)
        and request.term >= s.term
        and (candidate_server is None or candidate_server.suffrage == Suffrage.VOTER)
        and _log_is_up_to_date(s, request.last_log_term, request.last_log_index)
    )
    log_state = _log_state_for_vote(s, request) if is_granted else LogState.COMPLETE
    term = max(s.term, request.term)
    response = RequestPreVoteResponse(
        **messages.header(s), term=term, granted=is_granted and not log_state, weak_vote=log_state
    )
    s.reply(token, response)
    if s.quick_tries and not s.leader_address and candidate_server is not None:
        _avoid_split_vote(s, request, candidate_server.id, now, granted=is_granted)


def _avoid_split_vote(s: State, request: RequestPreVoteRequest, rival_id: str, now: float, *, granted: bool) -> None:
    """Avoid a split vote between two candidates: the newer log campaigns first, and the lower ID breaks a tie."""
    rival_position = (request.last_log_term, request.last_log_index)
    own_position = (s.log.last_term, s.log.last)
    if granted:
        s.timer_at = max(s.timer_at, _quick_retry_deadline(s, now))
        if s.pre_vote is not None and (rival_position > own_position or rival_id < s.me.id):
            s.pre_vote.requests.clear()
    elif rival_position < own_position and s.role is Role.FOLLOWER:
        s.timer_at = min(s.timer_at, max(now, s.lease_bound_until))


def handle_timeout_now(s: State, token: int, request: TimeoutNowRequest, now: float) -> None:
    """Handle a TimeoutNow: campaign immediately, with the flag that lets voters ignore their current leader."""
    sender = (request.addr or b"").decode("utf-8", "replace")
    if s.leaving and sender:  # raft 1.3 would not try another server, so we accept from it and transfer again
        s.reply(token, TimeoutNowResponse(**messages.header(s)), LEAVING_ERROR)
        return
    # A delayed request from an earlier leader must not depose the current one. Raft 1.3 omits the sender, so we obey
    # it.
    is_outdated = bool(sender and s.leader_address and sender != s.leader_address)
    if s.role is not Role.LEADER and can_campaign(s) and not is_outdated:
        if request.stalls > 0:
            s.stalls = min(request.stalls, STALLS_MAX)
            s.stalled_at = now
        _campaign(s, now, last_leader=s.leader_address, from_transfer=True)
        s.handover_term = s.term
    # The response may be sent before our vote is durable, because it contains neither term nor vote.
    s.reply(token, TimeoutNowResponse(**messages.header(s)))


def on_peer_refused(s: State, server_id: str, now: float) -> None:
    """Handle evidence that a server is down. If it was our leader, forget it and campaign soon, in ID order.

    Its read lease started before our last contact, and we keep the leader until that lease has expired. A false
    suspicion therefore cannot make its default reads stale (promise P3).
    """
    if not s.config.evidence_elections or s.role is not Role.FOLLOWER or not s.leader_id or s.leader_id != server_id:
        return
    if s.forget_at is not None:
        return
    safe = max(now, s.lease_bound_until)
    s.forget_at = safe
    s.quick_tries = QUICK_TRIES  # several followers may split the vote, so retry quickly
    # The other followers must also wait for the lease. Their last contact was before the failure, and at most one
    # heartbeat after ours.
    leases_expire_at = max(safe, min(now + s.config.read_lease_s, s.lease_bound_until + replication.HEARTBEAT_S))
    stagger_rank = sum(server.id < s.me.id for server in s.current_voters() if server.id != server_id)
    s.timer_at = leases_expire_at + LAST_MESSAGE_SKEW_S + stagger_rank * CAMPAIGN_STAGGER_S
    if safe <= now:
        s.trusted_contact = None
        clear_leader(s)


def on_peer_reachable(s: State, server_id: str, now: float) -> None:
    """Retry the election soon, because a server that may hold the missing vote is reachable again."""
    if _is_campaigning(s) and not s.quick_tries and find_server(s.latest, server_id) is not None:
        s.quick_tries = TRIES_AT_RETURN
        s.timer_at = min(s.timer_at, _quick_retry_deadline(s, now))


def on_start(s: State, now: float) -> None:
    """Schedule a sole voter's campaign for the moment when any lease from before its restart has expired."""
    if s.config.fast_bootstrap and [server.id for server in voters(s.latest)] == [s.me.id]:
        s.timer_at = max(now, s.lease_bound_until)


def on_bootstrap(s: State, now: float) -> None:
    """Schedule a new cluster's first election: the lowest ID campaigns immediately, the others slightly later."""
    s.timer_at = now + s.random_timeout(s.config.heartbeat_timeout_s)
    if not s.config.fast_bootstrap or not is_voter(s.latest, s.me.id):
        return
    s.quick_tries = QUICK_TRIES
    lowest_voter_id = min(server.id for server in voters(s.latest))
    if s.me.id == lowest_voter_id:
        s.timer_at = now
    else:
        s.timer_at = now + s.random_timeout(BOOTSTRAP_DELAY_S)
