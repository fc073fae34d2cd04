"""Health queries: checks, and service instances with the checks that apply to them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter

from pyconsul_agent.state.catalog import (
    CHECKS,
    LAST_UNLINK_INDEX,
    NODES,
    SERVICES,
    filter_by_node_meta,
    gateway_instances,
    has_tags,
    instances,
)
from pyconsul_agent.state.keys import exact_key, node_prefix, service_key
from pyconsul_agent.state.schema import ServiceRow
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import SEPARATOR, fold
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.base import convert_struct
from pyconsul_agent.structs.catalog import Node
from pyconsul_agent.structs.config_kinds import INGRESS_GATEWAY
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck, NodeInfo
from pyconsul_agent.structs.slices import (
    LARGE_ROW_COUNT,
    Steps,
    count_rows,
    filter_in_slices,
    in_slices,
    map_in_slices,
    run_steps,
)

ANY_STATE = "any"
NodeMetaFilters = Mapping[str, str] | None


def node_checks(store: Store, watch: WatchSet, node: str) -> tuple[int, list[HealthCheck]]:
    """List the checks of a node, including those of its services."""
    watch.prefix(CHECKS, node_prefix(node))
    return store.index(CHECKS), store.tables.checks.scan(node_prefix(node))


def service_checks(
    store: Store, watch: WatchSet, name: str, filters: NodeMetaFilters = None
) -> Steps[tuple[int, list[HealthCheck]]]:
    """List the checks of all instances of a service, excluding node checks."""
    watch.lookup(CHECKS, "service", fold(name))
    rows = yield from store.tables.checks.lookup_in_steps("service", fold(name))
    return (yield from _filter_by_node_meta(store, watch, rows, filters))


def checks_in_state(
    store: Store, watch: WatchSet, state: str, filters: NodeMetaFilters = None
) -> Steps[tuple[int, list[HealthCheck]]]:
    """List the checks with a given status, or all checks for `any`."""
    if state == ANY_STATE:
        watch.table(CHECKS)
        rows = yield from store.tables.checks.scan_in_steps()
    else:
        watch.lookup(CHECKS, "status", exact_key(state))
        rows = yield from store.tables.checks.lookup_in_steps("status", exact_key(state))
    return (yield from _filter_by_node_meta(store, watch, rows, filters))


def _filter_by_node_meta(
    store: Store, watch: WatchSet, rows: list[HealthCheck], filters: NodeMetaFilters
) -> Steps[tuple[int, list[HealthCheck]]]:
    if not filters:
        return store.index(CHECKS), rows
    watch.table(NODES)
    return store.index(CHECKS, NODES), (yield from filter_by_node_meta(store, rows, filters))


def service_nodes_in_steps(
    store: Store, watch: WatchSet, name: str, *, connect: bool = False, tags: Sequence[str] = ()
) -> Steps[tuple[int, list[CheckServiceNode]]]:
    """List the instances of a service that have all `tags`, each with its node, the node's checks and its own."""
    index, rows = yield from instances(store, watch, name, connect=connect, missing=(NODES, SERVICES, CHECKS))
    if tags:
        rows = yield from filter_in_slices(rows, lambda row: has_tags(row.service, tags))
    return index, (yield from map_in_slices(rows, partial(with_checks, store)))


def service_nodes(
    store: Store, watch: WatchSet, name: str, *, connect: bool = False
) -> tuple[int, list[CheckServiceNode]]:
    """Run `service_nodes_in_steps` to completion."""
    return run_steps(service_nodes_in_steps(store, watch, name, connect=connect))


def service_on_nodes(store: Store, name: str, nodes: Iterable[bytes], *, connect: bool) -> list[CheckServiceNode]:
    """Return the results of `service_nodes` for the nodes with these keys, excluding gateways."""
    lookup = store.tables.services.lookup_with_prefix
    index = "connect" if connect else "name"
    return [with_checks(store, row) for node in nodes for row in lookup(index, fold(name), node + SEPARATOR)]


