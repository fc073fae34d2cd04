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
from pyconsul_agent.structs.base import Duration, GoStruct, GoTime, newer_field, wire
from pyconsul_agent.structs.requests import QueryMeta, QueryOptions, WriteRequest


class ACLAuthMethodDeleteRequest(WriteRequest):
    """Arguments of `ACL.AuthMethodDelete`."""

    auth_method_name: str = wire("AuthMethodName", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLAuthMethodGetRequest(QueryOptions):
    """Arguments of `ACL.AuthMethodRead`."""

    auth_method_name: str = wire("AuthMethodName", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLAuthMethodListRequest(QueryOptions):
    """Arguments of `ACL.AuthMethodList`."""

    datacenter: str = wire("Datacenter", default="")


class ACLAuthMethodListResponse(QueryMeta):
    """Reply of `ACL.AuthMethodList`."""

    auth_methods: tuple[ACLAuthMethodListStub, ...] | None = wire("AuthMethods", default=None)


class ACLAuthMethodResponse(QueryMeta):
    """Reply of `ACL.AuthMethodRead`."""

    auth_method: ACLAuthMethod | None = wire("AuthMethod", default=None)


class ACLAuthMethodSetRequest(WriteRequest):
    """Arguments of `ACL.AuthMethodSet`."""

    auth_method: ACLAuthMethod = wire("AuthMethod", default=ACLAuthMethod())
    datacenter: str = wire("Datacenter", default="")


class ACLAuthorizationRequest(GoStruct):
    """A permission to check: a resource type, a resource name (`segment`) and an access level."""

    resource: str = wire("Resource", default="")
    segment: str = wire("Segment", default="", json_omit=True)
    access: str = wire("Access", default="")


class ACLAuthorizationResponse(GoStruct):
    """A permission that was checked, and whether it is granted."""

    resource: str = wire("Resource", default="")
    segment: str = wire("Segment", default="", json_omit=True)
    access: str = wire("Access", default="")
    allow: bool = wire("Allow", default=False)


class ACLBindingRuleDeleteRequest(WriteRequest):
    """Arguments of `ACL.BindingRuleDelete`."""

    binding_rule_id: str = wire("BindingRuleID", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLBindingRuleGetRequest(QueryOptions):
    """Arguments of `ACL.BindingRuleRead`."""

    binding_rule_id: str = wire("BindingRuleID", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLBindingRuleListRequest(QueryOptions):
    """Arguments of `ACL.BindingRuleList`."""

    auth_method: str = wire("AuthMethod", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLBindingRuleListResponse(QueryMeta):
    """Reply of `ACL.BindingRuleList`."""

    binding_rules: tuple[ACLBindingRule, ...] | None = wire("BindingRules", default=None)


class ACLBindingRuleResponse(QueryMeta):
    """Reply of `ACL.BindingRuleRead`."""

    binding_rule: ACLBindingRule | None = wire("BindingRule", default=None)


class ACLBindingRuleSetRequest(WriteRequest):
    """Arguments of `ACL.BindingRuleSet`."""

    binding_rule: ACLBindingRule = wire("BindingRule", default=ACLBindingRule())
    datacenter: str = wire("Datacenter", default="")


class ACLBootstrapParams(GoStruct):
    """The request body of `/v1/acl/bootstrap`. The endpoint took no body before Consul 1.13."""

    bootstrap_secret: str = wire("BootstrapSecret", default="")


class AgentToken(GoStruct):
    """The body of `/v1/agent/token/`."""

    token: str = wire("Token", default="")


class ACLInitialTokenBootstrapRequest(QueryOptions):
    """Arguments of `ACL.BootstrapTokens` since Consul 1.13. The earlier `DCSpecificRequest` decodes the same way."""

    bootstrap_secret: str = wire("BootstrapSecret", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLLoginParams(GoStruct):
    """The credential of a login, its auth method, and metadata for the new token."""

    auth_method: str = wire("AuthMethod", default="")
    bearer_token: str = wire("BearerToken", default="")
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)


class ACLLoginRequest(WriteRequest):
    """Arguments of `ACL.Login`."""

    auth: ACLLoginParams | None = wire("Auth", default=None)
    datacenter: str = wire("Datacenter", default="")


class ACLLogoutRequest(WriteRequest):
    """Arguments of `ACL.Logout`."""

    datacenter: str = wire("Datacenter", default="")


class ACLPolicyBatchGetRequest(QueryOptions):
    """Arguments of `ACL.PolicyBatchRead` and `ACL.PolicyResolve`."""

    policy_ids: tuple[str, ...] | None = wire("PolicyIDs", default=None)
    datacenter: str = wire("Datacenter", default="")


class ACLPolicyBatchResponse(QueryMeta):
    """Reply of `ACL.PolicyBatchRead` and `ACL.PolicyResolve`."""

    policies: tuple[ACLPolicy, ...] | None = wire("Policies", default=None)


class ACLPolicyDeleteRequest(WriteRequest):
    """Arguments of `ACL.PolicyDelete`."""

    policy_id: str = wire("PolicyID", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLPolicyGetRequest(QueryOptions):
    """Arguments of `ACL.PolicyRead`."""

    policy_id: str = wire("PolicyID", default="")
    policy_name: str = wire("PolicyName", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLPolicyListRequest(QueryOptions):
    """Arguments of `ACL.PolicyList`."""

    datacenter: str = wire("Datacenter", default="")


class ACLPolicyListResponse(QueryMeta):
    """Reply of `ACL.PolicyList`."""

    policies: tuple[ACLPolicyListStub, ...] | None = wire("Policies", default=None)


class ACLPolicyResolveLegacyRequest(QueryOptions):
    """Arguments of `ACL.GetPolicy`."""

    datacenter: str = wire("Datacenter", default="")
    acl: str = wire("ACL", default="", secret=True)
    etag: str = wire("ETag", default="")


class ACLPolicyResolveLegacyResponse(QueryMeta):
    """Reply of `ACL.GetPolicy`."""

    etag: str = wire("ETag", default="")
    parent: str = wire("Parent", default="")
    policy: ParsedPolicy | None = wire("Policy", default=None)
    ttl: Duration = wire("TTL", default=Duration(0))


class ACLPolicyResponse(QueryMeta):
    """Reply of `ACL.PolicyRead`."""

    policy: ACLPolicy | None = wire("Policy", default=None)


class ACLPolicySetRequest(WriteRequest):
    """Arguments of `ACL.PolicySet`."""

    policy: ACLPolicy = wire("Policy", default=ACLPolicy())
    datacenter: str = wire("Datacenter", default="")


class ACLReplicationStatus(GoStruct):
    """The progress of ACL replication from the primary datacenter to a secondary datacenter."""

    enabled: bool = wire("Enabled", default=False)
    running: bool = wire("Running", default=False)
    source_datacenter: str = wire("SourceDatacenter", default="")
    replication_type: str = wire("ReplicationType", default="")
    replicated_index: int = wire("ReplicatedIndex", default=0)
    replicated_role_index: int = wire("ReplicatedRoleIndex", default=0)
    replicated_token_index: int = wire("ReplicatedTokenIndex", default=0)
    last_success: GoTime = wire("LastSuccess", default=GoTime())
    last_error: GoTime = wire("LastError", default=GoTime())
    last_error_message: str = newer_field("LastErrorMessage", default="")


class ACLRequest(WriteRequest):
    """Arguments of `ACL.Apply`."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    acl: ACL = wire("ACL", default=ACL())


class ACLRoleBatchGetRequest(QueryOptions):
    """Arguments of `ACL.RoleBatchRead` and `ACL.RoleResolve`."""

    role_ids: tuple[str, ...] | None = wire("RoleIDs", default=None)
    datacenter: str = wire("Datacenter", default="")


class ACLRoleBatchResponse(QueryMeta):
    """Reply of `ACL.RoleBatchRead` and `ACL.RoleResolve`."""

    roles: tuple[ACLRole, ...] | None = wire("Roles", default=None)


class ACLRoleDeleteRequest(WriteRequest):
    """Arguments of `ACL.RoleDelete`."""

    role_id: str = wire("RoleID", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLRoleGetRequest(QueryOptions):
    """Arguments of `ACL.RoleRead`."""

    role_id: str = wire("RoleID", default="")
    role_name: str = wire("RoleName", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLRoleListRequest(QueryOptions):
    """Arguments of `ACL.RoleList`."""

    policy: str = wire("Policy", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLRoleListResponse(QueryMeta):
    """Reply of `ACL.RoleList`."""

    roles: tuple[ACLRole, ...] | None = wire("Roles", default=None)


class ACLRoleResponse(QueryMeta):
    """Reply of `ACL.RoleRead`."""

    role: ACLRole | None = wire("Role", default=None)


class ACLRoleSetRequest(WriteRequest):
    """Arguments of `ACL.RoleSet`."""

    role: ACLRole = wire("Role", default=ACLRole())
    datacenter: str = wire("Datacenter", default="")


class ACLSpecificRequest(QueryOptions):
    """Arguments of `ACL.Get`."""

    datacenter: str = wire("Datacenter", default="")
    acl: str = wire("ACL", default="", secret=True)


class ACLTokenBatchGetRequest(QueryOptions):
    """Arguments of `ACL.TokenBatchRead`."""

    accessor_ids: tuple[str, ...] | None = wire("AccessorIDs", default=None)
    datacenter: str = wire("Datacenter", default="")


class ACLTokenBatchResponse(QueryMeta):
    """Reply of `ACL.TokenBatchRead`."""

    tokens: tuple[ACLToken, ...] | None = wire("Tokens", default=None)
    redacted: bool = wire("Redacted", default=False)
    removed: bool = wire("Removed", default=False)


class ACLTokenDeleteRequest(WriteRequest):
    """Arguments of `ACL.TokenDelete`."""

    token_id: str = wire("TokenID", default="")
    datacenter: str = wire("Datacenter", default="")


BY_SECRET = "secret"  # noqa: S105  (a kind of ID)
BY_ACCESSOR = "accessor"
"""A value of `token_id_type`, which specifies how a request identifies a token."""


class ACLTokenGetRequest(QueryOptions):
    """Arguments of `ACL.TokenRead`."""

    token_id: str = wire("TokenID", default="")
    token_id_type: str = wire("TokenIDType", default="")
    expanded: bool = newer_field("Expanded", default=False)
    datacenter: str = wire("Datacenter", default="")


class ACLTokenListRequest(QueryOptions):
    """Arguments of `ACL.TokenList`."""

    include_local: bool = wire("IncludeLocal", default=False)
    include_global: bool = wire("IncludeGlobal", default=False)
    policy: str = wire("Policy", default="")
    role: str = wire("Role", default="")
    auth_method: str = wire("AuthMethod", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLTokenListResponse(QueryMeta):
    """Reply of `ACL.TokenList`."""

    tokens: tuple[ACLTokenListStub, ...] | None = wire("Tokens", default=None)


class ACLTokenResponse(QueryMeta):
    """Reply of `ACL.TokenRead`."""

    token: ACLToken | None = wire("Token", default=None)
    redacted: bool = wire("Redacted", default=False)
    source_datacenter: str = wire("SourceDatacenter", default="")
    expanded_policies: tuple[ACLPolicy, ...] | None = newer_field("ExpandedPolicies", default=None)
    expanded_roles: tuple[ACLRole, ...] | None = newer_field("ExpandedRoles", default=None)
    default_policy: str = newer_field("AgentACLDefaultPolicy", default="")
    down_policy: str = newer_field("AgentACLDownPolicy", default="")
    resolved_by_agent: str = newer_field("ResolvedByAgent", default="")


class ACLTokenSetRequest(WriteRequest):
    """Arguments of `ACL.TokenClone` and `ACL.TokenSet`."""

    acl_token: ACLToken = wire("ACLToken", default=ACLToken())
    create: bool = wire("Create", default=False)
    datacenter: str = wire("Datacenter", default="")


class IndexedACLs(QueryMeta):
    """Reply of `ACL.Get` and `ACL.List`."""

    acls: tuple[ACL, ...] | None = wire("ACLs", default=None)


class RemoteACLAuthorizationRequest(QueryOptions):
    """Arguments of `ACL.Authorize`."""

    datacenter: str = wire("Datacenter", default="")
    requests: tuple[ACLAuthorizationRequest, ...] | None = wire("Requests", default=None)
