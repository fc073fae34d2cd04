"""Health data types: checks, and service instances joined with their checks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pyconsul_agent.structs.base import Duration, GoStruct, GoTime, newer_field, wire
from pyconsul_agent.structs.catalog import GatewayService, Node, NodeService
from pyconsul_agent.structs.checks import Expectation
from pyconsul_agent.structs.slices import HoldsRows

EXTERNAL_NODE, EXTERNAL_PROBE = "external-node", "external-probe"
"""The node metadata keys that mark an external node, which has no agent."""
EXTERNAL_CHECKS_PREFIX = b"_external-checks/"
"""The KV prefix used by the agents that run checks for external nodes."""


class HealthCheckDefinition(GoStruct):
    """The part of a check's definition that the catalog stores."""

    interval: Duration = wire("Interval", default=Duration(0), json_omit=True)
    output_max_size: int = wire("OutputMaxSize", default=0, json_omit=True)
    timeout: Duration = wire("Timeout", default=Duration(0), json_omit=True)
    deregister_critical_service_after: Duration = wire(
        "DeregisterCriticalServiceAfter", default=Duration(0), json_omit=True
    )
    http: str = wire("HTTP", default="", json_omit=True)
    tls_server_name: str = wire("TLSServerName", default="", json_omit=True)
    tls_skip_verify: bool = wire("TLSSkipVerify", default=False, json_omit=True)
    header: Mapping[str, tuple[str, ...] | None] | None = wire("Header", default=None, json_omit=True)
    method: str = wire("Method", default="", json_omit=True)
    body: str = wire("Body", default="", json_omit=True)
    disable_redirects: bool = wire("DisableRedirects", default=False, json_omit=True)
    tcp: str = wire("TCP", default="", json_omit=True)
    tcp_use_tls: bool = newer_field("TCPUseTLS", default=False)
    udp: str = newer_field("UDP", default="")
    h2ping: str = wire("H2PING", default="", json_omit=True)
    os_service: str = newer_field("OSService", default="")
    h2ping_use_tls: bool = newer_field("H2PingUseTLS", default=False)
    script_args: tuple[str, ...] | None = wire("ScriptArgs", default=None, json_omit=True)
    docker_container_id: str = wire("DockerContainerID", default="", json_omit=True)
    shell: str = wire("Shell", default="", json_omit=True)
    grpc: str = wire("GRPC", default="", json_omit=True)
    grpc_use_tls: bool = wire("GRPCUseTLS", default=False, json_omit=True)
    alias_node: str = wire("AliasNode", default="", json_omit=True)
    alias_service: str = wire("AliasService", default="", json_omit=True)
    ttl: Duration = wire("TTL", default=Duration(0), json_omit=True)
    session_name: str = newer_field("SessionName", default="")
    expect: Expectation | None = newer_field("Expect", default=None)
    success_before_passing: int = newer_field("SuccessBeforePassing", default=0)
    """A threshold that the catalog never stores, like the next two fields. The leader decodes it only to reject it."""
    failures_before_warning: int = newer_field("FailuresBeforeWarning", default=0)
    failures_before_critical: int = newer_field("FailuresBeforeCritical", default=0)


class HealthCheck(GoStruct):
    """The status and output of one check, of a node or of an instance."""

    node: str = wire("Node", default="")
    check_id: str = wire("CheckID", default="")
    name: str = wire("Name", default="")
    status: str = wire("Status", default="")
    notes: str = wire("Notes", default="")
    output: str = wire("Output", default="")
    service_id: str = wire("ServiceID", default="")
    service_name: str = wire("ServiceName", default="")
    service_tags: tuple[str, ...] | None = wire("ServiceTags", default=None)
    type: str = wire("Type", default="")
    interval: str = wire("Interval", default="")
    timeout: str = wire("Timeout", default="")
    exposed_port: int = wire("ExposedPort", default=0)
    peer_name: str = newer_field("PeerName", default="")
    definition: HealthCheckDefinition = wire("Definition", default=HealthCheckDefinition())
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class ExternalCheck(GoStruct):
    """A pyconsul extension: which agent runs an external check. `state` is `running`, `unknown` or `unattended`."""

    node: str = wire("Node", default="")
    check_id: str = wire("CheckID", default="")
    name: str = wire("Name", default="")
    status: str = wire("Status", default="")
    service_id: str = wire("ServiceID", default="")
    service_name: str = wire("ServiceName", default="")
    state: str = wire("State", default="")
    reason: str = wire("Reason", default="")
    agent: str = wire("Agent", default="")
    last_run: GoTime | None = wire("LastRun", default=None)
    last_run_by: str = wire("LastRunBy", default="")


class CheckServiceNode(GoStruct):
    """An instance with its node and the checks of both."""

    node: Node | None = wire("Node", default=None)
    service: NodeService | None = wire("Service", default=None)
    checks: tuple[HealthCheck, ...] | None = wire("Checks", default=None)


class NodeInfo(GoStruct, HoldsRows):
    """A node with all its services and checks."""

    id: str = wire("ID", default="")
    node: str = wire("Node", default="")
    address: str = wire("Address", default="")
    peer_name: str = newer_field("PeerName", default="")
    tagged_addresses: Mapping[str, str] | None = wire("TaggedAddresses", default=None)
    meta: Mapping[str, str] | None = wire("Meta", default=None)
    services: tuple[NodeService, ...] | None = wire("Services", default=None)
    checks: tuple[HealthCheck, ...] | None = wire("Checks", default=None)


class ServiceInfo(GoStruct):
    """An instance with its node and checks, and its link to a gateway if it has one."""

    node: Node | None = wire("Node", default=None)
    service: NodeService | None = wire("Service", default=None)
    checks: tuple[HealthCheck, ...] | None = wire("Checks", default=None)
    gateway_service: GatewayService | None = wire("GatewayService", default=None)


def rows_of_peer(rows: Sequence[CheckServiceNode], peer: str) -> Sequence[CheckServiceNode]:
    """Return the rows of a reply, discarding local rows if the request was for `peer`.

    Servers before Consul 1.13 ignore the peer name.
    """
    is_local = bool(rows) and rows[0].service is not None and not rows[0].service.peer_name
    return () if peer and is_local else rows


def best_address(instance: CheckServiceNode, *, wan: bool) -> tuple[str, int]:
    """Return the host and port of an instance. With `wan`, prefer the address for callers in other datacenters."""
    node = instance.node or Node()
    service = instance.service or NodeService()
    host, port = service.address or node.address, service.port
    if wan and (wan_address := (service.tagged_addresses or {}).get("wan")):
        return wan_address.address or host, wan_address.port or port
    if wan:
        return service.address or (node.tagged_addresses or {}).get("wan") or host, port
    return host, port
