"""Autopilot's health rules: which servers are healthy and since when, which may be promoted, and which are dead.

The rules are in docs/internals/raft.md 9. This module is pure: the driver (autopilot.py) supplies what raft, gossip and
the servers report.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cmp_to_key
from itertools import permutations

from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND, Duration, GoTime, seconds
from pyconsul_agent.structs.member import MemberStatus
from pyconsul_agent.structs.operator import (
    AutopilotConfig,
    AutopilotHealthReply,
    AutopilotServer,
    AutopilotServerHealth,
    AutopilotServerState,
    AutopilotServerStats,
    AutopilotStability,
    AutopilotState,
    Headroom,
    RaftStats,
)
from pyconsul_agent.structs.raft import Configuration, Server, Suffrage
from pyconsul_agent.telemetry.stopwatch import STALL_THRESHOLD_S
from pyconsul_agent.wire.go.gotypes import parse_duration

LEADER = "leader"
VOTER = "voter"
NON_VOTER = "non-voter"
STAGING = "staging"

ALIVE = "alive"
FAILED = "failed"
LEFT = "left"


NEVER_CONTACTED = Duration(-1)
"""The last-contact value of a server that has never heard from a leader."""

EVALUATION_TTL_S = 15.0
"""How long an evaluation stays valid.

An older one means that autopilot is stuck, for example on an uncommitted change.
"""
LINK_NOT_CHECKED = "the link has not been checked recently"

SERF_STATUS = {ALIVE: MemberStatus.ALIVE, FAILED: MemberStatus.FAILED, LEFT: MemberStatus.LEFT}


class Moment(Record):
    """One instant on both clocks: monotonic seconds for calculations, and wall-clock nanoseconds for display."""

    monotonic: float
    wall_ns: int

    @property
    def go_time(self) -> GoTime:
        """The wall-clock time in the form that structs use."""
        whole_seconds, nanoseconds = divmod(self.wall_ns, NANOSECONDS_PER_SECOND)
        # compat: a server in UTC writes offset 0, not the -1 of Go's time.UTC.
        return GoTime(whole_seconds, nanoseconds, 0)


class AwaitedEntry(Record):
    """An entry of the leader's log that a server has not stored yet, and when autopilot first saw that."""

    index: int
    since: float


class ServerState(Record):
    """The latest evaluation of a server in the raft configuration.

    `role` and `node_status` use raft-autopilot's terms.
    """

    id: str
    address: str
    role: str
    healthy: bool
    stable_since: Moment
    name: str = ""
    node_status: str = LEFT
    version: str = ""
    raft_version: int = 0
    last_contact: Duration = Duration(0)
    last_term: int = 0
    last_index: int = 0
    no_response_reason: str = ""
    """Why the server did not respond, or empty if it did."""
    lag: str = ""
    """How the server is behind the leader according to its response, or empty if it is not."""
    evaluated_at: float = 0.0
    awaited: AwaitedEntry | None = None
    commits_stalled: bool = False
    headroom: Headroom | None = None
    disk_free_bytes: int | None = None
    links: Mapping[str, str] | None = None
    """The server's link check results (see `ServerEvidence`).

    None if the server did not respond, or runs Consul or a release without link checks.
    """

    @property
    def has_vote(self) -> bool:
        """Whether the server counts toward the quorum."""
        return self.role in (LEADER, VOTER)


class LeaderPosition(Record):
    """The leader, and where its log ends."""

    id: str
    term: int
    index: int


def parse_last_contact(text: str) -> Duration:
    """Parse a server's LastContact. Returns NEVER for "never" and for invalid text."""
    if text == "0":
        return Duration(0)
    try:
        return NEVER_CONTACTED if text == "never" else Duration(parse_duration(text))
    except ValueError:
        return NEVER_CONTACTED


