"""The client's ACL operations.

The `create_*` methods create an object. The `replace_*` methods overwrite every field, so omitted fields are cleared.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Literal, Unpack

from pyconsul_agent.api.calls import (
    MISSING,
    Call,
    Options,
    ReadOptions,
    check_names,
    command,
    common_options,
    omit_empty,
    quote_name,
    read_call,
    to_name_list,
    write_call,
)
from pyconsul_agent.api.durations import Duration, duration_text, to_seconds
from pyconsul_agent.api.endpoints.acl_rows import AuthMethod, BindingRule, Policy, Role, Token
from pyconsul_agent.api.operations import Group, M, operation
from pyconsul_agent.api.rows import Document, Reader, list_parser, optional_parser, parse_document, parser_for
from pyconsul_agent.primitives import patterns

ACL_PATH = "/v1/acl"
UUID = patterns.pattern(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


class Grants(Options, total=False):
    """The permissions granted to a token or a role."""

    description: str
    policies: Sequence[str]
    """The names or IDs of the policies to attach."""
    services: Sequence[str]
    """The names of the services to attach as service identities, which grant the permissions a service needs."""
    nodes: Mapping[str, str]
    """The node identities to attach, as a mapping from node name to datacenter."""
    extra: Document
    """Additional request fields, using Consul's field names, such as `TemplatedPolicies` or `SecretID`."""


