"""Catalog rows: nodes, services and their proxy settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul_agent.structs.base import GoStruct, newer_field, wire
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.slices import HoldsRows


class Locality(GoStruct):
    """The region and zone in which a node or an instance runs."""

    region: str = wire("Region", default="", json_omit=True)
    zone: str = wire("Zone", default="", json_omit=True)


class ServicePort(GoStruct):
    """One named port of a service that has several."""

    name: str = wire("Name", default="")
    port: int = wire("Port", default=0)
    default: bool = wire("Default", default=False)


class Node(GoStruct):
    """A machine in the catalog, with or without an agent."""

    id: str = wire("ID", default="")
    node: str = wire("Node", default="")
    address: str = wire("Address", default="")
    datacenter: str = wire("Datacenter", default="")
    peer_name: str = newer_field("PeerName", default="")
    """The cluster peer from which the row was imported. Services and checks have this field too."""
    tagged_addresses: Mapping[str, str] | None = wire("TaggedAddresses", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None)
    locality: Locality | None = newer_field("Locality", default=None)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class Weights(GoStruct):
    """An instance's weight in DNS SRV answers and load balancing, for each health status."""

    passing: int = wire("Passing", default=0, unset=1)
    warning: int = wire("Warning", default=0, unset=1)


class ServiceAddress(GoStruct):
    """One tagged address of a service, with its port."""

    address: str = wire("Address", default="")
    port: int = wire("Port", default=0)


class MeshGatewayConfig(GoStruct):
    """Whether traffic to other datacenters goes through a local mesh gateway, a remote one, or none."""

    mode: str = wire("Mode", default="", json_omit=True)


class ExposePath(GoStruct):
    """An HTTP path of a service that its proxy serves without mutual TLS."""

    listener_port: int = wire("ListenerPort", default=0, json_omit=True, snake=True)
    path: str = wire("Path", default="", json_omit=True)
    local_path_port: int = wire("LocalPathPort", default=0, json_omit=True, snake=True)
    protocol: str = wire("Protocol", default="", json_omit=True)
    parsed_from_check: bool = wire("ParsedFromCheck", default=False, json_omit=True, key="")


class ExposeConfig(GoStruct):
    """The paths that a proxy exposes. If `checks` is set, the service's health check paths are exposed too."""

    checks: bool = wire("Checks", default=False, json_omit=True)
    paths: tuple[ExposePath, ...] | None = wire("Paths", default=None, json_omit=True)


class TransparentProxyConfig(GoStruct):
    """The settings of a proxy to which outbound traffic is redirected."""

    outbound_listener_port: int = wire("OutboundListenerPort", default=0, json_omit=True)
    dialed_directly: bool = wire("DialedDirectly", default=False, json_omit=True)


class AccessLogsConfig(GoStruct):
    """Where and in which format Envoy writes access logs."""

    enabled: bool = wire("Enabled", default=False, json_omit=True, snake=True)
    disable_listener_logs: bool = wire("DisableListenerLogs", default=False, json_omit=True, snake=True)
    type: str = wire("Type", default="", json_omit=True, snake=True)
    path: str = wire("Path", default="", json_omit=True, snake=True)
    json_format: str = wire("JSONFormat", default="", json_omit=True, snake=True)
    text_format: str = wire("TextFormat", default="", json_omit=True, snake=True)

    def __bool__(self) -> bool:
        """Return whether any field is set. Codecs omit an empty block."""
        return any((self.enabled, self.disable_listener_logs, self.type, self.path, self.json_format, self.text_format))


class EnvoyExtension(GoStruct):
    """A named change to a proxy's Envoy configuration, with its arguments."""

    name: str = wire("Name", default="")
    required: bool = wire("Required", default=False)
    arguments: Mapping[str, Any] | None = wire("Arguments", default=None)
    consul_version: str = wire("ConsulVersion", default="")
    envoy_version: str = wire("EnvoyVersion", default="")


