"""Derives the current problems from the catalog and the findings.

This module does no I/O.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from pyconsul_agent.record import replace
from pyconsul_agent.state.failing_instances import (
    MAINTENANCE,
    FailingInstance,
    failing_checks,
    failing_instances,
    instance_count,
    state_of,
)
from pyconsul_agent.state.registration import SERF_HEALTH
from pyconsul_agent.state.store import Store, check_key
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.diagnosis import CRITICAL, SEVERITIES, WARNING, Finding
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.notifications import FINDING, NODE, SERVICE, Problem, Receiver

COMMITS_STALLED = "commits-stalled"
DETAILS_MAX = 10
OUTPUT_CHARACTERS_MAX = 300
ABOUT_A_SILENT_NODE = ("agent-failed", "agent-silent", "server-silent", "server-missing", "link-broken", "packet-loss")
"""The finding kinds that are redundant for a node that is already known to have failed."""


def current_problems(store: Store, findings: Sequence[Finding]) -> list[Problem]:
    """Return the current problems that can be stored as incidents.

    A failed node is reported once, without separate problems for its instances or for being unresponsive.
    """
    node_checks: dict[str, list[HealthCheck]] = defaultdict(list)
    for check in failing_checks(store):
        if not check.service_id:
            node_checks[check.node].append(check)
    dead = {node for node, checks in node_checks.items() if any(check.check_id == SERF_HEALTH for check in checks)}
    instances = [instance for instance in failing_instances(store) if instance.state != MAINTENANCE]
    services: dict[str, set[str]] = defaultdict(set)
    for instance in instances:
        services[instance.node].add(instance.service)
    problems = [
        _node_problem(node, checks, sorted(services[node]), is_dead=node in dead)
        for node, checks in node_checks.items()
        if state_of(checks) != MAINTENANCE
    ]
    problems += _service_problems(store, instances, dead)
    problems += [
        _finding_problem(finding)
        for finding in findings
        if finding.kind != COMMITS_STALLED and not (finding.node in dead and finding.kind in ABOUT_A_SILENT_NODE)
    ]
    return problems


def problems_for(receiver: Receiver, problems: Iterable[Problem], store: Store) -> Iterator[Problem]:
    """Yield the problems that pass a receiver's filters, plus one for each listed service that has no instances."""
    wanted = {name.lower() for name in receiver.services}
    for problem in problems:
        if is_worse(receiver.severity, problem.severity):
            continue
        if not wanted or any(name.lower() in wanted for name in problem.services):
            yield replace(problem, services=problem.services[: DETAILS_MAX * 10])
    for name in receiver.services:
        if not instance_count(store, name):
            summary = f"Service {name} has no instances."
            yield Problem(kind=SERVICE, name=name, severity=CRITICAL, summary=summary, services=(name,))


def is_worse(severity: str, other: str) -> bool:
    """Return whether one severity is worse than another. Unknown severities from newer releases rank lowest."""
    ranks = [SEVERITIES.index(each) if each in SEVERITIES else len(SEVERITIES) for each in (severity, other)]
    return ranks[0] < ranks[1]


def missing_leader(server: str) -> Problem:
    """Build the problem that reports that a server has no leader."""
    summary = (
        f"The server {server} has no leader. Unless it is only cut off from the other servers, nothing can be "
        "written, and failing checks go unnoticed."
    )
    details = ("Run `troubleshoot` on a server.",)
    return Problem(kind=FINDING, name="no-leader", severity=CRITICAL, summary=summary, details=details)


def stalled_commits(findings: Iterable[Finding]) -> Problem | None:
    """Build the problem that reports a leader unable to commit, or return None if there is no such finding."""
    return next((_finding_problem(finding) for finding in findings if finding.kind == COMMITS_STALLED), None)


def failing_on_failed_nodes(store: Store) -> set[tuple[str, str]]:
    """Return the services whose own checks were failing when their node failed, each with the status of such a check.

    Only the node is reported then, but an open incident of the service must not be resolved by that.
    """
    return {
        (instance.service, check.status)
        for instance in failing_instances(store)
        if instance.state != MAINTENANCE and any(check.check_id == SERF_HEALTH for check in instance.checks)
        for check in instance.checks
        if check.service_id
    }


