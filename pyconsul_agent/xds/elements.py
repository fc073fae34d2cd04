"""Parts that several kinds of resources share: addresses, matchers, TLS, filters."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence

from pyconsul_agent.structs.config_routing import ServiceRouteHTTPMatch
from pyconsul_agent.structs.intention import IntentionHTTPPermission
from pyconsul_agent.wire.xds import Document, typed
from pyconsul_agent.xds.settings import HTTP2
from pyconsul_agent.xds.snapshot import ProxySnapshot

BY_ADS: Document = {"ads": {}, "resource_api_version": "V3"}
CONNECT_TIMEOUT_NS = 5_000_000_000
PORT_MAX = 65535


def is_ip(host: str) -> bool:
    """Whether Envoy can use it without DNS."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def address(host: str, port: int) -> Document:
    """Raises ValueError."""
    if not is_ip(host) or not 0 <= port <= PORT_MAX:
        raise ValueError(f"{host}:{port} is not an IP address and port")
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
        how: Document = {"string_match": text} if text else {"present_match": True}
        found.append({"name": header.name, **how, "invert_match": header.invert})
    if match.methods:
        methods = "|".join(map(re.escape, match.methods))
        found.append({"name": ":method", "string_match": string_matcher(regex=methods)})
    return found


def tls_context(snapshot: ProxySnapshot, peers: Sequence[Document]) -> Document:
    """Shows the leaf, trusts every root, and takes only a peer whose URI fits one of these string matchers."""
    assert peers, "without a matcher Envoy would take any name"
    leaf = snapshot.leaf
    pair = {"certificate_chain": _pem(leaf.cert_pem), "private_key": _pem(leaf.private_key_pem)}
    return {
        "tls_params": {"tls_minimum_protocol_version": "TLSv1_2"},
        "tls_certificates": [pair],
        "validation_context": {
            "trusted_ca": _pem(*(root.root_cert for root in snapshot.roots.roots or ())),
            "match_typed_subject_alt_names": [{"san_type": "URI", "matcher": peer} for peer in peers],
        },
    }


def _pem(*blocks: str) -> Document:
    return {"inline_string": "".join(f"{block.strip()}\n" for block in blocks)}


def extension(name: str, message: str, config: Document) -> Document:
    """A filter or a transport socket."""
    return {"name": name, "typed_config": typed(message, config)}


def tcp_proxy(stat_prefix: str, cluster: str) -> Document:
    """The network filter that forwards connections."""
    message = "envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy"
    return extension("envoy.filters.network.tcp_proxy", message, {"stat_prefix": stat_prefix, "cluster": cluster})


def http_proxy(stat_prefix: str, more: Document, *filters: Document) -> Document:
    """The network filter that forwards requests of HTTP/1 and HTTP/2. `more` has at least its routes."""
    router = extension("envoy.filters.http.router", "envoy.extensions.filters.http.router.v3.Router", {})
    return extension(
        "envoy.filters.network.http_connection_manager",
        "envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        # Traces are continued but never begun.
        {"stat_prefix": stat_prefix, "http_filters": [*filters, router], "tracing": {"random_sampling": {}}, **more},
    )


def route_table(name: str, routes: list[Document]) -> Document:
    """For any host."""
    return {"name": name, "virtual_hosts": [{"name": name, "domains": ["*"], "routes": routes}]}
