"""Defaults and validation for config entry kinds added after Consul 1.10. Error messages match Consul 1.16."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.config_errors import HTTP_METHODS, is_domain_name, meta_problems
from pyconsul_agent.state.config_rules_fields import PORT_MAX, Problems, join_problems, tls_problems
from pyconsul_agent.state.entry_rules import EntryRules
from pyconsul_agent.structs import config_api_gateway as api
from pyconsul_agent.structs import config_jwt as jwt
from pyconsul_agent.structs.config_kinds import API_GATEWAY, FILE_SYSTEM_CERTIFICATE, INLINE_CERTIFICATE, WILDCARD
from pyconsul_agent.structs.config_peering import ExportedServicesConfigEntry, SamenessGroupConfigEntry
from pyconsul_agent.wire.envoy_routes import route_problems
from pyconsul_agent.wire.go.gotypes import base64_problem, quote

DEFAULT_CLOCK_SKEW_S = 30
DISCOVERY_TYPES = ("", "STRICT_DNS", "STATIC", "LOGICAL_DNS", "EDS", "ORIGINAL_DST")
_DNS_LABEL_PATTERN = patterns.pattern(r"[a-z0-9](?:[-a-z0-9]*[a-z0-9])?")
_URI_PATTERN = patterns.pattern(r"(?:[A-Za-z][A-Za-z0-9+.-]*:|/)[^\x00-\x1f\x7f]*")


def _normalize_gateway(entry: api.APIGatewayConfigEntry) -> api.APIGatewayConfigEntry:
    return replace(entry, listeners=_map_optional(entry.listeners, _normalize_listener))


def _normalize_http_route(entry: api.HTTPRouteConfigEntry) -> api.HTTPRouteConfigEntry:
    return replace(
        entry,
        rules=_map_optional(entry.rules, _normalize_rule),
        parents=_with_default_kind(entry.parents, API_GATEWAY),
    )


def _normalize_tcp_route(entry: api.TCPRouteConfigEntry) -> api.TCPRouteConfigEntry:
    return replace(entry, parents=_with_default_kind(entry.parents, API_GATEWAY))


def _normalize_provider(entry: jwt.JWTProviderConfigEntry) -> jwt.JWTProviderConfigEntry:
    return replace(entry, clock_skew_seconds=entry.clock_skew_seconds or DEFAULT_CLOCK_SKEW_S)


def _normalize_exports(entry: ExportedServicesConfigEntry) -> ExportedServicesConfigEntry:
    return replace(entry, services=_map_optional(entry.services, lambda service: replace(service, namespace="")))


def _map_optional(items: tuple[Any, ...] | None, change: Callable[[Any], Any]) -> Any:
    return None if items is None else tuple(map(change, items))


def _with_default_kind(references: tuple[api.ResourceReference, ...] | None, kind: str) -> Any:
    return _map_optional(references, lambda reference: replace(reference, kind=reference.kind or kind))


def _normalize_listener(listener: api.APIGatewayListener) -> api.APIGatewayListener:
    tls = replace(listener.tls, certificates=_with_default_kind(listener.tls.certificates, INLINE_CERTIFICATE))
    return replace(listener, protocol=listener.protocol.lower(), tls=tls)


def _normalize_rule(rule: api.HTTPRouteRule) -> api.HTTPRouteRule:
    def match(http_match: api.HTTPMatch) -> api.HTTPMatch:
        path = http_match.path if http_match.path.match else api.HTTPPathMatch(match="prefix", value="/")
        return replace(http_match, method=http_match.method.upper(), path=path)

    # compat: Consul turns every 0 into 1. Go clients send 0 for an omitted weight, so weights that are all 0 are equal.
    is_unweighted = not any(backend.weight for backend in rule.services or ())

    def service(backend: api.HTTPService) -> api.HTTPService:
        return replace(backend, weight=1) if is_unweighted or backend.weight < 0 else backend

    services = _map_optional(rule.services, service)
    return replace(rule, matches=_map_optional(rule.matches, match), services=services)


def with_meta_and_name(problems: Callable[[Any], Problems]) -> Callable[[Any], Problems]:
    """Extend a kind's rules with the checks shared by all newer kinds, in the order that Consul applies them."""

    def all_problems(entry: Any) -> Problems:
        yield from join_problems(iter(meta_problems(entry.meta)))
        yield from problems(entry)
        if not entry.name:
            yield "Name is required"

    return all_problems


def _sameness_group_problems(entry: SamenessGroupConfigEntry) -> Problems:
    yield "sameness-groups are an enterprise-only feature"


def _exports_problems(entry: ExportedServicesConfigEntry) -> Problems:
    if entry.name != "default":
        yield 'exported-services Name must be "default"'
    for position, service in enumerate(entry.services or ()):
        if not service.name:
            yield f"Services[{position}]: service name cannot be empty"
        if not service.consumers:
            yield f"Services[{position}]: must have at least one consumer"
        for consumer_position, consumer in enumerate(service.consumers or ()):
            prefix = f"Services[{position}].Consumers[{consumer_position}]"
            if consumer.partition not in ("", "default"):
                yield f"{prefix}: partitions are an enterprise-only feature"
            if consumer.sameness_group:
                yield f"{prefix}: sameness-groups are an enterprise-only feature"
            if consumer.peer and consumer.partition:
                yield f"{prefix}: must define at most one of Peer, Partition, or SamenessGroup"
            if consumer.peer == WILDCARD:
                yield f"{prefix}: exporting to all peers (wildcard) is not supported"


