"""Rows of the ACL tables: tokens, policies, roles, binding rules, auth methods, and legacy pre-1.4 tokens."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul_agent.structs.base import Duration, GoStruct, GoTime, newer_field, wire


class ACL(GoStruct):
    """A legacy token from before Consul 1.4, which carries its own rules."""

    id: str = wire("ID", default="", secret=True)
    name: str = wire("Name", default="")
    type: str = wire("Type", default="")
    rules: str = wire("Rules", default="")
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class ACLTokenPolicyLink(GoStruct):
    """A token's reference to a policy."""

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")


class ACLTokenRoleLink(GoStruct):
    """A token's reference to a role."""

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")


class ACLRolePolicyLink(GoStruct):
    """A role's reference to a policy."""

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")


class ACLServiceIdentity(GoStruct):
    """An identity that grants the permissions a service and its sidecar need, in some or all datacenters."""

    service_name: str = wire("ServiceName", default="")
    datacenters: tuple[str, ...] | None = wire("Datacenters", default=None, json_omit=True)


class ACLNodeIdentity(GoStruct):
    """An identity that grants the permissions a node's agent needs in one datacenter."""

    node_name: str = wire("NodeName", default="")
    datacenter: str = wire("Datacenter", default="")


class ACLTemplatedPolicyVariables(GoStruct):
    """The values that a templated policy fills into its template (Consul 1.17)."""

    name: str = wire("Name", default="", json="name")


class ACLTemplatedPolicy(GoStruct):
    """A token's or role's link to a built-in policy template (Consul 1.17)."""

    template_name: str = wire("TemplateName", default="")
    template_variables: ACLTemplatedPolicyVariables | None = wire("TemplateVariables", default=None, json_omit=True)
    datacenters: tuple[str, ...] | None = wire("Datacenters", default=None, json_omit=True)

    @property
    def variable(self) -> str:
        """The name that is substituted into the template, or an empty string if there is none."""
        return "" if self.template_variables is None else self.template_variables.name


class ACLToken(GoStruct):
    """An ACL token. Callers present its `secret_id`; `accessor_id` identifies it without granting any access."""

    accessor_id: str = wire("AccessorID", default="")
    secret_id: str = wire("SecretID", default="")
    description: str = wire("Description", default="")
    policies: tuple[ACLTokenPolicyLink, ...] | None = wire("Policies", default=None, json_omit=True)
    roles: tuple[ACLTokenRoleLink, ...] | None = wire("Roles", default=None, json_omit=True)
    service_identities: tuple[ACLServiceIdentity, ...] | None = wire("ServiceIdentities", default=None, json_omit=True)
    node_identities: tuple[ACLNodeIdentity, ...] | None = wire("NodeIdentities", default=None, json_omit=True)
    templated_policies: tuple[ACLTemplatedPolicy, ...] | None = newer_field("TemplatedPolicies", default=None)
    type: str = wire("Type", default="", json_hidden=True)
    rules: str = wire("Rules", default="", json_omit=True)
    local: bool = wire("Local", default=False)
    auth_method: str = wire("AuthMethod", default="", json_omit=True)
    expiration_time: GoTime | None = wire("ExpirationTime", default=None, json_omit=True)
    expiration_ttl: Duration = wire("ExpirationTTL", default=Duration(0), json_omit=True, json_duration=True)
    create_time: GoTime = wire("CreateTime", default=GoTime())
    hash: bytes | None = wire("Hash", default=None)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class ACLTokenListStub(GoStruct):
    """The summary of a token that list endpoints return."""

    accessor_id: str = wire("AccessorID", default="")
    secret_id: str = wire("SecretID", default="")
    description: str = wire("Description", default="")
    policies: tuple[ACLTokenPolicyLink, ...] | None = wire("Policies", default=None, json_omit=True)
    roles: tuple[ACLTokenRoleLink, ...] | None = wire("Roles", default=None, json_omit=True)
    service_identities: tuple[ACLServiceIdentity, ...] | None = wire("ServiceIdentities", default=None, json_omit=True)
    node_identities: tuple[ACLNodeIdentity, ...] | None = wire("NodeIdentities", default=None, json_omit=True)
    templated_policies: tuple[ACLTemplatedPolicy, ...] | None = newer_field("TemplatedPolicies", default=None)
    local: bool = wire("Local", default=False)
    auth_method: str = wire("AuthMethod", default="", json_omit=True)
    expiration_time: GoTime | None = wire("ExpirationTime", default=None, json_omit=True)
    create_time: GoTime = wire("CreateTime", default=GoTime())
    hash: bytes | None = wire("Hash", default=None)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)
    legacy: bool = wire("Legacy", default=False, json_omit=True)


class ACLPolicy(GoStruct):
    """A named set of rules, valid in some datacenters or in all."""

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")
    description: str = wire("Description", default="")
    rules: str = wire("Rules", default="")
    syntax: int = wire("Syntax", default=0, json_hidden=True)
    datacenters: tuple[str, ...] | None = wire("Datacenters", default=None, json_omit=True)
    hash: bytes | None = wire("Hash", default=None)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class ACLPolicyListStub(GoStruct):
    """The summary of a policy that list endpoints return, without its rules."""

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")
    description: str = wire("Description", default="")
    datacenters: tuple[str, ...] | None = wire("Datacenters", default=None)
    hash: bytes | None = wire("Hash", default=None)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class ACLRole(GoStruct):
    """A named bundle of policies and identities that tokens link to."""

    id: str = wire("ID", default="")
    name: str = wire("Name", default="")
    description: str = wire("Description", default="")
    policies: tuple[ACLRolePolicyLink, ...] | None = wire("Policies", default=None, json_omit=True)
    service_identities: tuple[ACLServiceIdentity, ...] | None = wire("ServiceIdentities", default=None, json_omit=True)
    node_identities: tuple[ACLNodeIdentity, ...] | None = wire("NodeIdentities", default=None, json_omit=True)
    templated_policies: tuple[ACLTemplatedPolicy, ...] | None = newer_field("TemplatedPolicies", default=None)
    hash: bytes | None = wire("Hash", default=None)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class ACLBindingRule(GoStruct):
    """A rule that grants a role or an identity to auth method logins that match its selector."""

    id: str = wire("ID", default="")
    description: str = wire("Description", default="")
    auth_method: str = wire("AuthMethod", default="")
    selector: str = wire("Selector", default="")
    bind_type: str = wire("BindType", default="")
    bind_name: str = wire("BindName", default="")
    bind_vars: ACLTemplatedPolicyVariables | None = newer_field("BindVars", default=None)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class ACLAuthMethod(GoStruct):
    """An external system whose credentials can be exchanged for tokens."""

    name: str = wire("Name", default="")
    type: str = wire("Type", default="")
    display_name: str = wire("DisplayName", default="", json_omit=True)
    description: str = wire("Description", default="", json_omit=True)
    max_token_ttl: Duration = wire("MaxTokenTTL", default=Duration(0), json_omit=True, json_duration=True)
    token_locality: str = wire("TokenLocality", default="", json_omit=True)
    config: Mapping[str, Any] | None = wire("Config", default=None, secret=True)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class ACLAuthMethodListStub(GoStruct):
    """The summary of an auth method that list endpoints return, without its configuration."""

    name: str = wire("Name", default="")
    type: str = wire("Type", default="")
    display_name: str = wire("DisplayName", default="", json_omit=True)
    description: str = wire("Description", default="", json_omit=True)
    max_token_ttl: Duration = wire("MaxTokenTTL", default=Duration(0), json_omit=True, json_duration=True)
    token_locality: str = wire("TokenLocality", default="", json_omit=True)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)
