"""Parses Consul 1.10's filter language (go-bexpr 0.1.2) into a syntax tree. Does no I/O.

    Tags contains "v1" and not (Meta.rack == r1 or Meta["zone id"] is empty)

| expression                                   | is true when                              |
|----------------------------------------------|-------------------------------------------|
| `selector == value`, `selector != value`     | equal, not equal                          |
| `value in selector`, `selector contains value`, both with `not` | the value is a list item, map key or substring |
| `selector is empty`, `selector is not empty` | nothing is in the list or map             |
| `selector matches value`, `not matches`      | the regular expression is found in a text |
| `not e`, `e and e`, `e or e`, `( e )`        | as usual; `and` binds tighter than `or`   |

A value is a bare word, a number, or a string in quotes or backticks. The rules below are in the same order as in
go-bexpr, because the order of the alternatives determines the error messages.
"""

from __future__ import annotations

import string
from typing import Any

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.query.bexpr import peg
from pyconsul_agent.query.bexpr.peg import (
    Matcher,
    Rule,
    any_character,
    capture_text,
    chain,
    choice,
    error,
    followed_by,
    literal,
    many,
    maybe,
    not_followed_by,
    one_of,
    rule,
    sequence,
)
from pyconsul_agent.query.bexpr.unquote import unquote

DEPTH_MAX = 80
"""The maximum nesting depth. Each `not` counts as one level, and each pair of parentheses as two."""


class Match(Record):
    """A single comparison. `operator` is the name shown in errors. `value` is None if the operator takes no value."""

    selector: tuple[str, ...]
    operator: str
    value: str | None


class Not(Record):
    """A negation, which is true if `part` is false."""

    part: Expression


class And(Record):
    """A conjunction, which is true if all of its parts are true."""

    parts: tuple[Expression, ...]


class Or(Record):
    """A disjunction, which is true if any of its parts is true."""

    parts: tuple[Expression, ...]


Expression = Match | Not | And | Or

# --- words ----------------------------------------------------------------------------------------------------------

_ = rule("_", "whitespace", many(one_of(r"[ \t\r\n]", " \t\r\n"), min_count=1))
_space = maybe(_)
_end = rule("EOF", "", not_followed_by(any_character))

_string_literal = Rule("StringLiteral", "string")
_raw_chars = many(rule("RawStringChar", "", sequence(not_followed_by(literal("`")), any_character)))
_double_quoted_chars = many(rule("DoubleStringChar", "", sequence(not_followed_by(literal('"')), any_character)))
_string_literal.body = choice(
    capture_text(
        choice(
            sequence(literal("`"), _raw_chars, literal("`")), sequence(literal('"'), _double_quoted_chars, literal('"'))
        ),
        unquote,
    ),
    sequence(
        choice(sequence(literal("`"), _raw_chars), sequence(literal('"'), _double_quoted_chars)),
        _end,
        error("Unterminated string literal"),
    ),
)

_digits = many(one_of("[0-9]", string.digits))
_integer_or_float = rule(
    "IntegerOrFloat",
    "",
    sequence(
        choice(literal("0"), sequence(one_of("[1-9]", "123456789"), _digits)),
        maybe(sequence(literal("."), many(one_of("[0-9]", string.digits), min_count=1))),
    ),
)
_after_number = rule("AfterNumbers", "", followed_by(choice(_, _end, literal(")"))))
_number = rule(
    "NumberLiteral",
    "number",
    choice(
        capture_text(sequence(maybe(literal("-")), _integer_or_float, followed_by(_after_number))),
        sequence(
            maybe(literal("-")), _integer_or_float, not_followed_by(_after_number), error("Invalid number literal")
        ),
    ),
)

_identifier = rule(
    "Identifier",
    "",
    capture_text(
        sequence(
            one_of("[a-zA-Z]", string.ascii_letters),
            many(one_of("[a-zA-Z0-9_]", string.ascii_letters + string.digits + "_")),
        )
    ),
)
_index = rule(
    "IndexExpression",
    "index",
    choice(
        sequence(literal("["), _space, _string_literal, _space, literal("]"), build=lambda _1, _2, key, _3, _4: key),
        sequence(literal("["), _space, not_followed_by(_string_literal), error("Invalid index")),
        sequence(
            literal("["),
            _space,
            _string_literal,
            _space,
            not_followed_by(literal("]")),
            error("Unclosed index expression"),
        ),
    ),
)
_selector_or_index = rule(
    "SelectorOrIndex", "", choice(sequence(literal("."), _identifier, build=lambda _dot, name: name), _index)
)
_selector = rule(
    "Selector", "selector", sequence(_identifier, many(_selector_or_index), build=lambda first, rest: (first, *rest))
)


