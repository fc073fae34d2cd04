"""Validation of the fields that config entries gained after Consul 1.10. Error messages match Consul 1.16."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.state.config_errors import combine_problems, is_domain_name
from pyconsul_agent.state.entry_rules import EntryRules
from pyconsul_agent.structs import config_entry as entries
from pyconsul_agent.structs import config_routing as routing
from pyconsul_agent.structs.catalog import AccessLogsConfig, EnvoyExtension
from pyconsul_agent.structs.config_api_gateway import HEADERS_KB_MAX
from pyconsul_agent.structs.config_kinds import PROXY_GLOBAL, WILDCARD, ConfigEntry
from pyconsul_agent.structs.config_options import (
    CIPHER_SUITES,
    RETRY_CONDITIONS,
    DestinationConfig,
    GatewayTLSSDSConfig,
    HTTPHeaderModifiers,
    ServiceResolverFailoverTarget,
)
from pyconsul_agent.wire.go.gotypes import format_duration, quote

Problems = Iterator[str]

TLS_VERSIONS = ("TLSv1_0", "TLSv1_1", "TLSv1_2", "TLSv1_3")
CONNECTION_BALANCE_MODES = ("", "exact_balance")
ENVOY_EXTENSIONS = (
    "builtin/lua",
    "builtin/aws/lambda",
    "builtin/property-override",
    "builtin/wasm",
    "builtin/ext-authz",
)
UINT32_MAX = 0xFFFF_FFFF
PORT_MAX = 65535
REQUIRES_ENTERPRISE = "requires Consul Enterprise"
_VERSION_CONSTRAINT = patterns.pattern(r"\s*(?:=|!=|>=?|<=?|~>)?\s*v?\d+(?:\.\d+)*(?:[-+][0-9A-Za-z.+~-]+)?\s*")


def raise_first(problems: Problems) -> None:
    """Raise RPCError with the first problem, if there is one."""
    for problem in problems:
        raise RPCError(problem)


def join_problems(problems: Problems) -> Problems:
    """Yield all problems as a single message, in Consul's format."""
    if problem_list := list(problems):
        yield str(combine_problems(problem_list))


def require_global_name(entry: ConfigEntry) -> None:
    """Raise RPCError for `proxy-defaults` with a name that normalization would turn into `global`."""
    if isinstance(entry, entries.ProxyConfigEntry) and entry.name not in ("", PROXY_GLOBAL):
        raise RPCError(f'invalid name ({quote(entry.name)}), only "global" is supported')


def validate_strictly(entry: ConfigEntry) -> None:
    """Raise RPCError for entries that Consul 1.16 rejects, and that 1.10 accepts or rejects with another message."""
    require_global_name(entry)
    if isinstance(entry, routing.ServiceResolverConfigEntry) and entry.name:
        raise_first(_strict_resolver_problems(entry))


def _strict_resolver_problems(entry: routing.ServiceResolverConfigEntry) -> Problems:
    if entry.redirect is not None and entry.redirect.namespace:
        yield f"Redirect: Setting Namespace {REQUIRES_ENTERPRISE}"
    for subset, rule in sorted((entry.failover or {}).items()):
        prefix = f"Bad Failover[{quote(subset)}]: "
        if rule.namespace:
            yield f"{prefix}Setting Namespace {REQUIRES_ENTERPRISE}"
        if subset != WILDCARD and subset not in (entry.subsets or {}):
            yield f"{prefix}not a valid subset subset"
        if not (rule.service or rule.service_subset or rule.datacenters or rule.targets or rule.sameness_group):
            yield (
                f"{prefix}one of Service, ServiceSubset, Namespace, Targets, SamenessGroup, or Datacenters is required"
            )


# --- defaults ---------------------------------------------------------------------------------------------------


def _service_problems(entry: entries.ServiceConfigEntry) -> Problems:
    yield from _mutual_tls_problems(entry.mutual_tls_mode)
    yield from join_problems(_service_field_problems(entry))


