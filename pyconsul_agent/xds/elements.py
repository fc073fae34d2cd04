"""Parts that several kinds of resources share: addresses, matchers, TLS, filters."""

from __future__ import annotations

import ipaddress
import re

from pyconsul_agent import patterns
from pyconsul_agent.structs.config_entry import IngressService
from pyconsul_agent.structs.config_routing import ServiceRouteDestination, ServiceRouteHTTPMatch, ServiceSplit
from pyconsul_agent.structs.intention import IntentionHTTPHeaderPermission, IntentionHTTPPermission
from pyconsul_agent.structs.unsupported import Unsupported
from pyconsul_agent.wire.xds import Document, typed
from pyconsul_agent.xds.settings import HTTP2, Settings

BY_ADS: Document = {"ads": {}, "resource_api_version": "V3"}
CONNECT_TIMEOUT_NS = 5_000_000_000
PORT_MAX = 65535
HTTP_PROXY = "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"
_PERCENT = patterns.pattern(r"%(?:%|[A-Z][A-Z0-9_]{2,}(?:\([^)]*\))?(?::\d+)?%)?")
"""In a header's value: a doubled `%`, a variable such as `%REQ(x-id):8%`, or one that stands alone."""


def by_ads(settings: Settings) -> Document:
    """The source of a proxy's endpoints and routes."""
    return {**BY_ADS, "initial_fetch_timeout": settings.ms_as_ns("xds_fetch_timeout_ms")}


def is_ip(host: str) -> bool:
    """Whether Envoy can use it without DNS."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def address(host: str, port: int, *, by_name: bool = False) -> Document:
    """With `by_name`, also of a host name. Raises ValueError."""
    if not (is_ip(host) or (by_name and host)) or not 0 <= port <= PORT_MAX:
        raise ValueError(Unsupported.HOST_NAME.refusal(f"{host}:{port}"))
    return {"socket_address": {"address": host, "port_value": port}}


def one_endpoint(cluster: str, at: Document) -> Document:
    """The load assignment of a static cluster."""
    return {"cluster_name": cluster, "endpoints": [{"lb_endpoints": [{"endpoint": {"address": at}}]}]}


def protocol_options(protocol: str) -> Document:
    """The fields of a cluster that make it speak HTTP/2, if it should."""
    if protocol not in HTTP2:
        return {}
    name = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
    options = typed(name, {"explicit_http_config": {"http2_protocol_options": {}}})
    return {"typed_extension_protocol_options": {name: options}}


def string_matcher(*, exact: str = "", prefix: str = "", suffix: str = "", regex: str = "") -> Document | None:
    """By the first that is given."""
    for kind, text in (("exact", exact), ("prefix", prefix), ("suffix", suffix)):
        if text:
            return {kind: text}
    return {"safe_regex": {"regex": regex}} if regex else None


def header_matchers(match: ServiceRouteHTTPMatch | IntentionHTTPPermission) -> list[Document]:
    """Of its headers and methods."""
    found: list[Document] = []
    for header in match.header or ():
        text = string_matcher(exact=header.exact, prefix=header.prefix, suffix=header.suffix, regex=header.regex)
        if isinstance(header, IntentionHTTPHeaderPermission):
            if header.contains:
                text = {"contains": header.contains}
            if text and header.ignore_case:
                text["ignore_case"] = True
        how: Document = {"string_match": text} if text else {"present_match": True}
        found.append({"name": header.name, **how, "invert_match": header.invert})
    if match.methods:
        methods = "|".join(map(re.escape, match.methods))
        found.append({"name": ":method", "string_match": string_matcher(regex=methods)})
    return found


def _header_value(value: str) -> str:
    """Envoy rejects a `%` that begins no variable, unless it is doubled. compat: Consul sends it as it is."""
    return _PERCENT.sub(lambda found: "%%" if found[0] == "%" else found[0], value)


def header_changes(rule: IngressService | ServiceRouteDestination | ServiceSplit) -> Document:
    """The fields of a virtual host, a route or a weighted cluster that change headers."""
    found: Document = {}
    for side, changes in (("request", rule.request_headers), ("response", rule.response_headers)):
        if changes is not None:
            found[f"{side}_headers_to_remove"] = list(changes.remove or ())
            found[f"{side}_headers_to_add"] = [
                {"header": {"key": name, "value": _header_value(value)}, "append_action": action}
                for given, action in (
                    (changes.add, "APPEND_IF_EXISTS_OR_ADD"),
                    (changes.set, "OVERWRITE_IF_EXISTS_OR_ADD"),
                )
                for name, value in sorted((given or {}).items())
            ]
    return found


def client_tls(context: Document, sni: str = "") -> Document:
    """The transport socket of a cluster, from a common TLS context."""
    message = "envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext"
    return extension("tls", message, {"common_tls_context": context, **({"sni": sni} if sni else {})})


def server_tls(context: Document, *, is_mutual: bool) -> Document:
    """The transport socket of a filter chain, from a common TLS context."""
    message = "envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext"
    return extension("tls", message, {"common_tls_context": context, "require_client_certificate": is_mutual})


def extension(name: str, message: str, config: Document) -> Document:
    """A filter or a transport socket."""
    return {"name": name, "typed_config": typed(message, config)}


def http_proxy(stat_prefix: str, more: Document, *filters: Document) -> Document:
    """The network filter that forwards requests of HTTP/1 and HTTP/2. `more` has at least its routes."""
    router = extension("envoy.filters.http.router", "envoy.extensions.filters.http.router.v3.Router", {})
    return extension(
        "envoy.filters.network.http_connection_manager",
        HTTP_PROXY,
        # Traces are continued but never begun.
        {"stat_prefix": stat_prefix, "http_filters": [*filters, router], "tracing": {"random_sampling": {}}, **more},
    )


def route_table(name: str, routes: list[Document]) -> Document:
    """For any host."""
    return {"name": name, "virtual_hosts": [{"name": name, "domains": ["*"], "routes": routes}]}