def resolution_of(problem: Problem, current: Iterable[Problem], store: Store) -> str:
    """Describe how a problem was resolved. `current` lists all problems, before the receiver's filters.

    The text distinguishes a real recovery from a subject that was removed or drained, stopped responding, or only
    became less severe.
    """
    if remaining := next((each for each in current if each.key == problem.key), None):
        return f"No longer reported to this receiver, but still {remaining.severity}: {remaining.summary}"
    if problem.kind == FINDING:
        subject = f"The finding {problem.name} of {problem.node or 'the cluster'}"
        gossip = store.tables.checks.get(check_key(problem.node, SERF_HEALTH))
        if gossip is not None and gossip.status == CRITICAL:
            return f"{subject} is no longer reported, because that node has failed."
        return f"{subject} is gone."
    if problem.kind == NODE:
        if store.tables.nodes.get(fold(problem.name)) is None:
            return f"Node {problem.name} was removed from the catalog."
        is_drained = any(check.node == problem.name and not check.service_id for check in failing_checks(store))
        return f"Node {problem.name} {'is in maintenance' if is_drained else 'has recovered'}."
    total = instance_count(store, problem.name)
    if not total:
        return f"Service {problem.name} is no longer registered."
    states = [each.state for each in failing_instances(store) if each.service.lower() == problem.name.lower()]
    out = sum(state != WARNING for state in states)
    if out:
        return f"Service {problem.name} has {total - out} of {total} instances in use; the rest are drained or down."
    return f"Service {problem.name} has recovered: {total - len(states)} of {total} instances pass."


def _node_problem(node: str, checks: Sequence[HealthCheck], services: Sequence[str], *, is_dead: bool) -> Problem:
    details = [] if is_dead else [f"{check.name or check.check_id}: {_output(check)}" for check in checks]
    details = _limited(details)
    if services:
        details.append(f"Its services: {', '.join(_limited(services))}")
    summary = f"Node {node} has failed." if is_dead else f"Node {node} has failing checks."
    return Problem(
        kind=NODE,
        name=node,
        severity=state_of(checks),
        summary=summary,
        details=tuple(details),
        services=tuple(services),
    )


def _service_problems(store: Store, instances: Iterable[FailingInstance], dead: set[str]) -> Iterator[Problem]:
    by_service: dict[str, list[tuple[FailingInstance, HealthCheck]]] = defaultdict(list)
    for instance in instances:
        own_checks = [check for check in instance.checks if check.service_id]
        if own_checks and instance.node not in dead:
            by_service[instance.service].append((instance, own_checks[0]))  # critical ones come first
    for name, failing in by_service.items():
        failing.sort(key=lambda pair: (pair[1].status != CRITICAL, pair[0].node))
        details = [f"{each.service_id} on {each.node} is {check.status}: {_output(check)}" for each, check in failing]
        yield Problem(
            kind=SERVICE,
            name=name,
            severity=failing[0][1].status,
            summary=f"Service {name} is failing on {len(failing)} of {instance_count(store, name)} instances.",
            details=tuple(_limited(details)),
            services=(name,),
        )


def _finding_problem(finding: Finding) -> Problem:
    return Problem(
        kind=FINDING,
        name=finding.kind,
        node=finding.node,
        severity=finding.severity,
        summary=f"{finding.node or 'The cluster'}: {finding.kind}: {finding.summary}",
        details=(finding.action,),
    )


def _output(check: HealthCheck) -> str:
    return " ".join(check.output[:OUTPUT_CHARACTERS_MAX].split()) or "(no output)"


def _limited(lines: Sequence[str]) -> list[str]:
    return [*lines[:DETAILS_MAX], *([f"and {len(lines) - DETAILS_MAX} more"] if len(lines) > DETAILS_MAX else [])]
