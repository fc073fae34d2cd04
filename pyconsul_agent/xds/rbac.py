"""Intentions as Envoy's RBAC rules.

compat: the rules always list what is allowed, where Consul lists the exceptions to the default. Whatever they fail to
name is therefore denied.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.structs.config_kinds import WILDCARD
from pyconsul_agent.structs.intention import Intention, IntentionHTTPPermission, IntentionPermission
from pyconsul_agent.wire.spiffe import Identity
from pyconsul_agent.wire.xds import Document
from pyconsul_agent.xds.elements import header_matchers, string_matcher

ANY: Document = {"any": True}
AMBIGUOUS_PATHS: list[Document] = [{"contains": text, "ignore_case": True} for text in ("//", "%2f", "%5c")]
"""An application may read these as another path, so they match every path that is denied."""


def rules(intentions: Sequence[Intention], *, default_allow: bool, is_http: bool) -> Document:
    """For a listener whose TLS admits services only. Without `is_http`, an intention with permissions denies."""
    default = Intention(source_name=WILDCARD, action="allow" if default_allow else "deny")
    policies: Document = {}
    allowed: list[Document] = []
    decided: dict[str, Document] = {}
    for intention in (*sorted(intentions, key=lambda each: -each.precedence), default):
        source = intention.source_name
        if source in decided:
            continue
        if source != WILDCARD:
            principal = decided[source] = _principal(source)
        else:
            principal = {"not_id": {"or_ids": {"ids": list(decided.values())}}} if decided else ANY
        if not intention.permissions:
            allowed += [principal] if intention.action == "allow" else []
        elif is_http and (permitted := _permitted(intention.permissions, default_allow)):
            name = f"consul-intentions-layer7-{len(policies)}"
            policies[name] = {"principals": [principal], "permissions": permitted}
        if source == WILDCARD:
            break
    if allowed:
        policies["consul-intentions-layer4"] = {"principals": allowed, "permissions": [ANY]}
    return {"action": "ALLOW", "policies": policies}


def _principal(service: str) -> Document:
    """A service of any datacenter. No regular expression: Envoy rejects those of long names as too large."""
    suffix = Identity("", "", service).uri.partition("/dc/")[2]
    return {"authenticated": {"principal_name": {"suffix": suffix}}}


def _permitted(permissions: Sequence[IntentionPermission], default_allow: bool) -> list[Document]:
    """The first permission that matches decides, else the default."""
    permitted: list[Document] = []
    not_denied: list[Document] = []
    for each in (*permissions, IntentionPermission(action="allow" if default_allow else "deny")):
        conditions = _conditions(each)
        if each.action == "allow":
            permitted.append({"and_rules": {"rules": conditions + not_denied}})
        else:
            not_denied.append({"not_rule": {"and_rules": {"rules": conditions}}})
    return permitted


def _conditions(permission: IntentionPermission) -> list[Document]:
    http = permission.http or IntentionHTTPPermission()
    found: list[Document] = [{"header": each} for each in header_matchers(http)]
    if path := string_matcher(exact=http.path_exact, prefix=http.path_prefix, regex=http.path_regex):
        paths = [path] if permission.action == "allow" else [path, *AMBIGUOUS_PATHS]
        found.append({"or_rules": {"rules": [{"url_path": {"path": each}} for each in paths]}})
    return found or [ANY]
