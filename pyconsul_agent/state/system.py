"""Cluster-wide settings: the autopilot configuration, system metadata and federation states."""

from __future__ import annotations

from pyconsul_agent.state.keys import SINGLETON_KEY
from pyconsul_agent.state.rows import delete_if_present, put_indexed
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.state.store import Store, Txn
from pyconsul_agent.state.table import fold
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.federation import FederationState
from pyconsul_agent.structs.operator import AutopilotConfig
from pyconsul_agent.structs.system import SystemMetadataEntry

SYSTEM_METADATA = "system-metadata"
FEDERATION_STATES = "federation-states"

VIRTUAL_IPS = "virtual-ips"
GATEWAY_VIRTUAL_IPS = "virtual-ips-term-gateway"
"""System metadata keys that enable features of the state store, at the same index on every server."""
SERVER_TOKEN = "server-management-token"  # noqa: S105  (a key)
"""The token that Consul 1.14 and later servers use to request their certificates. It has all permissions."""
NODE_INDEXES = "pyconsul-node-indexes"
"""A pyconsul feature switch, and the operation that sets it. It is in the index table, which Consul 1.8 can restore."""
RESTORE_INDEX = "pyconsul-restored"
"""The row of the index table that holds the Raft index of the last restore."""
_RESTORE_INDEX_KEY = RESTORE_INDEX.encode()


def restore_index(store: Store) -> int:
    """Return the Raft index of the last restore, or 0. It is higher than every index that was reported before it.

    A restore that Consul performed is not recorded.
    """
    return store.tables.index.rows.get(_RESTORE_INDEX_KEY, 0)


def feature_enabled_index(tables: Tables, feature: str) -> int:
    """Return the index at which a feature was enabled, or 0 if it is disabled."""
    if feature == NODE_INDEXES:
        return tables.index.get(fold(feature)) or 0
    row = tables.system_metadata.get(fold(feature))
    return row.create_index if row is not None and row.value else 0


def autopilot_config(store: Store, watch: WatchSet) -> tuple[int, AutopilotConfig | None]:
    """Return the autopilot configuration and its ModifyIndex."""
    watch.row("autopilot-config", SINGLETON_KEY)
    row = store.tables.autopilot.get(SINGLETON_KEY)
    return (row.modify_index if row else 0), row


def set_autopilot_config(txn: Txn, config: AutopilotConfig, *, compare: bool = False) -> bool:
    """Store the autopilot configuration. With `compare`, store it only if its ModifyIndex matches the current one."""
    existing = txn.tables.autopilot.get(SINGLETON_KEY)
    if compare and (existing is None or existing.modify_index != config.modify_index):
        return False
    put_indexed(txn, txn.tables.autopilot, SINGLETON_KEY, config)
    return True


def set_metadata(txn: Txn, entry: SystemMetadataEntry) -> None:
    """Store a system metadata entry."""
    put_indexed(txn, txn.tables.system_metadata, fold(entry.key), entry)
    txn.set_index(SYSTEM_METADATA)


def delete_metadata(txn: Txn, name: str) -> None:
    """Delete a system metadata entry, if it exists."""
    delete_if_present(txn, txn.tables.system_metadata, fold(name), SYSTEM_METADATA)


def federation_state(store: Store, watch: WatchSet, datacenter: str) -> tuple[int, FederationState | None]:
    """Look up a datacenter's federation state."""
    watch.row(FEDERATION_STATES, fold(datacenter))
    return store.index(FEDERATION_STATES), store.tables.federation_states.get(fold(datacenter))


def federation_states(store: Store, watch: WatchSet) -> tuple[int, list[FederationState]]:
    """List the federation states of all datacenters, sorted by name."""
    watch.table(FEDERATION_STATES)
    return store.index(FEDERATION_STATES), store.tables.federation_states.scan()


def set_federation_state(txn: Txn, state: FederationState) -> None:
    """Store a datacenter's federation state."""
    primary_index = state.primary_modify_index or txn.index
    put_indexed(txn, txn.tables.federation_states, fold(state.datacenter), state, primary_modify_index=primary_index)
    txn.set_index(FEDERATION_STATES)


def delete_federation_state(txn: Txn, datacenter: str) -> None:
    """Delete a datacenter's federation state, if it exists."""
    delete_if_present(txn, txn.tables.federation_states, fold(datacenter), FEDERATION_STATES)
