"""Writes for the `jwt` family, and evaluation of a filter chain on requests that carry tokens.

The family runs with default-deny ACLs. With default-allow, Consul 1.16.4 ignores most JWT requirements.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Sequence
from typing import Any

from conformance.differences.families import SERVICES
from conformance.differences.messages import Json, Request
from conformance.differences.state_writes import StateWriter
from pyconsul_agent.wire import xds

PROVIDERS = ("j", "k")
KEYS = base64.b64encode(json.dumps({"keys": [{"kty": "oct", "k": "aw"}]}).encode()).decode()
CLAIMS = {"plain": {}, "admin": {"role": "admin"}, "nested": {"role": "admin", "perms": {"db": "write"}}}
TOKENS = {
    f"{provider}:{issuer}:{name}": {f"jwt_payload_{provider}": {"iss": issuer, **claims}}
    for provider in PROVIDERS
    for issuer in ("i1", "i2")
    for name, claims in CLAIMS.items()
}
"""The metadata that Envoy's filter gives a request with each token."""
NOT_SENT_BY_CONSUL = ("clock_skew_seconds", "jwt_cache_config")


def _requirement(draw: StateWriter) -> Json:
    claims = [{"Path": ["role"], "Value": "admin"}, {"Path": ["perms", "db"], "Value": "write"}]
    return {"Providers": [{"Name": name, "VerifyClaims": draw.few(claims, 0)} for name in draw.few(PROVIDERS, 1)]}


def provider(draw: StateWriter, name: str) -> Request:
    """Write a provider with local keys."""
    header = {"Name": "x-token"} | draw.some(0.5, ValuePrefix="T ", Forward=True)
    places = [{"Header": header}, {"QueryParam": {"Name": "t"}}, {"Cookie": {"Name": "c"}}]
    forwarding = {"HeaderName": "x-payload"} | draw.some(0.5, PadForwardPayloadHeader=True)
    keys = {"Local": draw.one({"JWKS": KEYS}, {"Filename": "/keys.json"})}
    body = {"Kind": "jwt-provider", "Name": name, "Issuer": draw.one("i1", "i2"), "JSONWebKeySet": keys}
    body |= draw.some(0.5, Audiences=["a"], Locations=draw.few(places, 1), Forwarding=forwarding)
    return Request("PUT", "/v1/config", body)


def write_intentions(draw: StateWriter) -> Request:
    """Write the intentions of a service, with requirements in the entry and in its permissions."""

    def permission() -> Json:
        rule = {"Action": draw.one("allow", "allow", "deny"), "HTTP": {"PathPrefix": draw.one("/", "/a", "/b")}}
        return rule | draw.some(0.6, JWT=_requirement(draw))

    def verdict() -> Json:
        permissions = [permission() for _ in range(draw.one(1, 2, 3))]
        return draw.one({"Action": "allow"}, {"Action": "deny"}, *[{"Permissions": permissions}] * 3)

    sources = [{"Name": name} | verdict() for name in draw.few([*SERVICES, "*"], 1)]
    body = {"Kind": "service-intentions", "Name": draw.one("web", "db"), "Sources": sources}
    return Request("PUT", "/v1/config", body | draw.some(0.5, JWT=_requirement(draw)))


def first_steps(draw: StateWriter) -> list[Request]:
    """Make all services speak HTTP, and register the sidecars."""
    defaults = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
    connect = {"SidecarService": {"Check": {"TTL": "9000h", "Status": "passing"}}}
    services = [{"Name": name, "Port": 80, "Address": "<self>", "Connect": connect} for name in ("web", "db")]
    return [
        Request("PUT", "/v1/config", defaults),
        *(provider(draw, name) for name in PROVIDERS),
        *(Request("PUT", "/v1/agent/service/register", service) for service in services),
    ]


def with_filters(resources: dict[str, dict[str, Json]]) -> dict[str, dict[str, Json]]:
    """Inline separately delivered filters into the listeners that refer to them, as Consul does."""

    def filled(value: Any) -> Any:
        if isinstance(value, dict) and "config_discovery" in value:
            return resources.get(xds.FILTERS, {}).get(value["name"], {})
        if isinstance(value, dict):
            return {key: filled(child) for key, child in value.items()}
        return [filled(child) for child in value] if isinstance(value, list) else value

    return {**resources, xds.LISTENERS: filled(resources.get(xds.LISTENERS, {}))}


def summary(http_filters: Sequence[Json], rules: Sequence[Json], denied_calls: Callable[[Sequence[Json]], str]) -> Json:
    """Return the providers of a chain, and the calls that it denies with each token. Empty if it verifies none."""
    configs = [entry.get("typed_config") or {} for entry in http_filters]
    providers = next(
        (entry["providers"] for entry in configs if isinstance(entry, dict) and "providers" in entry), None
    )
    if providers is None:
        return {}
    return {
        "Providers": {
            name: {key: value for key, value in entry.items() if key not in NOT_SENT_BY_CONSUL}
            for name, entry in providers.items()
        },
        "Tokens": {name: denied_calls(with_metadata(list(rules), metadata)) for name, metadata in TOKENS.items()},
    }


def with_metadata(rule: Any, metadata: Json) -> Any:
    """Replace each condition on a claim by its result for a request with this metadata."""
    if isinstance(rule, list):
        return [with_metadata(child, metadata) for child in rule]
    if not isinstance(rule, dict):
        return rule
    if "metadata" not in rule:
        return {key: with_metadata(child, metadata) for key, child in rule.items()}
    actual: Any = metadata
    for segment in rule["metadata"]["path"]:
        actual = actual.get(segment["key"]) if isinstance(actual, dict) else None
    matcher = rule["metadata"]["value"].get("string_match")
    is_match = matcher is not None and actual == matcher.get("exact", "")
    return {"any": True} if is_match else {"not_rule": {"any": True}}
