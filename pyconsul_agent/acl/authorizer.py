"""The ACL authorizer, which merges the rules of several policies and decides whether access is allowed.

A name's access level comes from its exact rule, or else the longest matching prefix rule, or else the default policy.
Policies are merged first: among rules with the same kind, match type and name, the order of precedence is deny, write,
list, read. An authorizer includes the default policy, so it always reaches a decision.

The state store ignores case in node, service and query names, so rules for them restrict every capitalization.

A decision takes one dict lookup and a binary search over the prefixes, well under a microsecond in total.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from pyconsul_agent.acl.rules import DENY, LEVELS, LIST, READ, WRITE, Rule, Rules

WILDCARD = "*"
"""The wildcard that matches all services in an intention."""

_PRECEDENCE_BY_LEVEL = {"deny": 4, "write": 3, "list": 2, "read": 1}
"""The precedence of levels when rules are merged.

As in Consul, only lowercase levels are recognized; see `merge_policies`.
"""


class NameRules[NameT: (str, bytes)]:
    """The access levels for one resource kind: exact rules, prefix rules and a default for all other names."""

    __slots__ = (
        "_exact_levels",
        "_parent_prefix_indexes",
        "_prefix_levels",
        "_prefixes",
        "default",
        "highest",
        "lowest",
    )

    def __init__(self, exact_levels: Mapping[NameT, int], prefixes: Mapping[NameT, int], default: int) -> None:
        self._exact_levels: Mapping[NameT, int] = exact_levels
        self._prefixes: list[NameT] = sorted(prefixes)
        self._prefix_levels = [prefixes[prefix] for prefix in self._prefixes]
        self._parent_prefix_indexes = _longest_prefix_indexes(self._prefixes)
        self.default = default
        levels = {*exact_levels.values(), *prefixes.values()}
        if not self._prefixes or self._prefixes[0]:  # no rule for the empty prefix: some names have the default
            levels.add(default)
        self.lowest = min(levels)
        """The lowest access level across all names, so every name has at least this level."""
        self.highest = max(levels)

    def level(self, name: NameT) -> int:
        """Return the access level for a name."""
        exact_level = self._exact_levels.get(name)
        return self.prefix_level(name) if exact_level is None else exact_level

    def prefix_level(self, name: NameT) -> int:
        """Return the level of the longest matching prefix rule, or the default level.

        The matching rule is either the last one that sorts before the name, or a prefix of that rule.
        """
        prefixes = self._prefixes
        index = bisect_right(prefixes, name) - 1
        while index >= 0:
            if name.startswith(prefixes[index]):
                return self._prefix_levels[index]
            index = self._parent_prefix_indexes[index]
        return self.default

    def lowest_level_under(self, start: NameT) -> int:
        """Return the lowest level of any name with this prefix, whether it exists or not."""
        return min(self._levels_under(start))

    def highest_level_under(self, start: NameT) -> int:
        """Return the highest level of any name with this prefix."""
        return max(self._levels_under(start))

    def names(self) -> list[NameT]:
        """Return the names of all exact and prefix rules."""
        return list(self._exact_levels) + self._prefixes

    def as_bytes(self: NameRules[str]) -> NameRules[bytes]:
        """Return a case-sensitive copy of these rules that matches UTF-8 encoded names."""
        exact_levels = {_encode_name(name): level for name, level in self._exact_levels.items()}
        return NameRules(
            exact_levels, dict(zip(map(_encode_name, self._prefixes), self._prefix_levels, strict=True)), self.default
        )

    def _levels_under(self, start: NameT) -> list[int]:
        nested_levels: list[int] = [level for name, level in self._exact_levels.items() if name.startswith(start)]
        index = bisect_right(self._prefixes, start)
        while index < len(self._prefixes) and self._prefixes[index].startswith(start):
            nested_levels.append(self._prefix_levels[index])
            index += 1
        return [self.prefix_level(start), *nested_levels]


class CaselessRules(NameRules[str]):
    """The access levels for a resource kind whose names are case-insensitive in the state store.

    A name gets the lower of its case-sensitive level and its case-folded level. A rule therefore restricts every
    capitalization of its name, but grants access only to the exact spelling.
    """

    __slots__ = ("_casefolded_rules",)

    def __init__(self, exact_levels: Mapping[str, int], prefixes: Mapping[str, int], default: int) -> None:
        super().__init__(exact_levels, prefixes, default)
        is_folded = all(name == name.casefold() for name in (*exact_levels, *prefixes))
        if is_folded:
            self._casefolded_rules = None
        else:
            self._casefolded_rules = NameRules(
                _merge_casefolded_rules(exact_levels), _merge_casefolded_rules(prefixes), default
            )

    def level(self, name: str) -> int:
        access_level = self._exact_levels.get(name)
        if access_level is None:
            access_level = self.prefix_level(name)
        folded_name = name.casefold()
        if self._casefolded_rules is not None:
            return min(access_level, self._casefolded_rules.level(folded_name))
        return access_level if folded_name == name else min(access_level, NameRules.level(self, folded_name))


def _merge_casefolded_rules(levels: Mapping[str, int]) -> dict[str, int]:
    """Merge rules whose names differ only in case, in the same way as rules from different policies."""
    folded_levels: dict[str, int] = {}
    for name, level in levels.items():
        existing_level = folded_levels.get(name.casefold(), level)
        folded_levels[name.casefold()] = DENY if DENY in (existing_level, level) else max(existing_level, level)
    return folded_levels


def _longest_prefix_indexes[NameT: (str, bytes)](names: Sequence[NameT]) -> list[int]:
    """Return, for each of the sorted names, the index of its longest proper prefix in the list, or -1."""
    result: list[int] = []
    for name in names:
        index = len(result) - 1
        while index >= 0 and not name.startswith(names[index]):
            index = result[index]
        result.append(index)
    return result


class Authorizer:
    """The immutable permissions granted by a set of policies. Use `authorizer` to create one.

    Attributes such as `agents`, `events` and `intentions` expose the access levels for callers that check many names.
    KV key names are bytes.
    """

    __slots__ = (
        "acl",
        "agents",
        "default_allow",
        "events",
        "intentions",
        "keyring",
        "keys",
        "mesh",
        "nodes",
        "operator",
        "peering",
        "queries",
        "services",
        "sessions",
    )

    def __init__(self, rules: Rules, *, default_allow: bool, acl_default: int = DENY) -> None:
        """Compile rules returned by `merge_policies`.

        The default policy never grants `acl` access; only `MANAGE_ALL` overrides that, through `acl_default`.
        """
        default = WRITE if default_allow else DENY
        self.default_allow = default_allow
        """Whether the default policy is allow. This also applies to connections that match no intention."""
        self.agents = _rules_for_kind(rules, "agent", default)
        self.events = _rules_for_kind(rules, "event", default)
        self.nodes = _rules_for_kind(rules, "node", default, CaselessRules)
        self.queries = _rules_for_kind(rules, "query", default, CaselessRules)
        self.services = _rules_for_kind(rules, "service", default, CaselessRules)
        self.sessions = _rules_for_kind(rules, "session", default, CaselessRules)
        self.intentions = _name_rules(
            {rule.name: _intentions_level(rule) for rule in rules.named.get("service", ())},
            {rule.name: _intentions_level(rule) for rule in rules.named.get("service_prefix", ())},
            default,
            CaselessRules,
        )
        self.keys = _name_rules(
            {_encode_name(rule.name): _parse_level(rule.policy) for rule in rules.named.get("key", ())},
            {_encode_name(rule.name): _parse_level(rule.policy) for rule in rules.named.get("key_prefix", ())},
            default,
        )
        unnamed_levels = rules.unnamed
        self.acl = _parse_level(unnamed_levels["acl"]) if "acl" in unnamed_levels else acl_default
        self.keyring = _parse_level(unnamed_levels["keyring"]) if "keyring" in unnamed_levels else default
        self.operator = _parse_level(unnamed_levels["operator"]) if "operator" in unnamed_levels else default
        self.mesh = _parse_level(unnamed_levels["mesh"]) if "mesh" in unnamed_levels else self.operator
        self.peering = _parse_level(unnamed_levels["peering"]) if "peering" in unnamed_levels else self.operator

    def acl_read(self) -> bool:
        """Return whether policies, roles, auth methods, binding rules and tokens (without secrets) may be read."""
        return self.acl >= READ

    def acl_write(self) -> bool:
        """Return whether ACL objects may be changed, secrets read, and snapshots saved or restored."""
        return self.acl >= WRITE

    def agent_read(self, node: str) -> bool:
        """Return whether an agent's information about itself may be read."""
        return self.agents.level(node) >= READ

    def agent_write(self, node: str) -> bool:
        """Return whether an agent may be made to join, leave, reload or change its tokens."""
        return self.agents.level(node) >= WRITE

    def event_read(self, name: str) -> bool:
        """Return whether user events with this name may be read."""
        return self.events.level(name) >= READ

    def event_write(self, name: str) -> bool:
        """Return whether user events with this name may be fired."""
        return self.events.level(name) >= WRITE

    def intention_read(self, service: str) -> bool:
        """Return whether this service's intentions may be read. For `*`, access to any service is enough."""
        return (self.intentions.highest if service == WILDCARD else self.intentions.level(service)) >= READ

    def intention_write(self, service: str) -> bool:
        """Return whether intentions with this destination may be changed. `*` requires access to every service."""
        return (self.intentions.lowest if service == WILDCARD else self.intentions.level(service)) >= WRITE

    def key_read(self, key: bytes) -> bool:
        return self.keys.level(key) >= READ

    def key_list(self, prefix: bytes) -> bool:
        """Return whether keys with this prefix may be listed. Checked only with `acl.enable_key_list_policy`."""
        return self.keys.level(prefix) >= LIST

    def key_write(self, key: bytes) -> bool:
        """Return whether a key may be written. A rule's `sentinel` code (Consul Enterprise) is ignored."""
        return self.keys.level(key) >= WRITE

    def key_write_prefix(self, prefix: bytes) -> bool:
        """Return whether every key with this prefix may be written, whether it exists or not."""
        return self.keys.lowest_level_under(prefix) >= WRITE

    def keyring_read(self) -> bool:
        """Return whether the gossip keys may be read."""
        return self.keyring >= READ

    def keyring_write(self) -> bool:
        """Return whether the gossip keys may be changed."""
        return self.keyring >= WRITE

    def mesh_read(self) -> bool:
        """Return whether the mesh configuration may be read. Without a `mesh` rule, `operator` applies."""
        return self.mesh >= READ

    def mesh_write(self) -> bool:
        """Return whether the mesh configuration may be changed."""
        return self.mesh >= WRITE

    def node_read(self, name: str) -> bool:
        """Return whether a catalog node, its checks and its coordinate may be read."""
        return self.nodes.level(name) >= READ

    def node_read_all(self) -> bool:
        """Return whether every node may be read, whether it exists or not."""
        return self.nodes.lowest >= READ

    def node_write(self, name: str) -> bool:
        """Return whether a node and its checks may be registered."""
        return self.nodes.level(name) >= WRITE

    def operator_read(self) -> bool:
        """Return whether the servers' operational state may be read."""
        return self.operator >= READ

    def operator_write(self) -> bool:
        """Return whether the servers' operational state may be changed."""
        return self.operator >= WRITE

    def imports_read(self) -> bool:
        """Return whether rows imported from peers may be read. Rules for local names do not apply to imported rows."""
        return self.services.highest >= WRITE or (self.service_read_all() and self.node_read_all())

    def peering_read(self) -> bool:
        """Return whether cluster peerings may be read. Without a `peering` rule, `operator` applies."""
        return self.peering >= READ

    def peering_write(self) -> bool:
        """Return whether cluster peerings may be changed."""
        return self.peering >= WRITE

    def query_read(self, name: str) -> bool:
        """Return whether a prepared query's definition may be read."""
        return self.queries.level(name) >= READ

    def query_write(self, name: str) -> bool:
        """Return whether a prepared query's definition may be changed."""
        return self.queries.level(name) >= WRITE

    def service_read(self, name: str) -> bool:
        """Return whether a service, its instances and its configuration may be read."""
        return self.services.level(name) >= READ

    def service_read_all(self) -> bool:
        """Return whether every service may be read, whether it exists or not."""
        return self.services.lowest >= READ

    def service_write(self, name: str) -> bool:
        """Return whether a service's instances may be registered and its certificates requested."""
        return self.services.level(name) >= WRITE

    def service_write_all(self) -> bool:
        """Return whether every service may be written, whether it exists or not."""
        return self.services.lowest >= WRITE

    def session_read(self, node: str) -> bool:
        """Return whether a node's sessions may be read."""
        return self.sessions.level(node) >= READ

    def session_write(self, node: str) -> bool:
        """Return whether a node's sessions may be created, renewed and destroyed."""
        return self.sessions.level(node) >= WRITE


