"""Maintains the derived tables for gateway services and mesh topology.

Both tables are derived from config entries and registrations; no command writes them, and snapshots do not carry them.

compat: a wildcard covers the same services as in Consul 1.16.4 immediately after a restore. At other times, Consul's
result depends on the order of writes, and a registration replaces an explicitly listed service's link with the
wildcard's link.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.keys import service_key
from pyconsul_agent.state.schema import MeshLink, ServiceRow, Tables
from pyconsul_agent.state.store import Txn
from pyconsul_agent.state.system import VIRTUAL_IPS, feature_enabled_index
from pyconsul_agent.state.table import fold, join
from pyconsul_agent.structs.catalog import GatewayService, NodeService, ServiceName
from pyconsul_agent.structs.config_entry import (
    IngressGatewayConfigEntry,
    ServiceConfigEntry,
    TerminatingGatewayConfigEntry,
)
from pyconsul_agent.structs.config_kinds import INGRESS_GATEWAY, SERVICE_DEFAULTS, TERMINATING_GATEWAY, WILDCARD

GATEWAY_SERVICES = "gateway-services"
MESH_TOPOLOGY = "mesh-topology"
CONNECT_PROXY = "connect-proxy"
CONSUL_SERVICE = "consul"
PREPARED_QUERY = "prepared_query"
SERVICE, DESTINATION = "service", "destination"
"""The values of `ServiceKind`."""


def gateway_prefix(gateway: str) -> bytes:
    """Return the key prefix of a gateway's services."""
    return join(fold(gateway), b"")


def _key(row: GatewayService) -> bytes:
    port = (row.port + (1 << 63)) % (1 << 64)
    return join(fold(row.gateway.name), fold(row.service.name), port.to_bytes(8, "big"))


def link_key(upstream: str, downstream: str) -> bytes:
    """Return the key of a link in the mesh topology table."""
    return join(fold(upstream), fold(downstream))


# --- from config entries ----------------------------------------------------------------------------------------


def ingress_links(entry: IngressGatewayConfigEntry) -> list[GatewayService]:
    """Return the links to the services that an ingress gateway exposes."""
    return [
        GatewayService(
            gateway=ServiceName(name=entry.name),
            service=ServiceName(name=service.name),
            gateway_kind=INGRESS_GATEWAY,
            hosts=service.hosts,
            port=listener.port,
            protocol=listener.protocol,
        )
        for listener in entry.listeners or ()
        for service in listener.services or ()
    ]


def terminating_links(entry: TerminatingGatewayConfigEntry) -> list[GatewayService]:
    """Return the links to the services behind a terminating gateway."""
    return [
        GatewayService(
            gateway=ServiceName(name=entry.name),
            service=ServiceName(name=service.name),
            gateway_kind=TERMINATING_GATEWAY,
            key_file=service.key_file,
            cert_file=service.cert_file,
            ca_file=service.ca_file,
            sni=service.sni,
            disable_auto_host_rewrite=service.disable_auto_host_rewrite,
        )
        for service in entry.services or ()
    ]


def link_gateway(txn: Txn, gateway: str, kind: str, rows: Iterable[GatewayService]) -> None:
    """Replace all services of a gateway."""
    _delete_links(txn, gateway, kind)
    for row in rows:
        if row.service.name == WILDCARD:
            _expand_wildcard(txn, row)
        else:
            service_kind = _service_kind(txn.tables, row.service.name) if kind == TERMINATING_GATEWAY else ""
            _put_link(txn, replace(row, service_kind=service_kind))
    txn.raise_index(GATEWAY_SERVICES)


def unlink_gateway(txn: Txn, gateway: str, kind: str) -> None:
    """Remove all links of a gateway whose config entry is deleted."""
    _delete_links(txn, gateway, kind)
    txn.raise_index(GATEWAY_SERVICES)


def _delete_links(txn: Txn, gateway: str, kind: str) -> None:
    for row_key in txn.tables.gateway_services.keys(gateway_prefix(gateway)):
        txn.delete(txn.tables.gateway_services, row_key)
    if kind == INGRESS_GATEWAY:
        for link in txn.tables.mesh_topology.lookup("downstream", fold(gateway)):
            txn.delete(txn.tables.mesh_topology, link_key(link.upstream, link.downstream))
        txn.raise_index(MESH_TOPOLOGY)