class ACL(Group[M]):
    """Operations on ACL tokens, policies, roles, auth methods and binding rules. Available as `consul.acl`."""

    @operation
    def bootstrap(self, secret: str = "", **options: Unpack[Options]) -> Call[Token]:
        """Create the first management token. This works only once."""
        return write_call(
            "PUT", f"{ACL_PATH}/bootstrap", parser_for(Token), options, omit_empty(BootstrapSecret=secret) or None
        )

    @operation
    def login(
        self, method: str, bearer_token: str, *, meta: Mapping[str, str] | None = None, **options: Unpack[Options]
    ) -> Call[Token]:
        """Exchange a credential that an auth method accepts, such as a JWT, for a token."""
        body = {"AuthMethod": method, "BearerToken": bearer_token, **omit_empty(Meta=meta)}
        return write_call("POST", f"{ACL_PATH}/login", parser_for(Token), options, body)

    @operation
    def logout(self, **options: Unpack[Options]) -> Call[None]:
        """Log out by deleting this client's token, which must have been created by `login`."""
        return command("POST", f"{ACL_PATH}/logout", options)

    @operation
    def replication(self, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Return the status of ACL replication from the primary datacenter."""
        return read_call(f"{ACL_PATH}/replication", parse_document, options)

    # --- tokens ----------------------------------------------------------------------------------------------------

    @operation
    def create_token(
        self, *, roles: Sequence[str] = (), local: bool = False, ttl: Duration | None = None, **options: Unpack[Grants]
    ) -> Call[Token]:
        """Create a token, which expires after `ttl` if given. A `local` token is valid only in its datacenter."""
        if ttl is not None and not to_seconds(ttl):
            raise ValueError("ttl must not be 0, because the token would never expire")
        call_options, body = _split_grants(options, Roles=_names_to_links("roles", roles), Local=local)
        expiry = {} if ttl is None else {"ExpirationTTL": duration_text(ttl)}
        return upsert_call("token", None, parser_for(Token), call_options, {**body, **expiry})

    @operation
    def replace_token(
        self, accessor: str, *, roles: Sequence[str] = (), local: bool = False, **options: Unpack[Grants]
    ) -> Call[Token]:
        """Replace a token's permissions. Its secret and expiry are kept, and `local` must not change."""
        options_and_body = _split_grants(options, Roles=_names_to_links("roles", roles), Local=local)
        return upsert_call("token", accessor, parser_for(Token), *options_and_body)

    @operation
    def clone_token(self, accessor: str, *, description: str = "", **options: Unpack[Options]) -> Call[Token]:
        """Create a token with the same permissions as the token with the given accessor ID."""
        path = f"{ACL_PATH}/token/{quote_name(accessor)}/clone"
        return write_call("PUT", path, parser_for(Token), options, {"Description": description})

    @operation
    def delete_token(self, accessor: str, **options: Unpack[Options]) -> Call[None]:
        """Delete the token with the given accessor ID."""
        return delete_call("token", accessor, options)

    @operation
    def token(self, accessor: str, **options: Unpack[ReadOptions]) -> Call[Token | None]:
        """Return the token with the given accessor ID, or None if it does not exist."""
        return lookup("token", accessor, optional_parser(Token), options)

    @operation
    def own_token(self, **options: Unpack[ReadOptions]) -> Call[Token]:
        """Return this client's token."""
        return read_call(f"{ACL_PATH}/token/self", parser_for(Token), options)

    @operation
    def tokens(
        self, *, policy_id: str = "", role_id: str = "", auth_method: str = "", **options: Unpack[ReadOptions]
    ) -> Call[list[Token]]:
        """List tokens, optionally filtered by policy, role or auth method."""
        query = {"policy": policy_id, "role": role_id, "authmethod": auth_method}
        return read_call(f"{ACL_PATH}/tokens", list_parser(Token), options, query)

    # --- policies --------------------------------------------------------------------------------------------------

    @operation
    def create_policy(
        self,
        name: str,
        rules: str,
        *,
        description: str = "",
        datacenters: Sequence[str] = (),
        **options: Unpack[Options],
    ) -> Call[Policy]:
        """Create a policy; `rules` are HCL or JSON."""
        body = _policy_body(name, rules, description, datacenters)
        return upsert_call("policy", None, parser_for(Policy), options, body)

    @operation
    def replace_policy(
        self,
        id: str,
        name: str,
        rules: str,
        *,
        description: str = "",
        datacenters: Sequence[str] = (),
        **options: Unpack[Options],
    ) -> Call[Policy]:
        """Replace a policy."""
        body = _policy_body(name, rules, description, datacenters)
        return upsert_call("policy", id, parser_for(Policy), options, body)

    @operation
    def delete_policy(self, id: str, **options: Unpack[Options]) -> Call[None]:
        """Remove a policy."""
        return delete_call("policy", id, options)

    @operation
    def policy(self, name_or_id: str, **options: Unpack[ReadOptions]) -> Call[Policy | None]:
        """Return the policy with the given name or ID, or None if it does not exist."""
        return lookup("policy", name_or_id, optional_parser(Policy), options, by_name=not UUID.fullmatch(name_or_id))

    @operation
    def policies(self, **options: Unpack[ReadOptions]) -> Call[list[Policy]]:
        """List all policies, without their rules."""
        return read_call(f"{ACL_PATH}/policies", list_parser(Policy), options)

    @operation
    def templates(self, **options: Unpack[ReadOptions]) -> Call[Document]:
        """Return the templated policies by name."""
        return read_call(f"{ACL_PATH}/templated-policies", parse_document, options)

    @operation
    def preview_template(self, template: str, name: str = "", **options: Unpack[Options]) -> Call[Policy]:
        """Return the policy that a templated policy generates for the given `name` variable."""
        path = f"{ACL_PATH}/templated-policy/preview/{quote_name(template)}"
        return write_call("POST", path, parser_for(Policy), options, omit_empty(Name=name))

    # --- roles -----------------------------------------------------------------------------------------------------

    @operation
    def create_role(self, name: str, **options: Unpack[Grants]) -> Call[Role]:
        """Create a role."""
        return upsert_call("role", None, parser_for(Role), *_split_grants(options, Name=name))

    @operation
    def replace_role(self, id: str, name: str, **options: Unpack[Grants]) -> Call[Role]:
        """Replace a role."""
        return upsert_call("role", id, parser_for(Role), *_split_grants(options, Name=name))

    @operation
    def delete_role(self, id: str, **options: Unpack[Options]) -> Call[None]:
        """Remove a role."""
        return delete_call("role", id, options)

    @operation
    def role(self, name_or_id: str, **options: Unpack[ReadOptions]) -> Call[Role | None]:
        """Return the role with the given name or ID, or None if it does not exist."""
        return lookup("role", name_or_id, optional_parser(Role), options, by_name=not UUID.fullmatch(name_or_id))

    @operation
    def roles(self, **options: Unpack[ReadOptions]) -> Call[list[Role]]:
        """List all roles."""
        return read_call(f"{ACL_PATH}/roles", list_parser(Role), options)

    # --- logins ----------------------------------------------------------------------------------------------------

    @operation
    def create_auth_method(
        self,
        name: str,
        type: str,
        config: Document,
        *,
        description: str = "",
        max_token_ttl: Duration = 0,
        extra: Document | None = None,
        **options: Unpack[Options],
    ) -> Call[AuthMethod]:
        """Create an auth method of a type such as "jwt" or "kubernetes".

        `config` and `extra` use Consul's field names.
        """
        body = _auth_method_body(name, type, config, description, max_token_ttl, extra)
        return upsert_call("auth-method", None, parser_for(AuthMethod), options, body)

    @operation
    def replace_auth_method(
        self,
        name: str,
        type: str,
        config: Document,
        *,
        description: str = "",
        max_token_ttl: Duration = 0,
        extra: Document | None = None,
        **options: Unpack[Options],
    ) -> Call[AuthMethod]:
        """Replace an auth method."""
        body = _auth_method_body(name, type, config, description, max_token_ttl, extra)
        return upsert_call("auth-method", name, parser_for(AuthMethod), options, body)

    @operation
    def delete_auth_method(self, name: str, **options: Unpack[Options]) -> Call[None]:
        """Delete an auth method, along with its binding rules and tokens."""
        return delete_call("auth-method", name, options)

    @operation
    def auth_method(self, name: str, **options: Unpack[ReadOptions]) -> Call[AuthMethod | None]:
        """Return the auth method with the given name, or None if it does not exist."""
        return lookup("auth-method", name, optional_parser(AuthMethod), options)

    @operation
    def auth_methods(self, **options: Unpack[ReadOptions]) -> Call[list[AuthMethod]]:
        """List all auth methods, without their configuration."""
        return read_call(f"{ACL_PATH}/auth-methods", list_parser(AuthMethod), options)

    @operation
    def create_binding_rule(
        self,
        method: str,
        bind_type: Literal["service", "node", "role", "policy"],
        bind_name: str,
        *,
        selector: str = "",
        description: str = "",
        **options: Unpack[Options],
    ) -> Call[BindingRule]:
        """Create a binding rule that grants an identity, role or policy to `method` logins that match `selector`."""
        body = _binding_rule_body(method, bind_type, bind_name, selector, description)
        return upsert_call("binding-rule", None, parser_for(BindingRule), options, body)

    @operation
    def replace_binding_rule(
        self,
        id: str,
        method: str,
        bind_type: Literal["service", "node", "role", "policy"],
        bind_name: str,
        *,
        selector: str = "",
        description: str = "",
        **options: Unpack[Options],
    ) -> Call[BindingRule]:
        """Replace a binding rule."""
        body = _binding_rule_body(method, bind_type, bind_name, selector, description)
        return upsert_call("binding-rule", id, parser_for(BindingRule), options, body)

    @operation
    def delete_binding_rule(self, id: str, **options: Unpack[Options]) -> Call[None]:
        """Remove a binding rule."""
        return delete_call("binding-rule", id, options)

    @operation
    def binding_rule(self, id: str, **options: Unpack[ReadOptions]) -> Call[BindingRule | None]:
        """Return the binding rule with the given ID, or None if it does not exist."""
        return lookup("binding-rule", id, optional_parser(BindingRule), options)

    @operation
    def binding_rules(self, method: str = "", **options: Unpack[ReadOptions]) -> Call[list[BindingRule]]:
        """List binding rules, optionally filtered by auth method."""
        return read_call(f"{ACL_PATH}/binding-rules", list_parser(BindingRule), options, {"authmethod": method})


def upsert_call[T](kind: str, id: str | None, read: Reader[T], options: Options, body: Any = None) -> Call[T]:
    """Build a call that creates an ACL object, or replaces it if `id` is given.

    `kind` is "token", "policy", "role", "auth-method" or "binding-rule".
    """
    return write_call("PUT", f"{ACL_PATH}/{kind}" + ("" if id is None else f"/{quote_name(id)}"), read, options, body)


def lookup[T](kind: str, key: str, read: Reader[T], options: ReadOptions, *, by_name: bool = False) -> Call[T]:
    """Build a call that reads an ACL object by ID or by name."""
    call = read_call(
        f"{ACL_PATH}/{kind}/{'name/' * by_name}{quote_name(key)}", read, options, accepted_statuses=MISSING
    )
    call.is_acl_lookup = True
    return call


def delete_call(kind: str, id: str, options: Options) -> Call[None]:
    """Build a call that deletes an ACL object.

    The 404 that newer Consul versions return for a missing object is treated as success.
    """
    call = command("DELETE", f"{ACL_PATH}/{kind}/{quote_name(id)}", options)
    call.accepted = MISSING
    return call


def _names_to_links(parameter: str, names: Sequence[str]) -> list[dict[str, str]]:
    return [{"ID" if UUID.fullmatch(name) else "Name": name} for name in to_name_list(parameter, names)]


def _split_grants(options: Grants, **fields: Any) -> tuple[Options, dict[str, Any]]:
    check_names(options, Grants.__optional_keys__)
    body = omit_empty(
        Description=options.get("description"),
        Policies=_names_to_links("policies", options.get("policies", ())),
        ServiceIdentities=[{"ServiceName": name} for name in to_name_list("services", options.get("services", ()))],
        NodeIdentities=[{"NodeName": name, "Datacenter": dc} for name, dc in options.get("nodes", {}).items()],
        **fields,
    )
    return common_options(options), {**body, **options.get("extra", {})}


def _policy_body(name: str, rules: str, description: str, datacenters: Sequence[str]) -> dict[str, Any]:
    return omit_empty(
        Name=name, Rules=rules, Description=description, Datacenters=to_name_list("datacenters", datacenters)
    )


def _auth_method_body(
    name: str, kind: str, config: Document, description: str, max_token_ttl: Duration, extra: Document | None
) -> dict[str, Any]:
    ttl = duration_text(max_token_ttl) if to_seconds(max_token_ttl) else ""
    return {
        **omit_empty(Name=name, Type=kind, Config=config, Description=description, MaxTokenTTL=ttl),
        **(extra or {}),
    }


def _binding_rule_body(method: str, bind_type: str, bind_name: str, selector: str, description: str) -> dict[str, Any]:
    return omit_empty(
        AuthMethod=method, BindType=bind_type, BindName=bind_name, Selector=selector, Description=description
    )
