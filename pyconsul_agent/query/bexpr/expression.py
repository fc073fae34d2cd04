"""Compiles filter expressions (`?filter=`) into predicates on rows. Does no I/O.

`compile_filter` parses an expression once and builds a single function that only reads attributes. An expression's cost
is bounded: its length, its depth, the number of comparisons, the total size of its regular expressions, and the total
steps of their searches. The rules and error texts follow go-bexpr 0.1.2, as Consul 1.10 uses it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

from pyconsul_agent.primitives import patterns
from pyconsul_agent.query.bexpr.fields import Field, fields_of
from pyconsul_agent.query.bexpr.grammar import And, Expression, Match, Not, Or, parse
from pyconsul_agent.structs.slices import Steps, in_slices
from pyconsul_agent.wire.go.gotypes import parse_bool, quote
from pyconsul_agent.wire.go.regexp import SIZE_MAX, Budget, compile_regexp

EXPRESSION_CHARACTERS_MAX = 4096
COMPARISONS_MAX = 256
"""The maximum number of comparisons in one expression. go-bexpr declares 32 but does not enforce it."""
FILTER_CACHE_MAX = 256

SEARCH_STEPS_MAX = 1 << 26
"""The budget for all of a filter's searches in one response: about a second with worst-case rows."""

Predicate = Callable[[Any], bool]


class FilterError(ValueError):
    """Raised when an expression is not a valid filter for the row type. The message is shown to the user."""


class FilterSyntaxError(FilterError):
    """An expression cannot be parsed."""


@lru_cache(maxsize=FILTER_CACHE_MAX)
def parse_filter(text: str) -> Expression:
    """Parse an expression into a tree. Raises FilterSyntaxError."""
    if len(text) > EXPRESSION_CHARACTERS_MAX:
        raise FilterSyntaxError(f"the expression is longer than {EXPRESSION_CHARACTERS_MAX} characters")
    try:
        tree = parse(text)
    except ValueError as error:
        raise FilterSyntaxError(str(error)) from None
    count = sum(1 for _ in _iter_comparisons(tree))
    if count > COMPARISONS_MAX:
        raise FilterSyntaxError(f"Number of match expressions ({count}) exceeds the limit ({COMPARISONS_MAX})")
    return tree


class Filter:
    """A compiled expression for rows of one type."""

    def __init__(self, tree: Expression, row_type: type) -> None:
        self._regex_budget = _RegexBudget()
        self._predicate = _compile(tree, fields_of(row_type), self._regex_budget)

    def select[RowT](self, rows: Iterable[RowT]) -> list[RowT]:
        """Return the rows that match. Raises ValueError if the regular expression searches could take too long."""
        self._regex_budget.left = SEARCH_STEPS_MAX
        return [row for row in rows if self._predicate(row)]

    def select_in_steps[RowT](self, rows: Sequence[RowT]) -> Steps[list[RowT]]:
        """Return the rows that match, like `select`, but yield between slices of rows."""
        self._regex_budget.left = SEARCH_STEPS_MAX
        return in_slices(rows, lambda part: filter(self._predicate, part))


class _RegexBudget(Budget):
    """Tracks a filter's search budget and the total size of its regular expressions."""

    size = 0


def compile_filter(text: str, row_type: type) -> Filter:
    """Compile an expression into a filter for rows of type `row_type`. Raises FilterError."""
    # Caching the filter would keep its regular expressions alive, bypassing their separate memory limit.
    return Filter(parse_filter(text), row_type) if "matches" in text else _cached_filter(text, row_type)


@lru_cache(maxsize=FILTER_CACHE_MAX)
def _cached_filter(text: str, row_type: type) -> Filter:
    return Filter(parse_filter(text), row_type)


def _iter_comparisons(tree: Expression) -> Iterator[Match]:
    if isinstance(tree, Match):
        yield tree
    elif isinstance(tree, Not):
        yield from _iter_comparisons(tree.part)
    else:
        for part in tree.parts:
            yield from _iter_comparisons(part)


def _compile(tree: Expression, known_fields: Mapping[str, Field], regex_budget: _RegexBudget) -> Predicate:
    if isinstance(tree, Match):
        return _compile_comparison(tree, known_fields, regex_budget)
    if isinstance(tree, Not):
        part = _compile(tree.part, known_fields, regex_budget)
        return lambda row: not part(row)
    parts = tuple(_compile(part, known_fields, regex_budget) for part in tree.parts)
    if isinstance(tree, And):
        return lambda row: all(part(row) for part in parts)
    assert isinstance(tree, Or)
    return lambda row: any(part(row) for part in parts)


# --- one comparison -------------------------------------------------------------------------------------------------