class Upstream(GoStruct):
    """A destination that a proxy makes reachable at a local address."""

    destination_type: str = wire("DestinationType", default="", snake=True)
    destination_namespace: str = wire("DestinationNamespace", default="", json_omit=True, snake=True)
    destination_partition: str = newer_field("DestinationPartition", default="", snake=True)
    destination_peer: str = newer_field("DestinationPeer", default="", snake=True)
    destination_name: str = wire("DestinationName", default="", snake=True)
    datacenter: str = wire("Datacenter", default="")
    local_bind_address: str = wire("LocalBindAddress", default="", json_omit=True, snake=True)
    local_bind_port: int = wire("LocalBindPort", default=0, json_omit=True, snake=True)
    local_bind_socket_path: str = wire("LocalBindSocketPath", default="", json_omit=True, snake=True)
    local_bind_socket_mode: str = wire("LocalBindSocketMode", default="", json_omit=True, snake=True)
    config: Mapping[str, Any] | None = wire("Config", default=None, json_omit=True)
    mesh_gateway: MeshGatewayConfig = wire("MeshGateway", default=MeshGatewayConfig(), snake=True)
    ingress_hosts: tuple[str, ...] | None = wire("IngressHosts", default=None, json_omit=True, key="")
    centrally_configured: bool = wire("CentrallyConfigured", default=False, json_omit=True, key="")


class ConnectProxyConfig(GoStruct):
    """The `proxy` block of a service: the service that the proxy represents, and its upstreams."""

    envoy_extensions: tuple[EnvoyExtension, ...] | None = newer_field("EnvoyExtensions", default=None, key="")
    destination_service_name: str = wire("DestinationServiceName", default="", json_omit=True, snake=True)
    destination_service_id: str = wire("DestinationServiceID", default="", json_omit=True, snake=True)
    local_service_address: str = wire("LocalServiceAddress", default="", json_omit=True, snake=True)
    local_service_port: int = wire("LocalServicePort", default=0, json_omit=True, snake=True)
    local_service_socket_path: str = wire("LocalServiceSocketPath", default="", json_omit=True, snake=True)
    mode: str = wire("Mode", default="")
    config: Mapping[str, Any] | None = wire("Config", default=None, json_omit=True)
    upstreams: tuple[Upstream, ...] | None = wire("Upstreams", default=None, json_omit=True)
    mesh_gateway: MeshGatewayConfig = wire("MeshGateway", default=MeshGatewayConfig(), snake=True)
    expose: ExposeConfig = wire("Expose", default=ExposeConfig())
    transparent_proxy: TransparentProxyConfig = wire(
        "TransparentProxy", default=TransparentProxyConfig(), json_omit=True, snake=True
    )
    mutual_tls_mode: str = newer_field("MutualTLSMode", default="", json_hidden=True, key="")
    access_logs: AccessLogsConfig = newer_field("AccessLogs", default=AccessLogsConfig(), snake=True)


class PeeringServiceMeta(GoStruct):
    """The connection details of a mesh service that was imported from a cluster peer."""

    sni: tuple[str, ...] | None = wire("SNI", default=None, json_omit=True)
    spiffe_id: tuple[str, ...] | None = wire("SpiffeID", default=None, json_omit=True)
    protocol: str = wire("Protocol", default="", json_omit=True)


class ServiceConnect(GoStruct):
    """The `connect` block of a service: native mesh support, or a sidecar to register."""

    native: bool = wire("Native", default=False, json_omit=True)
    sidecar_service: ServiceDefinition | None = wire("SidecarService", default=None, json_omit=True, snake=True)
    peer_meta: PeeringServiceMeta | None = newer_field("PeerMeta", default=None, key="", imported_only=True)


class ServiceDefinition(GoStruct):
    """A service as users define it, in a file or over the agent's API."""

    kind: str = wire("Kind", default="")
    id: str = wire("ID", default="")
    name: str = wire("Name", default="")
    tags: tuple[str, ...] | None = wire("Tags", default=None)
    address: str = wire("Address", default="")
    tagged_addresses: Mapping[str, ServiceAddress] | None = wire("TaggedAddresses", default=None, snake=True)
    meta: Mapping[str, str] | None = wire("Meta", default=None)
    port: int = wire("Port", default=0)
    ports: tuple[ServicePort, ...] | None = newer_field("Ports", default=None)
    socket_path: str = wire("SocketPath", default="")
    check: CheckType = wire("Check", default=CheckType())
    checks: tuple[CheckType, ...] | None = wire("Checks", default=None)
    weights: Weights | None = wire("Weights", default=None)
    token: str = wire("Token", default="")
    enable_tag_override: bool = wire("EnableTagOverride", default=False, snake=True)
    locality: Locality | None = newer_field("Locality", default=None)
    proxy: ConnectProxyConfig | None = wire("Proxy", default=None)
    connect: ServiceConnect | None = wire("Connect", default=None)