def evaluate_servers(
    configuration: Configuration,
    known_servers: Mapping[str, ServerInfo],
    stats_by_id: Mapping[str, RaftStats],
    leader: LeaderPosition,
    config: AutopilotConfig,
    now: Moment,
    previous_states: Mapping[str, ServerState],
    errors: Mapping[str, str] | None = None,
) -> dict[str, ServerState]:
    """Evaluate every server in the configuration, and return the states by ID.

    A server that gossip does not know is `left`. `errors` holds the reasons why servers did not respond. compat: a
    server that did not respond this time is unhealthy. Consul keeps using its last response indefinitely.
    """
    if (leader_stats := stats_by_id.get(leader.id)) and leader_stats.evidence is not None:
        # Followers report what they have stored, so compare them with that and not with the leader's memory.
        leader = replace(leader, index=min(leader.index, leader_stats.last_index))
    server_states = {}
    for server in configuration.servers or ():
        info = known_servers.get(server.id)
        stats = stats_by_id.get(server.id)
        state = _evaluate_server(server, info, stats, leader, config, now, previous_states.get(server.id))
        if stats is None or state.node_status != ALIVE:
            reason = "no response" if state.node_status == ALIVE else f"{state.node_status} in gossip"
            state = replace(state, no_response_reason=(errors or {}).get(server.id, reason))
        server_states[server.id] = state
    return server_states


def _describe_lag(stats: RaftStats, leader: LeaderPosition, config: AutopilotConfig) -> str | None:
    last_contact = parse_last_contact(stats.last_contact)
    if last_contact < 0:
        return "it has never heard from the leader"
    if last_contact > config.last_contact_threshold:
        return f"it last heard from the leader {seconds(last_contact):.1f} s ago"
    if stats.last_term != leader.term:
        return f"its log ends in term {stats.last_term}, the leader's in {leader.term}"
    if not stats.last_index + config.max_trailing_logs >= leader.index > 0:
        return f"its log is {leader.index - stats.last_index} entries behind"
    return None


def _next_expected_entry(
    stats: RaftStats, leader: LeaderPosition, now: float, previous_state: ServerState | None
) -> AwaitedEntry | None:
    """Return the entry that the server is expected to store next. It stays the same until the server has stored it."""
    durable_index = stats.last_index if stats.evidence is None else stats.evidence.durable_index
    if (
        previous_state is not None
        and previous_state.awaited is not None
        and durable_index < previous_state.awaited.index
    ):
        return previous_state.awaited
    return AwaitedEntry(leader.index, now) if durable_index < leader.index else None


def _evaluate_server(
    server: Server,
    info: ServerInfo | None,
    stats: RaftStats | None,
    leader: LeaderPosition,
    config: AutopilotConfig,
    now: Moment,
    previous_state: ServerState | None,
) -> ServerState:
    last_contact = Duration(0)
    last_term = 0
    last_index = 0
    if stats is not None:
        last_contact = parse_last_contact(stats.last_contact)
        last_term = stats.last_term
        last_index = stats.last_index
    elif previous_state is not None:
        last_contact = previous_state.last_contact
        last_term = previous_state.last_term
        last_index = previous_state.last_index
    node_status = _node_status(info)
    lag_reason = None
    awaited_entry = None
    evidence = None
    if stats is not None:
        lag_reason = _describe_lag(stats, leader, config)
        awaited_entry = _next_expected_entry(stats, leader, now.monotonic, previous_state)
        evidence = stats.evidence
    if not lag_reason and awaited_entry is not None and now.monotonic - awaited_entry.since >= STALL_THRESHOLD_S:
        lag_reason = f"it has not stored a log entry that is {now.monotonic - awaited_entry.since:.0f} s old"
    is_healthy = node_status == ALIVE and stats is not None and not lag_reason
    is_unchanged = previous_state is not None and previous_state.healthy == is_healthy
    return ServerState(
        id=server.id,
        address=server.address,
        role=LEADER if server.id == leader.id else _role(server.suffrage),
        healthy=is_healthy,
        stable_since=previous_state.stable_since if previous_state is not None and is_unchanged else now,
        name=info.name if info is not None else previous_state.name if previous_state is not None else "",
        node_status=node_status,
        version=_version(info) if info is not None else previous_state.version if previous_state is not None else "",
        raft_version=info.raft_version if info is not None else 0,
        last_contact=last_contact,
        last_term=last_term,
        last_index=last_index,
        lag=lag_reason or "",
        evaluated_at=now.monotonic,
        awaited=awaited_entry,
        commits_stalled=evidence is not None and evidence.commits_stalled,
        headroom=None if evidence is None else evidence.headroom,
        disk_free_bytes=None if evidence is None else evidence.disk_free_bytes,
        links=None if evidence is None else evidence.links or {},
    )


