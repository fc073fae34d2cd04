"""ACL filters for replies, which drop rows that the caller may not read and redact secrets.

Reads already omit hidden rows at the source (`server/acl/view.py`). These filters are the final check on every reply,
and the only check on data computed from the full state, such as write results, topologies and federation states.

`filter_reply` selects the filter by reply type. The few methods that need a different filter specify it in `methods`.
Rows are never modified in place, and a reply that needs no filtering is returned unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from pyconsul_agent.acl.access import Filter
from pyconsul_agent.acl.authorizer import Authorizer, NameRules
from pyconsul_agent.acl.rules import READ
from pyconsul_agent.acl.visible import (
    can_see_check,
    can_see_config_entry,
    can_see_gateway_instance,
    can_see_gateway_service,
    can_see_instance,
    can_see_intention,
    can_see_key,
    can_see_node,
    can_see_node_service,
    can_see_query,
    can_see_service_node,
    can_see_session,
    can_see_txn_result,
    visible_rows,
)
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.acl import ACLToken, ACLTokenListStub
from pyconsul_agent.structs.acl_requests import ACLTokenBatchResponse, ACLTokenListResponse, ACLTokenResponse
from pyconsul_agent.structs.catalog import NodeServiceList
from pyconsul_agent.structs.config_requests import IndexedConfigEntries, IndexedGenericConfigEntries
from pyconsul_agent.structs.federation import DatacenterIndexedCheckServiceNodes
from pyconsul_agent.structs.health import NodeInfo
from pyconsul_agent.structs.intention_requests import IndexedIntentions
from pyconsul_agent.structs.kv import common_prefix
from pyconsul_agent.structs.prepared_query import PreparedQuery
from pyconsul_agent.structs.requests import (
    IndexedCheckServiceNodes,
    IndexedCoordinates,
    IndexedDirEntries,
    IndexedExternalChecks,
    IndexedGatewayServices,
    IndexedHealthChecks,
    IndexedNodeDump,
    IndexedNodes,
    IndexedNodeServiceList,
    IndexedNodeServices,
    IndexedNodesWithGateways,
    IndexedPreparedQueries,
    IndexedServiceDump,
    IndexedServiceList,
    IndexedServiceNodes,
    IndexedServices,
    IndexedSessions,
    PreparedQueryExecuteResponse,
    PreparedQueryExplainResponse,
    TxnReadResponse,
    TxnResponse,
)
from pyconsul_agent.structs.topology import IndexedServiceTopology

HIDDEN = "<hidden>"
"""The placeholder for a redacted secret."""


def filter_reply[ReplyT](reply: ReplyT, authorizer: Authorizer) -> tuple[ReplyT, bool]:
    """Return the part of a reply that the caller may see, and whether anything was removed.

    Raises KeyError if there is no filter for the reply's type.
    """
    return FILTERS[type(reply)](reply, authorizer)


# --- replies that are lists -------------------------------------------------------------------------------------


def _list_filter(field: str, is_visible: Callable[[Authorizer, Any], bool], *kinds: str) -> Filter:
    """Build the filter for a reply with one list. It skips the scan if all names of `kinds` are readable."""

    def filter_rows(reply: Any, authorizer: Authorizer) -> tuple[Any, bool]:
        if kinds and _can_read_all(authorizer, kinds):
            return reply, False
        rows = getattr(reply, field)
        allowed_rows = visible_rows(rows, authorizer, is_visible)
        return (reply, False) if allowed_rows is rows else (replace(reply, **{field: allowed_rows}), True)

    return filter_rows


def _can_read_all(authorizer: Authorizer, kinds: Sequence[str]) -> bool:
    for kind in kinds:
        rules: NameRules[Any] = getattr(authorizer, kind)
        if rules.lowest < READ:
            return False
    return True


def _chain_filters(*filters: Filter) -> Filter:
    """Combine filters so that they run in order."""

    def filter_all(reply: Any, authorizer: Authorizer) -> tuple[Any, bool]:
        was_filtered = False
        for apply_filter in filters:
            reply, has_removed_rows = apply_filter(reply, authorizer)
            was_filtered |= has_removed_rows
        return reply, was_filtered

    return filter_all


_KEY_FILTER = _list_filter("entries", can_see_key, "keys")


def _filter_entries(reply: IndexedDirEntries, authorizer: Authorizer) -> tuple[IndexedDirEntries, bool]:
    """Filter a list of keys. It skips the scan if everything under their common prefix is readable."""
    keys = [entry.key for entry in reply.entries or ()]
    if keys and authorizer.keys.lowest_level_under(common_prefix(keys)) >= READ:
        return reply, False
    return _KEY_FILTER(reply, authorizer)


# --- replies of other forms -------------------------------------------------------------------------------------


def _filter_services(reply: IndexedServices, authorizer: Authorizer) -> tuple[IndexedServices, bool]:
    if authorizer.service_read_all():
        return reply, False
    services = reply.services or {}
    visible_services = {name: tags for name, tags in services.items() if authorizer.service_read(name)}
    if len(visible_services) == len(services):
        return (reply, False)
    return (replace(reply, services=visible_services), True)


def _filter_node_services(reply: IndexedNodeServices, authorizer: Authorizer) -> tuple[IndexedNodeServices, bool]:
    """Filter a node's services by name.

    compat: Consul 1.10.11 authorizes these services by ID, which reveals a denied service if its ID is allowed.
    """
    node_services = reply.node_services
    if node_services is None or _can_read_all(authorizer, ("nodes", "services")):
        return reply, False
    if node_services.node is not None and not authorizer.node_read(node_services.node.node):
        return replace(reply, node_services=None), True
    services = node_services.services or {}
    visible_services = {key: service for key, service in services.items() if can_see_node_service(authorizer, service)}
    if len(visible_services) == len(services):
        return reply, False
    return replace(reply, node_services=replace(node_services, services=visible_services)), True


def _filter_node_service_list(
    reply: IndexedNodeServiceList, authorizer: Authorizer
) -> tuple[IndexedNodeServiceList, bool]:
    node_services = reply.node_services
    if node_services.node is not None and not authorizer.node_read(node_services.node.node):
        return replace(reply, node_services=NodeServiceList()), True
    services = visible_rows(node_services.services, authorizer, can_see_node_service)
    if services is node_services.services:
        return reply, False
    return replace(reply, node_services=replace(node_services, services=services)), True


def _filter_node_dump(reply: IndexedNodeDump, authorizer: Authorizer) -> tuple[IndexedNodeDump, bool]:
    """Filter the nodes, and the services and checks on each."""
    if _can_read_all(authorizer, ("nodes", "services")):
        return reply, False
    was_filtered = False
    visible_nodes: list[NodeInfo] = []
    for node in reply.dump or ():
        if not authorizer.node_read(node.node):
            was_filtered = True
            continue
        services = visible_rows(node.services, authorizer, can_see_node_service)
        checks = visible_rows(node.checks, authorizer, can_see_check)
        if services is not node.services or checks is not node.checks:
            was_filtered = True
            node = replace(node, services=services, checks=checks)
        visible_nodes.append(node)
    return (replace(reply, dump=tuple(visible_nodes)), True) if was_filtered else (reply, False)


def _filter_topology(reply: IndexedServiceTopology, authorizer: Authorizer) -> tuple[IndexedServiceTopology, bool]:
    topology = reply.service_topology
    if topology is None:
        return reply, False

    def readable(by_service: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
        return by_service and {
            name: instances for name, instances in by_service.items() if authorizer.service_read(name)
        }

    visible_topology = replace(
        topology,
        upstreams=visible_rows(topology.upstreams, authorizer, can_see_instance),
        downstreams=visible_rows(topology.downstreams, authorizer, can_see_instance),
        upstream_decisions=readable(topology.upstream_decisions),
        downstream_decisions=readable(topology.downstream_decisions),
        upstream_sources=readable(topology.upstream_sources),
        downstream_sources=readable(topology.downstream_sources),
    )
    if visible_topology == topology:
        return reply, False
    return replace(reply, service_topology=visible_topology, filtered_by_acls=True), True


def _filter_mesh_gateways(
    reply: DatacenterIndexedCheckServiceNodes, authorizer: Authorizer
) -> tuple[DatacenterIndexedCheckServiceNodes, bool]:
    """Filter each datacenter's gateways, and drop datacenters that have none left."""
    nodes_by_datacenter = reply.datacenter_nodes or {}
    visible_by_datacenter = {
        name: visible_rows(nodes, authorizer, can_see_instance) for name, nodes in nodes_by_datacenter.items()
    }
    if all(visible_by_datacenter[name] is nodes for name, nodes in nodes_by_datacenter.items()):
        return reply, False
    return replace(
        reply, datacenter_nodes={name: nodes for name, nodes in visible_by_datacenter.items() if nodes}
    ), True