def authorizer(policies: Iterable[Rules], *, default_allow: bool) -> Authorizer:
    """Build the authorizer for these policies. The default policy covers everything that they do not mention."""
    return Authorizer(merge_policies(policies), default_allow=default_allow)


def merge_policies(policies: Iterable[Rules]) -> Rules:
    """Merge policies into one rule for each kind and name.

    compat: levels are compared as written, and only lowercase is recognized. `operator = "WRITE"` therefore grants
    nothing, and a service's `policy = "Write"` grants no access to intentions (as recorded from Consul 1.10.11).
    """
    named_rules: dict[str, dict[str, Rule]] = {}
    unnamed_levels: dict[str, str] = {}
    for policy in policies:
        for kind, rules in policy.named.items():
            rules_by_name = named_rules.setdefault(kind, {})
            for rule in rules:
                existing_rule = rules_by_name.get(rule.name)
                rules_by_name[rule.name] = rule if existing_rule is None else _merge_rules(existing_rule, rule)
        for kind, level in policy.unnamed.items():
            if _PRECEDENCE_BY_LEVEL.get(level, 0) > _PRECEDENCE_BY_LEVEL.get(unnamed_levels.get(kind, ""), 0):
                unnamed_levels[kind] = level
    return Rules({kind: tuple(rules.values()) for kind, rules in named_rules.items()}, unnamed_levels)


