"""Adds the JSON fields that Consul 1.16.4 shows even when they are empty."""

from __future__ import annotations

from pyconsul_agent.structs.catalog import NodeService, ServiceNode
from pyconsul_agent.structs.health import CheckServiceNode, NodeInfo
from pyconsul_agent.structs.prepared_query import PreparedQuery
from pyconsul_agent.wire.go.gojson import Rendered, render

EMPTY_QUERY_FIELDS = ("SamenessGroup", "Peer")


def full_service_json(service: NodeService) -> Rendered:
    """Render a catalog service with its empty fields."""
    return Rendered(render(service), PeerName=service.peer_name)


def full_instance_json(instance: CheckServiceNode) -> Rendered:
    """Render a service, its node and its checks with their empty fields."""
    document = Rendered(render(instance))
    if instance.service is not None:
        document["Service"]["PeerName"] = instance.service.peer_name
    return document


def full_service_node_json(row: ServiceNode) -> Rendered:
    """Render a row of `/v1/catalog/service` with its empty fields."""
    document = Rendered(render(row))
    document.setdefault("ServiceLocality", None)
    return document


def full_node_info_json(node: NodeInfo) -> Rendered:
    """Render a node, its services and its checks with their empty fields."""
    document = Rendered(render(node))
    for service in document["Services"] or ():
        service["PeerName"] = node.peer_name
    return document


def full_query_json(query: PreparedQuery) -> Rendered:
    """Render a prepared query with its empty fields."""
    document = Rendered(render(query))
    for name in EMPTY_QUERY_FIELDS:
        document["Service"].setdefault(name, "")
    document["Service"]["Failover"].setdefault("Targets", None)
    return document


def drop_empty_query_fields(document: object) -> None:
    """Remove the fields that `full_query_json` adds, so that a query can be written as it was read."""
    service = document.get("Service") if isinstance(document, dict) else None
    for name in EMPTY_QUERY_FIELDS:
        if isinstance(service, dict) and service.get(name) == "":
            del service[name]
