"""Explains why there is no leader, as a one-line summary and as structured data about servers and refused votes.

`diagnose` is a pure function of the current raft, gossip and bootstrap state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Clock
from pyconsul_agent.primitives.record import Record, field, replace
from pyconsul_agent.raft.types import VoteRejection
from pyconsul_agent.runtime.gossip.pool import GossipPool
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.server.config import ServerConfig
from pyconsul_agent.server.membership.directory import ALIVE_STATUSES, rpc_address, servers_by_id
from pyconsul_agent.structs.diagnosis import DiagnosedServer, Diagnosis
from pyconsul_agent.structs.raft import Configuration, LogState, Server, Suffrage

REPORT_INTERVAL_S = 10.0


class DiagnosisInputs(Record, kw_only=True):
    """The inputs to a diagnosis. `known` holds every server in the datacenter that gossip knows, by raft ID."""

    own_id: str
    leader: str
    role: str
    term: int
    last_index: int
    configuration: Configuration
    known: Mapping[str, ServerInfo]
    expect: int = 0
    """The server count that `-bootstrap-expect` is waiting for, or 0 if bootstrapping is over or was not requested."""
    refusals: Mapping[str, VoteRejection] = field(default_factory=dict)
    dial_errors: Mapping[str, str] = field(default_factory=dict)
    remembered: Mapping[str, str] = field(default_factory=dict)
    """The names of previously seen servers by raft ID, because gossip may not know the missing servers yet."""
    recovering: bool = False
    """Whether an election needs every server of the configuration, as after `peers.json`."""
    is_stray: bool = False
    has_lost_log: bool = False


def collect_inputs(
    raft: RaftNode, lan: GossipPool, config: ServerConfig, bootstrap_expect: int, remembered_names: Mapping[str, str]
) -> DiagnosisInputs:
    """Collect the state of raft and gossip. See `DiagnosisInputs` for `bootstrap_expect` and `remembered_names`."""
    return DiagnosisInputs(
        own_id=config.node_id,
        leader=raft.leader_address,
        role=raft.role.value,
        term=raft.term,
        last_index=raft.last_index,
        configuration=raft.configuration()[0],
        known=servers_by_id(lan.members(), config.datacenter),
        expect=bootstrap_expect,
        refusals=raft.refusals,
        dial_errors=raft.dial_errors,
        remembered=remembered_names,
        recovering=raft.recovering,
        is_stray=raft.is_stray,
        has_lost_log=raft.log_state == LogState.LOST,
    )


def diagnose(inputs: DiagnosisInputs, leaderless_s: float) -> Diagnosis:
    """Build the diagnosis. `leaderless_s` is how long there has been no leader."""
    raft_servers = inputs.configuration.servers or ()
    voters = [server for server in raft_servers if server.suffrage == Suffrage.VOTER]
    rows = _rows(inputs, raft_servers)
    return Diagnosis(
        leader=inputs.leader,
        reason="" if inputs.leader else _no_leader_reason(inputs, voters, rows),
        leaderless_s=0.0 if inputs.leader else round(leaderless_s, 3),
        role=inputs.role,
        term=inputs.term,
        last_index=inputs.last_index,
        expect=inputs.expect,
        bootstrapped=bool(raft_servers),
        quorum=len(voters) // 2 + 1 if voters else 0,
        servers=tuple(rows),
    )


def _rows(inputs: DiagnosisInputs, servers: Sequence[Server]) -> list[DiagnosedServer]:
    """Return a row for each server: first those in the raft configuration, then those that only gossip knows."""
    rows = [_server_row(inputs, server.id, server.address, server.suffrage == Suffrage.VOTER) for server in servers]
    configured_ids = {server.id for server in servers}
    known_servers = sorted(inputs.known.items(), key=lambda item: item[1].name)
    return rows + [
        _server_row(inputs, id_, rpc_address(info), voter=False)
        for id_, info in known_servers
        if id_ not in configured_ids
    ]


def _server_row(inputs: DiagnosisInputs, server_id: str, address: str, voter: bool) -> DiagnosedServer:
    info = inputs.known.get(server_id)
    refusal = inputs.refusals.get(server_id)
    return DiagnosedServer(
        name=info.name if info is not None else inputs.remembered.get(server_id, ""),
        id=server_id,
        address=address,
        voter=voter,
        gossip=info.status.label if info is not None else "unknown",
        expect=info.expect if info is not None else 0,
        vote=_describe_vote_refusal(refusal) if refusal is not None else "",
        dial=inputs.dial_errors.get(server_id, ""),
    )


def _describe_vote_refusal(refusal: VoteRejection) -> str:
    if refusal.is_weak:
        return "the voter has lost its log or is new, so a server that has the data must vote too"
    if refusal.term > refusal.asked_in_term:
        return f"refused: the voter is in term {refusal.term}, but the request was for term {refusal.asked_in_term}"
    return (
        f"refused in term {refusal.term}: it already has a leader, has voted for another server, does not know this "
        "server as a voter, or its log is longer"
    )


def _no_leader_reason(inputs: DiagnosisInputs, voters: Sequence[Server], rows: Sequence[DiagnosedServer]) -> str:
    if inputs.is_stray:
        return "this server's Raft log belongs to another cluster, not the one it joined"
    if inputs.has_lost_log:
        return "this server has set a damaged log aside, and is waiting for the other servers to elect a leader"
    if not (inputs.configuration.servers or ()):
        return _not_bootstrapped_reason(inputs)
    if inputs.recovering and (survivors := _awaited_survivors(inputs, rows)):
        return (
            "the recovery is waiting for every surviving server, because each may hold writes that the others lack; "
            f"missing: {_list(map(_describe_absence, survivors))}. Start them, "
            "or stop the others and run `operator recover` "
            "without them"
        )
    names = {row.id: row.name or row.address for row in rows}
    if not any(server.id == inputs.own_id for server in voters):
        missing_voters = [row for row in rows if row.voter and _is_absent(row)]
        suffix = f"; missing: {_list(_describe_absence(row) for row in missing_voters)}" if missing_voters else ""
        return f"this server is not a voter; the voters are {_list(names[server.id] for server in voters)}{suffix}"
    quorum = len(voters) // 2 + 1
    absent_voters = [row for row in rows if row.voter and row.id != inputs.own_id and _is_absent(row)]
    if len(voters) - len(absent_voters) < quorum:
        return (
            f"no quorum: {quorum} of {len(voters)} voters are needed, "
            f"{len(voters) - len(absent_voters)} can be reached; missing: "
            f"{_list(_describe_absence(row) for row in absent_voters)}"
        )
    refusing_servers = [row for row in rows if (row.voter or inputs.recovering) and row.vote]
    if refusing_servers:
        return f"votes refused: {_list(f'{row.name or row.address} ({row.vote})' for row in refusing_servers)}"
    return "no cause is known yet: an election starts soon if a quorum of voters can be reached"


def _awaited_survivors(inputs: DiagnosisInputs, rows: Sequence[DiagnosedServer]) -> list[DiagnosedServer]:
    peer_ids = {server.id for server in inputs.configuration.servers or ()} - {inputs.own_id}
    return [row for row in rows if row.id in peer_ids and _is_absent(row)]


def _not_bootstrapped_reason(inputs: DiagnosisInputs) -> str:
    if not inputs.expect:
        return (
            "this server has no raft configuration: it was started without -bootstrap and -bootstrap-expect, or its "
            "raft directory was lost, or the other servers already have a cluster, and no leader has added it yet"
        )
    mismatched_names = [info.name for info in inputs.known.values() if info.expect not in (0, inputs.expect)]
    if mismatched_names:
        return (
            f"-bootstrap-expect is {inputs.expect} here, but has a different value on {_list(sorted(mismatched_names))}"
        )
    bootstrap_names = [info.name for info in inputs.known.values() if info.bootstrap]
    if bootstrap_names:
        return f"-bootstrap-expect is set here, but {_list(sorted(bootstrap_names))} runs in bootstrap mode"
    alive_names = sorted(
        info.name for info in inputs.known.values() if info.status in ALIVE_STATUSES and not info.is_read_replica
    )
    return f"-bootstrap-expect is waiting for {inputs.expect} servers, {len(alive_names)} known: {_list(alive_names)}"


def _is_absent(row: DiagnosedServer) -> bool:
    """Return whether a server appears to be missing.

    Servers unknown to gossip also count as missing, because a server that only casts votes never dials its peers and so
    sees no connection errors.
    """
    return bool(row.dial) or row.gossip in ("failed", "left") or (row.gossip == "unknown" and not row.vote)


def _describe_absence(row: DiagnosedServer) -> str:
    return f"{row.name or row.address} ({row.dial or row.gossip})"


def _list(names: Iterable[str]) -> str:
    return ", ".join(names) or "none"


class LeaderWatch:
    """Logs every 10 s why there is no leader, while there is none. `diagnosis` returns the same on demand."""

    def __init__(
        self,
        collect_inputs: Callable[[], DiagnosisInputs],
        clock: Clock,
        log: Log,
        divergence: Callable[[], tuple[str, ...]] = tuple,
    ) -> None:
        self._divergence = divergence
        self._collect_inputs = collect_inputs
        self._clock = clock
        self._log = log
        self._leaderless_since = clock.monotonic()

    def leader_changed(self, address: str) -> None:
        """Record a leader change. An empty address means that there is no leader."""
        if not address:
            self._leaderless_since = self._clock.monotonic()

    def diagnosis(self, *, brief: bool = False) -> Diagnosis:
        """Return the current diagnosis. `brief` omits the divergence check, whose cost grows with the state."""
        diagnosis = diagnose(self._collect_inputs(), self._clock.monotonic() - self._leaderless_since)
        return diagnosis if brief else replace(diagnosis, divergence=self._divergence())

    async def run(self) -> None:
        """Log the reason for a missing leader periodically, until cancelled."""
        while True:
            await sleep(REPORT_INTERVAL_S)
            diagnosis = self.diagnosis(brief=True)
            if not diagnosis.leader and diagnosis.leaderless_s >= REPORT_INTERVAL_S:
                self._log.warn("no cluster leader", seconds=round(diagnosis.leaderless_s), reason=diagnosis.reason)