def _role(suffrage: int) -> str:
    roles: dict[int, str] = {Suffrage.VOTER: VOTER, Suffrage.NONVOTER: NON_VOTER}
    return roles.get(suffrage, STAGING)


def _node_status(info: ServerInfo | None) -> str:
    if info is None or info.status in (MemberStatus.LEFT, MemberStatus.NONE):
        return LEFT
    return FAILED if info.status is MemberStatus.FAILED else ALIVE


def _version(info: ServerInfo) -> str:
    return ".".join(str(part) for part in info.build)


def states_if_fresh(server_states: Mapping[str, ServerState], now: float) -> Mapping[str, ServerState]:
    """Return the health evaluation, or an empty one if it is stale."""
    is_recent = all(now - server.evaluated_at < EVALUATION_TTL_S for server in server_states.values())
    return server_states if is_recent else {}


class UnprovenLink(Record):
    """A one-way link between two servers that is not known to work. `error` may be `LINK_NOT_CHECKED`."""

    source: ServerState
    target: ServerState
    error: str


def unproven_links(servers: Iterable[ServerState]) -> list[UnprovenLink]:
    """Return the links between responding servers that failed or have no recent result.

    If a server does not check its links, they are assumed to work, as in Consul. Otherwise a rolling upgrade would wait
    forever for a nonzero failure tolerance. The findings report such a server as unobserved.
    """
    responding_servers = [server for server in servers if not server.no_response_reason]
    return [
        UnprovenLink(source, target, error)
        for source, target in permutations(responding_servers, 2)
        if source.links is not None and (error := source.links.get(target.id, LINK_NOT_CHECKED))
    ]


