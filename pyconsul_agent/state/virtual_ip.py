"""Virtual IPs: one address from 240.0.0.0/4 for each service in the mesh (docs/reference/versions.md#virtual-ips).

No command carries the address. Each server computes it, so addresses must be assigned and released in the same order as
in Consul.
"""

from __future__ import annotations

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.keys import kind_index_name, service_index, service_key
from pyconsul_agent.state.schema import ServiceRow, Tables
from pyconsul_agent.state.store import Store, Txn
from pyconsul_agent.state.system import GATEWAY_VIRTUAL_IPS, VIRTUAL_IPS, feature_enabled_index
from pyconsul_agent.state.table import fold, join
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import config_kinds as kinds
from pyconsul_agent.structs.catalog import NodeService, ServiceAddress, ServiceName
from pyconsul_agent.structs.central_config import TRANSPARENT
from pyconsul_agent.structs.config_entry import ProxyConfigEntry, ServiceConfigEntry, TerminatingGatewayConfigEntry
from pyconsul_agent.structs.proxy_rules import CONNECT_PROXY
from pyconsul_agent.structs.virtual_ip import (
    VIRTUAL_TAG,
    FreeVirtualIP,
    ManualIPsResponse,
    PeeredServiceName,
    ServiceVirtualIP,
)

TABLE = "service-virtual-ips"
NETWORK_ADDRESS = 0xF000_0000
OFFSET_END = 0x0FFF_FFFE
IPV4_MAPPED_PREFIX = bytes(10) + b"\xff\xff"
COUNTER, RELEASED = b"counter", b"released"
"""The two rows of the free table. compat: Consul's key ignores the address, so only the last released one is reused."""
ENTRY_KINDS = (
    kinds.SERVICE_DEFAULTS,
    kinds.SERVICE_INTENTIONS,
    kinds.SERVICE_RESOLVER,
    kinds.SERVICE_ROUTER,
    kinds.SERVICE_SPLITTER,
)
"""The kinds of config entries that assign an address to their service and keep it reserved."""


def row_key(name: str, peer: str = "") -> bytes:
    """Return a key in the table of assigned addresses."""
    return join(fold(peer), fold(name))


def address_of(tables: Tables, name: str, peer: str = "") -> str:
    """Return the virtual IP of a service, or an empty string."""
    row = tables.virtual_ips.get(row_key(name, peer))
    return "" if row is None else ".".join(map(str, (NETWORK_ADDRESS | _ip_offset(row.ip)).to_bytes(4)))


def get(store: Store, watch: WatchSet, name: str) -> tuple[int, ServiceVirtualIP | None]:
    """Return the ModifyIndex and the addresses of a service, or the table's index and None."""
    watch.row(TABLE, row_key(name))
    row = store.tables.virtual_ips.get(row_key(name))
    return store.index(TABLE) if row is None else row.modify_index, row


def _ip_offset(ip: bytes) -> int:
    return int.from_bytes(ip[-4:])


def _raise_indexes(txn: Txn, peer: str) -> None:
    txn.raise_index(TABLE)
    if peer:
        txn.raise_index(f"{TABLE}.imported")


def _assign_ip(txn: Txn, name: str, peer: str = "") -> str:
    if txn.tables.virtual_ips.get(row_key(name, peer)) is None:
        service = PeeredServiceName(service_name=ServiceName(name=name), peer=peer)
        row = ServiceVirtualIP(service=service, ip=_allocate_ip(txn), create_index=txn.index, modify_index=txn.index)
        txn.put(txn.tables.virtual_ips, row_key(name, peer), row)
        _raise_indexes(txn, peer)
    return address_of(txn.tables, name, peer)


def _allocate_ip(txn: Txn) -> bytes:
    free_ips = txn.tables.free_virtual_ips
    if released_row := free_ips.get(RELEASED):
        txn.delete(free_ips, RELEASED)
        return released_row.ip
    offset = _ip_offset((free_ips.get(COUNTER) or FreeVirtualIP()).ip) + 1
    if offset >= OFFSET_END:
        raise RPCError("cannot allocate any more unique service virtual IPs")
    ip = IPV4_MAPPED_PREFIX + offset.to_bytes(4)
    txn.put(free_ips, COUNTER, FreeVirtualIP(ip=ip, is_counter=True))
    return ip


