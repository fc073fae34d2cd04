"""Groups the problems and the findings by cause, and decides whether and how each was resolved. Does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set

from pyconsul_agent.ops.monitoring.problems.catalog import Detection, describe_problem, truncate_lines
from pyconsul_agent.record import replace
from pyconsul_agent.state.failing_instances import MAINTENANCE, failing_checks, failing_instances, instance_count
from pyconsul_agent.state.registration import SERF_HEALTH
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.diagnosis import CRITICAL, SEVERITIES, WARNING, Finding
from pyconsul_agent.structs.notifications import (
    CLUSTER,
    FINDING,
    MACHINE_FINDINGS,
    NETWORK_FINDINGS,
    NODE,
    SERVICE,
    SERVICES_LISTED_MAX,
    Problem,
    ProblemKey,
    Receiver,
)

COMMITS_STALLED = "commits-stalled"
LOG_REVERTED = "log-reverted"
IN_MEMORY_FINDINGS = ("log-detached", "snapshot-missing")
"""The findings that mean that stopping a server discards its data."""
SERVER_OUTAGE, NETWORK_FAULT = "a server is unreachable", "the network fails"
SERVER_FINDINGS = ("server-silent", "server-missing")
SERVER_OUTAGE_EFFECTS = ("no-failure-tolerance", "elections-repeated", "commits-slow", "server-lagging")
UNOBSERVED_FINDINGS = ("agent-silent", "not-observed", *MACHINE_FINDINGS)
"""The findings that mean that an agent's other findings are not known."""


def merge_findings(
    detections: Sequence[Detection], findings: Sequence[Finding], excused_nodes: Set[str]
) -> list[Detection]:
    """Return one problem for each cause. `excused_nodes` has the lowercase names of the machines that may be away.

    An unreachable machine is one problem, whichever checks and findings show it. So is a network that loses packets.
    """
    detections_by_key = {
        detection.problem.key: replace(detection, problem=describe_problem(detection.problem))
        for detection in detections
    }
    groups: dict[ProblemKey, list[Finding]] = defaultdict(list)
    is_server_unreachable = any(
        finding.kind in SERVER_FINDINGS and finding.node.lower() in excused_nodes for finding in findings
    )
    for finding in findings:
        is_excused = finding.kind in (*MACHINE_FINDINGS, *NETWORK_FINDINGS) and finding.node.lower() in excused_nodes
        if not (
            is_excused or finding.kind == COMMITS_STALLED or (finding.kind == "link-broken" and is_server_unreachable)
        ):
            groups[Problem(kind=FINDING, name=finding.kind, node=finding.node).key].append(finding)
    unreachable_nodes = {name for kind, name, _ in groups if kind == NODE}
    for key, group in groups.items():
        if key[0] == NODE:
            detections_by_key[key] = _unreachable_machine(group, detections_by_key.get(key))
        elif group[0].kind not in NETWORK_FINDINGS:
            is_effect = group[0].kind in SERVER_OUTAGE_EFFECTS
            detections_by_key[key] = Detection(_finding_problem(group), cause=SERVER_OUTAGE if is_effect else "")
        elif unexplained_findings := [finding for finding in group if finding.node not in unreachable_nodes]:
            problem = _finding_problem(unexplained_findings)
            explained_causes = (SERVER_OUTAGE,) if problem.name == "link-broken" else ()
            detections_by_key[key] = Detection(problem, explains=explained_causes, cause=NETWORK_FAULT)
    return list(detections_by_key.values())


def problems_for_receiver(receiver: Receiver, detections: Iterable[Detection]) -> Iterator[Detection]:
    """Yield the problems that pass a receiver's filters."""
    watched_services = {name.lower() for name in receiver.services}
    for detection in detections:
        problem = detection.problem
        if is_worse(receiver.severity, problem.severity):
            continue
        if not watched_services or any(name.lower() in watched_services for name in problem.services):
            down_services = [
                name for name in problem.down or () if not watched_services or name.lower() in watched_services
            ]
            services = problem.services[:SERVICES_LISTED_MAX]
            filtered_problem = replace(
                problem, services=services, down=tuple(down_services[:SERVICES_LISTED_MAX]), missing=()
            )
            yield replace(detection, problem=filtered_problem)


def unconfirmed_resolutions(
    receiver: Receiver,
    reported_problems: Sequence[Problem],
    detections: Sequence[Detection],
    findings: Sequence[Finding],
    store: Store,
) -> set[ProblemKey]:
    """Return the reported problems that may have disappeared only because their subject has."""
    if not reported_problems:
        return set()
    watched_services = {name.lower() for name in receiver.services}
    down_services = {name.lower() for detection in detections for name in detection.problem.down or ()}
    down_services = down_services & watched_services if watched_services else down_services
    failing_services = down_services | {
        instance.service.lower()
        for instance in failing_instances(store)
        if instance.state != MAINTENANCE and any(check.check_id == SERF_HEALTH for check in instance.checks)
        if any(check.service_id and not is_worse(receiver.severity, check.status) for check in instance.checks)
    }
    unobserved_nodes = {finding.node for finding in findings if finding.kind in UNOBSERVED_FINDINGS}
    unobserved_nodes.update(
        detection.problem.name
        for detection in detections
        if detection.problem.kind == NODE and not detection.problem.has_checks
    )

    reported_services = {problem.name.lower() for problem in reported_problems if problem.kind == SERVICE}

    def is_unconfirmed(problem: Problem) -> bool:
        if problem.kind == FINDING:
            if problem.name == LOG_REVERTED:  # it names no node, and any client may be the only one that reports it
                return bool(unobserved_nodes)
            return problem.node in unobserved_nodes
        if problem.kind == SERVICE:
            return problem.name.lower() in failing_services
        still_down = down_services.intersection(name.lower() for name in problem.down or ())
        if problem.kind == NODE and store.tables.nodes.get(fold(problem.name)) is not None:
            return bool(still_down - reported_services)  # the machine is back, and the others have their own incidents
        return bool(still_down)

    return {problem.key for problem in reported_problems if is_unconfirmed(problem)}


