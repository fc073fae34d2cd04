"""Catalog queries for nodes, services and service instances."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.config_entry import CONFIG_ENTRIES, entry_key, has_destination, service_protocol
from pyconsul_agent.state.gateway import GATEWAY_SERVICES, gateway_prefix
from pyconsul_agent.state.keys import exact_key, node_prefix
from pyconsul_agent.state.schema import ServiceRow, Tables
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.system import VIRTUAL_IPS, feature_enabled_index
from pyconsul_agent.state.table import fold
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.catalog import GatewayService, Node, NodeService, ServiceName, ServiceNode, Weights
from pyconsul_agent.structs.config_kinds import (
    INGRESS_GATEWAY,
    SERVICE_DEFAULTS,
    TERMINATING_GATEWAY,
    WILDCARD,
    ConfigEntry,
)
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.slices import Steps, filter_in_slices, map_in_slices, run_steps

NODES = "nodes"
SERVICES = "services"
CHECKS = "checks"
LAST_EXTINCTION_INDEX = "service_last_extinction"
LAST_UNLINK_INDEX = "pyconsul-last-unlinked"
"""The index at which a gateway or a proxy was last unlinked from a service."""
INDEX_TABLE = "index"

ZERO_WEIGHTS = Weights()


def matches_meta(node: Node | None, filters: Mapping[str, str] | None) -> bool:
    """Return whether a node matches all metadata filters."""
    if not filters:
        return True
    meta = (node.meta if node else None) or {}
    return all(meta.get(name) == value for name, value in filters.items())


def list_nodes(store: Store, watch: WatchSet, filters: Mapping[str, str] | None = None) -> tuple[int, list[Node]]:
    """List the nodes that match the metadata filters, sorted by name."""
    watch.table(NODES)
    return store.index(NODES), [node for node in store.tables.nodes.scan() if matches_meta(node, filters)]


def filter_by_node_meta[RowT: (ServiceRow, HealthCheck)](
    store: Store, rows: list[RowT], filters: Mapping[str, str] | None
) -> Steps[list[RowT]]:
    """Return the rows whose nodes match the metadata filters."""
    if not filters:
        return rows
    return (
        yield from filter_in_slices(rows, lambda row: matches_meta(store.tables.nodes.get(fold(row.node)), filters))
    )


def list_services(
    store: Store, watch: WatchSet, filters: Mapping[str, str] | None = None
) -> Steps[tuple[int, dict[str, tuple[str, ...]]]]:
    """List the service names, each with the tags of all its instances."""
    watch.table(SERVICES)
    index = store.index(SERVICES)
    if filters:
        watch.table(NODES)
        index = store.index(SERVICES, NODES)
    rows = yield from filter_by_node_meta(store, (yield from store.tables.services.scan_in_steps()), filters)
    return index, (yield from tags_by_name(rows, lambda row: (row.service.service, row.service.tags)))


def tags_by_name[T](
    rows: Sequence[T], name_and_tags: Callable[[T], tuple[str, Iterable[str] | None]]
) -> Steps[dict[str, tuple[str, ...]]]:
    """Collect the tags of all instances of each service. Names and tags are sorted."""
    tag_sets: dict[str, set[str]] = {}

    def note(row: T) -> None:
        name, tags = name_and_tags(row)
        tag_sets.setdefault(name, set()).update(tags or ())

    yield from map_in_slices(rows, note)
    return dict((yield from map_in_slices(sorted(tag_sets), lambda name: (name, tuple(sorted(tag_sets.pop(name)))))))


def all_instances(
    store: Store, watch: WatchSet, filters: Mapping[str, str] | None
) -> Steps[tuple[int, list[ServiceNode]]]:
    """List all instances, joined with their nodes, on nodes that match the metadata filters."""
    watch.table(SERVICES)
    watch.table(NODES)
    rows = yield from filter_by_node_meta(store, (yield from store.tables.services.scan_in_steps()), filters)
    return store.index(SERVICES, NODES), (yield from map_in_slices(rows, partial(service_node, store)))


def service_names(store: Store, watch: WatchSet) -> Steps[tuple[int, list[ServiceName]]]:
    """List the names of all services, sorted."""
    watch.table(SERVICES)
    names = {row.service.service for row in (yield from store.tables.services.scan_in_steps())}
    return store.index(SERVICES), (yield from map_in_slices(sorted(names), lambda name: ServiceName(name=name)))


def node_services(store: Store, watch: WatchSet, node: str) -> tuple[int, Node | None, list[NodeService]]:
    """Look up a node and its services, by name or by a unique ID prefix of at least 2 characters."""
    watch.row(NODES, fold(node))
    watch.prefix(SERVICES, node_prefix(node))
    row = store.tables.nodes.get(fold(node))
    if row is None:
        matches = _nodes_by_id(store, watch, node)
        if len(matches) != 1:
            return store.index(NODES) if matches else 0, None, []
        row = matches[0]
        watch.prefix(SERVICES, node_prefix(row.node))
    services = [row.service for row in store.tables.services.scan(node_prefix(row.node))]
    return store.index(NODES, SERVICES), row, services


ID_PREFIX_LENGTH_MIN = 2


def _nodes_by_id(store: Store, watch: WatchSet, prefix: str) -> list[Node]:
    """Return the nodes whose ID starts with `prefix`, if it is a valid ID prefix."""
    digits = prefix.replace("-", "")
    if len(prefix) < ID_PREFIX_LENGTH_MIN or len(digits) % 2 or not all(c in "0123456789abcdefABCDEF" for c in digits):
        return []
    watch.table(NODES)
    return [node for node in store.tables.nodes.rows.values() if node.id.lower().startswith(prefix.lower())]


def instances(
    store: Store, watch: WatchSet, name: str, *, connect: bool = False, missing: tuple[str, ...] = (NODES, SERVICES)
) -> Steps[tuple[int, list[ServiceRow]]]:
    """Return the index and the instances of a service, or with `connect` the instances that serve it in the mesh.

    If there are instances, the index is the highest `service.<name>` of their spellings. Otherwise it is the index at
    which any service last lost its final instance, or else `service.<name>` (with `connect`, there may be instances
    without a proxy), or else the highest index of the tables in `missing`. Names are case-insensitive.
    """
    index_name = "connect" if connect else "name"
    min_index = 0
    watch.lookup(SERVICES, index_name, fold(name))
    rows = yield from store.tables.services.lookup_in_steps(index_name, fold(name))
    if connect:
        min_index, gateways = gateway_instances(store, watch, name, TERMINATING_GATEWAY)
        rows = rows + gateways
    hidden_names = [
        service_name for service_name in store.hidden_services if connect or fold(service_name) == fold(name)
    ]
    index_names = _service_index_names(rows) + [f"service.{service_name}" for service_name in hidden_names]
    if not index_names:
        own_index_names = _service_index_names(store.tables.services.lookup("name", fold(name)))
        return store.index(LAST_EXTINCTION_INDEX) or store.index(*own_index_names) or store.index(*missing), []
    for entry in index_names:
        watch.row(INDEX_TABLE, exact_key(entry))
    return max(min_index, store.index(*index_names)), rows


def connect_index(store: Store, index: int) -> int:
    """Return the blocking-query index for a service's Connect instances, which must increase with every change.

    compat: Consul's index stays the same or decreases when a gateway is unlinked or the last proxy with a given name is
    removed. Consul's proxies learn of these changes from streams, but pyconsul's rely on blocking queries.
    """
    return max(index, store.index(GATEWAY_SERVICES, LAST_EXTINCTION_INDEX, LAST_UNLINK_INDEX))


def _service_index_names(rows: Iterable[ServiceRow]) -> list[str]:
    """Return the index entry names for these instances, one for each spelling of a service name."""
    return [f"service.{name}" for name in sorted({row.service.service for row in rows})]


def gateway_instances(store: Store, watch: WatchSet, name: str, kind: str) -> tuple[int, list[ServiceRow]]:
    """Return the instances of the gateways of one kind that route to a service.

    The index is the highest of the mappings and the gateways. It does not decrease when a gateway is removed.
    """
    watch.lookup(GATEWAY_SERVICES, "service", fold(name))
    index = 0
    all_rows = []
    for mapping in store.tables.gateway_services.lookup("service", fold(name)):
        if mapping.gateway_kind != kind:
            continue
        gateway_index, rows = run_steps(instances(store, watch, mapping.gateway.name, missing=()))
        index = max(index, mapping.modify_index, gateway_index)
        all_rows += rows
    return index, all_rows


def gateway_services(store: Store, watch: WatchSet, gateway: str) -> tuple[int, list[GatewayService]]:
    """List the services behind a gateway, or behind all gateways if none is named. Wildcards are expanded."""
    watch.table(GATEWAY_SERVICES)
    watch.table(CONFIG_ENTRIES)
    watch.row(INDEX_TABLE, exact_key(GATEWAY_SERVICES))
    prefix = gateway_prefix(gateway) if gateway else b""
    index = store.index(GATEWAY_SERVICES)
    mappings = []
    kinds_enabled_index = feature_enabled_index(store.tables, VIRTUAL_IPS)
    for row in store.tables.gateway_services.scan(prefix):
        index = max(index, row.modify_index)
        if row.service.name == WILDCARD:
            continue
        if row.gateway_kind == INGRESS_GATEWAY and row.from_wildcard:
            # A wildcard covers only the services whose protocol matches its listener's.
            index = max(index, store.index(CONFIG_ENTRIES))
            if service_protocol(store.tables, row.service.name) != row.protocol:
                continue
        # The link was written before links stored their kind.
        is_unmarked = not kinds_enabled_index or row.modify_index < kinds_enabled_index
        if is_unmarked and row.gateway_kind == TERMINATING_GATEWAY and _is_destination(store, row.service.name):
            index = max(index, store.index(CONFIG_ENTRIES))
            row = replace(row, service_kind="destination")
        mappings.append(row)
    return index, mappings


def _is_destination(store: Store, name: str) -> bool:
    """Return whether a service has a `Destination` in its defaults and no instances."""
    return has_destination(service_defaults(store.tables, name)) and not store.tables.services.lookup(
        "name", fold(name)
    )


def service_defaults(tables: Tables, name: str) -> ConfigEntry | None:
    """Return the service-defaults entry of a service, or None."""
    return tables.config_entries.get(entry_key(SERVICE_DEFAULTS, name))


def instances_at_address(store: Store, watch: WatchSet, address: str) -> tuple[int, list[ServiceRow]]:
    """List the instances at an address. An instance without its own address uses its node's."""
    watch.table(SERVICES)
    watch.table(NODES)
    rows = []
    for row in store.tables.services.scan():
        node = store.tables.nodes.get(fold(row.node))
        if (row.service.address or (node.address if node else "")) == address:
            rows.append(row)
    return store.index(NODES, SERVICES), rows