class NodeService(GoStruct):
    """An instance of a service as it is stored, without its node."""

    kind: str = wire("Kind", default="", json_omit=True)
    id: str = wire("ID", default="")
    service: str = wire("Service", default="")
    tags: tuple[str, ...] | None = wire("Tags", default=None)
    address: str = wire("Address", default="")
    tagged_addresses: Mapping[str, ServiceAddress] | None = wire("TaggedAddresses", default=None, json_omit=True)
    meta: Mapping[str, str] | None = wire("Meta", default=None)
    port: int = wire("Port", default=0, json_omit=True)
    ports: tuple[ServicePort, ...] | None = newer_field("Ports", default=None)
    socket_path: str = wire("SocketPath", default="", json_omit=True)
    weights: Weights | None = wire("Weights", default=None)
    enable_tag_override: bool = wire("EnableTagOverride", default=False)
    locality: Locality | None = newer_field("Locality", default=None)
    proxy: ConnectProxyConfig = wire("Proxy", default=ConnectProxyConfig())
    connect: ServiceConnect = wire("Connect", default=ServiceConnect())
    locally_registered_as_sidecar: bool = wire("LocallyRegisteredAsSidecar", default=False, json_hidden=True)
    peer_name: str = newer_field("PeerName", default="")
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class NodeServices(GoStruct, HoldsRows):
    """A node with its instances by ID."""

    node: Node | None = wire("Node", default=None)
    services: Mapping[str, NodeService] | None = wire("Services", default=None)


class NodeServiceList(GoStruct, HoldsRows):
    """A node with its instances as a list."""

    node: Node | None = wire("Node", default=None)
    services: tuple[NodeService, ...] | None = wire("Services", default=None)


class ServiceNode(GoStruct):
    """An instance and its node in one flat row, as `/v1/catalog/service` lists them."""

    id: str = wire("ID", default="")
    node: str = wire("Node", default="")
    address: str = wire("Address", default="")
    datacenter: str = wire("Datacenter", default="")
    tagged_addresses: Mapping[str, str] | None = wire("TaggedAddresses", default=None)
    node_meta: Mapping[str, str] | None = wire("NodeMeta", default=None)
    service_kind: str = wire("ServiceKind", default="")
    service_id: str = wire("ServiceID", default="")
    service_name: str = wire("ServiceName", default="")
    service_tags: tuple[str, ...] | None = wire("ServiceTags", default=None)
    service_address: str = wire("ServiceAddress", default="")
    service_tagged_addresses: Mapping[str, ServiceAddress] | None = wire(
        "ServiceTaggedAddresses", default=None, json_omit=True
    )
    service_weights: Weights = wire("ServiceWeights", default=Weights())
    service_meta: Mapping[str, str] | None = wire("ServiceMeta", default=None)
    service_port: int = wire("ServicePort", default=0)
    service_ports: tuple[ServicePort, ...] | None = newer_field("ServicePorts", default=None)
    service_socket_path: str = wire("ServiceSocketPath", default="")
    service_enable_tag_override: bool = wire("ServiceEnableTagOverride", default=False)
    service_proxy: ConnectProxyConfig = wire("ServiceProxy", default=ConnectProxyConfig())
    service_connect: ServiceConnect = wire("ServiceConnect", default=ServiceConnect())
    service_locality: Locality | None = newer_field("ServiceLocality", default=None)
    peer_name: str = newer_field("PeerName", default="")
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class ServiceName(GoStruct):
    """A service name, wrapped in a struct to match Consul's wire format."""

    name: str = wire("Name", default="")


class GatewayService(GoStruct):
    """The link between an ingress or terminating gateway and one service behind it."""

    gateway: ServiceName = wire("Gateway", default=ServiceName())
    service: ServiceName = wire("Service", default=ServiceName())
    gateway_kind: str = wire("GatewayKind", default="")
    port: int = wire("Port", default=0, json_omit=True)
    protocol: str = wire("Protocol", default="", json_omit=True)
    hosts: tuple[str, ...] | None = wire("Hosts", default=None, json_omit=True)
    ca_file: str = wire("CAFile", default="", json_omit=True)
    cert_file: str = wire("CertFile", default="", json_omit=True)
    key_file: str = wire("KeyFile", default="", json_omit=True)
    sni: str = wire("SNI", default="", json_omit=True)
    from_wildcard: bool = wire("FromWildcard", default=False, json_omit=True)
    service_kind: str = newer_field("ServiceKind", default="")
    disable_auto_host_rewrite: bool = newer_field("DisableAutoHostRewrite", default=False)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)
