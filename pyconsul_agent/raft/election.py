"""Leader election: timers, pre-votes, candidacy, votes. Implements docs/internals/raft.md 4.2 to 4.4.

Ours, beside the reference: votes are refused in a leader's name for one heartbeat timeout only (not until the random
timer fires), a follower's timer counts from the last contact, a dead leader is forgotten on evidence, a fresh
bootstrap campaigns at once, the first elections without a winner are repeated soon, and a candidate waits for its own
disk before it stands again. The first leader after a recovery needs the vote of every survivor.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pyconsul_agent.raft import messages, replication
from pyconsul_agent.raft.quorum import find, is_voter, quorum_size, servers_of, voters
from pyconsul_agent.raft.roles import become_follower, clear_leader, set_term
from pyconsul_agent.raft.state import PreVote, State
from pyconsul_agent.raft.types import LEAVING, UNEXPECTED_COMMAND, Refusal, Role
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

EVIDENCE_DELAY_S = 0.005
"""For the last message of a leader, which reaches its followers at slightly different times."""
TURN_S = 0.05
"""Between the candidacies of those who saw the same death."""
SILENCE_SPREAD = 0.15
"""By how much of the heartbeat time-out followers differ in giving up a silent leader. A follower that still has a
leader refuses its vote, so the election waits for the slowest of a quorum. Pre-votes settle a tie."""
LEAVER_DELAY_S = 0.5
QUICK_DELAY_S = 0.2
BOOTSTRAP_DELAY_S = 0.3
QUICK_TRIES = 10
TRIES_AT_RETURN = 3
STALLED_PATIENCE_S = 25.0
"""How long a follower keeps its leader while its responses wait for its disk. The leader sends no more heartbeats then,
until its connection times out after 10 s."""


def tick(s: State, now: float) -> None:
    """Fire the follower's and the candidate's timer."""
    if s.forget_at is not None and now >= s.forget_at:
        s.trusted_contact = None
        clear_leader(s)
    if s.role is Role.LEADER or now < s.timer_at:
        return
    if s.role is Role.CANDIDATE and s.leader_address:
        become_follower(s, now)  # we stood for a transfer, and another has won this term
        return
    if _campaigns(s):
        if s.hard_dirty or s.hard_storing:
            # The disk has not taken our vote yet, so nobody was asked. Another term would only give it more to write:
            # on a disk that is slower than this timer no election would ever end.
            s.timer_at = _soon(s, now)
            return
        s.event("raft_election_again")
        _campaign(s, now)
        return
    contact, timeout = s.trusted_contact, s.config.heartbeat_timeout_s
    if contact is not None and now - contact < timeout:
        s.timer_at = max(contact + timeout * (1.0 + SILENCE_SPREAD * s.rng.random()), now)
        return
    if contact is not None and (s.hard_dirty or s.hard_storing) and now - contact < STALLED_PATIENCE_S:
        s.timer_at = _soon(s, now)  # we could not stand anyway, and our agent can still forward to the leader
        return
    last_leader = s.leader_address
    clear_leader(s)
    s.timer_at = now + s.random_timeout(timeout)
    if not servers_of(s.latest):
        if not s.no_peers_told:
            s.no_peers_told = True
            s.event("raft_no_peers")
        return
    if s.leaving and not s.deferred:
        # Later, not never: ours may be the only log that can win, or all may be leaving.
        s.deferred = True
        s.timer_at = now + (LEAVER_DELAY_S if s.quick_tries else timeout)
        return
    # Others who noticed may split the votes with us: that must not cost an election timeout, up to 10 s by default.
    s.quick_tries = QUICK_TRIES
    _campaign(s, now, last_leader=last_leader)


def _campaigns(s: State) -> bool:
    return s.role is Role.CANDIDATE or s.pre_vote is not None


def _soon(s: State, now: float) -> float:
    return now + s.random_timeout(min(QUICK_DELAY_S, s.config.election_timeout_s))


def expire(s: State, due: float) -> None:
    """As if the leader had been silent for long."""
    s.trusted_contact = s.forget_at = None
    s.bound_until = float("-inf")
    s.timer_at = due


def may_stand(s: State) -> bool:
    """A voter whose log is not being replaced right now, and that has not given way to another cluster."""
    if s.yielded:
        return False
    return (is_voter(s.latest, s.me.id) or _leaves_undecided(s)) and not (s.installing or s.reverting or s.stopped)


def _leaves_undecided(s: State) -> bool:
    """A voter of the committed configuration whose own removal or demotion is appended but not committed.

    Its log may be longer than that of those who remain, so nobody could win without it (Ongaro's thesis, 4.2.2). The
    reference stays silent and with two voters waits for ever. Its own vote does not count for the quorum.
    After a restart the commit index is unknown: then a candidate that lacks the removal is the sign.
    """
    if len(s.configurations) < 2 or s.latest_index <= s.commit_index:
        return False
    index, configuration = s.configurations[-2]
    return (0 < index <= s.commit_index or s.lacked == s.latest_index) and is_voter(configuration, s.me.id)


def _note_lack(s: State, request: RequestVoteRequest | RequestPreVoteRequest) -> None:
    if request.last_log_index < s.latest_index:
        s.lacked = s.latest_index


def _campaign(s: State, now: float, *, last_leader: str = "", from_transfer: bool = False) -> None:
    """One attempt to be elected, and the timer for the next."""
    if not may_stand(s):
        if _campaigns(s):
            become_follower(s, now)
        s.timer_at = now + s.random_timeout(s.config.heartbeat_timeout_s)
        return
    clear_leader(s)
    s.from_transfer = from_transfer
    if not is_voter(s.latest, s.me.id):
        s.timer_at = now + 2 * s.random_timeout(s.config.election_timeout_s)  # those who stay go first
    elif s.quick_tries > 0:
        # Nobody leads for certain, and some may not be up yet or the votes were split: knock often, for a while.
        s.quick_tries -= 1
        s.timer_at = _soon(s, now)
    else:
        s.timer_at = now + s.random_timeout(s.config.election_timeout_s)
    s.event("raft_election_start", last_leader=last_leader)
    if s.config.pre_vote and not from_transfer and not _is_quorum(s, {s.me.id}, {}):
        _ask_pre_votes(s)
    else:
        _stand(s)


def _electors(s: State) -> Sequence[Server]:
    return servers_of(s.latest) if s.recovering else s.voting()


def _is_quorum(s: State, server_ids: set[str], weak: Mapping[str, int]) -> bool:
    """Whether these servers can elect us.

    After a recovery an acknowledged entry may be on one survivor alone, so a majority proves nothing: only a log that
    every survivor accepts holds all such entries.

    `weak` has the other voters that may have lost their logs. Suppose that A and B commit an entry while C is down,
    and that B then loses its disk and A stops. The votes of B and C are a majority, but none of them has the entry. So
    the voters with complete logs must meet every quorum without the help of the weak ones. That also covers a vote that
    B gave in this term and has forgotten.

    Servers that merely started empty are usually new. If every voter agrees, no better log exists, and waiting for one
    would stop the cluster forever. A lone voter proves nothing that way: it may be replaying an old configuration.
    """
    electors = _electors(s)
    needed = len(electors) if s.recovering else quorum_size(len(electors))
    logs = {**weak, s.me.id: s.log_state}
    states = [logs.get(server.id, LogState.COMPLETE) for server in electors if server.id in server_ids]
    if len(states) < needed:
        return False
    if states.count(LogState.COMPLETE) > len(electors) - needed:
        return True
    return len(states) == len(electors) > 1 and LogState.LOST not in states


def _ask_pre_votes(s: State) -> None:
    message = RequestPreVoteRequest(
        **messages.header(s), term=s.term + 1, last_log_index=s.log.last, last_log_term=s.log.last_term
    )
    others = (server for server in _electors(s) if server.id != s.me.id)
    s.pre_vote = PreVote({s.me.id}, {s.request(server, message): server.id for server in others})


def pre_vote_reply(s: State, pre_vote: PreVote, sequence: int, reply: RaftResponse | str | None, now: float) -> None:
    """Count an answer of this round. A voter that knows no pre-votes counts as willing if it answers at all."""
    voter, asked = pre_vote.requests.pop(sequence), s.term + 1
    if isinstance(reply, RequestPreVoteResponse):
        if reply.weak_vote:
            pre_vote.weak[voter] = reply.weak_vote
            s.refusals[voter] = Refusal(asked, reply.term, is_weak=True)
        elif not reply.granted:
            s.refusals[voter] = Refusal(asked, reply.term)
            if reply.term > asked:
                _catch_up(s, reply.term, now)
            return
    elif not (isinstance(reply, RequestVoteResponse) or (isinstance(reply, str) and UNEXPECTED_COMMAND in reply)):
        return
    pre_vote.granted.add(voter)
    if _is_quorum(s, pre_vote.granted, pre_vote.weak) and may_stand(s):
        s.timer_at = max(s.timer_at, _soon(s, now))
        _stand(s)


def _catch_up(s: State, term: int, now: float) -> None:
    """Another is in a later term, which may have no leader either. Pre-votes disturb none: ask again soon."""
    again = s.config.pre_vote and _campaigns(s)
    become_follower(s, now, term)
    if again:
        s.timer_at = _soon(s, now)


def _stand(s: State) -> None:
    """Begin a term and ask for votes."""
    clear_leader(s)
    s.role = Role.CANDIDATE
    set_term(s, s.term + 1)
    s.vote_term, s.voted_for, s.voted_id = s.term, s.address_bytes, s.me.id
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
    for server in _electors(s):
        if server.id != s.me.id:
            s.vote_requests[s.request(server, message)] = server.id


def count_own_vote(s: State, now: float) -> None:
    """Our vote for ourselves counts once it is durable."""
    if s.role is Role.CANDIDATE and not s.hard_dirty and s.vote_term == s.term and s.voted_for == s.address_bytes:
        s.votes.add(s.me.id)
        _count(s, now)


def vote_reply(s: State, sequence: int, reply: RequestVoteResponse, now: float) -> None:
    """Count an answer to a RequestVote of this very election; others are not known by their sequence any more."""
    voter = s.vote_requests.pop(sequence, None)
    if voter is not None and not reply.granted:
        s.refusals[voter] = Refusal(s.term, reply.term, is_weak=bool(reply.weak_vote))
    if reply.term > s.term:
        _catch_up(s, reply.term, now)
        return
    if voter is None or s.role is not Role.CANDIDATE or not (reply.granted or reply.weak_vote) or reply.term != s.term:
        return
    if reply.weak_vote:
        s.weak_votes[voter] = reply.weak_vote
    else:
        s.refusals.pop(voter, None)
    s.votes.add(voter)
    _count(s, now)


def _count(s: State, now: float) -> None:
    if s.me.id in s.votes and _is_quorum(s, s.votes, s.weak_votes):
        tally = sum(server.id in s.votes for server in s.voting())
        s.votes.clear()
        s.vote_requests.clear()
        s.event("raft_election_won", tally=tally)
        s.event("raft_leader", address=s.me.address)
        replication.start(s, now)


def vote_request(s: State, token: int, request: RequestVoteRequest, now: float) -> None:
    """Section 4.4, in its order."""
    candidate = request.addr or request.candidate or b""
    candidate_id = (request.id or b"").decode("utf-8", "replace")
    _note_lack(s, request)
    granted, durable = _decide(s, request, candidate, candidate_id, now)
    if granted:
        s.trusted_contact = s.last_contact = now
        s.pre_vote = None
    weak = _weakness(s, request) if granted else LogState.COMPLETE
    if granted and not weak:
        s.complete_log()
    response = RequestVoteResponse(**messages.header(s), term=s.term, granted=granted and not weak, weak_vote=weak)
    s.reply(token, response, wait=not durable)


def _weakness(s: State, request: RequestVoteRequest | RequestPreVoteRequest) -> int:
    """Return the LogState under which our vote counts. In a cluster's first election, an empty log has lost nothing."""
    is_founding = s.log_state == LogState.NEW and request.last_log_index <= 1
    return LogState.COMPLETE if is_founding else s.log_state


def _decide(
    s: State, request: RequestVoteRequest, candidate: bytes, candidate_id: str, now: float
) -> tuple[bool, bool]:
    """(granted, whether the answer may leave without a write)."""
    address = candidate.decode("utf-8", "replace")
    known = _find(s, candidate_id) if candidate_id else None
    if not candidate or (candidate_id and servers_of(s.latest) and known is None):
        # A vote for nobody would look like none on disk, and could be given twice.
        return _deny(s, address, "it is not in the configuration")
    if not request.leadership_transfer and (protected(s, address, now) or bound(s, address, now)):
        if not s.leader_address:
            return _deny(s, address, "the last leader's lease may still run")
        s.event("raft_vote_refused", candidate=address, leader=s.leader_address)
        return False, True
    if request.term < s.term:
        return False, True
    if request.term > s.term:
        _catch_up(s, request.term, now)
    if known is not None and known.suffrage != Suffrage.VOTER:
        return _deny(s, address, "it is not a voter")
    if s.vote_term == s.term and s.voted_for:
        if s.voted_for == candidate and s.voted_id == candidate_id:
            s.event("raft_duplicate_vote", term=s.term)
            return _log_is_up_to_date(s, request.last_log_term, request.last_log_index), True
        return False, True
    if not _log_is_up_to_date(s, request.last_log_term, request.last_log_index):
        return _deny(s, address, "its log is behind ours")
    s.vote_term, s.voted_for, s.voted_id = s.term, candidate, candidate_id
    s.hard_dirty = True
    return True, False


def _find(s: State, candidate_id: str) -> Server | None:
    """A candidate as the latest configuration has it that knows it, back to the newest that is surely committed.

    Its removal may be one that a former leader appended here alone: with another voter down, nobody but this candidate
    may be able to win, and only with our vote.
    """
    found = (find(configuration, candidate_id) for _, configuration in reversed(s.configurations))
    return next((server for server in found if server is not None), None)


def _deny(s: State, address: str, reason: str) -> tuple[bool, bool]:
    s.event("raft_vote_denied", candidate=address, reason=reason)
    return False, True


def protected(s: State, candidate: str, now: float) -> bool:
    """Whether a leader other than `candidate` is known and was heard within one heartbeat timeout."""
    if not s.leader_address or s.leader_address == candidate:
        return False
    if s.role is Role.LEADER:
        return True
    return s.trusted_contact is not None and now - s.trusted_contact < s.config.heartbeat_timeout_s


def bound(s: State, candidate: str, now: float) -> bool:
    """Whether a leader that we accepted (perhaps before a restart) may still count on us for its read lease."""
    return now < s.bound_until and s.leader_address != candidate


def _log_is_up_to_date(s: State, term: int, index: int) -> bool:
    return (term, index) >= (s.log.last_term, s.log.last)


def pre_vote_request(s: State, token: int, request: RequestPreVoteRequest, now: float) -> None:
    """Say whether we would vote; our term and vote stay."""
    address = (request.addr or b"").decode("utf-8", "replace")
    candidate_id = (request.id or b"").decode("utf-8", "replace")
    known = _find(s, candidate_id)
    _note_lack(s, request)
    configured = bool(servers_of(s.latest))
    granted = (
        (known is not None or not configured)
        and not protected(s, address, now)
        and not bound(s, address, now)
        and request.term >= s.term
        and (known is None or known.suffrage == Suffrage.VOTER)
        and _log_is_up_to_date(s, request.last_log_term, request.last_log_index)
    )
    weak = _weakness(s, request) if granted else LogState.COMPLETE
    term = max(s.term, request.term)
    response = RequestPreVoteResponse(**messages.header(s), term=term, granted=granted and not weak, weak_vote=weak)
    s.reply(token, response)
    if s.quick_tries and not s.leader_address and known is not None:
        _take_turns(s, request, known.id, now, granted=granted)


def _take_turns(s: State, request: RequestPreVoteRequest, rival: str, now: float, *, granted: bool) -> None:
    """Two want to be elected. So that votes are not split, the newer log goes first, then the lower ID."""
    theirs, ours = (request.last_log_term, request.last_log_index), (s.log.last_term, s.log.last)
    if granted:
        s.timer_at = max(s.timer_at, _soon(s, now))
        if s.pre_vote is not None and (theirs > ours or rival < s.me.id):
            s.pre_vote.requests.clear()
    elif theirs < ours and s.role is Role.FOLLOWER:
        s.timer_at = min(s.timer_at, max(now, s.bound_until))


def timeout_now(s: State, token: int, request: TimeoutNowRequest, now: float) -> None:
    """Stand at once, with the flag that overrides stickiness, for this one election."""
    sender = (request.addr or b"").decode("utf-8", "replace")
    if s.leaving and sender:  # raft 1.3 would ask nobody else: there we take over, and hand on
        s.reply(token, TimeoutNowResponse(**messages.header(s)), LEAVING)
        return
    # A delayed one of an earlier leader must not depose the present one (raft 1.3 does not say who sends: obey).
    outdated = bool(sender and s.leader_address and sender != s.leader_address)
    if s.role is not Role.LEADER and may_stand(s) and not outdated:
        _campaign(s, now, last_leader=s.leader_address, from_transfer=True)
    # The answer may leave before our vote is durable, it tells of neither term nor vote.
    s.reply(token, TimeoutNowResponse(**messages.header(s)))


def refused(s: State, server_id: str, now: float) -> None:
    """The server's process is gone. If it led us: forget it and stand soon, in the order of IDs.

    Its lease counts from before our last contact, so nothing is forgotten until that has run out: a wrong suspicion
    then cannot make its default reads stale (promise P3).
    """
    if not s.config.evidence_elections or s.role is not Role.FOLLOWER or not s.leader_id or s.leader_id != server_id:
        return
    if s.forget_at is not None:
        return
    safe = max(now, s.bound_until)
    s.forget_at = safe
    s.quick_tries = QUICK_TRIES  # several who saw it may split the votes: do not wait a whole election timeout then
    # The others are bound too. They heard it last before its death, and at most one heartbeat after us.
    all_free = max(safe, min(now + s.config.read_lease_s, s.bound_until + 2 * replication.HEARTBEAT_S))
    turn = sum(server.id < s.me.id for server in s.voting() if server.id != server_id)
    s.timer_at = all_free + EVIDENCE_DELAY_S + turn * TURN_S
    if safe <= now:
        s.trusted_contact = None
        clear_leader(s)


def reachable(s: State, server_id: str, now: float) -> None:
    """A voter that could not be asked before is there: it may be the one whose vote is missing."""
    if _campaigns(s) and not s.quick_tries and find(s.latest, server_id) is not None:
        s.quick_tries = TRIES_AT_RETURN
        s.timer_at = min(s.timer_at, _soon(s, now))


def started(s: State, now: float) -> None:
    """The only voter has nobody to hear from: it stands once no lease can rest on what it promised before."""
    if s.config.fast_bootstrap and [server.id for server in voters(s.latest)] == [s.me.id]:
        s.timer_at = max(now, s.bound_until)


def bootstrapped(s: State, now: float) -> None:
    """A virgin cluster has no leader to wait for: the lowest ID stands at once, the others a little later."""
    s.timer_at = now + s.random_timeout(s.config.heartbeat_timeout_s)
    if not s.config.fast_bootstrap or not is_voter(s.latest, s.me.id):
        return
    s.quick_tries = QUICK_TRIES
    lowest = min(server.id for server in voters(s.latest))
    s.timer_at = now if s.me.id == lowest else now + s.random_timeout(BOOTSTRAP_DELAY_S)
