"""Raises the blocking-query indexes that a command's replaced rows affect (docs/internals/rpc.md#indexes).

A write raises the indexes of the row that it stores. The rules here raise the indexes of queries that matched the
previous row, so that every changed result gets a higher index. They write only to the index table.

compat: Consul leaves these indexes unchanged, so its blocking queries do not wake.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul_agent.state import catalog, connect_ca, intention, node_index, registration
from pyconsul_agent.state.config_entry import CONFIG_ENTRIES, has_destination
from pyconsul_agent.state.coordinate import COORDINATES
from pyconsul_agent.state.gateway import GATEWAY_SERVICES
from pyconsul_agent.state.keys import kind_index_name, service_index, service_key
from pyconsul_agent.state.schema import ServiceRow, connect_names
from pyconsul_agent.state.store import Txn
from pyconsul_agent.state.system import SYSTEM_METADATA
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.catalog import GatewayService, Node
from pyconsul_agent.structs.config_kinds import TERMINATING_GATEWAY, ConfigEntry, entry_name
from pyconsul_agent.structs.coordinate import Coordinate
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.system import SystemMetadataEntry
lazy from pyconsul_agent.structs.connect_ca import CAConfiguration


def bump_outdated_indexes(txn: Txn) -> None:
    """Apply the index rules to every row that a transaction has written, just before it commits."""
    for table, key, old_row in txn.replaced():
        if (rule := _RULES_BY_TABLE.get(table.name)) is not None:
            rule(txn, old_row, table.get(key))


def _on_node_change(txn: Txn, old: Node | None, new: Node | None) -> None:
    if old is not None and new is not None and old.id and old.id != new.id:
        node_index.on_node_id_removed(txn)


def _on_instance_change(txn: Txn, old: ServiceRow | None, new: ServiceRow | None) -> None:
    txn.raise_index(catalog.SERVICES)
    if new is not None and (old is None or old.service.service != new.service.service):
        _raise_gateway_index_for_destination(txn, new.service.service)
    if old is None:
        return
    is_renamed = new is None or new.service.service != old.service.service
    if is_renamed:
        _on_service_lost_instance(txn, old.service.service)
        _raise_gateway_index_for_destination(txn, old.service.service)
    if is_renamed and new is not None:  # to callers who may not read the new name, this is a deletion
        node_index.on_service_deleted(txn, new.node)
    if new is None or new.service.kind != old.service.kind:
        txn.raise_index(kind_index_name(old.service.kind))
    for destination in connect_names(old):
        if is_renamed or new is None or destination not in connect_names(new):
            _on_destination_lost_proxy(txn, destination)


def _on_service_lost_instance(txn: Txn, name: str) -> None:
    """Raise the indexes for a service name that lost an instance.

    These are the indexes of the name's remaining spellings or, if no instance remains, the extinction index.
    """
    other_instance = txn.tables.services.first("name", fold(name))
    if other_instance is None:
        txn.delete_index(service_index(name))
        txn.raise_index(catalog.LAST_EXTINCTION_INDEX)
    else:
        txn.raise_index(service_index(name), service_index(other_instance.service.service))


def _on_destination_lost_proxy(txn: Txn, destination: bytes) -> None:
    """Raise the unlink index if needed, since the remaining proxies may have other names with unchanged indexes."""
    other_instance = txn.tables.services.first("connect", destination)
    own_indexes = () if other_instance is None else (service_index(other_instance.service.service),)
    if txn.store.index(catalog.LAST_EXTINCTION_INDEX, *own_indexes) < txn.index:
        txn.raise_index(catalog.LAST_UNLINK_INDEX)


def _raise_gateway_index_for_destination(txn: Txn, name: str) -> None:
    """Raise the gateway index if needed: a service is shown as a destination only while it has no instance."""
    if _has_terminating_gateway(txn, name) and has_destination(catalog.service_defaults(txn.tables, name)):
        txn.raise_index(GATEWAY_SERVICES)


def _has_terminating_gateway(txn: Txn, name: str) -> bool:
    mappings = txn.tables.gateway_services.lookup("service", fold(name))
    return any(mapping.gateway_kind == TERMINATING_GATEWAY for mapping in mappings)


def _on_check_change(txn: Txn, old: HealthCheck | None, new: HealthCheck | None) -> None:
    txn.raise_index(catalog.CHECKS)
    if old is not None and (new is None or old.service_id != new.service_id):
        instance = txn.tables.services.get(service_key(old.node, old.service_id)) if old.service_id else None
        registration.touch_check_services(txn, old, instance)


def _on_coordinate_change(txn: Txn, old: Coordinate | None, new: Coordinate | None) -> None:
    txn.raise_index(COORDINATES)


def _on_mapping_change(txn: Txn, old: GatewayService | None, new: GatewayService | None) -> None:
    if old is not None and new is None:
        txn.raise_index(catalog.LAST_UNLINK_INDEX)


def _on_entry_change(txn: Txn, old: ConfigEntry | None, new: ConfigEntry | None) -> None:
    if old is not None and has_destination(old) and _has_terminating_gateway(txn, entry_name(old)):
        txn.raise_index(GATEWAY_SERVICES)


def _on_metadata_change(txn: Txn, old: SystemMetadataEntry | None, new: SystemMetadataEntry | None) -> None:
    row = old or new
    was_written = txn.store.index(intention.INTENTIONS, CONFIG_ENTRIES) > 0
    if row is not None and fold(row.key) == fold(intention.FORMAT_KEY) and was_written:
        txn.raise_index(intention.MIGRATION_INDEX)


def _on_ca_config_change(txn: Txn, old: CAConfiguration | None, new: CAConfiguration | None) -> None:
    if old is not None and new is not None and old.cluster_id != new.cluster_id:
        txn.raise_index(connect_ca.TRUST_DOMAIN_INDEX)


_RULES_BY_TABLE: dict[str, Callable[[Txn, Any, Any], None]] = {
    catalog.NODES: _on_node_change,
    catalog.SERVICES: _on_instance_change,
    catalog.CHECKS: _on_check_change,
    COORDINATES: _on_coordinate_change,
    GATEWAY_SERVICES: _on_mapping_change,
    CONFIG_ENTRIES: _on_entry_change,
    SYSTEM_METADATA: _on_metadata_change,
    connect_ca.CONFIG_TABLE: _on_ca_config_change,
}
"""The rules by table. Each receives the replaced row and the final row, where None means no row."""
