"""Translates intentions into Envoy RBAC rules.

compat: the rules always list what is allowed, whereas Consul lists the exceptions to the default. Anything that the
rules do not list is therefore denied.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pyconsul_agent.structs.config_kinds import WILDCARD
from pyconsul_agent.structs.intention import Intention, IntentionHTTPPermission, IntentionPermission, needs_jwt
from pyconsul_agent.wire.spiffe import Identity
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds import jwt
from pyconsul_agent.xds.elements import header_matchers, string_matcher
from pyconsul_agent.xds.invalid_rules import sanitize_permissions

MATCH_ANY: Document = {"any": True}
AMBIGUOUS_PATHS: list[Document] = [{"contains": text, "ignore_case": True} for text in ("//", "%2f", "%5c")]
"""Matchers for paths that an application might interpret as a different path. They match every deny rule on a path."""


PrincipalOf = Callable[[str], Document]


def uri_suffix(service: str) -> str:
    """Return the suffix of a service's identity, which is the same in every datacenter."""
    return Identity("", "", service).uri.partition("/dc/")[2]


def certificate_principal(service: str) -> Document:
    """Match a service by its certificate.

    This avoids a regular expression, which Envoy would reject as too large for a long service name.
    """
    return {"authenticated": {"principal_name": {"suffix": uri_suffix(service)}}}


def rules(
    intentions: Sequence[Intention],
    *,
    default_allow: bool,
    is_http: bool,
    verifiers: jwt.Verifiers | None = None,
    principal_of: PrincipalOf = certificate_principal,
) -> Document:
    """Build the rules for the services of one cluster. `peer_rbac` limits them to callers from that cluster.

    Without `is_http`, an intention with permissions or a JWT denies. So does a JWT that none of `verifiers` can check.
    """
    default = Intention(source_name=WILDCARD, action="allow" if default_allow else "deny")
    policies: Document = {}
    allowed_principals: list[Document] = []
    decided_sources: dict[str, Document] = {}
    for intention in (*_sort_by_precedence(intentions, default_allow), default):
        source = intention.source_name
        if source in decided_sources:
            continue
        if source != WILDCARD:
            principal = decided_sources[source] = principal_of(source)
        else:
            if decided_sources:
                principal = {"not_id": {"or_ids": {"ids": list(decided_sources.values())}}}
            else:
                principal = MATCH_ANY
        if not intention.permissions and not needs_jwt(intention):
            allowed_principals += [principal] if intention.action == "allow" else []
        elif is_http and (permissions := _granted_permissions(intention, default_allow, verifiers or {})):
            name = f"consul-intentions-layer7-{len(policies)}"
            policies[name] = {"principals": [principal], "permissions": permissions}
        if source == WILDCARD:
            break
    if allowed_principals:
        policies["consul-intentions-layer4"] = {"principals": allowed_principals, "permissions": [MATCH_ANY]}
    return {"action": "ALLOW", "policies": policies}


def _sort_by_precedence(intentions: Sequence[Intention], default_allow: bool) -> list[Intention]:
    """Sort intentions so that the first one that matches a caller decides.

    compat: if the default is to allow, Consul's Envoy enforces a denial for `api => *` although `* => web` has a higher
    precedence. So does ours, because a migration would otherwise allow calls that were denied.
    """

    def overrides_wildcard_source(intention: Intention) -> bool:
        if intention.source_name == WILDCARD:
            return False
        return intention.destination_name != WILDCARD or (default_allow and intention.action == "deny")

    return sorted(intentions, key=lambda intention: (not overrides_wildcard_source(intention), -intention.precedence))


def _granted_permissions(intention: Intention, default_allow: bool, verifiers: jwt.Verifiers) -> list[Document]:
    """Return the permissions that an intention grants its source.

    The intention's JWT requirement applies to all of them.
    """
    if intention.permissions:
        permissions = _permission_rules(list(sanitize_permissions(intention.permissions)), default_allow, verifiers)
    else:
        permissions = [MATCH_ANY] if intention.action == "allow" else []
    if intention.jwt is None or not needs_jwt(intention):
        return permissions
    token = jwt.token_present_permission(intention.jwt, verifiers)
    if token is None or not permissions:
        return []
    return [{"and_rules": {"rules": [token, {"or_rules": {"rules": permissions}}]}}]


def _permission_rules(
    permissions: Sequence[IntentionPermission], default_allow: bool, verifiers: jwt.Verifiers
) -> list[Document]:
    """Build the rules for a permission list: the first permission that matches applies, or else the default.

    A request that matches a permission but lacks its JWT never reaches the later permissions. Otherwise "allow /admin
    with a token, then allow /" would open /admin to everyone.
    """
    grants: list[Document] = []
    not_decided: list[Document] = []
    for permission in (*permissions, IntentionPermission(action="allow" if default_allow else "deny")):
        conditions = _http_conditions(permission, is_exact=True)
        if permission.action == "allow" and not needs_jwt(permission):
            grants.append({"and_rules": {"rules": conditions + not_decided}})
            continue
        if (token := _allowing_jwt_condition(permission, default_allow, verifiers)) is not None:
            grants.append({"and_rules": {"rules": [*conditions, token, *not_decided]}})
        not_decided.append({"not_rule": {"and_rules": {"rules": _http_conditions(permission, is_exact=False)}}})
    return grants


def _allowing_jwt_condition(
    permission: IntentionPermission, default_allow: bool, verifiers: jwt.Verifiers
) -> Document | None:
    """Return the JWT condition that allows a request matching the permission, or None if it is never allowed."""
    if permission.jwt is None or not needs_jwt(permission):
        return None
    if permission.action == "allow":
        return jwt.token_present_permission(permission.jwt, verifiers)
    return jwt.token_absent_permission(permission.jwt, verifiers) if default_allow else None


def _http_conditions(permission: IntentionPermission, *, is_exact: bool) -> list[Document]:
    """Return the HTTP conditions. Unless `is_exact`, they also match paths that may be equivalent to the given path."""
    http = permission.http or IntentionHTTPPermission()
    conditions: list[Document] = [{"header": matcher} for matcher in header_matchers(http)]
    if path := string_matcher(exact=http.path_exact, prefix=http.path_prefix, regex=http.path_regex):
        paths = [path] if is_exact else [path, *AMBIGUOUS_PATHS]
        conditions.append({"or_rules": {"rules": [{"url_path": {"path": path}} for path in paths]}})
    return conditions or [MATCH_ANY]
