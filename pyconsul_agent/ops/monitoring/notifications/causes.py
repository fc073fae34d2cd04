"""Applies the columns `covers` and `explains` of the table of kinds. Neither hides anything more severe."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pyconsul_agent.ops.monitoring.condition import Condition, is_worse
from pyconsul_agent.ops.monitoring.kinds import kind_named


def is_covered(condition: Condition, reported: Mapping[str, str]) -> bool:
    """Return whether a condition adds nothing to an incident, which has `reported` these keys and severities."""
    own_key = condition.key
    return any(
        not is_worse(condition.severity, severity)
        for key, severity in reported.items()
        if key == own_key or condition.kind in kind_named(key.partition("/")[0]).covers
    )


def with_covered(reported: Mapping[str, str], conditions: Iterable[Condition]) -> dict[str, str]:
    """Return `reported` with the keys that it needs to cover these conditions too."""
    extended = dict(reported)
    for condition in sorted(conditions, key=lambda condition: condition.rank):
        if not is_covered(condition, extended):
            extended[condition.key] = condition.severity
    return extended


class Causes:
    """A set of conditions, indexed by the effects that they explain."""

    def __init__(self) -> None:
        self._severities: dict[tuple[str, str | None], str] = {}
        """The worst cause by the effect's kind and place. The place "" is the cluster, and None is every node."""

    def add(self, cause: Condition) -> None:
        """Add a condition."""
        places = (None,) if cause.row.affects_all_nodes else ("", cause.node or cause.subject)
        for kind in cause.row.explains:
            for place in places:
                if is_worse(cause.severity, self._severities.get((kind, place), "")):
                    self._severities[kind, place] = cause.severity

    def explain(self, effect: Condition) -> bool:
        """Return whether the set has this condition's own cause."""

        def has_cause_at(place: str | None) -> bool:
            return not is_worse(effect.severity, self._severities.get((effect.kind, place), ""))

        if has_cause_at(None) or (effect.row.is_finding and has_cause_at(effect.node)):
            return True
        return bool(effect.causes) and all(map(has_cause_at, effect.causes))