def _service_field_problems(entry: entries.ServiceConfigEntry) -> Problems:
    if entry.balance_inbound_connections not in CONNECTION_BALANCE_MODES:
        yield f"invalid value for balance_inbound_connections: {entry.balance_inbound_connections}"
    if not 0 <= (entry.max_request_headers_kb or 0) <= HEADERS_KB_MAX:
        yield f"MaxRequestHeadersKB must be at most {HEADERS_KB_MAX}"
    upstreams = entry.upstream_config
    if upstreams is not None and entry.destination is not None:
        yield "UpstreamConfig and Destination are mutually exclusive for service defaults"
        return
    for override in (upstreams.overrides if upstreams else None) or ():
        yield from (
            f"error in upstream override for {override.name}: {text}"
            for text in join_problems(_upstream_problems(override))
        )
    if upstreams is not None and upstreams.defaults is not None:
        yield from (
            f"error in upstream defaults: {text}" for text in join_problems(_upstream_problems(upstreams.defaults))
        )
    if entry.destination is not None:
        yield from _destination_problems(entry.destination)
    yield from _extension_problems(entry.envoy_extensions or ())


def _upstream_problems(config: entries.UpstreamConfig) -> Problems:
    yield from _health_check_problems(config.passive_health_check)
    if config.balance_outbound_connections not in CONNECTION_BALANCE_MODES:
        yield f"invalid value for balance_outbound_connections: {config.balance_outbound_connections}"


def _health_check_problems(check: entries.PassiveHealthCheck | None) -> Problems:
    if check is None:
        return
    for name in ("enforcing_consecutive_5xx", "max_ejection_percent"):
        if not 0 <= (getattr(check, name) or 0) <= 100:
            yield f"passive health check {name} must be a percentage between 0 and 100"
    if (check.base_ejection_time or 0) < 0:
        yield "passive health check base_ejection_time cannot be negative"


def _destination_problems(destination: DestinationConfig) -> Problems:
    if not destination.addresses:
        yield "Destination must contain at least one valid address"
    seen_addresses = set()
    for address in destination.addresses or ():
        if address in seen_addresses:
            yield f"Duplicate address '{address}' is not allowed"
        elif WILDCARD in address or not is_domain_name(address):
            reason = f"Could not validate address {address} as an IP or Hostname"
            yield f"Destination address '{address}' is invalid {reason}"
        seen_addresses.add(address)
    if not 1 <= destination.port <= PORT_MAX:
        yield f"Invalid Port number {destination.port}"


def _extension_problems(extensions: tuple[EnvoyExtension, ...]) -> Problems:
    """Yield the problems in a list of Envoy extensions.

    compat: the arguments are left to the Consul agent that applies the extension.
    """
    for position, extension in enumerate(extensions):
        prefix = f"invalid EnvoyExtensions[{position}]"
        if not extension.name:
            yield f"{prefix}: Name is required"
        elif extension.name not in ENVOY_EXTENSIONS:
            yield f"{prefix}[{extension.name}]: name {quote(extension.name)} is not a built-in extension"
        for name, text in (("EnvoyVersion", extension.envoy_version), ("ConsulVersion", extension.consul_version)):
            if text and not all(map(_VERSION_CONSTRAINT.fullmatch, text.split(","))):
                yield f"{prefix}.{name}: Malformed constraint: {text}"


def _mutual_tls_problems(mode: str) -> Problems:
    if mode not in ("", "strict", "permissive"):
        yield f'Invalid MutualTLSMode {quote(mode)}. Must be one of "", "strict", or "permissive".'


def _proxy_problems(entry: entries.ProxyConfigEntry) -> Problems:
    yield from _access_log_problems(entry.access_logs)
    yield from join_problems(_extension_problems(entry.envoy_extensions or ()))
    if entry.failover_policy is not None and entry.failover_policy.mode not in ("", "sequential", "order-by-locality"):
        yield "Failover-policy mode must be one of '', 'sequential', or 'order-by-locality'"
    yield from _locality_problems(entry)
    yield from _mutual_tls_problems(entry.mutual_tls_mode)


def _locality_problems(entry: entries.ProxyConfigEntry | routing.ServiceResolverConfigEntry) -> Problems:
    if entry.prioritize_by_locality is not None and entry.prioritize_by_locality.mode:
        yield f"Prioritize-by-locality {REQUIRES_ENTERPRISE} "