def has_tags(service: NodeService, tags: Iterable[str]) -> bool:
    """Return whether a service has all these tags, ignoring case."""
    service_tags = {tag.lower() for tag in service.tags or ()}
    return all(tag.lower() in service_tags for tag in tags)


def service_node(store: Store, row: ServiceRow) -> ServiceNode:
    """Join an instance with its node. As in Consul, tags and metadata are never nil in the result."""
    node = store.tables.nodes.get(fold(row.node)) or Node(node=row.node)
    service = row.service
    return ServiceNode(
        id=node.id,
        node=node.node,
        address=node.address,
        datacenter=node.datacenter,
        tagged_addresses=node.tagged_addresses,
        node_meta=node.meta,
        service_kind=service.kind,
        service_id=service.id,
        service_name=service.service,
        service_tags=service.tags or (),
        service_address=service.address,
        service_tagged_addresses=service.tagged_addresses or None,
        service_weights=service.weights or ZERO_WEIGHTS,
        service_meta=service.meta or {},
        service_port=service.port,
        service_ports=service.ports,
        service_locality=service.locality,
        peer_name=service.peer_name,
        service_socket_path=service.socket_path,
        service_enable_tag_override=service.enable_tag_override,
        service_proxy=service.proxy,
        service_connect=service.connect,
        create_index=service.create_index,
        modify_index=service.modify_index,
    )
