"""Raft log commands that write or delete ACL rows in batches. They have no datacenter field."""

from __future__ import annotations

from pyconsul_agent.structs.acl import ACLAuthMethod, ACLBindingRule, ACLPolicy, ACLRole, ACLToken
from pyconsul_agent.structs.base import GoStruct, wire


class ACLTokenBatchSetRequest(GoStruct):
    """The Raft command that stores a batch of ACL tokens."""

    tokens: tuple[ACLToken, ...] | None = wire("Tokens", default=None)
    cas: bool = wire("CAS", default=False)
    allow_missing_links: bool = wire("AllowMissingLinks", default=False)
    prohibit_unprivileged: bool = wire("ProhibitUnprivileged", default=False)
    from_replication: bool = wire("FromReplication", default=False)


class ACLTokenBatchDeleteRequest(GoStruct):
    """The Raft command that deletes ACL tokens by accessor ID."""

    token_ids: tuple[str, ...] | None = wire("TokenIDs", default=None)


class ACLTokenBootstrapRequest(GoStruct):
    """The Raft command that stores the initial management token.

    To bootstrap again, `reset_index` must be the index of the previous bootstrap.
    """

    token: ACLToken = wire("Token", default=ACLToken())
    reset_index: int = wire("ResetIndex", default=0)


class ACLPolicyBatchSetRequest(GoStruct):
    """The Raft command that stores a batch of ACL policies."""

    policies: tuple[ACLPolicy, ...] | None = wire("Policies", default=None)


class ACLPolicyBatchDeleteRequest(GoStruct):
    """The Raft command that deletes ACL policies by ID."""

    policy_ids: tuple[str, ...] | None = wire("PolicyIDs", default=None)


class ACLRoleBatchSetRequest(GoStruct):
    """The Raft command that stores a batch of ACL roles."""

    roles: tuple[ACLRole, ...] | None = wire("Roles", default=None)
    allow_missing_links: bool = wire("AllowMissingLinks", default=False)


class ACLRoleBatchDeleteRequest(GoStruct):
    """The Raft command that deletes ACL roles by ID."""

    role_ids: tuple[str, ...] | None = wire("RoleIDs", default=None)


class ACLBindingRuleBatchSetRequest(GoStruct):
    """The Raft command that stores a batch of binding rules."""

    binding_rules: tuple[ACLBindingRule, ...] | None = wire("BindingRules", default=None)


class ACLBindingRuleBatchDeleteRequest(GoStruct):
    """The Raft command that deletes binding rules by ID."""

    binding_rule_ids: tuple[str, ...] | None = wire("BindingRuleIDs", default=None)


class ACLAuthMethodBatchSetRequest(GoStruct):
    """The Raft command that stores a batch of auth methods."""

    auth_methods: tuple[ACLAuthMethod, ...] | None = wire("AuthMethods", default=None)


class ACLAuthMethodBatchDeleteRequest(GoStruct):
    """The Raft command that deletes auth methods by name."""

    auth_method_names: tuple[str, ...] | None = wire("AuthMethodNames", default=None)
