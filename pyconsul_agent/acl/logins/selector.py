"""Evaluates binding rule selectors, which are filter expressions on a login's identity.

Two safeguards apply. First, bind names are lowercased, so a negated comparison on a field used in the name excludes
every capitalization. Second, a missing claim matches no regular expression, whereas in Consul's filters it matches all
of them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.query.bexpr.expression import Filter, FilterError, compile_filter, parse_filter
from pyconsul_agent.query.bexpr.grammar import And, Expression, Match, Not
from pyconsul_agent.structs.acl_logins import JWTFields
from pyconsul_agent.structs.base import GoStruct, wire

_OPPOSITE_OPERATORS = {"Not Equal": "Equal", "Not In": "In", "Not Matches": "Matches"}
_REGEX_TOKEN_PATTERN = patterns.pattern(
    r"\\[pP](?:\{[^}]*\}|.)|\\.|\[\^?\]?(?:\[:\^?\w+:\]|\\.|[^]\\])*\]|\(\?P?<\w+>|\(\?[a-zU-]+[:)]|(\w)"
)
"""Matches regex syntax (escapes, character classes, group names and flags), or captures a literal letter in group 1."""


class _TextRow(GoStruct):
    text: str = wire("text", default="")


class Subject(Record):
    """The identity that a selector is evaluated against."""

    fields: Any
    bound: Mapping[str, str]
    """The variables in the name that the rule binds, with their values."""

    def lacks(self, selector: tuple[str, ...]) -> bool:
        """Return whether the selector path refers to a claim that the token does not have."""
        return isinstance(self.fields, JWTFields) and selector[-1] not in (self.fields.value or {})


def selector_matches(selector: str, subject: Subject) -> bool:
    """Return whether a selector matches. It never matches if it is no longer valid for the auth method's fields."""
    if not selector:
        return True
    try:
        compile_filter(selector, type(subject.fields))
        return _evaluate(parse_filter(selector), subject, excludes=False)
    except FilterError:
        return False


def _evaluate(tree: Expression, subject: Subject, *, excludes: bool) -> bool:
    """Evaluate an expression. `excludes` is True if it is nested in an odd number of negations."""
    if isinstance(tree, Not):
        return not _evaluate(tree.part, subject, excludes=not excludes)
    if not isinstance(tree, Match):
        return (all if isinstance(tree, And) else any)(
            _evaluate(part, subject, excludes=excludes) for part in tree.parts
        )
    if tree.operator in _OPPOSITE_OPERATORS:
        return not _evaluate(
            Match(tree.selector, _OPPOSITE_OPERATORS[tree.operator], tree.value), subject, excludes=not excludes
        )
    name = ".".join(tree.selector)
    if tree.operator == "Matches" and subject.lacks(tree.selector):
        return False
    if _comparison_matches(tree, subject.fields):
        return True
    if not excludes or name not in subject.bound or tree.value is None:
        return False
    operand = _lowercase_pattern(tree.value) if tree.operator == "Matches" else tree.value.lower()
    return _comparison_matches(Match(("text",), tree.operator, operand), _TextRow(text=subject.bound[name].lower()))


def _lowercase_pattern(pattern: str) -> str:
    """Lowercase the literal letters in a pattern, so that `^BANK$` becomes `^bank$`.

    Character classes are unchanged, because otherwise `[A-Z]` would exclude every name.
    """
    return _REGEX_TOKEN_PATTERN.sub(lambda match: match[0].lower() if match[1] else match[0], pattern)


def _comparison_matches(comparison: Match, row: Any) -> bool:
    return bool(Filter(comparison, type(row)).select([row]))
