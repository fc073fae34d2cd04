"""Tracks when each of an agent's findings began and which to report, and merges in other agents' findings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from pyconsul_agent.ops.monitoring.condition import Condition
from pyconsul_agent.ops.monitoring.findings.redaction import readable_summary
from pyconsul_agent.ops.monitoring.findings.rules import faults_of_peers, own_faults
from pyconsul_agent.ops.monitoring.kinds import KINDS, SETTLING_S
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.diagnosis import CRITICAL, SEVERITIES, UNKNOWN, WARNING, Finding, Reader
from pyconsul_agent.structs.member import MemberStatus
from pyconsul_agent.structs.observations import Observations, Report, ReportedFault
from pyconsul_agent.wire.go.gotime import format_time

TEXT_MAX = 400
"""The maximum length of a text in characters, since some texts come from peers."""
AGE_S_MAX = 10 * 365 * 86_400
SILENCE_WARNING_S = 60.0
"""How long a live agent may fail to report its findings before that is a warning. A restart takes less."""


class FindingTracker:
    """Tracks findings across observations. Its public attributes come from the last `evaluate`."""

    def __init__(self) -> None:
        self._own_faults_since: dict[str, float] = {}
        self._shown_since: dict[str, float] = {}
        self._observations = Observations(node="")
        self._unabridged: Sequence[Condition] = ()
        """The conditions before their summaries are shortened, which could cut through a name that must be hidden."""
        self.conditions: tuple[Condition, ...] = ()
        self.findings: tuple[Finding, ...] = ()
        self.reported_faults: tuple[ReportedFault, ...] = ()
        """The faults to report to other agents, most severe first."""

    def evaluate(self, observations: Observations, now: float) -> None:
        """Evaluate one set of observations. `now` is monotonic time."""
        self._observations, faults = observations, own_faults(observations)
        self._own_faults_since = start_times = _update_start_times(self._own_faults_since, faults, now)
        aged_faults = [replace(fault, age_s=now - start_times[fault.key]) for fault in faults]
        local_faults = sorted((fault for fault in aged_faults if fault.age_s >= fault.row.hold_s), key=_rank)
        self.reported_faults = _shareable_faults(local_faults, observations)
        all_faults = _merge_faults(local_faults, observations)
        self._shown_since = start_times = _update_start_times(self._shown_since, all_faults, now)
        all_faults = sorted(
            (_escalate_if_long_silent(fault, now - start_times[fault.key]) for fault in all_faults), key=_rank
        )
        if _is_isolated(observations):
            # Every server looks silent to an agent that is cut off, so that comes last among the critical findings.
            all_faults.sort(key=lambda fault: (SEVERITIES.index(fault.severity), fault.kind == "server-silent"))
        self._unabridged = all_faults
        self.conditions = tuple(_presentable(fault, observations, now - start_times[fault.key]) for fault in all_faults)
        self.findings = tuple(_to_finding(condition, observations) for condition in self.conditions)

    def add_faults(self, faults: Sequence[Condition]) -> None:
        """Put this agent's faults into `conditions` and `reported_faults`, when `evaluate` cannot run."""
        replaced_keys = {(fault.kind, fault.node) for fault in faults}
        kept_conditions = [old for old in self.conditions if (old.kind, old.node) not in replaced_keys]
        kept_faults = [old for old in self.reported_faults if (old.kind, old.node) not in replaced_keys]
        self.conditions = (*faults, *kept_conditions)
        self.reported_faults = (*_shareable_faults(faults, self._observations), *kept_faults)

    @property
    def is_settling(self) -> bool:
        """Whether a fault that is reported to other agents is likely to clear within seconds."""
        return any(KINDS[fault.kind].is_transient and fault.age_s < SETTLING_S for fault in self.reported_faults)

    @property
    def is_cut_off(self) -> bool:
        """Whether this agent reports to other agents that it cannot reach a leader."""
        return any(KINDS[fault.kind].is_cut_off and fault.severity == CRITICAL for fault in self.reported_faults)

    def visible(self, reader: Reader) -> tuple[Finding, ...]:
        """Return the findings for a caller who may read this agent, without the names that it may not read.

        If a node is hidden, a finding of unknown severity says so.
        """
        observations = self._observations
        may_read = reader.reads_node
        visible_findings = tuple(
            replace(finding, summary=_printable_line(readable_summary(condition, reader)))
            for finding, condition in zip(self.findings, self._unabridged, strict=True)
            if finding.node in ("", observations.node) or may_read(finding.node)
        )
        if len(visible_findings) == len(self.findings) and all(may_read(peer.name) for peer in observations.peers):
            return visible_findings
        return *visible_findings, _to_finding(
            Condition("nodes-hidden", "", "The token does not have permission to read all nodes."), observations
        )


def _rank(fault: Condition) -> tuple[int, int, str]:
    return fault.rank


def _escalate_if_long_silent(fault: Condition, age_s: float) -> Condition:
    return replace(fault, level=WARNING) if fault.kind == "agent-silent" and age_s >= SILENCE_WARNING_S else fault


def _update_start_times(start_times: dict[str, float], faults: Iterable[Condition], now: float) -> dict[str, float]:
    return {fault.key: start_times.get(fault.key, now - fault.age_s) for fault in faults}