def _expand_wildcard(txn: Txn, wildcard: GatewayService) -> None:
    """Link every service that a wildcard covers and that is not listed explicitly.

    Store the wildcard for new services.
    """
    tables = txn.tables
    names = {fold(row.service.service) for row in tables.services.lookup("kind", b"")}
    defaults = tables.config_entries.scan(join(fold(SERVICE_DEFAULTS), b""))
    names.update(fold(entry.name) for entry in defaults if isinstance(entry, ServiceConfigEntry) and entry.destination)
    for name in sorted(names):
        row = _wildcard_link(tables, wildcard, name)
        if row is not None and tables.gateway_services.get(_key(row)) is None:
            _put_link(txn, row)
    _put_link(txn, wildcard)


def _wildcard_link(tables: Tables, wildcard: GatewayService, name: bytes) -> GatewayService | None:
    """Return the link that a wildcard creates for the service with this folded name, or None.

    An ingress gateway covers only mesh services. A terminating gateway covers destinations and non-native services.
    """
    is_ingress = wildcard.gateway_kind == INGRESS_GATEWAY
    if is_ingress and tables.services.first("connect", name) is None:
        return None
    for row in tables.services.iter_lookup("name", name):
        if (
            not row.service.kind
            and row.service.service != CONSUL_SERVICE
            and (is_ingress or not row.service.connect.native)
        ):
            return replace(wildcard, service=ServiceName(name=row.service.service), from_wildcard=True)
    if not is_ingress and (defaults := _destination_defaults(tables, name)):
        return replace(wildcard, service=ServiceName(name=defaults.name), from_wildcard=True, service_kind=DESTINATION)
    return None


def _destination_defaults(tables: Tables, name: bytes) -> ServiceConfigEntry | None:
    defaults = tables.config_entries.get(join(fold(SERVICE_DEFAULTS), name))
    return defaults if isinstance(defaults, ServiceConfigEntry) and defaults.destination is not None else None


def _service_kind(tables: Tables, name: str) -> str:
    if tables.services.first("name", fold(name)) is not None:
        return SERVICE
    return DESTINATION if _destination_defaults(tables, fold(name)) else ""


def update_wildcard_links(txn: Txn, name: str, kind: str = "") -> None:
    """Update a service's wildcard links after its instances or defaults changed, setting `kind` if it is given."""
    links = txn.tables.gateway_services
    if name != WILDCARD:
        for wildcard in links.lookup("service", fold(WILDCARD)):
            existing = links.get(_key(replace(wildcard, service=ServiceName(name=name))))
            if existing is not None and not existing.from_wildcard:
                continue
            if (row := _wildcard_link(txn.tables, wildcard, fold(name))) is not None:
                _put_link(txn, replace(row, service_kind=row.service_kind or kind or (existing or row).service_kind))
            elif existing is not None:
                _drop_mapping(txn, existing)


def _set_service_kind(txn: Txn, name: str, kind: str) -> None:
    """Set the `ServiceKind` on a service's link.

    compat: only the first link of a service is updated.
    """
    first_link = txn.tables.gateway_services.first("service", fold(name))
    if first_link is not None and name != WILDCARD:
        _put_link(txn, replace(first_link, service_kind=kind))


def on_destination_changed(txn: Txn, name: str) -> None:
    """Update the links after a service-defaults entry with a `Destination` was written or deleted."""
    kind = _service_kind(txn.tables, name)
    update_wildcard_links(txn, name, kind)
    _set_service_kind(txn, name, kind)


def _put_link(txn: Txn, row: GatewayService) -> None:
    existing = txn.tables.gateway_services.get(_key(row))
    create_index = existing.create_index if existing is not None else txn.index
    if not feature_enabled_index(txn.tables, VIRTUAL_IPS):
        # There may be 1.10 servers, which do not update a link for its kind.
        row = replace(row, service_kind="")
    if existing is not None and _is_same_link(existing, row):
        return
    row = replace(row, create_index=create_index, modify_index=txn.index)
    txn.put(txn.tables.gateway_services, _key(row), row)
    txn.raise_index(GATEWAY_SERVICES)
    if row.gateway_kind == INGRESS_GATEWAY and row.service.name != WILDCARD:
        link = MeshLink(row.service.name, row.gateway.name, frozenset(), row.create_index, row.modify_index)
        txn.put(txn.tables.mesh_topology, link_key(link.upstream, link.downstream), link)
        txn.raise_index(MESH_TOPOLOGY)


