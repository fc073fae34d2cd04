"""Config entries outside the discovery chain: service and proxy defaults, mesh settings and gateways."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from pyconsul_agent.structs.base import Deferred, Duration, Open, later, own_form, wire
from pyconsul_agent.structs.catalog import (
    AccessLogsConfig,
    EnvoyExtension,
    ExposeConfig,
    MeshGatewayConfig,
    TransparentProxyConfig,
)

if TYPE_CHECKING:
    from pyconsul_agent.structs import config_options
else:
    config_options = Deferred("pyconsul_agent.structs.config_options")


class UpstreamLimits(Open):
    """A proxy's connection and request limits for one upstream."""

    max_connections: int | None = wire("MaxConnections", default=None, json_omit=True)
    max_pending_requests: int | None = wire("MaxPendingRequests", default=None, json_omit=True)
    max_concurrent_requests: int | None = wire("MaxConcurrentRequests", default=None, json_omit=True)


class PassiveHealthCheck(Open):
    """Outlier detection settings, which control when a proxy stops using a failing upstream instance."""

    interval: Duration = wire("Interval", default=Duration(0), json_omit=True)
    max_failures: int = wire("MaxFailures", default=0, json_omit=True, bits=32)
    enforcing_consecutive_5xx: int | None = later("EnforcingConsecutive5xx", default=None, bits=32)
    max_ejection_percent: int | None = later("MaxEjectionPercent", default=None, bits=32)
    base_ejection_time: Duration | None = later("BaseEjectionTime", default=None)


class WholePassiveHealthCheck(PassiveHealthCheck):
    """A passive health check as Consul 1.16 sends it in an upstream's `Config`, with unset fields encoded as nil."""

    enforcing_consecutive_5xx: int | None = wire("EnforcingConsecutive5xx", default=None, json_omit=True, bits=32)
    max_ejection_percent: int | None = wire("MaxEjectionPercent", default=None, json_omit=True, bits=32)
    base_ejection_time: Duration | None = wire("BaseEjectionTime", default=None, json_omit=True)


class UpstreamConfig(Open):
    """Central settings for one upstream of a service, or for all of them."""

    name: str = wire("Name", default="", json_omit=True)
    peer: str = later("Peer", default="")
    envoy_listener_json: str = wire("EnvoyListenerJSON", default="", json_omit=True)
    envoy_cluster_json: str = wire("EnvoyClusterJSON", default="", json_omit=True)
    protocol: str = wire("Protocol", default="", json_omit=True)
    connect_timeout_ms: int = wire("ConnectTimeoutMs", default=0, json_omit=True)
    limits: UpstreamLimits | None = wire("Limits", default=None, json_omit=True)
    passive_health_check: PassiveHealthCheck | None = wire("PassiveHealthCheck", default=None, json_omit=True)
    mesh_gateway: MeshGatewayConfig = wire("MeshGateway", default=MeshGatewayConfig())
    balance_outbound_connections: str = later("BalanceOutboundConnections", default="")


class UpstreamConfiguration(Open):
    """The defaults for a service's upstreams, and overrides for individual upstreams."""

    overrides: tuple[UpstreamConfig, ...] | None = wire("Overrides", default=None, json_omit=True)
    defaults: UpstreamConfig | None = wire("Defaults", default=None, json_omit=True)


