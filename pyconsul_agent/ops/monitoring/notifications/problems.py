"""Prepares conditions for receivers, and decides whether and how a problem was resolved. Does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set

from pyconsul_agent.ops.monitoring.condition import Condition, Topic, is_worse, topic_of
from pyconsul_agent.ops.monitoring.kinds import NETWORK, kind_named
from pyconsul_agent.ops.monitoring.problems.grouping import describe_problem, to_problem
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.failing_instances import (
    MAINTENANCE,
    FailingInstance,
    failing_checks,
    failing_states,
    instance_count,
)
from pyconsul_agent.state.keys import service_key
from pyconsul_agent.state.registration import SERF_HEALTH
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.diagnosis import CRITICAL, WARNING
from pyconsul_agent.structs.notifications import (
    CLUSTER,
    FINDING,
    NODE,
    SERVICE,
    SERVICES_LISTED_MAX,
    Problem,
    Receiver,
    Standby,
)

COMMITS_STALLED = "commits-stalled"
LOG_REVERTED = "log-reverted"


def findings_to_send(findings: Iterable[Condition], excused_machines: Set[str]) -> Iterator[Condition]:
    """Yield the findings for stored incidents. `excused_machines` has the lowercase names of those that may be away.

    A finding's subject may be secret, so only the agent that diagnosed it knows it. Every possible leader must
    identify the finding in the same way, so the findings of one kind and node are numbered instead.
    """
    counts: Counter[tuple[str, str]] = Counter()
    for finding in findings:
        if finding.kind == COMMITS_STALLED or _is_excused(finding, excused_machines):
            continue
        counts[finding.kind, finding.node] += 1
        yield replace(finding, subject=str(counts[finding.kind, finding.node]))


def _is_excused(finding: Condition, excused_machines: Set[str]) -> bool:
    if finding.row.topic not in (NODE, NETWORK):
        return False
    if finding.node.lower() in excused_machines:
        return True
    return bool(finding.causes) and all(node.lower() in excused_machines for node in finding.causes)


def is_watched(receiver: Receiver, services: Iterable[str]) -> bool:
    """Return whether something that affects these services passes a receiver's `services` filter."""
    return not receiver.services or not set(map(str.lower, receiver.services)).isdisjoint(map(str.lower, services))


def message_problem(receiver: Receiver, conditions: Sequence[Condition], earlier_output: str = "") -> Problem:
    """Return what a receiver is told about the conditions of one topic.

    `earlier_output` is the reason of a crash loop, whose message may be due before the newest instance is checked.
    """
    problem = describe_problem(to_problem(conditions))
    details = problem.details
    has_output = any(condition.output for condition in conditions) or any(earlier_output in line for line in details)
    if earlier_output and not has_output:
        details += (f"An earlier check reported: {earlier_output}",)
    down = tuple(name for name in problem.down or () if is_watched(receiver, [name]))
    services = problem.services[:SERVICES_LISTED_MAX]
    return replace(problem, details=details, services=services, down=down[:SERVICES_LISTED_MAX], missing=())


def unconfirmed_resolutions(
    receiver: Receiver,
    reported_problems: Sequence[Problem],
    conditions: Sequence[Condition],
    store: Store,
    failing_instances: Sequence[FailingInstance] = (),
) -> set[Topic]:
    """Return the reported topics that may have disappeared only because their subject has, or because it got worse."""
    if not reported_problems:
        return set()
    down_services = {
        condition.name.lower()
        for condition in conditions
        if condition.is_down and is_watched(receiver, condition.services)
    }
    failing_services = down_services | {
        instance.service.lower()
        for instance in failing_instances
        if len(instance.checks) > 1
        if instance.state != MAINTENANCE and any(check.check_id == SERF_HEALTH for check in instance.checks)
        if any(check.service_id and not is_worse(receiver.severity, check.status) for check in instance.checks)
    }
    unobserved_nodes = {condition.node for condition in conditions if condition.row.hides_findings}
    cut_off_nodes = {condition.node for condition in conditions if condition.is_cut_off}
    superseding = [condition for condition in conditions if condition.row.worsens or condition.row.replaces]
    reported_services = {problem.name.lower() for problem in reported_problems if problem.kind == SERVICE}

    def is_unconfirmed(problem: Problem) -> bool:
        if any(_supersedes(condition, problem) for condition in superseding):
            return True
        if problem.kind == NODE and problem.name in cut_off_nodes:
            return True
        if problem.kind == FINDING:
            if problem.name == LOG_REVERTED:  # it names no node, and any client may be the only one that reports it
                return bool(unobserved_nodes)
            return problem.node in unobserved_nodes or problem.node in cut_off_nodes
        if problem.kind == SERVICE:
            return problem.name.lower() in failing_services
        still_down = down_services.intersection(name.lower() for name in problem.down or ())
        if problem.kind == NODE and store.tables.nodes.get(fold(problem.name)) is not None:
            return bool(still_down - reported_services)  # the machine is back, and the others have their own incidents
        return bool(still_down)

    return {topic_of(problem) for problem in reported_problems if is_unconfirmed(problem)}


