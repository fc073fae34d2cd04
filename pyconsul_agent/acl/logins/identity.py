"""The identity that an auth method establishes at login, and the binding rules that map it to permissions."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from pyconsul_agent.acl.identities import POLICY_NAME_PATTERN, ROLE_NAME_PATTERN, is_identity_name, validate_template
from pyconsul_agent.acl.logins.selector import Subject, selector_matches
from pyconsul_agent.acl.templates import TEMPLATES
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.query.bexpr.expression import FilterError, compile_filter
from pyconsul_agent.structs.acl import (
    ACLBindingRule,
    ACLNodeIdentity,
    ACLServiceIdentity,
    ACLTemplatedPolicy,
    ACLTemplatedPolicyVariables,
)
from pyconsul_agent.wire.go.gotypes import quote

BIND_TEMPLATED_POLICY = "templated-policy"
BIND_TYPES = ("service", "node", "role", "policy", BIND_TEMPLATED_POLICY)
"""The valid bind types for a binding rule."""


def is_valid_bind_name(kind: str, name: str) -> bool:
    """Return whether `name` is valid for the given bind type."""
    if kind == BIND_TEMPLATED_POLICY:
        return name in TEMPLATES
    if kind == "policy":
        return POLICY_NAME_PATTERN.fullmatch(name) is not None
    return ROLE_NAME_PATTERN.fullmatch(name) is not None if kind == "role" else is_identity_name(name)


class Identity(Record):
    """An authenticated identity. Selectors match against `fields`, and bind names can interpolate `variables`."""

    fields: Any
    variables: Mapping[str, str]


class Bindings(Record):
    """The identities, roles and policies granted to a login."""

    services: tuple[ACLServiceIdentity, ...]
    nodes: tuple[ACLNodeIdentity, ...]
    roles: tuple[str, ...]
    policies: tuple[str, ...]
    """The names of the bound roles and policies, which do not have to exist."""
    templated: tuple[ACLTemplatedPolicy, ...]


def check_rule(rule: ACLBindingRule, empty_identity: Identity) -> None:
    """Raise RPCError if a binding rule is invalid. `empty_identity` has the auth method's fields."""
    if rule.selector:
        try:
            compile_filter(rule.selector, type(empty_identity.fields))
        except FilterError as error:
            raise RPCError(f"invalid Binding Rule: Selector is invalid: {error}") from None
    if not rule.bind_type:
        raise RPCError("Invalid Binding Rule: no BindType is set")
    if not rule.bind_name:
        raise RPCError("Invalid Binding Rule: no BindName is set")
    if rule.bind_type not in BIND_TYPES:
        raise RPCError(f"Invalid Binding Rule: unknown BindType {quote(rule.bind_type)}")
    try:
        name = expand_variables(rule.bind_name, dict.fromkeys(empty_identity.variables, "fake"))
    except ValueError as error:
        raise RPCError(f"Invalid Binding Rule: invalid BindName: {error}") from None
    if not is_valid_bind_name(rule.bind_type, name):
        raise RPCError("Invalid Binding Rule: invalid BindName")
    if rule.bind_type == BIND_TEMPLATED_POLICY:
        try:
            _build_templated_policy(rule, name, dict.fromkeys(empty_identity.variables, "fake"))
        except (ValueError, RPCError) as error:
            raise RPCError(f"Invalid Binding Rule: invalid BindVars: {error}") from None
    elif rule.bind_vars is not None:
        raise RPCError("Invalid Binding Rule: BindVars cannot be set when bind type is not templated-policy")


def _build_templated_policy(rule: ACLBindingRule, name: str, variables: Mapping[str, str]) -> ACLTemplatedPolicy:
    """Build the templated policy for a binding rule, interpolating its variables. Raises ValueError or RPCError."""
    variable = "" if rule.bind_vars is None else expand_variables(rule.bind_vars.name, variables)
    template_variables = None
    if validate_template(name, variable).schema:
        template_variables = ACLTemplatedPolicyVariables(name=variable)
    return ACLTemplatedPolicy(template_name=name, template_variables=template_variables)


def apply_binding_rules(rules: Iterable[ACLBindingRule], identity: Identity, datacenter: str) -> Bindings:
    """Apply binding rules to an identity. Raises RPCError if interpolation produces an invalid name."""
    names_by_type: dict[str, dict[str, None]] = {kind: {} for kind in BIND_TYPES}
    policies = []
    for rule in rules:
        if rule.bind_type not in BIND_TYPES or not selector_matches(rule.selector, _selector_subject(rule, identity)):
            continue
        try:
            name = expand_variables(rule.bind_name, identity.variables)
            if rule.bind_type == BIND_TEMPLATED_POLICY:
                policies.append(_build_templated_policy(rule, name, identity.variables))
        except ValueError as error:
            raise RPCError(f"cannot compute {quote(rule.bind_type)} bind name for bind target: {error}") from None
        if not is_valid_bind_name(rule.bind_type, name):
            kind = quote(rule.bind_type)
            raise RPCError(f"computed {kind} bind name for bind target is invalid: {quote(name)}")
        names_by_type[rule.bind_type][name] = None
    return Bindings(
        tuple(ACLServiceIdentity(service_name=name) for name in names_by_type["service"]),
        tuple(ACLNodeIdentity(node_name=name, datacenter=datacenter) for name in names_by_type["node"]),
        tuple(names_by_type["role"]),
        tuple(names_by_type["policy"]),
        tuple(policies),
    )


def _selector_subject(rule: ACLBindingRule, identity: Identity) -> Subject:
    names = rule.bind_name + ("" if rule.bind_vars is None else rule.bind_vars.name)
    used_names = {word[1] for part in names.split("${")[1:] if (word := _VARIABLE_PATTERN.match(part))}
    return Subject(identity.fields, {name: value for name, value in identity.variables.items() if name in used_names})


# --- names with variables -----------------------------------------------------------------------------------------

_VARIABLE_PATTERN = patterns.pattern(r"\s*([A-Za-z_][\w.\-]*)\s*", re.ASCII)


def expand_variables(text: str, variables: Mapping[str, str]) -> str:
    """Replace each `${name}` in `text` with its value in lowercase. `$${` is a literal `${`.

    Only the variable references of Consul's template language are supported. Raises ValueError with Consul's messages.
    """
    parts: list[str] = []
    offset = 0
    while (start := text.find("${", offset)) >= 0:
        if start > offset and text[start - 1] == "$":
            parts.append(text[offset : start - 1] + "${")
            offset = start + 2
            continue
        parts.append(text[offset:start])
        word = _VARIABLE_PATTERN.match(text, start + 2)
        if word is None:
            raise ValueError(_parse_error(text, start + 2, "expression"))
        end = word.end()
        name = word[1]
        if text.startswith("(", end):
            raise ValueError(f"1:{word.start(1) + 1}: unknown function called: {name}")
        if not text.startswith("}", end):
            raise ValueError(_parse_error(text, end, '"}"'))
        if name not in variables:
            raise ValueError(f"1:{word.start(1) + 1}: unknown variable accessed: {name}")
        parts.append(variables[name].lower())
        offset = end + 1
    parts.append(text[offset:])
    return "".join(parts)


def _parse_error(text: str, position: int, expected: str) -> str:
    actual = "end of string" if position >= len(text) else quote(text[position])
    return f"parse error at 1:{position + 1}: expected {expected} but found {actual}"
