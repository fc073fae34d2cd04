"""Selects among tagged addresses, and translates addresses in replies for callers in other datacenters."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.catalog import Node, NodeService, ServiceAddress, ServiceNode
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.requests import (
    IndexedCheckServiceNodes,
    IndexedNodes,
    IndexedNodeServiceList,
    IndexedNodeServices,
    IndexedServiceNodes,
    PreparedQueryExecuteResponse,
    QueryMeta,
)

ANY_FAMILY = 0


def host_address(default: str, tagged_addresses: Mapping[str, str], family: int, *, wan: bool) -> str:
    """Return the address to use for an IP version (4, 6 or ANY_FAMILY)."""
    v4 = tagged_addresses.get("lan_ipv4", "")
    v6 = tagged_addresses.get("lan_ipv6", "")
    if wan:
        default = tagged_addresses.get("wan") or default
        v4 = tagged_addresses.get("wan_ipv4") or v4
        v6 = tagged_addresses.get("wan_ipv6") or v6
    if family == 4:
        return v4 or default
    return v6 or default if family == 6 else v6 or v4 or default


def service_endpoint(
    address: str, port: int, tagged_addresses: Mapping[str, ServiceAddress], family: int, *, wan: bool
) -> tuple[str, int]:
    """Like `host_address`, but return a service instance's address and port."""
    texts = {tag: entry.address for tag, entry in tagged_addresses.items()}
    if wan and "wan" in tagged_addresses:
        port = tagged_addresses["wan"].port or port
    return host_address(address, texts, family, wan=wan), port


def with_wan_addresses[ReplyT: QueryMeta](reply: ReplyT) -> ReplyT:
    """Return the reply with its nodes and instances at their WAN addresses. A reply without any is unchanged."""
    changes: dict[str, Any]
    match reply:
        case IndexedNodes(nodes=tuple(nodes)):
            changes = {"nodes": tuple(map(_translate_node, nodes))}
        case IndexedCheckServiceNodes(nodes=tuple(rows)) | PreparedQueryExecuteResponse(nodes=tuple(rows)):
            changes = {"nodes": tuple(map(_translate_instance, rows))}
        case IndexedServiceNodes(service_nodes=tuple(flat)):
            changes = {"service_nodes": tuple(map(_translate_flat_instance, flat))}
        case IndexedNodeServices(node_services=by_id) if by_id is not None and by_id.node is not None:
            services = {name: _translate_service(service) for name, service in (by_id.services or {}).items()}
            changes = {"node_services": replace(by_id, node=_translate_node(by_id.node), services=services)}
        case IndexedNodeServiceList(node_services=listed) if listed.node is not None:
            translated_services = listed.services and tuple(map(_translate_service, listed.services))
            changes = {
                "node_services": replace(listed, node=_translate_node(listed.node), services=translated_services)
            }
        case _:
            return reply
    return replace(reply, **changes)


def _translate_node(node: Node) -> Node:
    return replace(node, address=host_address(node.address, node.tagged_addresses or {}, ANY_FAMILY, wan=True))


def _translate_service(service: NodeService) -> NodeService:
    tagged_addresses = service.tagged_addresses or {}
    address, port = service_endpoint(service.address, service.port, tagged_addresses, ANY_FAMILY, wan=True)
    return replace(service, address=address, port=port)


def _translate_instance(row: CheckServiceNode) -> CheckServiceNode:
    return replace(
        row, node=row.node and _translate_node(row.node), service=row.service and _translate_service(row.service)
    )


def _translate_flat_instance(row: ServiceNode) -> ServiceNode:
    tagged_addresses = row.service_tagged_addresses or {}
    address, port = service_endpoint(row.service_address, row.service_port, tagged_addresses, ANY_FAMILY, wan=True)
    host = host_address(row.address, row.tagged_addresses or {}, ANY_FAMILY, wan=True)
    return replace(row, address=host, service_address=address, service_port=port)