def _join_selector(selector: tuple[str, ...]) -> str:
    return ".".join(selector)


_value = rule("Value", "value", choice(sequence(_selector, build=_join_selector), _number, _string_literal))

# --- comparisons ----------------------------------------------------------------------------------------------------


def _operator(name: str, label: str, *parts: Matcher) -> Rule:
    return rule(name, "", sequence(*parts, build=lambda *_values: label))


_equal = _operator("MatchEqual", "Equal", _space, literal("=="), _space)
_not_equal = _operator("MatchNotEqual", "Not Equal", _space, literal("!="), _space)
_is_empty = _operator("MatchIsEmpty", "Is Empty", _, literal("is"), _, literal("empty"))
_is_not_empty = _operator("MatchIsNotEmpty", "Is Not Empty", _, literal("is"), _, literal("not"), _, literal("empty"))
_in = _operator("MatchIn", "In", _, literal("in"), _)
_not_in = _operator("MatchNotIn", "Not In", _, literal("not"), _, literal("in"), _)
_contains = _operator("MatchContains", "In", _, literal("contains"), _)
_not_contains = _operator("MatchNotContains", "Not In", _, literal("not"), _, literal("contains"), _)
_matches = _operator("MatchMatches", "Matches", _, literal("matches"), _)
_not_matches = _operator("MatchNotMatches", "Not Matches", _, literal("not"), _, literal("matches"), _)

_selector_first = rule(
    "MatchSelectorOpValue",
    "match",
    sequence(
        _selector,
        choice(_equal, _not_equal, _contains, _not_contains, _matches, _not_matches),
        _value,
        build=Match,
    ),
)
_selector_alone = rule(
    "MatchSelectorOp",
    "match",
    sequence(_selector, choice(_is_empty, _is_not_empty), build=lambda names, operator: Match(names, operator, None)),
)
_value_first = rule(
    "MatchValueOpSelector",
    "match",
    choice(
        sequence(
            _value,
            choice(_in, _not_in),
            _selector,
            build=lambda value, operator, names: Match(names, operator, value),
        ),
        sequence(_value, choice(_in, _not_in), not_followed_by(_selector), error("Invalid selector")),
    ),
)
_match = rule("MatchExpression", "match", choice(_selector_first, _selector_alone, _value_first))

# --- logic ----------------------------------------------------------------------------------------------------------

_or = Rule("OrExpression")
_and = Rule("AndExpression")
_not = Rule("NotExpression", is_nested=True)
_group = Rule("ParenthesizedExpression", "grouping", is_nested=True)


def _build_not(_word: str, _between: Any, part: Expression) -> Expression:
    return part.part if isinstance(part, Not) else Not(part)


def _build_and(parts: list[Expression]) -> Expression:
    return And(tuple(parts))


def _build_or(parts: list[Expression]) -> Expression:
    return Or(tuple(parts))


_or.body = chain(_and, sequence(_, literal("or"), _), _build_or)
_and.body = chain(_not, sequence(_, literal("and"), _), _build_and)
_not.body = choice(sequence(literal("not"), _, _not, build=_build_not), _group)
_group.body = choice(
    sequence(literal("("), _space, _or, _space, literal(")"), build=lambda _1, _2, inner, _3, _4: inner),
    _match,
    sequence(literal("("), _space, _or, _space, not_followed_by(literal(")")), error("Unmatched parentheses")),
)
_input = rule(
    "Input",
    "",
    choice(
        sequence(
            _space,
            literal("("),
            _space,
            _or,
            _space,
            literal(")"),
            _space,
            _end,
            build=lambda _1, _2, _3, inner, *_rest: inner,
        ),
        sequence(_space, _or, _space, _end, build=lambda _1, inner, _2, _3: inner),
    ),
)


def parse(text: str) -> Expression:
    """Parse an expression into a tree. Raises ParseError with go-bexpr's text."""
    tree: Expression = peg.parse(_input, text, depth_max=DEPTH_MAX)
    return tree