def failure_tolerance(servers: Iterable[ServerState]) -> int:
    """Return how many voters may fail without stopping writes, whichever they are.

    It counts the largest group of healthy voters that can all connect to each other. Any k failures take at most k
    servers from that group, and the rest of it must still be a quorum.
    """
    voters = [server for server in servers if server.has_vote]
    if any(server.commits_stalled for server in voters):
        return 0
    healthy_voters = [server for server in voters if server.healthy]
    spare_voters = len(healthy_voters) - (len(voters) // 2 + 1)
    return _spare_voters_without(
        [(link.source.id, link.target.id) for link in unproven_links(healthy_voters)], spare_voters
    )


def _spare_voters_without(links: Sequence[tuple[str, str]], spare_voters: int) -> int:
    """Return the most spare voters that can remain after excluding one server from each broken link."""
    if not links or spare_voters <= 0:
        return max(spare_voters, 0)
    return max(_spare_voters_without([link for link in links if end not in link], spare_voters - 1) for end in links[0])


def reported_healthy_ids(server_states: Mapping[str, ServerState]) -> set[str]:
    """Return the IDs of the servers that are reported to operators as healthy.

    This is stricter than `ServerState.healthy`, which decides promotions and ignores links. A broken link must not
    block the promotion of a server that is meant to replace one of the affected servers.
    """
    unreachable_ids = {
        link.target.id for link in unproven_links(server_states.values()) if link.error != LINK_NOT_CHECKED
    }
    working_ids = {server.id for server in server_states.values() if server.healthy and not server.commits_stalled}
    return working_ids - unreachable_ids


def promotable_servers(
    servers: Iterable[ServerState], config: AutopilotConfig, now: float, running_since: float
) -> list[str]:
    """Return the IDs of the non-voters that have been healthy for long enough to be promoted."""
    stabilization_s = seconds(config.server_stabilization_time)
    if now - running_since < stabilization_s:
        stabilization_s = 0.0  # a fresh autopilot cannot know how long they have been stable
    return [
        server.id
        for server in servers
        if not server.has_vote and server.healthy and now - server.stable_since.monotonic >= stabilization_s
    ]


class Removals(Record):
    """The dead servers: raft IDs to remove, and names of members to change from failed to left."""

    stale_ids: tuple[str, ...] = ()
    failed_names: tuple[str, ...] = ()


def removable_servers(
    configuration: Configuration, servers: Mapping[str, ServerInfo], config: AutopilotConfig
) -> Removals:
    """Return the dead servers that can be removed without endangering the quorum. `servers` has all known ones by ID.

    Non-voters go first. Among voters, those unknown to gossip go before failed ones. Fewer than half of the voters are
    removed, and their number never drops below `MinQuorum`.
    """
    if not config.cleanup_dead_servers:
        return Removals()
    stale: list[str] = []
    failed_names: list[str] = []
    stale_voters: list[Server] = []
    failed_voters: list[Server] = []
    raft_servers = sorted(configuration.servers or (), key=lambda server: server.id)
    for server in raft_servers:
        info = servers.get(server.id)
        is_voter = server.suffrage == Suffrage.VOTER
        if info is None:
            stale_voters.append(server) if is_voter else stale.append(server.id)
        elif _node_status(info) != ALIVE:
            failed_voters.append(server) if is_voter else failed_names.append(info.name)
    voters = sum(server.suffrage == Suffrage.VOTER for server in raft_servers)
    removals_left = (voters - 1) // 2
    for server in (*stale_voters, *failed_voters):
        if removals_left <= 0 or voters - 1 < config.min_quorum:
            break
        removals_left -= 1
        voters -= 1
        info = servers.get(server.id)
        if info is None:
            stale.append(server.id)
        else:
            failed_names.append(info.name)
    return Removals(tuple(stale), tuple(failed_names))


# --- what operators are shown ---------------------------------------------------------------------------------------


def health_reply(server_states: Mapping[str, ServerState]) -> AutopilotHealthReply:
    """Build the reply to `Operator.ServerHealth`. Before the first evaluation it is unhealthy and lists no servers."""
    healthy_ids = reported_healthy_ids(server_states)
    servers = tuple(
        AutopilotServerHealth(
            id=server.id,
            name=server.name,
            address=server.address,
            serf_status=SERF_STATUS[server.node_status].value,
            version=server.version,
            leader=server.role == LEADER,
            last_contact=server.last_contact,
            last_term=server.last_term,
            last_index=server.last_index,
            healthy=server.id in healthy_ids,
            voter=server.has_vote,
            stable_since=server.stable_since.go_time,
        )
        for server in server_states.values()
    )
    return AutopilotHealthReply(
        healthy=all_healthy(server_states),
        failure_tolerance=failure_tolerance(server_states.values()),
        servers=servers or None,
    )


def state_reply(server_states: Mapping[str, ServerState]) -> AutopilotState:
    """Build the reply to `Operator.AutopilotState`."""
    voters = sorted((server for server in server_states.values() if server.has_vote), key=cmp_to_key(_compare_servers))
    healthy_ids = reported_healthy_ids(server_states)
    return AutopilotState(
        healthy=all_healthy(server_states),
        failure_tolerance=failure_tolerance(server_states.values()),
        servers={id_: _server_state(server, id_ in healthy_ids) for id_, server in server_states.items()} or None,
        leader=next((server.id for server in server_states.values() if server.role == LEADER), ""),
        voters=tuple(server.id for server in voters) or None,
    )


def all_healthy(server_states: Mapping[str, ServerState]) -> bool:
    """Return whether there is an evaluation, and every server is shown as healthy."""
    return bool(server_states) and len(reported_healthy_ids(server_states)) == len(server_states)


def _server_state(server: ServerState, is_healthy: bool) -> AutopilotServerState:
    return AutopilotServerState(
        server=AutopilotServer(
            id=server.id,
            name=server.name,
            address=server.address,
            node_status=server.node_status,
            version=server.version,
            raft_version=server.raft_version,
            is_leader=False,  # compat: always false in 1.10.11 (recorded); `state` identifies the leader
            node_type=VOTER,  # the desired role; in the open-source edition, every server should vote
        ),
        state=server.role,
        stats=AutopilotServerStats(
            last_contact=server.last_contact, last_term=server.last_term, last_index=server.last_index
        ),
        health=AutopilotStability(healthy=is_healthy, stable_since=server.stable_since.go_time),
    )


def _compare_servers(server: ServerState, other: ServerState) -> int:
    """Order servers: the leader, then healthy ones (longest stable first), then unhealthy ones (most recent first)."""
    if LEADER in (server.role, other.role):
        return -1 if server.role == LEADER else 1
    if server.healthy != other.healthy:
        return -1 if server.healthy else 1
    difference_s = server.stable_since.monotonic - other.stable_since.monotonic
    if difference_s:
        return (-1 if difference_s < 0 else 1) * (1 if server.healthy else -1)
    return -1 if server.id < other.id else 1
