"""Converts ACL rules to the wire struct for agents that resolve tokens as before Consul 1.4."""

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

FORMS: dict[str, tuple[str, Callable[[Rule], Any]]] = {
    "agent": ("agents", lambda rule: AgentRule(node=rule.name, policy=rule.policy)),
    "key": ("keys", lambda rule: KeyRule(prefix=rule.name, policy=rule.policy)),
    "node": ("nodes", lambda rule: NodeRule(name=rule.name, policy=rule.policy)),
    "service": ("services", lambda rule: ServiceRule(name=rule.name, policy=rule.policy, intentions=rule.intentions)),
    "session": ("sessions", lambda rule: SessionRule(node=rule.name, policy=rule.policy)),
    "event": ("events", lambda rule: EventRule(event=rule.name, policy=rule.policy)),
    "query": ("prepared_queries", lambda rule: PreparedQueryRule(prefix=rule.name, policy=rule.policy)),
}
"""By kind: the field of its rules, and the form of one."""


def parsed_policy(rules: Rules) -> ParsedPolicy:
    """The same rules as a struct of the wire.

    compat: such agents know one form of rule, which means a prefix; exact rules go as that too.
    """
    fields: dict[str, Any] = {kind: rules.unnamed.get(kind, "") for kind in ("acl", "keyring", "operator")}
    for kind, (field, form) in FORMS.items():
        fields[field] = tuple(map(form, (*rules.named.get(kind, ()), *rules.named.get(f"{kind}_prefix", ())))) or None
    return ParsedPolicy(**fields)