def _access_log_problems(logs: AccessLogsConfig) -> Problems:
    if logs.type not in ("", "stdout", "stderr", "file"):
        yield f"invalid access log type: {logs.type}"
    if logs.type == "file" and not logs.path:
        yield "path must be specified when using file type access logs"
    if logs.json_format and logs.text_format:
        yield "cannot specify both access log JSONFormat and TextFormat"
    if logs.type != "file" and logs.path:
        yield "path is only valid for file type access logs"
    try:
        json.loads(logs.json_format or "{}")
    except (ValueError, RecursionError) as error:
        yield f"invalid access log json for JSON format: {error}"


# --- TLS --------------------------------------------------------------------------------------------------------


def tls_problems(min_version: str, max_version: str, suites: tuple[str, ...] | None) -> Problems:
    """Yield the problems in a range of TLS versions and its cipher suites."""
    for version in (min_version, max_version):
        if version not in ("", "TLS_AUTO", *TLS_VERSIONS):
            choices = ", ".join(("TLS_AUTO", *TLS_VERSIONS))
            yield f"no matching TLS version found for {version}, please specify one of [{choices}]"
    if min_version in TLS_VERSIONS and max_version in TLS_VERSIONS and max_version < min_version:
        yield f"configuring max version {max_version} less than the configured min version {min_version} is invalid"
    if suites and min_version == "TLSv1_3":
        yield (
            "configuring CipherSuites is only applicable to connections negotiated with TLS 1.2 or earlier, "
            f"TLSMinVersion is set to {min_version}"
        )
    if unknown_suites := [suite for suite in suites or () if suite not in CIPHER_SUITES]:
        yield f"no matching Envoy TLS cipher suite found for {','.join(unknown_suites)}"


def _tls_problems(config: Any) -> Problems:
    if config is not None:
        yield from tls_problems(config.tls_min_version, config.tls_max_version, config.cipher_suites)


def _mesh_problems(entry: entries.MeshConfigEntry) -> Problems:
    if entry.tls is not None:
        for direction in ("incoming", "outgoing"):
            yield from (
                f"error in {direction} TLS configuration: {text}"
                for text in _tls_problems(getattr(entry.tls, direction))
            )
    if entry.http is not None and (problem := entry.http.normalization.problem()):
        yield f"error in incoming HTTP configuration: {problem}"


# --- ingress gateways -------------------------------------------------------------------------------------------


def _ingress_problems(entry: entries.IngressGatewayConfigEntry) -> Problems:
    yield from _tls_problems(entry.tls)
    yield from _limit_problems(entry.defaults or entries.IngressServiceConfig())
    for listener in entry.listeners or ():
        yield from _tls_problems(listener.tls)
        for service in listener.services or ():
            suffix = f"(service {quote(service.name)} on listener on port {listener.port})"
            for name, headers in (("request", service.request_headers), ("response", service.response_headers)):
                if listener.protocol == "tcp" and _modifies_headers(headers):
                    yield f"{name} headers only valid for http, http2 and grpc protocols {suffix}"
            yield from _limit_problems(service)
            yield from _sds_problems(entry, listener, service, suffix)


def _modifies_headers(headers: HTTPHeaderModifiers | None) -> bool:
    return headers is not None and bool(headers.add or headers.set or headers.remove)


def _limit_problems(config: entries.IngressService | entries.IngressServiceConfig) -> Problems:
    for name in ("max_connections", "max_pending_requests", "max_concurrent_requests"):
        if not 0 <= getattr(config, name) <= UINT32_MAX:
            yield f"{name} must be between 0 and {UINT32_MAX}"
    yield from _health_check_problems(config.passive_health_check)


