"""The ACL commands of the replicated log: sets and deletions of several rows at once. They name no datacenter."""

from __future__ import annotations

from pyconsul_agent.structs.acl import ACLAuthMethod, ACLBindingRule, ACLPolicy, ACLRole, ACLToken
from pyconsul_agent.structs.base import GoStruct, wire


class ACLTokenBatchSetRequest(GoStruct):
    """Stores tokens."""

    tokens: tuple[ACLToken, ...] | None = wire("Tokens", default=None)
    cas: bool = wire("CAS", default=False)
    allow_missing_links: bool = wire("AllowMissingLinks", default=False)
    prohibit_unprivileged: bool = wire("ProhibitUnprivileged", default=False)
    from_replication: bool = wire("FromReplication", default=False)


class ACLTokenBatchDeleteRequest(GoStruct):
    """Deletes tokens by accessor ID."""

    token_ids: tuple[str, ...] | None = wire("TokenIDs", default=None)


class ACLTokenBootstrapRequest(GoStruct):
    """Stores the first management token; a later one needs the `reset_index` of the last bootstrap."""

    token: ACLToken = wire("Token", default=ACLToken())
    reset_index: int = wire("ResetIndex", default=0)


class ACLPolicyBatchSetRequest(GoStruct):
    """Stores policies."""

    policies: tuple[ACLPolicy, ...] | None = wire("Policies", default=None)


class ACLPolicyBatchDeleteRequest(GoStruct):
    """Deletes policies by ID."""

    policy_ids: tuple[str, ...] | None = wire("PolicyIDs", default=None)


class ACLRoleBatchSetRequest(GoStruct):
    """Stores roles."""

    roles: tuple[ACLRole, ...] | None = wire("Roles", default=None)
    allow_missing_links: bool = wire("AllowMissingLinks", default=False)


class ACLRoleBatchDeleteRequest(GoStruct):
    """Deletes roles by ID."""

    role_ids: tuple[str, ...] | None = wire("RoleIDs", default=None)


class ACLBindingRuleBatchSetRequest(GoStruct):
    """Stores binding rules."""

    binding_rules: tuple[ACLBindingRule, ...] | None = wire("BindingRules", default=None)


class ACLBindingRuleBatchDeleteRequest(GoStruct):
    """Deletes binding rules by ID."""

    binding_rule_ids: tuple[str, ...] | None = wire("BindingRuleIDs", default=None)


class ACLAuthMethodBatchSetRequest(GoStruct):
    """Stores auth methods."""

    auth_methods: tuple[ACLAuthMethod, ...] | None = wire("AuthMethods", default=None)


class ACLAuthMethodBatchDeleteRequest(GoStruct):
    """Deletes auth methods by name."""

    auth_method_names: tuple[str, ...] | None = wire("AuthMethodNames", default=None)
