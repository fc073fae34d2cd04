"""Lints an ACL policy for rules that are misleading or not allowed in new policies. This module does no I/O.

Linting never affects how stored policies are enforced: `rules.parse_rules` reads them as Consul 1.16 does.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from difflib import get_close_matches
from itertools import islice

from pyconsul_agent.acl.authorizer import merge_policies
from pyconsul_agent.acl.rules import LEVELS, ParseWarnings, Rules, parse_rules
from pyconsul_agent.errors import RPCError
from pyconsul_agent.wire.go.gotypes import quote

WARNINGS_MAX = 20
SHOWN_CHARACTERS_MAX = 100


def lint_policy(text: str, *, legacy: bool = False, is_stored: bool = False) -> list[str]:
    """Return warnings about a policy's rules. Raises RPCError if the rules must be rejected.

    Set `is_stored` if the policy already has these rules. A rule that sets two levels is then only a warning.
    """
    parse_warnings = ParseWarnings()
    rules = parse_rules(text, legacy=legacy, odd=parse_warnings)
    duplicates = (
        f"{_rule_label(kind, name)} sets {field or 'its level'} twice, "
        f"to {_quote(first_value)} and to {_quote(last_value)}"
        for kind, name, field, first_value, last_value in parse_warnings.set_twice
    )
    if parse_warnings.set_twice and not is_stored:
        # compat: Consul 1.16 uses the last level, which silently overrides an earlier `deny`.
        raise RPCError(f"Invalid ACL rules: {next(duplicates)}")
    warning_groups = (
        (f"{duplicate}; the last value is used" for duplicate in duplicates),
        _ignored_rule_warnings(parse_warnings),
        _duplicate_block_warnings(rules),
        _letter_case_warnings(rules),
    )
    warnings = list(islice((line for lines in warning_groups for line in lines), WARNINGS_MAX + 1))
    return [*warnings[:WARNINGS_MAX], "and more"] if len(warnings) > WARNINGS_MAX else warnings


def has_effect(text: str) -> bool:
    """Return whether a policy has at least one rule that grants or denies something. Raises RPCError."""
    parse_warnings = ParseWarnings()
    rules = parse_rules(text, odd=parse_warnings)
    rule_keys = {(kind, rule.name) for kind, kind_rules in rules.named.items() for rule in kind_rules}
    return bool(rule_keys.difference(parse_warnings.nameless_rules)) or any(
        level in LEVELS for level in rules.unnamed.values()
    )


def _ignored_rule_warnings(warnings: ParseWarnings) -> Iterator[str]:
    for kind in warnings.unknown_kinds:
        yield f"unknown kind of rule {_quote(kind)} has no effect{_suggestion(kind, warnings.known_kinds)}"
    for kind, name, field, valid_fields in warnings.unknown_fields:
        yield (
            f"unknown attribute {_quote(field)} of {_rule_label(kind, name)} has no "
            f"effect{_suggestion(field, valid_fields)}"
        )
    for kind, name in warnings.nameless_rules:
        yield f'a {kind} block without a name is a rule for the name {_quote(name)}; write {kind} "NAME" {{ ... }}'


def _duplicate_block_warnings(rules: Rules) -> Iterator[str]:
    """Yield warnings for conflicting blocks with the same name, which are merged like rules from separate policies."""
    for kind, winning_rules in merge_policies([rules]).named.items():
        by_name = {rule.name: rule for rule in winning_rules}
        for rule in dict.fromkeys(rules.named[kind]):
            winning_rule = by_name[rule.name]
            for level, counts in ((rule.policy, winning_rule.policy), (rule.intentions, winning_rule.intentions)):
                if level and level.lower() != counts.lower():
                    yield f"{_rule_label(kind, rule.name)} is given twice: {_quote(counts)} overrides {_quote(level)}"


def _letter_case_warnings(rules: Rules) -> Iterator[str]:
    for kind, level in rules.unnamed.items():
        if level != level.lower():
            yield f"{kind} = {_quote(level)} has no effect; write {_quote(level.lower())}"
    for kind, kind_rules in rules.named.items():
        for rule in kind_rules:
            for level in (rule.policy, rule.intentions):
                if level != level.lower():
                    label = _rule_label(kind, rule.name)
                    yield f"{_quote(level)} in {label} is overridden by any other rule; write {_quote(level.lower())}"


def _suggestion(word: str, candidates: Iterable[str]) -> str:
    close_matches = get_close_matches(word[:SHOWN_CHARACTERS_MAX].lower(), list(candidates), n=1)
    return f"; did you mean {quote(close_matches[0])}?" if close_matches else ""


def _rule_label(kind: str, name: str | None) -> str:
    return kind if name is None else f"{kind} {_quote(name)}"


def _quote(text: str) -> str:
    return quote(text[:SHOWN_CHARACTERS_MAX]) + ("..." if len(text) > SHOWN_CHARACTERS_MAX else "")
