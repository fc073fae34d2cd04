"""Parts that several kinds of resources share: addresses, matchers, TLS, filters."""

from __future__ import annotations

import re

from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.hostport import is_ip
from pyconsul_agent.structs.config_entry import IngressService
from pyconsul_agent.structs.config_routing import ServiceRouteDestination, ServiceRouteHTTPMatch, ServiceSplit
from pyconsul_agent.structs.intention import IntentionHTTPHeaderPermission, IntentionHTTPPermission
from pyconsul_agent.structs.unsupported import Unsupported
from pyconsul_agent.wire.xds import Document, typed_any
from pyconsul_agent.xds.settings import HTTP2_PROTOCOLS, Settings

ADS_SOURCE: Document = {"ads": {}, "resource_api_version": "V3"}
CONNECT_TIMEOUT_NS = 5_000_000_000
PORT_MAX = 65535
HTTP_CONNECTION_MANAGER = "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"
_PERCENT_PATTERN = patterns.pattern(r"%(?:%|[A-Z][A-Z0-9_]{2,}(?:\([^)]*\))?(?::\d+)?%)?")
"""Matches a `%` in a header value: doubled, starting a variable such as `%REQ(x-id):8%`, or on its own."""


def ads_config_source(settings: Settings) -> Document:
    """Return the ADS config source for a proxy's endpoints and routes."""
    return {**ADS_SOURCE, "initial_fetch_timeout": settings.ms_as_ns("xds_fetch_timeout_ms")}


def address(host: str, port: int, *, by_name: bool = False) -> Document:
    """Return an Envoy socket address. Host names are allowed only with `by_name`. Raises ValueError."""
    if not (is_ip(host) or (by_name and host)) or not 0 <= port <= PORT_MAX:
        raise ValueError(Unsupported.HOST_NAME.refusal(f"{host}:{port}"))
    return {"socket_address": {"address": host, "port_value": port}}


def single_endpoint_assignment(cluster: str, address: Document) -> Document:
    """Return the load assignment of a static cluster with one endpoint."""
    return {"cluster_name": cluster, "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address}}]}]}


def protocol_options(protocol: str) -> Document:
    """Return the cluster fields that enable HTTP/2, if the protocol requires it."""
    if protocol not in HTTP2_PROTOCOLS:
        return {}
    name = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
    options = typed_any(name, {"explicit_http_config": {"http2_protocol_options": {}}})
    return {"typed_extension_protocol_options": {name: options}}


def string_matcher(*, exact: str = "", prefix: str = "", suffix: str = "", regex: str = "") -> Document | None:
    """Return a string matcher for the first argument that is set, or None."""
    for kind, text in (("exact", exact), ("prefix", prefix), ("suffix", suffix)):
        if text:
            return {kind: text}
    return {"safe_regex": {"regex": regex}} if regex else None


def split_literal_prefix(regex: str) -> tuple[str, str]:
    """Split a regular expression into its literal prefix and the remainder."""
    regex = regex.removeprefix("^")
    depth = 0
    for token in re.findall(r"\\.|\[\^?\]?(?:\\.|[^\]])*\]|.", regex):
        depth += {"(": 1, ")": -1}.get(token, 0)
        if token == "|" and depth == 0:  # noqa: S105
            return "", regex
    start = re.match(r"(?:(?:[\w/~%,:;=@-]|\\[./-])(?![*+?{]))*", regex)
    assert start is not None
    return start[0].replace("\\", ""), regex[start.end() :]


def header_matchers(match: ServiceRouteHTTPMatch | IntentionHTTPPermission) -> list[Document]:
    """Return the matchers for a match's headers and methods."""
    matchers: list[Document] = []
    for header in match.header or ():
        text = string_matcher(exact=header.exact, prefix=header.prefix, suffix=header.suffix, regex=header.regex)
        if isinstance(header, IntentionHTTPHeaderPermission):
            if header.contains:
                text = {"contains": header.contains}
            if text and header.ignore_case:
                text["ignore_case"] = True
        condition: Document = {"string_match": text} if text else {"present_match": True}
        matchers.append({"name": header.name, **condition, "invert_match": header.invert})
    if match.methods:
        methods = "|".join(map(re.escape, match.methods))
        matchers.append({"name": ":method", "string_match": string_matcher(regex=methods)})
    return matchers


def _escape_header_value(value: str) -> str:
    """Escape each `%` that does not start a variable, because Envoy would reject it.

    compat: Consul sends it unescaped.
    """
    return _PERCENT_PATTERN.sub(lambda match: "%%" if match[0] == "%" else match[0], value)


def header_changes(rule: IngressService | ServiceRouteDestination | ServiceSplit) -> Document:
    """Return the header-modifying fields of a virtual host, a route or a weighted cluster."""
    fields: Document = {}
    for direction, changes in (("request", rule.request_headers), ("response", rule.response_headers)):
        if changes is not None:
            fields[f"{direction}_headers_to_remove"] = list(changes.remove or ())
            fields[f"{direction}_headers_to_add"] = [
                {"header": {"key": name, "value": _escape_header_value(value)}, "append_action": action}
                for headers, action in (
                    (changes.add, "APPEND_IF_EXISTS_OR_ADD"),
                    (changes.set, "OVERWRITE_IF_EXISTS_OR_ADD"),
                )
                for name, value in sorted((headers or {}).items())
            ]
    return fields


def client_tls(context: Document, sni: str = "") -> Document:
    """Build a cluster's transport socket from a common TLS context."""
    message = "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext"
    return extension("tls", message, {"common_tls_context": context, **({"sni": sni} if sni else {})})


def server_tls(context: Document, *, is_mutual: bool) -> Document:
    """Build a filter chain's transport socket from a common TLS context."""
    message = "envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext"
    return extension("tls", message, {"common_tls_context": context, "require_client_certificate": is_mutual})


def extension(name: str, message: str, config: Document) -> Document:
    """Build a named extension, such as a filter or a transport socket."""
    return {"name": name, "typed_config": typed_any(message, config)}


def http_proxy(stat_prefix: str, overrides: Document, *filters: Document) -> Document:
    """Build the network filter that forwards HTTP/1 and HTTP/2 requests. `overrides` must include its routes."""
    router = extension("envoy.filters.http.router", "envoy.extensions.filters.http.router.v3.Router", {})
    return extension(
        "envoy.filters.network.http_connection_manager",
        HTTP_CONNECTION_MANAGER,
        # Propagate existing traces, but never start new ones.
        {
            "stat_prefix": stat_prefix,
            "http_filters": [*filters, router],
            "tracing": {"random_sampling": {}},
            **overrides,
        },
    )


def route_table(name: str, routes: list[Document]) -> Document:
    """Build a route table that matches any host."""
    return {"name": name, "virtual_hosts": [{"name": name, "domains": ["*"], "routes": routes}]}
