"""Parses ACL policies from HCL or JSON into unmerged rules.

::

    key_prefix "app/" { policy = "write" }      all keys with this prefix
    key "app/secret"  { policy = "deny" }       exactly this key
    service "web"     { policy = "read" intentions = "write" }
    operator = "read"                           a kind without names

The parser is as lenient as Consul's: kinds and fields are case-insensitive, and may be unknown or repeated. Error
messages match Consul's, including Go's type names. `authorizer` merges policies, and `review` warns about the
irregularities that the parser tolerated.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import MutableRecord, Record, field
from pyconsul_agent.wire.go.gotypes import quote
from pyconsul_agent.wire.go.hcl import DEPTH_MAX, Block, Item, parse, position

CHARACTERS_MAX = 512 * 1024
"""The maximum length of a policy's text, which matches the limit on request bodies."""

DENY, READ, LIST, WRITE = range(1, 5)
LEVELS = {"deny": DENY, "read": READ, "list": LIST, "write": WRITE}
"""The access levels of rules. A higher level includes the lower ones."""

NAMED_RESOURCES = ("agent", "key", "node", "service", "session", "event", "query")
"""The resource kinds whose rules take a name, in validation order. Each also has a `_prefix` variant."""

UNNAMED_RESOURCES = ("acl", "keyring", "operator", "mesh", "peering")
"""The resource kinds whose rules take no name. Consul 1.10 predates `mesh` and `peering`, and ignores them."""


class Rule(Record, eq=False):
    """A rule for one name or prefix, with its levels as written. Only service rules have `intentions`."""

    name: str
    policy: str
    intentions: str = ""


class Rules(Record, eq=False):
    """A policy's rules. `named` groups rules by kind, such as `key_prefix`; `unnamed` maps other kinds to a level."""

    named: Mapping[str, Sequence[Rule]]
    unnamed: Mapping[str, str]


class ParseWarnings(MutableRecord):
    """The irregularities that the parser tolerated, for `review`. Rules are identified by kind and name."""

    known_kinds: Sequence[str] = ()
    unknown_kinds: list[str] = field(default_factory=list)
    unknown_fields: list[tuple[str, str, str, Sequence[str]]] = field(default_factory=list)
    """Unknown fields, as (rule kind, rule name, field, valid fields)."""
    nameless_rules: list[tuple[str, str]] = field(default_factory=list)
    set_twice: list[tuple[str, str | None, str, str, str]] = field(default_factory=list)
    """Fields that were set twice, as (rule kind, rule name, field, earlier level, later level)."""


def parse_rules(text: str, *, legacy: bool = False, odd: ParseWarnings | None = None) -> Rules:
    """Parse a policy's rules. With `legacy` (tokens from before 1.4), every rule matches by prefix.

    Raises RPCError with Consul's text.
    """
    try:
        parsed_rules = _decode_rules(text, legacy, odd or ParseWarnings())
    except DecodeError as error:
        raise RPCError(f"Failed to parse ACL rules: {error}") from None
    _validate_levels(parsed_rules, legacy)
    if legacy:
        return Rules({f"{kind}_prefix": rules for kind, rules in parsed_rules.named.items()}, parsed_rules.unnamed)
    return parsed_rules


def _validate_levels(rules: Rules, is_legacy: bool) -> None:
    """Reject invalid access levels, checking them in the same order as Consul."""
    _check_level("acl", rules)
    for base in NAMED_RESOURCES:
        for kind in (base, f"{base}_prefix"):
            for rule in rules.named.get(kind, ()):
                if not _is_level(rule.policy, allow_list=base == "key"):
                    raise RPCError(f"Invalid {kind} policy: {_format_rule(base, rule)}")
                if rule.intentions and not _is_level(rule.intentions):
                    raise RPCError(f"Invalid {kind} intentions policy: {_format_rule(base, rule)}")
    for kind in UNNAMED_RESOURCES[1:]:
        _check_level(kind, rules)


def _check_level(kind: str, rules: Rules) -> None:
    level = rules.unnamed.get(kind, "")
    if level and not _is_level(level):
        raise RPCError(f"Invalid {kind} policy: {quote(level)}")