def _compile_comparison(match: Match, fields: Mapping[str, Field], regex_budget: _RegexBudget) -> Predicate:
    """Validate the selector, the operator and the value, in this order, and compile them into a predicate."""
    path = _selector_fields(match.selector, fields)
    last_field = path[-1]
    selector_text = quote(".".join(match.selector))
    if match.operator not in last_field.operators:
        raise FilterError(f"Invalid match operator {quote(match.operator)} for selector {selector_text}")
    operand = None if match.value is None else _coerce(last_field, match.value, selector_text)
    predicate = _value_predicate(match.operator, operand, regex_budget)
    # compat: if a map lacks the key, Consul 1.10 returns true for all other operators, including "matches".
    result_if_absent = match.operator not in ("Equal", "Is Not Empty", "In")
    for index in range(len(path) - 1, -1, -1):
        attribute = path[index].attribute
        if attribute:
            predicate = _field_predicate(attribute, predicate, result_if_absent)
        else:
            predicate = _map_predicate(match.selector[index], predicate, result_if_absent)
        if index and path[index - 1].kind == "list":
            predicate = _any_item_predicate(predicate)
    return predicate


def _selector_fields(selector: tuple[str, ...], known_fields: Mapping[str, Field]) -> list[Field]:
    """Return the fields along a selector's path."""
    path: list[Field] = []
    for name in selector:
        field = known_fields.get(name) or known_fields.get("")
        if field is None:
            raise FilterError(f"Selector {quote('.'.join(selector[: len(path) + 1]))} is not valid")
        path.append(field)
        known_fields = field.inner
    return path


_INTEGER_PATTERN = patterns.pattern(
    r"[+-]?(?:0[xX](?:_?[0-9a-fA-F])+|0[bB](?:_?[01])+|0[oO](?:_?[0-7])+|0(?:_?[0-7])*|[1-9](?:_?[0-9])*)"
)
_INTEGER_CHARACTERS_MAX = 80


def _parse_integer(text: str) -> int:
    """Parse an integer like strconv.ParseInt with base 0. Raises ValueError with Go's text."""
    problem = "invalid syntax"
    if _INTEGER_PATTERN.fullmatch(text):
        problem = "value out of range"
        number_text = text.replace("_", "")
        digits = number_text.lstrip("+-")
        if len(digits) > 1 and digits[0] == "0" and digits[1].isdigit():
            number_text = number_text.replace("0", "0o", 1)
        if len(number_text) <= _INTEGER_CHARACTERS_MAX and -(1 << 63) <= (value := int(number_text, 0)) < 1 << 63:
            return value
    raise ValueError(f"strconv.ParseInt: parsing {quote(text)}: {problem}")


def _coerce(field: Field, text: str, selector_text: str) -> object:
    try:
        if field.value == "integer":
            return _parse_integer(text)
        if field.value == "boolean":
            return parse_bool(text)
        return text
    except ValueError as error:
        raise FilterError(f"Failed to coerce value {quote(text)} for selector {selector_text}: {error}") from None


def _value_predicate(operator: str, operand: Any, regex_budget: _RegexBudget) -> Predicate:
    """Return the predicate for the selected value. A list or map may be None, which counts as empty."""
    if operator == "Equal":
        return lambda value: bool(value == operand)
    if operator == "Not Equal":
        return lambda value: bool(value != operand)
    if operator == "Is Empty":
        return lambda value: not value
    if operator == "Is Not Empty":
        return bool
    if operator == "In":
        return lambda value: value is not None and operand in value
    if operator == "Not In":
        return lambda value: value is None or operand not in value
    return _regex_predicate(operator, operand, regex_budget)


def _regex_predicate(operator: str, pattern: str, regex_budget: _RegexBudget) -> Predicate:
    try:
        expression = compile_regexp(pattern)
    except ValueError as error:
        raise FilterError(f"Failed to compile regular expression {quote(pattern)}: {error}") from None
    regex_budget.size += expression.size
    if regex_budget.size > SIZE_MAX:
        raise FilterError(f"The regular expressions are too large: over {SIZE_MAX} characters in total when expanded")
    should_match = operator == "Matches"
    return lambda value: expression.matches(value, regex_budget) is should_match


# --- the way to the value -------------------------------------------------------------------------------------------


def _field_predicate(attribute: str, predicate: Predicate, result_if_absent: bool) -> Predicate:
    """Return a predicate that applies `predicate` to a struct's field."""
    # compat: Consul 1.10 drops the connection on a nil pointer. pyconsul treats it as a missing key.
    return lambda row: result_if_absent if row is None else predicate(getattr(row, attribute))


def _any_item_predicate(predicate: Predicate) -> Predicate:
    """Return a predicate that is true if any item of a list passes `predicate`."""
    return lambda items: items is not None and any(predicate(item) for item in items)


def _map_predicate(key: str, predicate: Predicate, result_if_absent: bool) -> Predicate:
    """Return a predicate that applies `predicate` to a map's value for `key`."""

    def look_up(row: Any) -> bool:
        value = None if row is None else row.get(key)
        return result_if_absent if value is None else predicate(value)

    return look_up