def _supersedes(condition: Condition, problem: Problem) -> bool:
    """Return whether a condition has taken the place of a reported problem, as a full quota does of a low one."""
    earlier_kinds = (*condition.row.worsens, *condition.row.replaces)
    if problem.kind == FINDING:
        return problem.name in earlier_kinds and (condition.row.affects_all_nodes or condition.node == problem.node)
    if problem.kind == NODE:
        return condition.node == problem.name and any(kind_named(kind).topic == NODE for kind in earlier_kinds)
    return False


def no_leader_problem(server: str) -> Problem:
    """Build the problem that reports that a server has no leader."""
    summary = (
        f"The server {server} has no leader. Unless it is only cut off from the other servers, nothing can be "
        "written, and failing checks go unnoticed."
    )
    details = ("Run `troubleshoot` on a server.",)
    return Problem(kind=FINDING, name="no-leader", severity=CRITICAL, summary=summary, details=details)


def stalled_commits(findings: Iterable[Condition]) -> Problem | None:
    """Build the problem that reports a leader unable to commit, or return None if there is no such finding."""
    return next((to_problem([finding]) for finding in findings if finding.kind == COMMITS_STALLED), None)


def with_data_loss_warning(outage: Problem, findings: Iterable[Condition]) -> Problem:
    """Add the servers that must not be stopped to a write outage, during which no other incident can be sent."""
    warnings = [finding for finding in findings if finding.row.forbids_stop]
    if not warnings:
        return outage
    warning = to_problem(warnings)
    return replace(outage, details=(warning.summary, *warning.details, *outage.details), action=warning.action)


def _absence_with_service(service: str, groups: Mapping[Topic, Sequence[Condition]]) -> Condition | None:
    """Return the condition of a machine that still lists a service which is no longer in the catalog."""
    for conditions in groups.values():
        for condition in conditions:
            if condition.node and service.lower() in map(str.lower, condition.services):
                return condition
    return None


def describe_resolution(
    problem: Problem, groups: Mapping[Topic, Sequence[Condition]], store: Store, standbys: Sequence[Standby] = ()
) -> str:
    """Describe how a problem was resolved. `groups` has all conditions, before the receiver's filters.

    The text distinguishes a real recovery from a subject that was removed, drained or forgotten, or only became less
    severe.
    """
    if conditions := groups.get(topic_of(problem)):
        remaining = describe_problem(to_problem(conditions))
        if remaining.severity == MAINTENANCE:
            return remaining.summary
        return f"No longer reported to this receiver, but still {remaining.severity}: {remaining.summary}"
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
        if absence := _absence_with_service(problem.name, groups):
            return f"Service {problem.name} has no instance. {absence.summary}"
        return f"Service {problem.name} is no longer registered, and no longer expected."
    standby_keys = {
        service_key(standby.node, standby.service_id)
        for standby in standbys
        if standby.service.lower() == problem.name.lower()
    }
    states = failing_states(store, problem.name, ignored_keys=standby_keys)
    total -= len(standby_keys)
    aside = ", not counting standbys" if standby_keys else ""
    unavailable_count = sum(state != WARNING for state in states)
    if unavailable_count:
        return (
            f"Service {problem.name} has {total - unavailable_count} of {total} instances in use{aside}; "
            "the rest are drained or down."
        )
    return f"Service {problem.name} has recovered: {total - len(states)} of {total} instances pass{aside}."