def is_worse(severity: str, other: str) -> bool:
    """Return whether one severity is worse than another. Unknown severities from newer releases rank lowest."""
    ranks = [SEVERITIES.index(level) if level in SEVERITIES else len(SEVERITIES) for level in (severity, other)]
    return ranks[0] < ranks[1]


def no_leader_problem(server: str) -> Problem:
    """Build the problem that reports that a server has no leader."""
    summary = (
        f"The server {server} has no leader. Unless it is only cut off from the other servers, nothing can be "
        "written, and failing checks go unnoticed."
    )
    details = ("Run `troubleshoot` on a server.",)
    return Problem(kind=FINDING, name="no-leader", severity=CRITICAL, summary=summary, details=details)


def stalled_commits(findings: Iterable[Finding]) -> Problem | None:
    """Build the problem that reports a leader unable to commit, or return None if there is no such finding."""
    return next((_finding_problem([finding]) for finding in findings if finding.kind == COMMITS_STALLED), None)


def with_data_loss_warning(outage: Problem, findings: Iterable[Finding]) -> Problem:
    """Add the servers that must not be stopped to a write outage, during which no other incident can be sent."""
    warnings = [finding for finding in findings if finding.kind in IN_MEMORY_FINDINGS]
    if not warnings:
        return outage
    warning = _finding_problem(warnings)
    return replace(outage, details=(warning.summary, *warning.details, *outage.details), action=warning.action)


def describe_resolution(problem: Problem, current: Iterable[Detection], store: Store) -> str:
    """Describe how a problem was resolved. `current` lists all problems, before the receiver's filters.

    The text distinguishes a real recovery from a subject that was removed or drained, or only became less severe.
    """
    if remaining_problem := next(
        (detection.problem for detection in current if detection.problem.key == problem.key), None
    ):
        return (
            f"No longer reported to this receiver, but still {remaining_problem.severity}: {remaining_problem.summary}"
        )
    if problem.kind == FINDING:
        return f"The finding {problem.name} of {problem.node or 'the cluster'} is gone."
    if problem.kind == NODE:
        if store.tables.nodes.get(fold(problem.name)) is None:
            return f"Node {problem.name} was removed from the catalog, and is no longer expected."
        is_drained = any(check.node == problem.name and not check.service_id for check in failing_checks(store))
        return f"Node {problem.name} {'is in maintenance' if is_drained else 'has recovered'}."
    if problem.kind == CLUSTER:
        return "The cluster has the expected number of servers."
    if problem.kind != SERVICE:
        return f"The {problem.kind} {problem.name} was corrected or deleted."
    total = instance_count(store, problem.name)
    if not total:
        return f"Service {problem.name} is no longer registered, and no longer expected."
    states = [
        instance.state for instance in failing_instances(store) if instance.service.lower() == problem.name.lower()
    ]
    unavailable_count = sum(state != WARNING for state in states)
    if unavailable_count:
        return (
            f"Service {problem.name} has {total - unavailable_count} of {total} instances in use; "
            "the rest are drained or down."
        )
    return f"Service {problem.name} has recovered: {total - len(states)} of {total} instances pass."


def _unreachable_machine(findings: Sequence[Finding], existing: Detection | None) -> Detection:
    """Combine the findings about a machine, the most severe first, with its problem in the catalog."""
    worst_finding = findings[0]
    problem = Problem(
        kind=NODE,
        name=worst_finding.node,
        severity=worst_finding.severity,
        summary=f"Node {worst_finding.node} is unreachable.",
    )
    if existing is not None:
        problem = existing.problem
    problem = replace(
        problem,
        severity=worst_finding.severity if is_worse(worst_finding.severity, problem.severity) else problem.severity,
        details=(*truncate_lines([f"{finding.kind}: {finding.summary}" for finding in findings]), *problem.details),
        action=problem.action or worst_finding.action,
    )
    is_server = any(finding.kind in SERVER_FINDINGS for finding in findings)
    return Detection(problem, explains=(SERVER_OUTAGE, NETWORK_FAULT) if is_server else ())


def _finding_problem(findings: Sequence[Finding]) -> Problem:
    first_line, *other_lines = (
        f"{finding.node or 'The cluster'}: {finding.kind}: {finding.summary}" for finding in findings
    )
    return Problem(
        kind=FINDING,
        name=findings[0].kind,
        node=findings[0].node,
        severity=findings[0].severity,
        summary=first_line,
        details=truncate_lines(other_lines),
        action=findings[0].action,
    )