# --- secrets ----------------------------------------------------------------------------------------------------


def redacted_query(query: PreparedQuery, authorizer: Authorizer) -> PreparedQuery:
    """Redact the query's token unless the caller may see secrets."""
    return query if not query.token or authorizer.acl_write() else replace(query, token=HIDDEN)


def redacted_queries(reply: IndexedPreparedQueries, authorizer: Authorizer) -> tuple[IndexedPreparedQueries, bool]:
    """Redact the tokens of all queries in the reply unless the caller may see secrets."""
    if not any(query.token for query in reply.queries or ()):
        return reply, False
    return replace(reply, queries=tuple([redacted_query(query, authorizer) for query in reply.queries or ()])), False


def _filter_explained_query(
    reply: PreparedQueryExplainResponse, authorizer: Authorizer
) -> tuple[PreparedQueryExplainResponse, bool]:
    query = redacted_query(reply.query, authorizer)
    return (reply if query is reply.query else replace(reply, query=query)), False


def redacted_token[TokenT: (ACLToken, ACLTokenListStub)](token: TokenT, authorizer: Authorizer) -> TokenT:
    """Redact the token's secret unless the caller may see secrets."""
    return token if authorizer.acl_write() else replace(token, secret_id=HIDDEN)


def _filter_token(reply: ACLTokenResponse, authorizer: Authorizer) -> tuple[ACLTokenResponse, bool]:
    if reply.token is None or authorizer.acl_write():
        return reply, False
    return replace(reply, token=redacted_token(reply.token, authorizer), redacted=True), False


