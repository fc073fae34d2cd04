"""Reads the ACL and Connect CA records in a snapshot."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state import acl
from pyconsul_agent.state.keys import SINGLETON_KEY, exact_key, row_id
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.acl import ACL, ACLAuthMethod, ACLBindingRule, ACLPolicy, ACLRole, ACLToken
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.connect_ca import CAConfiguration, CAConsulProviderState, CARoot


def load_record(tables: Tables, kind: int, value: Any, build: Callable[[Any, Any], Any]) -> None:
    """Add one record of a type in `snapshot.RARE_RECORD_TYPES`, using `build` to convert it to a struct.

    Raises DecodeError.
    """
    match kind:
        case CommandType.ACL:
            _restore_token(tables, acl.from_legacy_token(build(ACL, value)))
        case CommandType.ACL_TOKEN_SET:
            _restore_token(tables, build(ACLToken, value))
        case CommandType.ACL_POLICY_SET:
            policy = build(ACLPolicy, value)
            tables.acl_policies.put(row_id(policy.id), policy)
        case CommandType.ACL_ROLE_SET:
            role = build(ACLRole, value)
            tables.acl_roles.put(row_id(role.id), role)
        case CommandType.ACL_BINDING_RULE_SET:
            rule = build(ACLBindingRule, value)
            tables.acl_binding_rules.put(row_id(rule.id), rule)
        case CommandType.ACL_AUTH_METHOD_SET:
            method = build(ACLAuthMethod, value)
            tables.acl_auth_methods.put(fold(method.name), method)
        case CommandType.CONNECT_CA:
            root = build(CARoot, value)
            tables.ca_roots.put(exact_key(root.id), root)
        case CommandType.CONNECT_CA_PROVIDER:
            state = build(CAConsulProviderState, value)
            tables.ca_provider.put(exact_key(state.id), state)
        case CommandType.CONNECT_CA_CONFIG:
            tables.ca_config.put(SINGLETON_KEY, build(CAConfiguration, value))


def _restore_token(tables: Tables, token: ACLToken) -> None:
    if token.hash is None:
        token = replace(token, hash=acl.token_hash(token))
    tables.acl_tokens.put(exact_key(token.secret_id), token)