def _presentable(fault: Condition, observations: Observations, age_s: float) -> Condition:
    return replace(
        fault,
        kind=_printable_line(fault.kind),
        node=_printable_line(fault.node),
        summary=_printable_line(fault.summary),
        age_s=age_s,
        is_enrolled=observations.is_enrolled,
    )


def _to_finding(condition: Condition, observations: Observations) -> Finding:
    return Finding(
        kind=condition.kind,
        severity=condition.severity,
        node=condition.node,
        summary=condition.summary,
        since=format_time(GoTime(int(max(observations.wall_s - condition.age_s, 0)))),
        action=condition.action,
        is_absence=bool(condition.row.absence),
    )


def _printable_line(text: str) -> str:
    """Return `text` as one truncated line that is safe to print."""
    line = "".join(character if character.isprintable() else " " for character in text[: TEXT_MAX + 1])
    return line if len(line) <= TEXT_MAX else f"{line[: TEXT_MAX - 3]}..."


def _shareable_faults(local_faults: Sequence[Condition], observations: Observations) -> tuple[ReportedFault, ...]:
    """Return the faults to share with other agents. Gossip has no ACLs, so they may name only its members."""
    faults_by_key: dict[tuple[str, str, str], ReportedFault] = {}
    for fault in local_faults:
        public_summary = fault.row.public
        node = "" if public_summary and fault.node != observations.node else fault.node
        summary = _printable_line(public_summary or fault.summary)
        reported_fault = ReportedFault(
            kind=fault.kind,
            severity=fault.severity,
            node=node,
            summary=summary,
            age_s=int(fault.age_s),
            causes=fault.causes,
        )
        faults_by_key.setdefault((fault.kind, node, summary), reported_fault)
    return tuple(faults_by_key.values())


def _merge_faults(local_faults: Sequence[Condition], observations: Observations) -> list[Condition]:
    """Merge faults, using the best source for each kind and node: this agent, the leader, other agents, gossip."""
    reports = sorted((peer.report for peer in observations.peers if peer.report), key=lambda report: not report.leads)
    all_faults = list(local_faults)
    seen_keys = {(fault.kind, fault.node) for fault in local_faults} | {
        (fault.kind, "") for fault in local_faults if fault.row.public
    }
    for source in (*(list(_reported_faults(report)) for report in reports), faults_of_peers(observations)):
        new_faults = [fault for fault in source if (fault.kind, fault.node) not in seen_keys]
        all_faults += new_faults
        seen_keys.update((fault.kind, fault.node) for fault in new_faults)
    all_faults = _without_replaced(all_faults)
    if ("no-leader", observations.node) in seen_keys and _all_report_no_leader(observations):
        return _merge_no_leader_faults(all_faults, observations)
    return all_faults


def _without_replaced(faults: Sequence[Condition]) -> list[Condition]:
    replaced = {(kind, fault.node) for fault in faults for kind in fault.row.replaces}
    replaced_everywhere = {kind for fault in faults if fault.row.affects_all_nodes for kind in fault.row.replaces}
    return [
        fault for fault in faults if (fault.kind, fault.node) not in replaced and fault.kind not in replaced_everywhere
    ]


def _is_isolated(observations: Observations) -> bool:
    """Return whether this agent has lost contact with all the members that it observes."""
    statuses = {peer.status for peer in observations.peers}
    return MemberStatus.FAILED in statuses and MemberStatus.ALIVE not in statuses


def _all_report_no_leader(observations: Observations) -> bool:
    """Return whether every live server reports no leader.

    A server that does not respond may still have a leader behind a broken link. So may the failed servers, if
    this agent reaches no member at all.
    """
    if _is_isolated(observations):
        return False
    servers = [peer for peer in observations.peers if peer.is_server]
    alive_reports = [peer.report for peer in servers if peer.status is MemberStatus.ALIVE]
    return bool(observations.is_server or servers) and all(
        report and any(fault.kind == "no-leader" for fault in report.faults) for report in alive_reports
    )


def _reported_faults(report: Report) -> Iterator[Condition]:
    for position, fault in enumerate(report.faults):
        severity = fault.severity if fault.severity in SEVERITIES else UNKNOWN
        duplicate_count = sum(
            (other.kind, other.node) == (fault.kind, fault.node) for other in report.faults[:position]
        )
        yield Condition(
            fault.kind,
            fault.node,
            fault.summary,
            str(duplicate_count or ""),
            level=severity,
            age_s=min(max(fault.age_s, 0), AGE_S_MAX),
            causes=fault.causes,
        )


def _merge_no_leader_faults(faults: Sequence[Condition], observations: Observations) -> list[Condition]:
    """Collapse all `no-leader` faults into one for the cluster, preferring a server's wording."""
    servers = {peer.name for peer in observations.peers if peer.is_server} | (
        {observations.node} if observations.is_server else set()
    )
    preferred_fault = max(
        (fault for fault in faults if fault.kind == "no-leader"), key=lambda fault: fault.node in servers
    )
    if preferred_fault.node == observations.node:
        summary = preferred_fault.summary
    else:
        summary = f"{preferred_fault.summary} Reported by {preferred_fault.node}."
    return [
        *(fault for fault in faults if fault.kind != "no-leader"),
        replace(preferred_fault, node="", summary=summary),
    ]
