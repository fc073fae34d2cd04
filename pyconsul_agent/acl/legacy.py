"""Converts ACL rules to the wire struct for agents that use the legacy ACL system from before Consul 1.4."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul_agent.acl.rules import Rule, Rules
from pyconsul_agent.structs.acl_rules import (
    AgentRule,
    EventRule,
    KeyRule,
    NodeRule,
    ParsedPolicy,
    PreparedQueryRule,
    ServiceRule,
    SessionRule,
)

RULE_CONVERTERS: dict[str, tuple[str, Callable[[Rule], Any]]] = {
    "agent": ("agents", lambda rule: AgentRule(node=rule.name, policy=rule.policy)),
    "key": ("keys", lambda rule: KeyRule(prefix=rule.name, policy=rule.policy)),
    "node": ("nodes", lambda rule: NodeRule(name=rule.name, policy=rule.policy)),
    "service": ("services", lambda rule: ServiceRule(name=rule.name, policy=rule.policy, intentions=rule.intentions)),
    "session": ("sessions", lambda rule: SessionRule(node=rule.name, policy=rule.policy)),
    "event": ("events", lambda rule: EventRule(event=rule.name, policy=rule.policy)),
    "query": ("prepared_queries", lambda rule: PreparedQueryRule(prefix=rule.name, policy=rule.policy)),
}
"""For each resource kind, the struct field that stores its rules and a function that converts one rule."""


def to_legacy_policy(rules: Rules) -> ParsedPolicy:
    """Convert rules to the legacy wire struct.

    compat: legacy agents support only prefix rules, so exact rules are also sent as prefix rules.
    """
    fields: dict[str, Any] = {kind: rules.unnamed.get(kind, "") for kind in ("acl", "keyring", "operator")}
    for kind, (field, convert_rule) in RULE_CONVERTERS.items():
        fields[field] = (
            tuple(map(convert_rule, (*rules.named.get(kind, ()), *rules.named.get(f"{kind}_prefix", ())))) or None
        )
    return ParsedPolicy(**fields)