def _is_level(text: str, *, allow_list: bool = False) -> bool:
    level = LEVELS.get(text.lower())
    return level is not None and (allow_list or level != LIST)


_GO_STRUCTS = {
    "agent": ("AgentRule", "Node", False),
    "key": ("KeyRule", "Prefix", True),
    "node": ("NodeRule", "Name", True),
    "service": ("ServiceRule", "Name", True),
    "session": ("SessionRule", "Node", False),
    "event": ("EventRule", "Event", False),
    "query": ("PreparedQueryRule", "Prefix", False),
}
"""How error messages print each kind of rule: its Go struct, its name field, and whether it has an `EnterpriseRule`."""


def _format_rule(base: str, rule: Rule) -> str:
    struct, name, enterprise = _GO_STRUCTS[base]
    parts = [f"{name}:{quote(rule.name)}", f"Policy:{quote(rule.policy)}"]
    if base == "service":
        parts.append(f"Intentions:{quote(rule.intentions)}")
    if enterprise:
        parts.append("EnterpriseRule:acl.EnterpriseRule{}")
    return f"&acl.{struct}{{{', '.join(parts)}}}"


# --- from text to items, from items to rules --------------------------------------------------------------------


def _decode_rules(text: str, is_legacy: bool, warnings: ParseWarnings) -> Rules:
    if len(text) > CHARACTERS_MAX:
        raise DecodeError(f"the rules are {len(text)} characters long, but the limit is {CHARACTERS_MAX}")
    text = text.removeprefix("\ufeff")
    is_json = text.lstrip().startswith("{")
    reader = _RuleReader("" if is_json else text, warnings)
    all_items = json_to_hcl_items(text) if is_json else parse(text).items
    items_by_kind: dict[str, list[Item]] = {}
    for item in all_items:
        items_by_kind.setdefault(item.keys[0].lower(), []).append(item)
    kinds = NAMED_RESOURCES if is_legacy else [kind for base in NAMED_RESOURCES for kind in (base, f"{base}_prefix")]
    named_rules = {kind: reader.rules(kind, items_by_kind[kind]) for kind in kinds if kind in items_by_kind}
    unnamed_levels = {
        kind: reader.text(f"root.{kind}", items_by_kind[kind], (kind, None, ""))
        for kind in UNNAMED_RESOURCES
        if kind in items_by_kind
    }
    if is_legacy:
        unnamed_levels.pop("acl", None)
    warnings.known_kinds = [*kinds, *(UNNAMED_RESOURCES[1:] if is_legacy else UNNAMED_RESOURCES)]
    warnings.unknown_kinds = [
        items[0].keys[0] for kind, items in items_by_kind.items() if kind not in warnings.known_kinds
    ]
    return Rules(named_rules, unnamed_levels)