def _sds_problems(
    entry: entries.IngressGatewayConfigEntry,
    listener: entries.IngressListener,
    service: entries.IngressService,
    location: str,
) -> Problems:
    """Yield the problems in the SDS settings. A certificate needs a cluster at its level or above, and vice versa."""
    gateway_sds, listener_sds, service_sds = (
        (tls.sds if tls is not None else None) or GatewayTLSSDSConfig()
        for tls in (entry.tls, listener.tls, service.tls)
    )
    port = f"(listener on port {listener.port})"
    no_cluster_error = "TLS.SDS.ClusterName is required if CertResource is set"
    if gateway_sds.cert_resource and not gateway_sds.cluster_name:
        yield no_cluster_error
    if gateway_sds.cluster_name and not (gateway_sds.cert_resource or listener_sds.cert_resource):
        yield f"TLS.SDS.CertResource is required if ClusterName is set for gateway {port}"
    if listener_sds.cluster_name and not listener_sds.cert_resource:
        yield f"TLS.SDS.CertResource is required if ClusterName is set for listener {port}"
    if listener_sds.cert_resource and not (listener_sds.cluster_name or gateway_sds.cluster_name):
        yield f"{no_cluster_error} {port}"
    if service_sds.cert_resource and not service.hosts:
        yield f"A service specifying TLS.SDS.CertResource must have at least one item in Hosts {location}"
    if service_sds.cert_resource and not (
        service_sds.cluster_name or listener_sds.cluster_name or gateway_sds.cluster_name
    ):
        yield f"{no_cluster_error} {location}"


# --- the discovery chain ----------------------------------------------------------------------------------------


def _router_problems(entry: routing.ServiceRouterConfigEntry) -> Problems:
    for position, route in enumerate(entry.routes or ()):
        destination = route.destination or routing.ServiceRouteDestination()
        for condition in destination.retry_on or ():
            if condition not in RETRY_CONDITIONS:
                yield f"Route[{position}] contains an invalid retry condition: {quote(condition)}"


def _resolver_problems(entry: routing.ServiceResolverConfigEntry) -> Problems:
    yield from _locality_problems(entry)
    if entry.redirect is not None:
        yield from _redirect_problems(entry.redirect)
    for subset, rule in sorted((entry.failover or {}).items()):
        prefix = f"Bad Failover[{quote(subset)}]"
        yield from (f"{prefix}: {text}" for text in _failover_problems(rule))
        for position, target in enumerate(rule.targets or ()):
            yield from (f"{prefix}.Targets[{position}]: {text}" for text in _target_problems(entry, target))
    if entry.request_timeout < 0:
        yield f"Bad RequestTimeout '{format_duration(entry.request_timeout)}', must be >= 0"


def _redirect_problems(redirect: routing.ServiceResolverRedirect) -> Problems:
    for name, value in (("Partition", redirect.partition), ("SamenessGroup", redirect.sameness_group)):
        if value:
            yield f"Redirect: Setting {name} {REQUIRES_ENTERPRISE}"
    for name, value in (("ServiceSubset", redirect.service_subset), ("Datacenter", redirect.datacenter)):
        if redirect.peer and value:
            yield f"Redirect.Peer cannot be set with Redirect.{name}"
    if redirect.peer and not redirect.service:
        yield "Redirect.Peer defined without Redirect.Service"


def _failover_problems(rule: routing.ServiceResolverFailover) -> Problems:
    if rule.sameness_group:
        yield f"Setting SamenessGroup {REQUIRES_ENTERPRISE}"
    if rule.policy is not None and rule.policy.mode:
        yield f"Setting failover policies {REQUIRES_ENTERPRISE}"
    other_fields = {"Datacenters": rule.datacenters, "ServiceSubset": rule.service_subset, "Service": rule.service}
    yield from (f"Targets cannot be set with {name}" for name, value in other_fields.items() if value and rule.targets)


def _target_problems(entry: routing.ServiceResolverConfigEntry, target: ServiceResolverFailoverTarget) -> Problems:
    for name, value in (("Partition", target.partition), ("Namespace", target.namespace)):
        if value:
            yield f"Setting {name} {REQUIRES_ENTERPRISE}"
    for name, value in (("ServiceSubset", target.service_subset), ("Datacenter", target.datacenter)):
        if target.peer and value:
            yield f"Peer cannot be set with {name}"
    subset = target.service_subset
    if subset and target.service in ("", entry.name) and subset not in (entry.subsets or {}):
        yield f"ServiceSubset {quote(subset)} is not a valid subset of {quote(entry.name)}"


SERVICE = EntryRules(problems=_service_problems)
PROXY = EntryRules(problems=_proxy_problems)
MESH = EntryRules(problems=_mesh_problems)
INGRESS = EntryRules(problems=_ingress_problems)
ROUTER = EntryRules(problems=_router_problems)
RESOLVER = EntryRules(problems=_resolver_problems)
