"""The ACL RPC methods, which only agents with ACLs enabled need.

They are separate from `structs.methods` because creating their many struct classes slows down agent startup.
"""

from __future__ import annotations

from pyconsul_agent.structs.acl import ACL, ACLAuthMethod, ACLBindingRule, ACLPolicy, ACLRole, ACLToken
from pyconsul_agent.structs.acl_requests import (
    ACLAuthMethodDeleteRequest,
    ACLAuthMethodGetRequest,
    ACLAuthMethodListRequest,
    ACLAuthMethodListResponse,
    ACLAuthMethodResponse,
    ACLAuthMethodSetRequest,
    ACLAuthorizationResponse,
    ACLBindingRuleDeleteRequest,
    ACLBindingRuleGetRequest,
    ACLBindingRuleListRequest,
    ACLBindingRuleListResponse,
    ACLBindingRuleResponse,
    ACLBindingRuleSetRequest,
    ACLInitialTokenBootstrapRequest,
    ACLLoginRequest,
    ACLLogoutRequest,
    ACLPolicyBatchGetRequest,
    ACLPolicyBatchResponse,
    ACLPolicyDeleteRequest,
    ACLPolicyGetRequest,
    ACLPolicyListRequest,
    ACLPolicyListResponse,
    ACLPolicyResolveLegacyRequest,
    ACLPolicyResolveLegacyResponse,
    ACLPolicyResponse,
    ACLPolicySetRequest,
    ACLReplicationStatus,
    ACLRequest,
    ACLRoleBatchGetRequest,
    ACLRoleBatchResponse,
    ACLRoleDeleteRequest,
    ACLRoleGetRequest,
    ACLRoleListRequest,
    ACLRoleListResponse,
    ACLRoleResponse,
    ACLRoleSetRequest,
    ACLSpecificRequest,
    ACLTokenBatchGetRequest,
    ACLTokenBatchResponse,
    ACLTokenDeleteRequest,
    ACLTokenGetRequest,
    ACLTokenListRequest,
    ACLTokenListResponse,
    ACLTokenResponse,
    ACLTokenSetRequest,
    IndexedACLs,
    RemoteACLAuthorizationRequest,
)
from pyconsul_agent.structs.methods import Method, Where
from pyconsul_agent.structs.requests import DCSpecificRequest

P = Where.PRIMARY

# Global tokens, policies and roles belong to the primary datacenter. Only the endpoint can determine whether a token is
# local, so it forwards the other token requests itself.
APPLY = Method("ACL.Apply", ACLRequest, str, where=P, write=True)
AUTH_METHOD_DELETE = Method(
    "ACL.AuthMethodDelete", ACLAuthMethodDeleteRequest, bool, write=True, metric="acl.authmethod.delete"
)
AUTH_METHOD_LIST = Method("ACL.AuthMethodList", ACLAuthMethodListRequest, ACLAuthMethodListResponse)
AUTH_METHOD_READ = Method("ACL.AuthMethodRead", ACLAuthMethodGetRequest, ACLAuthMethodResponse)
AUTH_METHOD_SET = Method(
    "ACL.AuthMethodSet", ACLAuthMethodSetRequest, ACLAuthMethod, write=True, metric="acl.authmethod.upsert"
)
AUTHORIZE = Method("ACL.Authorize", RemoteACLAuthorizationRequest, list[ACLAuthorizationResponse])
BINDING_RULE_DELETE = Method(
    "ACL.BindingRuleDelete", ACLBindingRuleDeleteRequest, bool, write=True, metric="acl.bindingrule.delete"
)
BINDING_RULE_LIST = Method("ACL.BindingRuleList", ACLBindingRuleListRequest, ACLBindingRuleListResponse)
BINDING_RULE_READ = Method("ACL.BindingRuleRead", ACLBindingRuleGetRequest, ACLBindingRuleResponse)
BINDING_RULE_SET = Method(
    "ACL.BindingRuleSet", ACLBindingRuleSetRequest, ACLBindingRule, write=True, metric="acl.bindingrule.upsert"
)
BOOTSTRAP = Method("ACL.Bootstrap", DCSpecificRequest, ACL, write=True)
BOOTSTRAP_TOKENS = Method("ACL.BootstrapTokens", ACLInitialTokenBootstrapRequest, ACLToken, write=True)
GET = Method("ACL.Get", ACLSpecificRequest, IndexedACLs)
GET_POLICY = Method("ACL.GetPolicy", ACLPolicyResolveLegacyRequest, ACLPolicyResolveLegacyResponse)
LIST = Method("ACL.List", DCSpecificRequest, IndexedACLs)
LOGIN = Method("ACL.Login", ACLLoginRequest, ACLToken, write=True, metric="acl.login")
LOGOUT = Method("ACL.Logout", ACLLogoutRequest, bool, write=True, metric="acl.logout")
POLICY_BATCH_READ = Method("ACL.PolicyBatchRead", ACLPolicyBatchGetRequest, ACLPolicyBatchResponse)
POLICY_DELETE = Method("ACL.PolicyDelete", ACLPolicyDeleteRequest, str, where=P, write=True, metric="acl.policy.delete")
POLICY_LIST = Method("ACL.PolicyList", ACLPolicyListRequest, ACLPolicyListResponse)
POLICY_READ = Method("ACL.PolicyRead", ACLPolicyGetRequest, ACLPolicyResponse)
POLICY_RESOLVE = Method("ACL.PolicyResolve", ACLPolicyBatchGetRequest, ACLPolicyBatchResponse)
POLICY_SET = Method("ACL.PolicySet", ACLPolicySetRequest, ACLPolicy, where=P, write=True, metric="acl.policy.upsert")
REPLICATION_STATUS = Method("ACL.ReplicationStatus", DCSpecificRequest, ACLReplicationStatus)
ROLE_BATCH_READ = Method("ACL.RoleBatchRead", ACLRoleBatchGetRequest, ACLRoleBatchResponse)
ROLE_DELETE = Method("ACL.RoleDelete", ACLRoleDeleteRequest, str, where=P, write=True, metric="acl.role.delete")
ROLE_LIST = Method("ACL.RoleList", ACLRoleListRequest, ACLRoleListResponse)
ROLE_READ = Method("ACL.RoleRead", ACLRoleGetRequest, ACLRoleResponse)
ROLE_RESOLVE = Method("ACL.RoleResolve", ACLRoleBatchGetRequest, ACLRoleBatchResponse)
ROLE_SET = Method("ACL.RoleSet", ACLRoleSetRequest, ACLRole, where=P, write=True, metric="acl.role.upsert")
TOKEN_BATCH_READ = Method("ACL.TokenBatchRead", ACLTokenBatchGetRequest, ACLTokenBatchResponse)
TOKEN_CLONE = Method("ACL.TokenClone", ACLTokenSetRequest, ACLToken, write=True, metric="acl.token.clone")
TOKEN_DELETE = Method("ACL.TokenDelete", ACLTokenDeleteRequest, str, write=True, metric="acl.token.delete")
TOKEN_LIST = Method("ACL.TokenList", ACLTokenListRequest, ACLTokenListResponse)
TOKEN_READ = Method("ACL.TokenRead", ACLTokenGetRequest, ACLTokenResponse)
TOKEN_SET = Method("ACL.TokenSet", ACLTokenSetRequest, ACLToken, write=True, metric="acl.token.upsert")