class _RuleReader:
    """Converts parsed items to rules. `source` is the HCL text, used for error positions, or empty for JSON."""

    def __init__(self, source: str, warnings: ParseWarnings) -> None:
        self.source = source
        self.warnings = warnings

    def fail(self, item: Item, reason: str) -> DecodeError:
        return DecodeError(f"At {position(self.source, item.value_offset) if self.source else '-'}: {reason}")

    def rules(self, kind: str, items: Iterable[Item]) -> list[Rule]:
        """Read the rules of one kind, written as `kind "name" { ... }` or `kind { "name" { ... } }`."""
        labelled_items: list[Item] = []
        nested_items: list[Item] = []
        for item in items:
            if len(item.keys) > 1:
                labelled_items.append(Item(item.keys[1:], item.value, item.offset, item.value_offset))
            elif isinstance(item.value, Block):
                nested_items += item.value.items
            elif not isinstance(item.value, list):
                raise self.fail(item, "unknown slice type: *ast.LiteralType")
            elif item.value:
                raise self.fail(item, f'root.{kind}[0]: a rule needs a name, as in {kind} "name" {{ ... }}')
        return [
            self.rule(kind, f"root.{kind}[{index}]", item) for index, item in enumerate(labelled_items + nested_items)
        ]

    def rule(self, kind: str, path: str, item: Item) -> Rule:
        name = item.keys[0]
        if len(item.keys) == 2:  # a block nested in the rule's block, which JSON can also produce
            fields: Sequence[Item] = [Item(item.keys[1:], item.value, item.offset, item.value_offset)]
        elif isinstance(item.value, Block):
            fields = item.value.items
        elif isinstance(item.value, list):
            raise self.fail(item, f"{path}: not an object type for struct (*ast.ListType)")
        else:
            fields = [item]  # compat: `key { policy = "read" }` is a rule for the key named `policy`
            self.warnings.nameless_rules.append((kind, name))
        valid_fields = ("policy", "intentions") if path.startswith("root.service") else ("policy",)
        items_by_field: dict[str, list[Item]] = {field_name: [] for field_name in valid_fields}
        for field_name in fields:
            if field_name.keys[0].lower() in items_by_field:
                items_by_field[field_name.keys[0].lower()].append(field_name)
            else:
                self.warnings.unknown_fields.append((kind, name, field_name.keys[0], valid_fields))
        return Rule(
            name,
            *(
                self.text(f"{path}.{field_name.title()}", items_by_field[field_name], (kind, name, field_name))
                for field_name in valid_fields
            ),
        )

    def text(self, path: str, items: Iterable[Item], rule_key: tuple[str, str | None, str]) -> str:
        """Return the value of the last assignment, or an empty string if there is none."""
        result = ""
        for item in items:
            value = item.value
            if isinstance(value, Block) or len(item.keys) > 1:
                raise self.fail(item, f"{path}: unknown type for string *ast.ObjectList")
            if isinstance(value, list):
                raise self.fail(item, f"{path}: unknown type for string *ast.ListType")
            if isinstance(value, bool | float):
                raise self.fail(item, f"{path}: unknown type for string *ast.LiteralType")
            if value is not None:
                if result and result.lower() != str(value).lower():
                    self.warnings.set_twice.append((*rule_key, result, str(value)))
                result = str(value)
        return result


# --- the JSON form ----------------------------------------------------------------------------------------------

_STRING_OR_TRAILING_COMMA = patterns.pattern(r'("(?:[^"\\]|\\.)*")|,(?=\s*[}\]])')


def json_to_hcl_items(text: str) -> Sequence[Item]:
    """Convert a JSON policy to the equivalent HCL items. Raises DecodeError.

    `{"key": {"a": {"policy": "read"}}}` becomes `key "a" { policy = "read" }`, and each object in a list is converted
    separately. Trailing commas are allowed.
    """
    strict_json = _STRING_OR_TRAILING_COMMA.sub(lambda match: match[1] or "", text)
    try:
        document = json.loads(strict_json, object_pairs_hook=_pairs_to_block)
    except json.JSONDecodeError as error:
        raise DecodeError(f"At {error.lineno}:{error.colno}: {error.msg}") from None
    except RecursionError, ValueError:
        raise DecodeError("the rules are nested too deeply, or contain a number that is too long") from None
    return _flatten(document, 0).items


def _pairs_to_block(members: list[tuple[str, Any]]) -> Block:
    return Block(tuple(Item((name,), value, 0) for name, value in members))


def _flatten(block: Block, depth: int) -> Block:
    """Flatten the members that contain only objects, as Consul's parser does."""
    if depth > DEPTH_MAX:
        raise DecodeError("the rules are nested too deeply")
    return Block(
        tuple(
            Item(item.keys, _flatten(item.value, depth + 1) if isinstance(item.value, Block) else item.value, 0)
            for member in block.items
            for item in _split_item(member, depth)
        )
    )


def _split_item(item: Item, depth: int) -> Iterator[Item]:
    if depth > DEPTH_MAX:
        raise DecodeError("the rules are nested too deeply")
    value = item.value
    if isinstance(value, Block) and value.items and all(isinstance(child.value, Block) for child in value.items):
        for member in value.items:
            yield from _split_item(Item(item.keys + member.keys, member.value, 0), depth + 1)
    elif isinstance(value, list) and value and all(isinstance(child, Block) for child in value):
        for child in value:
            yield from _split_item(Item(item.keys, child, 0), depth + 1)
    else:
        yield item