def release(txn: Txn, name: str, *, gateway: str = "", peer: str = "") -> None:
    """Release a virtual IP unless an instance, a config entry or a terminating gateway other than `gateway` uses it.

    If `peer` is set, the caller has deleted the imported service's last instance. compat: local entries and gateways
    keep that address reserved too, and a proxy does not keep its destination's address reserved.
    """
    tables = txn.tables
    key = fold(name)
    row = tables.virtual_ips.get(row_key(name, peer))
    if (
        row is None
        or not feature_enabled_index(tables, VIRTUAL_IPS)
        or (not peer and tables.services.first("name", key))
    ):
        return
    if any(tables.config_entries.get(join(fold(kind), key)) for kind in ENTRY_KINDS):
        return
    if feature_enabled_index(tables, GATEWAY_VIRTUAL_IPS) and any(
        link.gateway_kind == kinds.TERMINATING_GATEWAY and link.gateway.name != gateway
        for link in tables.gateway_services.lookup("service", key)
    ):
        return
    txn.delete(tables.virtual_ips, row_key(name, peer))
    txn.put(tables.free_virtual_ips, RELEASED, FreeVirtualIP(ip=row.ip))
    _raise_indexes(txn, peer)


def with_addresses(txn: Txn, service: NodeService, peer: str = "") -> NodeService:
    """Return an instance that is being registered, with its virtual IPs assigned. Raises RPCError."""
    new_addresses: dict[str, ServiceAddress] = {}
    is_proxy = service.kind == CONNECT_PROXY
    name = service.proxy.destination_service_name if is_proxy else service.service
    if (is_proxy or service.connect.native) and name and feature_enabled_index(txn.tables, VIRTUAL_IPS):
        new_addresses[VIRTUAL_TAG] = ServiceAddress(address=_assign_ip(txn, name, peer), port=service.port)
    if (
        service.kind == kinds.TERMINATING_GATEWAY
        and not peer
        and feature_enabled_index(txn.tables, GATEWAY_VIRTUAL_IPS)
    ):
        new_addresses |= _linked_addresses(txn, txn.tables.config_entries.get(join(fold(service.kind), fold(name))))
    if new_addresses:
        return replace(service, tagged_addresses={**(service.tagged_addresses or {}), **new_addresses})
    return service


def _linked_services(entry: kinds.ConfigEntry | None) -> list[str]:
    if isinstance(entry, TerminatingGatewayConfigEntry):
        return [service.name for service in entry.services or ()]
    return []


def _linked_addresses(txn: Txn, entry: kinds.ConfigEntry | None) -> dict[str, ServiceAddress]:
    return {f"{VIRTUAL_TAG}:{name}": ServiceAddress(address=_assign_ip(txn, name)) for name in _linked_services(entry)}


def entry_has_address(kind: str, name: str) -> bool:
    """Return whether a config entry of this kind and name assigns an address to its service."""
    return kind in ENTRY_KINDS and bool(name) and not (kind == kinds.SERVICE_INTENTIONS and kinds.WILDCARD in name)


def on_entry_written(txn: Txn, entry: kinds.ConfigEntry, existing: kinds.ConfigEntry | None) -> None:
    """Assign and release virtual IPs for a config entry that is about to replace `existing`. Raises RPCError."""
    name = kinds.entry_name(entry)
    if entry_has_address(kinds.entry_kind(entry), name) and feature_enabled_index(txn.tables, VIRTUAL_IPS):
        _assign_ip(txn, name)
    if not isinstance(entry, TerminatingGatewayConfigEntry) or not feature_enabled_index(
        txn.tables, GATEWAY_VIRTUAL_IPS
    ):
        return
    if isinstance(existing, TerminatingGatewayConfigEntry) and existing.services == entry.services:
        return
    addresses = _linked_addresses(txn, entry)
    for row in txn.tables.services.lookup("name", fold(name)):
        _update_tagged_addresses(txn, row, addresses)
    for service in _linked_services(existing):
        if f"{VIRTUAL_TAG}:{service}" not in addresses and not _has_mesh_instance(txn.tables, service):
            release(txn, service, gateway=name)


def _has_mesh_instance(tables: Tables, name: str) -> bool:
    """Return whether any instance serves this service in the mesh.

    compat: an instance of the gateway that is dropping the service counts too.
    """
    links = tables.gateway_services.lookup("service", fold(name))
    gateways = (link.gateway.name for link in links if link.gateway_kind == kinds.TERMINATING_GATEWAY)
    return bool(tables.services.first("connect", fold(name))) or any(
        tables.services.first("name", fold(gateway)) for gateway in gateways
    )