# --- API gateways -----------------------------------------------------------------------------------------------


def _gateway_problems(entry: api.APIGatewayConfigEntry) -> Problems:
    if not entry.listeners:
        yield "api gateway must have at least one listener"
    names: set[str] = set()
    listeners_by_port: dict[int, api.APIGatewayListener] = {}
    for listener in entry.listeners or ():
        name = quote(listener.name)
        if not all(map(_DNS_LABEL_PATTERN.fullmatch, listener.name.split("."))):
            rule = "must be at least 1 character and contain only letters, numbers, or dashes"
            yield f"listener name {name} is invalid, {rule}"
        if listener.name in names:
            yield f"found multiple listeners with the name {name}"
        same_port_listener = listeners_by_port.setdefault(listener.port, listener)
        if (same_port_listener.hostname, same_port_listener.protocol) != (listener.hostname, listener.protocol):
            yield f"listeners {quote(same_port_listener.name)} and {name} cannot be merged"
        names.add(listener.name)
        yield from _listener_problems(listener)


def _listener_problems(listener: api.APIGatewayListener) -> Problems:
    if listener.protocol not in ("http", "tcp"):
        yield f"unsupported listener protocol {quote(listener.protocol)}, must be one of 'tcp', or 'http'"
    if listener.protocol == "tcp" and listener.hostname:
        yield "hostname specification is not supported when using TCP"
    if not 1 <= listener.port <= PORT_MAX:
        yield f"listener port {listener.port} not in the range 1-{PORT_MAX}"
    if WILDCARD in listener.hostname.removeprefix("*."):
        rule = "a wildcard specifier is only allowed as the left-most label"
        yield f"host {quote(listener.hostname)} is not valid, {rule}"
    if not 0 <= (listener.max_request_headers_kb or 0) <= api.HEADERS_KB_MAX:
        yield f"MaxRequestHeadersKB must be at most {api.HEADERS_KB_MAX}"
    for certificate in listener.tls.certificates or ():
        if certificate.kind not in (INLINE_CERTIFICATE, FILE_SYSTEM_CERTIFICATE):
            kinds = f"'{INLINE_CERTIFICATE}' or '{FILE_SYSTEM_CERTIFICATE}'"
            yield f"unsupported certificate kind: {quote(certificate.kind)}, must be {kinds}"
        if not certificate.name:
            yield "certificate reference must have a name"
    yield from tls_problems(listener.tls.min_version, listener.tls.max_version, listener.tls.cipher_suites)


def _parent_problems(parents: tuple[api.ResourceReference, ...]) -> Problems:
    for parent in parents:
        if parent.kind != API_GATEWAY:
            yield f"unsupported parent kind: {quote(parent.kind)}, must be 'api-gateway'"
    if len({(parent.name, parent.section_name) for parent in parents}) < len(parents):
        yield "route parents must be unique"


def _tcp_route_problems(entry: api.TCPRouteConfigEntry) -> Problems:
    if len(entry.services or ()) > 1:
        yield "tcp-route currently only supports one service"
    yield from _parent_problems(entry.parents or ())


def _http_route_problems(entry: api.HTTPRouteConfigEntry) -> Problems:
    for host in entry.hostnames or ():
        if not is_domain_name(host):
            yield f"host {quote(host)} must be a valid DNS hostname"
        if WILDCARD in host:
            yield f"host {quote(host)} must not be a wildcard"
    yield from _parent_problems(entry.parents or ())
    for position, rule in enumerate(entry.rules or ()):
        for match_position, match in enumerate(rule.matches or ()):
            yield from (f"Rule[{position}], Match[{match_position}], {text}" for text in _match_problems(match))
    yield from route_problems(entry)  # compat: Consul stores these, and Envoy then rejects all routes of the port


def _match_problems(match: api.HTTPMatch) -> Problems:
    if match.method and match.method not in HTTP_METHODS:
        yield f"Method contains an invalid method {quote(match.method)}"
    yield from _condition_problems("Query", match.query or (), ("present", "exact", "regex"))
    yield from _condition_problems("Headers", match.headers or (), ("present", "exact", "prefix", "suffix", "regex"))
    if match.path.match not in ("exact", "prefix", "regex"):
        yield "Path, match type should be one of exact, prefix, or regex"
    if match.path.match != "regex" and not match.path.value.startswith("/"):
        yield f"Path, {match.path.match} type match doesn't start with '/': {quote(match.path.value)}"


def _condition_problems(field: str, conditions: tuple[Any, ...], types: tuple[str, ...]) -> Problems:
    for position, condition in enumerate(conditions):
        if not condition.name:
            yield f"{field}[{position}], missing required Name field"
        if condition.match not in types:
            yield f"{field}[{position}], match type should be one of {', '.join(types[:-1])}, or {types[-1]}"


