"""Data types of the virtual IPs of services in the mesh.

An `ip` is an offset from 240.0.0.0, as an address of 4 or 16 bytes.
"""

from __future__ import annotations

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.catalog import NodeService, ServiceAddress, ServiceName
from pyconsul_agent.structs.requests import DCSpecificRequest

VIRTUAL_TAG = "consul-virtual"
"""The tagged address of a proxy; a terminating gateway has `consul-virtual:<service>` for each service behind it."""


class PeeredServiceName(GoStruct):
    """A service's name, and the peer that it was imported from, if any."""

    service_name: ServiceName = wire("ServiceName", default=ServiceName())
    peer: str = wire("Peer", default="")


class ServiceVirtualIP(GoStruct):
    """The virtual IP of a service, and the addresses that were assigned to it manually."""

    service: PeeredServiceName = wire("Service", default=PeeredServiceName())
    ip: bytes = wire("IP", default=b"")
    manual_ips: tuple[str, ...] | None = wire("ManualIPs", default=None)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class FreeVirtualIP(GoStruct):
    """Consul's `FreeVirtualIP`: an address that was released, or the highest one that was ever assigned."""

    ip: bytes = wire("IP", default=b"")
    is_counter: bool = wire("IsCounter", default=False)


class ManualIPsRequest(DCSpecificRequest):
    """Arguments of `Internal.AssignManualServiceVIPs` (Consul's `AssignServiceManualVIPsRequest`)."""

    service: str = wire("Service", default="")
    addresses: tuple[str, ...] | None = wire("ManualVIPs", default=None)


class ManualIPsResponse(GoStruct):
    """Reply of `Internal.AssignManualServiceVIPs` (Consul's `AssignServiceManualVIPsResponse`)."""

    found: bool = wire("Found", default=False)
    unassigned_from: tuple[PeeredServiceName, ...] | None = wire("UnassignedFrom", default=None)


def without_virtual_ips(stored_service: NodeService, registered_service: NodeService) -> NodeService:
    """Return a catalog instance without the virtual IPs that the servers added to its registration."""
    own_addresses = registered_service.tagged_addresses or {}
    stored_addresses = stored_service.tagged_addresses or {}
    addresses = {
        tag: address
        for tag, address in stored_addresses.items()
        if tag in own_addresses or tag.partition(":")[0] != VIRTUAL_TAG
    }
    return replace(stored_service, tagged_addresses=addresses)


def virtual_ips_of(stored_service: NodeService) -> dict[str, ServiceAddress]:
    """Return the tagged addresses of a catalog instance that are virtual IPs."""
    addresses = stored_service.tagged_addresses or {}
    return {tag: address for tag, address in addresses.items() if tag.partition(":")[0] == VIRTUAL_TAG}
