"""Presents the conditions of one topic as a `Problem`, for commands, pages, metrics and receivers. Does no I/O."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence

from pyconsul_agent.ops.monitoring.condition import Condition, Topic
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.notifications import FINDING, NODE, Problem
from pyconsul_agent.structs.slices import Steps, each_in_slices, run_steps

DETAILS_MAX = 10


def by_topic(conditions: Iterable[Condition]) -> dict[Topic, list[Condition]]:
    """Group a few conditions by their topics."""
    return run_steps(by_topic_in_slices(conditions))


def by_topic_in_slices(conditions: Iterable[Condition]) -> Steps[dict[Topic, list[Condition]]]:
    """Group any number of conditions by their topics."""
    groups: dict[Topic, list[Condition]] = {}
    yield from each_in_slices(conditions, lambda condition: groups.setdefault(condition.topic, []).append(condition))
    return groups


def to_problem(conditions: Iterable[Condition]) -> Problem:
    """Return the problem that shows the conditions of one topic."""
    ordered = sorted(conditions, key=lambda condition: condition.rank)
    kind, name, _ = ordered[0].topic
    if kind == FINDING:
        return _finding_problem(ordered)
    headline = min(ordered, key=_headline_rank)
    services = sorted({service for condition in ordered for service in condition.services})
    lines = [f"{condition.kind}: {condition.summary}" for condition in ordered if condition.row.is_finding]
    lines += [line for condition in ordered for line in condition.details]
    details = truncate_lines(lines)
    if kind == NODE and services:
        details += (f"Its services: {', '.join(truncate_lines(services))}",)
    return Problem(
        kind=kind,
        name=name,
        severity=ordered[0].severity,
        summary=f"Node {name} is unreachable." if headline.row.is_finding else headline.summary,
        details=details,
        services=tuple(services),
        down=tuple(sorted({condition.name for condition in ordered if condition.is_down})),
        missing=tuple(sorted({condition.name for condition in ordered if condition.is_dismissible})),
        action=headline.action.replace("{name}", shlex.quote(name)),
        has_checks=headline.has_checks,
    )


def _headline_rank(condition: Condition) -> tuple[bool, bool, bool]:
    """Prefer a machine's absence to its checks, and the catalog's wording to that of a finding."""
    return not condition.row.hides_findings, condition.row.is_finding, condition.kind == "service-down"


def _finding_problem(findings: Sequence[Condition]) -> Problem:
    lines = [f"{finding.node or 'The cluster'}: {finding.kind}: {finding.summary}" for finding in findings]
    return Problem(
        kind=FINDING,
        name=findings[0].kind,
        node=findings[0].node,
        severity=findings[0].severity,
        summary=lines[0],
        details=truncate_lines(lines[1:]),
        action=findings[0].action,
    )


def describe_problem(problem: Problem) -> Problem:
    """Return a problem whose texts name the services in `down` and `missing`, which ACLs may have filtered."""
    summary = problem.summary
    action = problem.action
    if problem.kind == NODE and problem.down:
        summary += f" No healthy instance is left of {', '.join(truncate_lines(problem.down))}."
    if problem.missing:
        subject = "the service is" if len(problem.missing) == 1 else "the services are"
        names = shlex.join(problem.missing) if len(problem.missing) <= DETAILS_MAX else "SERVICE..."
        action = f"{action} If {subject} no longer needed, run `pyconsul notify dismiss {names}`.".lstrip()
    return replace(problem, summary=summary, action=action)


def truncate_lines(lines: Sequence[str]) -> tuple[str, ...]:
    """Return the first lines, and a count of the others."""
    return *lines[:DETAILS_MAX], *([f"and {len(lines) - DETAILS_MAX} more"] if len(lines) > DETAILS_MAX else [])