def _update_tagged_addresses(txn: Txn, row: ServiceRow, addresses: dict[str, ServiceAddress]) -> None:
    old_addresses = row.service.tagged_addresses
    new_addresses = {
        tag: address for tag, address in (old_addresses or {}).items() if not tag.startswith(f"{VIRTUAL_TAG}:")
    } | addresses
    if new_addresses != old_addresses:
        # compat: Consul's copy of the instance has empty tags and metadata where it had none.
        tags = row.service.tags or ()
        meta = row.service.meta or {}
        service = replace(row.service, tags=tags, meta=meta, tagged_addresses=new_addresses, modify_index=txn.index)
        txn.put(txn.tables.services, service_key(row.node, service.id), replace(row, service=service))
        txn.raise_index("services", service_index(service.service), kind_index_name(service.kind))


def set_manual_ips(txn: Txn, request: ServiceVirtualIP) -> ManualIPsResponse:
    """Assign manual addresses to a service, removing them from others. Does nothing if it has no virtual IP."""
    table = txn.tables.virtual_ips
    key = row_key(request.service.service_name.name, request.service.peer)
    if key not in table.rows:
        return ManualIPsResponse()
    claimed_ips = frozenset(request.manual_ips or ())
    unassigned_from = []
    for other_key, row in list(table.rows.items()):
        if row.service.service_name != request.service.service_name and claimed_ips.intersection(row.manual_ips or ()):
            remaining_ips = tuple(ip for ip in row.manual_ips or () if ip not in claimed_ips)
            txn.put(table, other_key, replace(row, manual_ips=remaining_ips or None, modify_index=txn.index))
            unassigned_from.append(row.service)
    txn.put(table, key, replace(table.rows[key], manual_ips=request.manual_ips, modify_index=txn.index))
    _raise_indexes(txn, request.service.peer)
    return ManualIPsResponse(found=True, unassigned_from=tuple(unassigned_from) or None)


# --- enabling them in a cluster that already has a mesh ---------------------------------------------------------


def is_enabled(tables: Tables) -> bool:
    """Return whether services get virtual IPs, including services behind terminating gateways."""
    return bool(feature_enabled_index(tables, VIRTUAL_IPS) and feature_enabled_index(tables, GATEWAY_VIRTUAL_IPS))


def is_transparent_mode_used(tables: Tables) -> bool:
    """Return whether a proxy, the proxy defaults or a service's defaults use transparent mode."""
    for kind in (kinds.PROXY_DEFAULTS, kinds.SERVICE_DEFAULTS):
        for entry in tables.config_entries.scan(join(fold(kind), b"")):
            if isinstance(entry, ProxyConfigEntry | ServiceConfigEntry) and entry.mode == TRANSPARENT:
                return True
    return any(
        row.service.proxy.mode == TRANSPARENT for row in tables.services.iter_lookup("kind", fold(CONNECT_PROXY))
    )


def lacks_address(tables: Tables, service: NodeService) -> bool:
    """Return whether a stored instance would get a virtual IP if it were written again."""
    if service.kind == kinds.TERMINATING_GATEWAY:
        entry = tables.config_entries.get(join(fold(service.kind), fold(service.service)))
        tags = {f"{VIRTUAL_TAG}:{name}" for name in _linked_services(entry)}
    else:
        tags = {VIRTUAL_TAG} if service.kind == CONNECT_PROXY or service.connect.native else set()
    return bool(tags.difference(service.tagged_addresses or ())) and is_enabled(tables)


def instances_without_address(tables: Tables) -> list[ServiceRow]:
    """Return the local instances that were stored before virtual IPs were enabled."""
    return [row for row in tables.services.rows.values() if lacks_address(tables, row.service)]


def entries_without_address(tables: Tables) -> list[kinds.ConfigEntry]:
    """Return, for each service without a virtual IP, one stored config entry that would give it one."""
    entries_by_name: dict[bytes, kinds.ConfigEntry] = {}
    for entry in tables.config_entries.scan():
        name = kinds.entry_name(entry)
        if entry_has_address(kinds.entry_kind(entry), name) and not address_of(tables, name):
            entries_by_name.setdefault(fold(name), entry)
    return list(entries_by_name.values())