def _filter_tokens(reply: Any, authorizer: Authorizer) -> tuple[Any, bool]:
    if not reply.tokens or authorizer.acl_write():
        return reply, False
    tokens = tuple([redacted_token(token, authorizer) for token in reply.tokens])
    extra_fields = {"redacted": True} if isinstance(reply, ACLTokenBatchResponse) else {}
    return replace(reply, tokens=tokens, **extra_fields), False


_INSTANCE_FILTER = _list_filter("nodes", can_see_instance, "nodes", "services")
_GATEWAY_SERVICE_FILTER = _list_filter("services", can_see_gateway_service, "services")

FILTERS: dict[type, Filter] = {
    ACLTokenBatchResponse: _filter_tokens,
    ACLTokenListResponse: _filter_tokens,
    ACLTokenResponse: _filter_token,
    DatacenterIndexedCheckServiceNodes: _filter_mesh_gateways,
    IndexedCheckServiceNodes: _INSTANCE_FILTER,
    IndexedConfigEntries: _list_filter("entries", can_see_config_entry),
    IndexedCoordinates: _list_filter("coordinates", can_see_node, "nodes"),
    IndexedDirEntries: _filter_entries,
    IndexedExternalChecks: _list_filter("checks", can_see_check, "nodes", "services"),
    IndexedGatewayServices: _GATEWAY_SERVICE_FILTER,
    IndexedGenericConfigEntries: _list_filter("entries", can_see_config_entry),
    IndexedHealthChecks: _list_filter("health_checks", can_see_check, "nodes", "services"),
    IndexedIntentions: _list_filter("intentions", can_see_intention, "intentions"),
    IndexedNodeDump: _filter_node_dump,
    IndexedNodeServiceList: _filter_node_service_list,
    IndexedNodeServices: _filter_node_services,
    IndexedNodes: _list_filter("nodes", can_see_node, "nodes"),
    IndexedNodesWithGateways: _chain_filters(
        _INSTANCE_FILTER, _list_filter("gateways", can_see_gateway_service, "services")
    ),
    IndexedPreparedQueries: _chain_filters(_list_filter("queries", can_see_query), redacted_queries),
    IndexedServiceDump: _list_filter("dump", can_see_gateway_instance, "nodes", "services"),
    IndexedServiceList: _list_filter("services", lambda by, row: by.service_read(row.name), "services"),
    IndexedServiceNodes: _list_filter("service_nodes", can_see_service_node, "nodes", "services"),
    IndexedServiceTopology: _filter_topology,
    IndexedServices: _filter_services,
    IndexedSessions: _list_filter("sessions", can_see_session, "sessions"),
    PreparedQueryExecuteResponse: _INSTANCE_FILTER,
    PreparedQueryExplainResponse: _filter_explained_query,
    TxnReadResponse: _list_filter("results", can_see_txn_result),
    TxnResponse: _list_filter("results", can_see_txn_result),
}
"""The ACL filter for each reply type."""