def _merge_rules(rule: Rule, other_rule: Rule) -> Rule:
    """Merge two rules for the same name. The access and intention levels are merged separately."""
    return Rule(
        rule.name,
        _stronger_level(rule.policy, other_rule.policy),
        _stronger_level(rule.intentions, other_rule.intentions),
    )


def _stronger_level(level: str, other_level: str) -> str:
    return other_level if _PRECEDENCE_BY_LEVEL.get(other_level, 0) > _PRECEDENCE_BY_LEVEL.get(level, 0) else level


def _name_rules[NameT: (str, bytes)](
    exact_levels: Mapping[NameT, int],
    prefixes: Mapping[NameT, int],
    default: int,
    form: type[NameRules[Any]] = NameRules,
) -> NameRules[NameT]:
    """Build the rules for one resource kind. The common case of one level for all names uses a shared object."""
    if exact_levels or any(prefixes):
        return form(exact_levels, prefixes, default)
    return _UNIFORM_RULES[next(iter(prefixes.values()), default)]


_UNIFORM_RULES: Mapping[int, NameRules[Any]] = {level: NameRules[Any]({}, {}, level) for level in LEVELS.values()}


def _rules_for_kind(rules: Rules, kind: str, default: int, form: type[NameRules[Any]] = NameRules) -> NameRules[str]:
    return _name_rules(
        {rule.name: _parse_level(rule.policy) for rule in rules.named.get(kind, ())},
        {rule.name: _parse_level(rule.policy) for rule in rules.named.get(f"{kind}_prefix", ())},
        default,
        form,
    )


def _parse_level(text: str) -> int:
    return LEVELS[text.lower()]


def _intentions_level(rule: Rule) -> int:
    """Return a service rule's intentions level, which defaults to read if the service is readable."""
    if rule.intentions:
        return _parse_level(rule.intentions)
    return READ if rule.policy in ("read", "write") else DENY


def _encode_name(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")


MANAGE_ALL = Authorizer(Rules({}, {}), default_allow=True, acl_default=WRITE)
"""The authorizer that allows everything. It applies while ACLs are disabled."""
