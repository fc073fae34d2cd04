"""Arguments and replies of the ACL methods."""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.structs.acl import (
    ACL,
    ACLAuthMethod,
    ACLAuthMethodListStub,
    ACLBindingRule,
    ACLPolicy,
    ACLPolicyListStub,
    ACLRole,
    ACLToken,
    ACLTokenListStub,
)
from pyconsul_agent.structs.acl_rules import ParsedPolicy
from pyconsul_agent.structs.base import Duration, GoStruct, GoTime, later, wire
from pyconsul_agent.structs.requests import QueryMeta, QueryOptions, WriteRequest


class ACLAuthMethodDeleteRequest(WriteRequest):
    """Consul's `ACLAuthMethodDeleteRequest`."""

    auth_method_name: str = wire("AuthMethodName", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLAuthMethodGetRequest(QueryOptions):
    """Consul's `ACLAuthMethodGetRequest`."""

    auth_method_name: str = wire("AuthMethodName", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLAuthMethodListRequest(QueryOptions):
    """Consul's `ACLAuthMethodListRequest`."""

    datacenter: str = wire("Datacenter", default="")


class ACLAuthMethodListResponse(QueryMeta):
    """Consul's `ACLAuthMethodListResponse`."""

    auth_methods: tuple[ACLAuthMethodListStub, ...] | None = wire("AuthMethods", default=None)


class ACLAuthMethodResponse(QueryMeta):
    """Consul's `ACLAuthMethodResponse`."""

    auth_method: ACLAuthMethod | None = wire("AuthMethod", default=None)


class ACLAuthMethodSetRequest(WriteRequest):
    """Consul's `ACLAuthMethodSetRequest`."""

    auth_method: ACLAuthMethod = wire("AuthMethod", default=ACLAuthMethod())
    datacenter: str = wire("Datacenter", default="")


class ACLAuthorizationRequest(GoStruct):
    """Consul's `ACLAuthorizationRequest`."""

    resource: str = wire("Resource", default="")
    segment: str = wire("Segment", default="", json_omit=True)
    access: str = wire("Access", default="")


class ACLAuthorizationResponse(GoStruct):
    """Consul's `ACLAuthorizationResponse`."""

    resource: str = wire("Resource", default="")
    segment: str = wire("Segment", default="", json_omit=True)
    access: str = wire("Access", default="")
    allow: bool = wire("Allow", default=False)


class ACLBindingRuleDeleteRequest(WriteRequest):
    """Consul's `ACLBindingRuleDeleteRequest`."""

    binding_rule_id: str = wire("BindingRuleID", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLBindingRuleGetRequest(QueryOptions):
    """Consul's `ACLBindingRuleGetRequest`."""

    binding_rule_id: str = wire("BindingRuleID", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLBindingRuleListRequest(QueryOptions):
    """Consul's `ACLBindingRuleListRequest`."""

    auth_method: str = wire("AuthMethod", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLBindingRuleListResponse(QueryMeta):
    """Consul's `ACLBindingRuleListResponse`."""

    binding_rules: tuple[ACLBindingRule, ...] | None = wire("BindingRules", default=None)


class ACLBindingRuleResponse(QueryMeta):
    """Consul's `ACLBindingRuleResponse`."""

    binding_rule: ACLBindingRule | None = wire("BindingRule", default=None)


class ACLBindingRuleSetRequest(WriteRequest):
    """Consul's `ACLBindingRuleSetRequest`."""

    binding_rule: ACLBindingRule = wire("BindingRule", default=ACLBindingRule())
    datacenter: str = wire("Datacenter", default="")


class ACLBootstrapParams(GoStruct):
    """The body of `/v1/acl/bootstrap`; before 1.13 there was none."""

    bootstrap_secret: str = wire("BootstrapSecret", default="")


class AgentToken(GoStruct):
    """The body of `/v1/agent/token/`."""

    token: str = wire("Token", default="")


class ACLInitialTokenBootstrapRequest(QueryOptions):
    """Consul's struct of that name, of 1.13: before, it was a `DCSpecificRequest`, which reads the same."""

    bootstrap_secret: str = wire("BootstrapSecret", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLLoginParams(GoStruct):
    """Consul's `ACLLoginParams`."""

    auth_method: str = wire("AuthMethod", default="")
    bearer_token: str = wire("BearerToken", default="")
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)


class ACLLoginRequest(WriteRequest):
    """Consul's `ACLLoginRequest`."""

    auth: ACLLoginParams | None = wire("Auth", default=None)
    datacenter: str = wire("Datacenter", default="")


class ACLLogoutRequest(WriteRequest):
    """Consul's `ACLLogoutRequest`."""

    datacenter: str = wire("Datacenter", default="")


class ACLPolicyBatchGetRequest(QueryOptions):
    """Consul's `ACLPolicyBatchGetRequest`."""

    policy_ids: tuple[str, ...] | None = wire("PolicyIDs", default=None)
    datacenter: str = wire("Datacenter", default="")


class ACLPolicyBatchResponse(QueryMeta):
    """Consul's `ACLPolicyBatchResponse`."""

    policies: tuple[ACLPolicy, ...] | None = wire("Policies", default=None)


class ACLPolicyDeleteRequest(WriteRequest):
    """Consul's `ACLPolicyDeleteRequest`."""

    policy_id: str = wire("PolicyID", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLPolicyGetRequest(QueryOptions):
    """Consul's `ACLPolicyGetRequest`."""

    policy_id: str = wire("PolicyID", default="")
    policy_name: str = wire("PolicyName", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLPolicyListRequest(QueryOptions):
    """Consul's `ACLPolicyListRequest`."""

    datacenter: str = wire("Datacenter", default="")


class ACLPolicyListResponse(QueryMeta):
    """Consul's `ACLPolicyListResponse`."""

    policies: tuple[ACLPolicyListStub, ...] | None = wire("Policies", default=None)


class ACLPolicyResolveLegacyRequest(QueryOptions):
    """Consul's `ACLPolicyResolveLegacyRequest`."""

    datacenter: str = wire("Datacenter", default="")
    acl: str = wire("ACL", default="", secret=True)
    etag: str = wire("ETag", default="")


class ACLPolicyResolveLegacyResponse(QueryMeta):
    """Consul's `ACLPolicyResolveLegacyResponse`."""

    etag: str = wire("ETag", default="")
    parent: str = wire("Parent", default="")
    policy: ParsedPolicy | None = wire("Policy", default=None)
    ttl: Duration = wire("TTL", default=Duration(0))


class ACLPolicyResponse(QueryMeta):
    """Consul's `ACLPolicyResponse`."""

    policy: ACLPolicy | None = wire("Policy", default=None)


class ACLPolicySetRequest(WriteRequest):
    """Consul's `ACLPolicySetRequest`."""

    policy: ACLPolicy = wire("Policy", default=ACLPolicy())
    datacenter: str = wire("Datacenter", default="")


class ACLReplicationStatus(GoStruct):
    """Consul's `ACLReplicationStatus`."""

    enabled: bool = wire("Enabled", default=False)
    running: bool = wire("Running", default=False)
    source_datacenter: str = wire("SourceDatacenter", default="")
    replication_type: str = wire("ReplicationType", default="")
    replicated_index: int = wire("ReplicatedIndex", default=0)
    replicated_role_index: int = wire("ReplicatedRoleIndex", default=0)
    replicated_token_index: int = wire("ReplicatedTokenIndex", default=0)
    last_success: GoTime = wire("LastSuccess", default=GoTime())
    last_error: GoTime = wire("LastError", default=GoTime())
    last_error_message: str = later("LastErrorMessage", default="")


class ACLRequest(WriteRequest):
    """Consul's `ACLRequest`."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    acl: ACL = wire("ACL", default=ACL())


class ACLRoleBatchGetRequest(QueryOptions):
    """Consul's `ACLRoleBatchGetRequest`."""

    role_ids: tuple[str, ...] | None = wire("RoleIDs", default=None)
    datacenter: str = wire("Datacenter", default="")


class ACLRoleBatchResponse(QueryMeta):
    """Consul's `ACLRoleBatchResponse`."""

    roles: tuple[ACLRole, ...] | None = wire("Roles", default=None)


class ACLRoleDeleteRequest(WriteRequest):
    """Consul's `ACLRoleDeleteRequest`."""

    role_id: str = wire("RoleID", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLRoleGetRequest(QueryOptions):
    """Consul's `ACLRoleGetRequest`."""

    role_id: str = wire("RoleID", default="")
    role_name: str = wire("RoleName", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLRoleListRequest(QueryOptions):
    """Consul's `ACLRoleListRequest`."""

    policy: str = wire("Policy", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLRoleListResponse(QueryMeta):
    """Consul's `ACLRoleListResponse`."""

    roles: tuple[ACLRole, ...] | None = wire("Roles", default=None)


class ACLRoleResponse(QueryMeta):
    """Consul's `ACLRoleResponse`."""

    role: ACLRole | None = wire("Role", default=None)


class ACLRoleSetRequest(WriteRequest):
    """Consul's `ACLRoleSetRequest`."""

    role: ACLRole = wire("Role", default=ACLRole())
    datacenter: str = wire("Datacenter", default="")


class ACLSpecificRequest(QueryOptions):
    """Consul's `ACLSpecificRequest`."""

    datacenter: str = wire("Datacenter", default="")
    acl: str = wire("ACL", default="", secret=True)


class ACLTokenBatchGetRequest(QueryOptions):
    """Consul's `ACLTokenBatchGetRequest`."""

    accessor_ids: tuple[str, ...] | None = wire("AccessorIDs", default=None)
    datacenter: str = wire("Datacenter", default="")


class ACLTokenBatchResponse(QueryMeta):
    """Consul's `ACLTokenBatchResponse`."""

    tokens: tuple[ACLToken, ...] | None = wire("Tokens", default=None)
    redacted: bool = wire("Redacted", default=False)
    removed: bool = wire("Removed", default=False)


class ACLTokenDeleteRequest(WriteRequest):
    """Consul's `ACLTokenDeleteRequest`."""

    token_id: str = wire("TokenID", default="")
    datacenter: str = wire("Datacenter", default="")


BY_SECRET = "secret"  # noqa: S105  (a kind of ID)
BY_ACCESSOR = "accessor"
"""How a request names a token: its `token_id_type`."""


class ACLTokenGetRequest(QueryOptions):
    """Consul's `ACLTokenGetRequest`."""

    token_id: str = wire("TokenID", default="")
    token_id_type: str = wire("TokenIDType", default="")
    expanded: bool = later("Expanded", default=False)
    datacenter: str = wire("Datacenter", default="")


class ACLTokenListRequest(QueryOptions):
    """Consul's `ACLTokenListRequest`."""

    include_local: bool = wire("IncludeLocal", default=False)
    include_global: bool = wire("IncludeGlobal", default=False)
    policy: str = wire("Policy", default="")
    role: str = wire("Role", default="")
    auth_method: str = wire("AuthMethod", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLTokenListResponse(QueryMeta):
    """Consul's `ACLTokenListResponse`."""

    tokens: tuple[ACLTokenListStub, ...] | None = wire("Tokens", default=None)


class ACLTokenResponse(QueryMeta):
    """Consul's `ACLTokenResponse`."""

    token: ACLToken | None = wire("Token", default=None)
    redacted: bool = wire("Redacted", default=False)
    source_datacenter: str = wire("SourceDatacenter", default="")
    expanded_policies: tuple[ACLPolicy, ...] | None = later("ExpandedPolicies", default=None)
    expanded_roles: tuple[ACLRole, ...] | None = later("ExpandedRoles", default=None)
    default_policy: str = later("AgentACLDefaultPolicy", default="")
    down_policy: str = later("AgentACLDownPolicy", default="")
    resolved_by_agent: str = later("ResolvedByAgent", default="")


class ACLTokenSetRequest(WriteRequest):
    """Consul's `ACLTokenSetRequest`."""

    acl_token: ACLToken = wire("ACLToken", default=ACLToken())
    create: bool = wire("Create", default=False)
    datacenter: str = wire("Datacenter", default="")


class IndexedACLs(QueryMeta):
    """Consul's `IndexedACLs`."""

    acls: tuple[ACL, ...] | None = wire("ACLs", default=None)


class RemoteACLAuthorizationRequest(QueryOptions):
    """Consul's `RemoteACLAuthorizationRequest`."""

    datacenter: str = wire("Datacenter", default="")
    requests: tuple[ACLAuthorizationRequest, ...] | None = wire("Requests", default=None)