def ingress_nodes(store: Store, watch: WatchSet, name: str) -> tuple[int, list[CheckServiceNode]]:
    """List the instances of the ingress gateways that expose a service, without duplicates."""
    return gateway_nodes(store, watch, name, INGRESS_GATEWAY)


def gateway_nodes(store: Store, watch: WatchSet, name: str, kind: str) -> tuple[int, list[CheckServiceNode]]:
    """List the instances of the gateways of one kind that route to a service, without duplicates."""
    index, gateways = gateway_instances(store, watch, name, kind)
    nodes: list[CheckServiceNode] = []
    for gateway in sorted({row.service.service.lower() for row in gateways}):
        nodes += service_nodes(store, watch, gateway)[1]
    return max(index, store.index(LAST_UNLINK_INDEX)), nodes


def with_checks(store: Store, row: ServiceRow) -> CheckServiceNode:
    """Join an instance with its node and its checks, node checks first."""
    table = store.tables.checks
    checks = table.lookup("node_service", service_key(row.node, ""))
    if row.service.id:
        checks = checks + table.lookup("node_service", service_key(row.node, row.service.id))
    node = store.tables.nodes.get(fold(row.node))
    return CheckServiceNode(node=node, service=row.service, checks=tuple(checks) or None)


def _all_with_checks(store: Store, rows: Iterable[ServiceRow]) -> Iterator[CheckServiceNode]:
    """Apply `with_checks` to rows sorted by node, looking up each node and its checks only once."""
    lookup = store.tables.checks.lookup
    for name, node_rows in groupby(rows, attrgetter("node")):
        node = store.tables.nodes.get(fold(name))
        node_level_checks = lookup("node_service", service_key(name, ""))
        for row in node_rows:
            instance_checks = lookup("node_service", service_key(name, row.service.id)) if row.service.id else ()
            yield CheckServiceNode(
                node=node, service=row.service, checks=(*node_level_checks, *instance_checks) or None
            )


def node_info(store: Store, watch: WatchSet, name: str) -> tuple[int, list[NodeInfo]]:
    """Return one node with its services and checks, or an empty list if it is unknown."""
    for table in (SERVICES, CHECKS):
        watch.prefix(table, node_prefix(name))
    watch.row(NODES, fold(name))
    node = store.tables.nodes.get(fold(name))
    return store.index(NODES, SERVICES, CHECKS), [] if node is None else [_build_node_info(store, node)]


def node_dump(store: Store, watch: WatchSet) -> Steps[tuple[int, list[NodeInfo]]]:
    """List all nodes with their services and checks."""
    for table in (NODES, SERVICES, CHECKS):
        watch.table(table)
    dump: list[NodeInfo] = []
    count = 0
    for node in (yield from store.tables.nodes.scan_in_steps()):
        dump.append(_build_node_info(store, node))
        count += count_rows(dump[-1])
        if count > LARGE_ROW_COUNT:
            count = 0
            yield
    return store.index(NODES, SERVICES, CHECKS), dump


def _build_node_info(store: Store, node: Node) -> NodeInfo:
    prefix = node_prefix(node.node)
    return convert_struct(
        node,
        NodeInfo,
        services=tuple(row.service for row in store.tables.services.scan(prefix)) or None,
        checks=tuple(store.tables.checks.scan(prefix)) or None,
    )


def service_dump(store: Store, watch: WatchSet, kind: str | None = None) -> Steps[tuple[int, list[CheckServiceNode]]]:
    """List all instances, or those of one kind, with their checks."""
    for table in (NODES, SERVICES, CHECKS):
        watch.table(table)
    if kind is None:
        index, rows = store.index(NODES, SERVICES, CHECKS), (yield from store.tables.services.scan_in_steps())
    else:
        index = store.index(f"service_kind.{kind or 'typical'}")
        rows = yield from store.tables.services.lookup_in_steps("kind", exact_key(kind))
    return index, (yield from in_slices(rows, partial(_all_with_checks, store)))