class ServiceConfigEntry(Open):
    """The `service-defaults` config entry: the protocol and proxy settings of one service."""

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    protocol: str = wire("Protocol", default="")
    mode: str = wire("Mode", default="", json_omit=True)
    transparent_proxy: TransparentProxyConfig = wire("TransparentProxy", default=TransparentProxyConfig())
    mutual_tls_mode: str = later("MutualTLSMode", default="")
    mesh_gateway: MeshGatewayConfig = wire("MeshGateway", default=MeshGatewayConfig())
    expose: ExposeConfig = wire("Expose", default=ExposeConfig())
    external_sni: str = wire("ExternalSNI", default="", json_omit=True)
    upstream_config: UpstreamConfiguration | None = wire("UpstreamConfig", default=None, json_omit=True)
    destination: config_options.DestinationConfig | None = later("Destination", default=None)
    max_inbound_connections: int = later("MaxInboundConnections", default=0)
    local_connect_timeout_ms: int = later("LocalConnectTimeoutMs", default=0)
    local_request_timeout_ms: int = later("LocalRequestTimeoutMs", default=0)
    balance_inbound_connections: str = later("BalanceInboundConnections", default="")
    envoy_extensions: tuple[EnvoyExtension, ...] | None = later("EnvoyExtensions", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = later("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


@own_form
class ProxyConfigEntry(Open):
    """The `proxy-defaults` config entry: settings for all proxies."""

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    config: Mapping[str, Any] | None = wire("Config", default=None)
    logged_protocol: str | None = later("Protocol", default=None, json_hidden=True, keep_empty=True, key="")
    """The protocol that Consul 1.16 assumes when it validates the change.

    This field appears only in the Raft log, and Consul 1.10 does not have it.
    """
    mode: str = wire("Mode", default="", json_omit=True)
    transparent_proxy: TransparentProxyConfig = wire("TransparentProxy", default=TransparentProxyConfig())
    mutual_tls_mode: str = later("MutualTLSMode", default="")
    mesh_gateway: MeshGatewayConfig = wire("MeshGateway", default=MeshGatewayConfig())
    expose: ExposeConfig = wire("Expose", default=ExposeConfig())
    access_logs: AccessLogsConfig = later("AccessLogs", default=AccessLogsConfig())
    envoy_extensions: tuple[EnvoyExtension, ...] | None = later("EnvoyExtensions", default=None)
    failover_policy: config_options.ServiceResolverFailoverPolicy | None = later("FailoverPolicy", default=None)
    prioritize_by_locality: config_options.ServiceResolverPrioritizeByLocality | None = later(
        "PrioritizeByLocality", default=None
    )
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = later("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class TransparentProxyMeshConfig(Open):
    """Whether transparent proxies may reach only destinations in the mesh."""

    mesh_destinations_only: bool = wire("MeshDestinationsOnly", default=False)


class MeshConfigEntry(Open):
    """The `mesh` config entry: settings of the whole mesh."""

    transparent_proxy: TransparentProxyMeshConfig = wire("TransparentProxy", default=TransparentProxyMeshConfig())
    allow_enabling_permissive_mutual_tls: bool = later("AllowEnablingPermissiveMutualTLS", default=False)
    validate_clusters: bool = later("ValidateClusters", default=False)
    tls: config_options.MeshTLSConfig | None = later("TLS", default=None)
    http: config_options.MeshHTTPConfig | None = later("HTTP", default=None)
    peering: config_options.PeeringMeshConfig | None = later("Peering", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = later("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class GatewayTLSConfig(Open):
    """The TLS settings of an ingress gateway, or of one of its listeners."""

    enabled: bool = wire("Enabled", default=False)
    sds: config_options.GatewayTLSSDSConfig | None = later("SDS", default=None)
    tls_min_version: str = later("TLSMinVersion", default="")
    tls_max_version: str = later("TLSMaxVersion", default="")
    cipher_suites: tuple[str, ...] | None = later("CipherSuites", default=None)


class IngressServiceConfig(Open):
    """An ingress gateway's default limits for connections to its services."""

    max_connections: int = wire("MaxConnections", default=0, bits=32)
    max_pending_requests: int = wire("MaxPendingRequests", default=0, bits=32)
    max_concurrent_requests: int = wire("MaxConcurrentRequests", default=0, bits=32)
    passive_health_check: PassiveHealthCheck | None = wire("PassiveHealthCheck", default=None, json_omit=True)


class IngressService(Open):
    """A service on an ingress listener, and the hosts that are routed to it."""

    name: str = wire("Name", default="")
    hosts: tuple[str, ...] | None = wire("Hosts", default=None)
    tls: config_options.GatewayServiceTLSConfig | None = later("TLS", default=None)
    request_headers: config_options.HTTPHeaderModifiers | None = later("RequestHeaders", default=None)
    response_headers: config_options.HTTPHeaderModifiers | None = later("ResponseHeaders", default=None)
    max_connections: int = later("MaxConnections", default=0, bits=32)
    max_pending_requests: int = later("MaxPendingRequests", default=0, bits=32)
    max_concurrent_requests: int = later("MaxConcurrentRequests", default=0, bits=32)
    passive_health_check: PassiveHealthCheck | None = later("PassiveHealthCheck", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)


class IngressListener(Open):
    """One port of an ingress gateway, with its protocol and services."""

    port: int = wire("Port", default=0)
    protocol: str = wire("Protocol", default="")
    tls: GatewayTLSConfig | None = later("TLS", default=None)
    services: tuple[IngressService, ...] | None = wire("Services", default=None)


class IngressGatewayConfigEntry(Open):
    """The `ingress-gateway` config entry: listeners that let outside traffic into the mesh."""

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    tls: GatewayTLSConfig = wire("TLS", default=GatewayTLSConfig())
    listeners: tuple[IngressListener, ...] | None = wire("Listeners", default=None)
    defaults: IngressServiceConfig | None = later("Defaults", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = later("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class LinkedService(Open):
    """A service behind a terminating gateway, and the TLS settings that the gateway uses to connect to it."""

    name: str = wire("Name", default="", json_omit=True)
    disable_auto_host_rewrite: bool = later("DisableAutoHostRewrite", default=False)
    ca_file: str = wire("CAFile", default="", json_omit=True)
    cert_file: str = wire("CertFile", default="", json_omit=True)
    key_file: str = wire("KeyFile", default="", json_omit=True)
    sni: str = wire("SNI", default="", json_omit=True)


class TerminatingGatewayConfigEntry(Open):
    """The `terminating-gateway` config entry: services outside the mesh that a gateway represents."""

    kind: str = wire("Kind", default="")
    name: str = wire("Name", default="")
    services: tuple[LinkedService, ...] | None = wire("Services", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None, json_omit=True)
    hash: int = later("Hash", default=0)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)