def _certificate_problems(entry: api.InlineCertificateConfigEntry) -> Problems:
    """Yield an inline certificate's basic problems. The endpoint parses it, using a library not loaded here."""
    if entry.private_key == api.HIDDEN_KEY:
        yield "PrivateKey is hidden: the entry was read with a token that may not read its key"
    for name, text in (("private key", entry.private_key), ("certificate", entry.certificate)):
        if "-----BEGIN " not in text:
            yield f"failed to parse {name} PEM"


def _certificate_file_problems(entry: api.FileSystemCertificateConfigEntry) -> Problems:
    """Yield the problems in the file paths. The files are on the gateway's machine, so their content is not checked."""
    for name, path in (("Certificate", entry.certificate), ("PrivateKey", entry.private_key)):
        if not path:
            yield f"{name} is required: the path of a PEM file on the gateway's machine"
        if "-----BEGIN " in path or not path.isprintable():
            yield f"{name} must be the path of a file; for the PEM text itself, use an {INLINE_CERTIFICATE}"


# --- JWT providers ----------------------------------------------------------------------------------------------


def _is_exactly_one_set(*values: object) -> bool:
    return sum(map(bool, values)) == 1


def _provider_problems(entry: jwt.JWTProviderConfigEntry) -> Problems:
    keys = entry.json_web_key_set
    if not entry.name:
        yield "Name is required"
    if keys is None:
        yield "JSONWebKeySet is required"
    elif not _is_exactly_one_set(keys.local, keys.remote):
        yield "must specify exactly one of Local or Remote JSON Web key set"
    elif keys.remote is not None:
        yield from _remote_key_problems(keys.remote)
    elif keys.local is not None and not _is_exactly_one_set(keys.local.filename, keys.local.jwks):
        yield "must specify exactly one of String or filename for local keyset"
    elif keys.local is not None and base64_problem(keys.local.jwks):
        yield "JWKS must be valid base64 encoded string"
    yield from join_problems(_location_problems(entry.locations or ()))
    if entry.forwarding is not None and not entry.forwarding.header_name:
        yield "Header name required for forwarding config"


def _remote_key_problems(remote: jwt.RemoteJWKS) -> Problems:
    if not remote.uri:
        yield "Remote JWKS URI is required"
    if not _URI_PATTERN.fullmatch(remote.uri):
        yield f"Remote JWKS URI is invalid: parse {quote(remote.uri)}: invalid URI for request, uri: {remote.uri}"
    backoff = remote.retry_policy.retry_policy_back_off if remote.retry_policy is not None else None
    if backoff is not None and backoff.max_interval and backoff.base_interval > backoff.max_interval:
        yield "retry policy backoff's MaxInterval should be greater or equal to BaseInterval"
    cluster = remote.jwks_cluster or jwt.JWKSCluster()
    if cluster.discovery_type not in DISCOVERY_TYPES:
        yield f"unsupported jwks cluster discovery type: {quote(cluster.discovery_type)}"
    if (tls := cluster.tls_certificates) is None:
        return
    if not _is_exactly_one_set(tls.ca_certificate_provider_instance, tls.trusted_ca):
        yield "must specify exactly one of: CaCertificateProviderInstance or TrustedCA for JKWS' TLSCertificates"
    ca = tls.trusted_ca
    if ca is not None and not _is_exactly_one_set(
        ca.filename, ca.environment_variable, ca.inline_string, ca.inline_bytes
    ):
        sources = "Filename, EnvironmentVariable, InlineString or InlineBytes"
        yield f"must specify exactly one of: {sources} for JWKS' TrustedCA"


def _location_problems(locations: tuple[jwt.JWTLocation, ...]) -> Problems:
    for location in locations:
        sources_by_name: dict[str, Any] = {
            "header": location.header,
            "query param": location.query_param,
            "cookie": location.cookie,
        }
        if not _is_exactly_one_set(*sources_by_name.values()):
            yield "must set exactly one of: JWT location header, query param or cookie"
        elif unnamed_locations := [
            name for name, source in sources_by_name.items() if source is not None and not source.name
        ]:
            yield f"JWT location {unnamed_locations[0]} name must be specified"


EXPORTS = EntryRules(normalize=_normalize_exports, problems=with_meta_and_name(_exports_problems))
SAMENESS = EntryRules(problems=_sameness_group_problems)
GATEWAY = EntryRules(normalize=_normalize_gateway, problems=with_meta_and_name(_gateway_problems))
HTTP_ROUTE = EntryRules(normalize=_normalize_http_route, problems=with_meta_and_name(_http_route_problems))
TCP_ROUTE = EntryRules(normalize=_normalize_tcp_route, problems=with_meta_and_name(_tcp_route_problems))
CERTIFICATE = EntryRules(problems=with_meta_and_name(_certificate_problems))
CERTIFICATE_FILES = EntryRules(problems=with_meta_and_name(_certificate_file_problems))
PROVIDER = EntryRules(normalize=_normalize_provider, problems=with_meta_and_name(_provider_problems))