def _is_same_link(link: GatewayService, other: GatewayService) -> bool:
    def bare(row: GatewayService) -> GatewayService:
        return replace(row, create_index=0, modify_index=0, hosts=row.hosts or None)

    return bare(link) == bare(other)


# --- from registrations -----------------------------------------------------------------------------------------


def _affected_service_names(service: NodeService) -> list[str]:
    """Return the names of the services whose links depend on this instance."""
    if service.kind == CONNECT_PROXY:
        return [service.proxy.destination_service_name]
    return [] if service.kind else [service.service]


def service_registered(txn: Txn, node: str, service: NodeService, existing: NodeService | None) -> None:
    """Update the wildcard links and a proxy's upstream links after an instance was written."""
    if len(txn.tables.gateway_services):
        for name in _affected_service_names(service):
            update_wildcard_links(txn, name, SERVICE)
        if not service.kind and service.service != CONSUL_SERVICE:
            _set_service_kind(txn, service.service, SERVICE)
        if existing is not None:
            for name in _affected_service_names(existing):
                update_wildcard_links(txn, name)
    if service.kind == CONNECT_PROXY:
        _link_proxy(txn, service_key(node, service.id), service, existing)


def _link_proxy(txn: Txn, instance: bytes, service: NodeService, existing: NodeService | None) -> None:
    downstream = service.proxy.destination_service_name
    upstream_names = set()
    for upstream in service.proxy.upstreams or ():
        if upstream.destination_type == PREPARED_QUERY:
            continue
        row_key = link_key(upstream.destination_name, downstream)
        link = txn.tables.mesh_topology.get(row_key)
        if link is None:
            link = MeshLink(upstream.destination_name, downstream, frozenset(), txn.index, txn.index)
        link = replace(link, instances=link.instances | {instance}, modify_index=txn.index)
        txn.put(txn.tables.mesh_topology, row_key, link)
        txn.raise_index(MESH_TOPOLOGY)
        upstream_names.add(fold(upstream.destination_name))
    for upstream in (existing.proxy.upstreams if existing is not None else None) or ():
        if fold(upstream.destination_name) not in upstream_names:
            txn.delete(txn.tables.mesh_topology, link_key(upstream.destination_name, downstream))
            txn.raise_index(MESH_TOPOLOGY)


def on_service_removed(txn: Txn, row: ServiceRow) -> None:
    """Update the gateway and topology links after an instance was deleted."""
    if row.service.kind == CONNECT_PROXY:
        instance = service_key(row.node, row.service.id)
        for link in txn.tables.mesh_topology.lookup("downstream", fold(row.service.proxy.destination_service_name)):
            if instance in link.instances:
                _drop_instance(txn, link, instance)
    for name in _affected_service_names(row.service):
        update_wildcard_links(txn, name)
        if name != row.service.service and txn.tables.services.first("connect", fold(name)) is None:
            _mark_if_named(txn, name)
    _mark_if_named(txn, row.service.service)


def _mark_if_named(txn: Txn, name: str) -> None:
    if not all(link.from_wildcard for link in txn.tables.gateway_services.lookup("service", fold(name))):
        _set_service_kind(txn, name, _service_kind(txn.tables, name))


def _drop_instance(txn: Txn, link: MeshLink, instance: bytes) -> None:
    row_key = link_key(link.upstream, link.downstream)
    remaining_instances = link.instances - {instance}
    if remaining_instances:
        txn.put(txn.tables.mesh_topology, row_key, replace(link, instances=remaining_instances))
    else:
        txn.delete(txn.tables.mesh_topology, row_key)
        txn.raise_index(MESH_TOPOLOGY)


def _drop_mapping(txn: Txn, mapping: GatewayService) -> None:
    txn.delete(txn.tables.gateway_services, _key(mapping))
    txn.raise_index(GATEWAY_SERVICES)
    remaining_links = txn.tables.gateway_services.lookup("service", fold(mapping.service.name))
    if mapping.gateway_kind == INGRESS_GATEWAY and all(link.gateway != mapping.gateway for link in remaining_links):
        txn.delete(txn.tables.mesh_topology, link_key(mapping.service.name, mapping.gateway.name))
        txn.raise_index(MESH_TOPOLOGY)
