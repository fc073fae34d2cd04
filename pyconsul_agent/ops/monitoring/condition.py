"""The one record for everything that is wrong. `Finding`, `ReportedFault` and `Problem` are its wire formats."""

from __future__ import annotations

from pyconsul_agent.ops.monitoring.kinds import KIND_ORDER, NETWORK, Kind, kind_named
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.diagnosis import CRITICAL, SEVERITIES
from pyconsul_agent.structs.notifications import FINDING, NODE, Problem

Topic = tuple[str, str, str]
"""What a problem or an incident is about, as its kind, name and node. It groups conditions, but identifies none."""


class Condition(Record):
    """One thing that is wrong, identified by its kind and by its subject on a node or in the cluster."""

    kind: str
    node: str
    """Empty for a condition of the cluster, a service or a config entry."""
    summary: str
    subject: str = ""
    """The check, instance, peering or file, if there can be several."""
    level: str = ""
    """The severity, if it depends on a measurement. Otherwise the kind's severity applies."""
    age_s: float = 0.0
    """How long an agent has known about it."""
    causes: tuple[str, ...] = ()
    """The subjects or nodes whose failures would together explain it, such as the other end of a link."""
    name: str = ""
    """The service or config entry that it is about."""
    details: tuple[str, ...] = ()
    named_nodes: tuple[str, ...] = ()
    """The other nodes in `details`, which a reader needs permission for."""
    key_prefixes: tuple[str, ...] = ()
    """The key prefixes in `summary`, which a reader needs permission for."""
    services: tuple[str, ...] = ()
    """The services that it affects."""
    output: str = ""
    """The output of the failing check."""
    is_down: bool = False
    """Whether the service `name` has no healthy instance."""
    is_dismissible: bool = False
    is_enrolled: bool = False
    has_checks: bool = False
    """Whether failing checks in the catalog show it."""

    @property
    def key(self) -> str:
        """Its identity."""
        return f"{self.kind}/{self.node}/{self.subject}"

    @property
    def row(self) -> Kind:
        """The declaration of its kind."""
        return kind_named(self.kind)

    @property
    def severity(self) -> str:
        """How bad it is now."""
        return self.level or self.row.severity

    @property
    def is_cut_off(self) -> bool:
        """Whether its node cannot reach a leader."""
        return self.row.is_cut_off and self.severity == CRITICAL

    @property
    def action(self) -> str:
        """What the operator should do."""
        if self.is_enrolled and self.row.enrolled_action:
            return self.row.enrolled_action
        return self.row.action

    @property
    def rank(self) -> tuple[int, int, str]:
        """A sort key: the most severe first, and causes before their effects."""
        return severity_rank(self.severity), KIND_ORDER.get(self.kind, len(KIND_ORDER)), self.node

    @property
    def topic(self) -> Topic:
        """The problem or incident that it belongs to."""
        if self.row.is_finding:
            return _finding_topic(self.kind, self.node)
        if self.node:
            return NODE, self.node, ""
        return self.row.topic, self.name, ""


def topic_of(problem: Problem) -> Topic:
    """Return the topic of a stored problem, which any release may have written."""
    if problem.kind == FINDING:
        return _finding_topic(problem.name, problem.node)
    return problem.kind, problem.name, problem.node


def _finding_topic(kind: str, node: str) -> Topic:
    topic = kind_named(kind).topic
    if topic == NODE and node:
        return NODE, node, ""
    if topic == NETWORK:
        return FINDING, NETWORK, ""
    return FINDING, kind, node


def severity_rank(severity: str) -> int:
    """Return 0 for the worst severity. Maintenance, and the severities of later releases, rank last."""
    return SEVERITIES.index(severity) if severity in SEVERITIES else len(SEVERITIES)


def is_worse(severity: str, other: str) -> bool:
    """Return whether one severity is worse than another."""
    return severity_rank(severity) < severity_rank(other)
