"""Reads and writes the Connect CA's roots, configuration and built-in provider state.

This module only stores rows. Certificates are issued in `server/ca`.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.keys import SINGLETON_KEY, exact_key
from pyconsul_agent.state.rows import delete_if_present, put_indexed
from pyconsul_agent.state.store import Store, Txn
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.connect_ca import CAConfiguration, CAConsulProviderState, CARoot

ROOTS_TABLE = "connect-ca-roots"
CONFIG_TABLE = "connect-ca-config"
BUILTIN_PROVIDER_TABLE = "connect-ca-builtin"
SERIAL_INDEX = "connect-ca-builtin-serial"
TRUST_DOMAIN_INDEX = "pyconsul-trust-domain"
"""The index entry for the last change to the cluster ID, which is part of every name in a discovery chain."""


def roots(store: Store, watch: WatchSet) -> tuple[int, list[CARoot]]:
    """List the CA roots, sorted by ID."""
    watch.table(ROOTS_TABLE)
    return store.index(ROOTS_TABLE), store.tables.ca_roots.scan()


def active_root(store: Store) -> CARoot | None:
    """Return the root that signs certificates, or None if there is no CA."""
    return next((root for root in store.tables.ca_roots.scan() if root.active), None)


def config(store: Store, watch: WatchSet) -> tuple[int, CAConfiguration | None]:
    """Return the CA configuration and its ModifyIndex."""
    watch.row(CONFIG_TABLE, SINGLETON_KEY)
    row = store.tables.ca_config.get(SINGLETON_KEY)
    return (row.modify_index if row is not None else 0), row


def set_config(txn: Txn, new_config: CAConfiguration, *, compare: bool = False) -> bool:
    """Store the CA configuration. With `compare`, raise RPCError unless its ModifyIndex matches the stored one."""
    existing = txn.tables.ca_config.get(SINGLETON_KEY)
    if compare and (existing.modify_index if existing is not None else 0) != new_config.modify_index:
        raise RPCError("ModifyIndex did not match existing")
    cluster = new_config.cluster_id or (existing.cluster_id if existing is not None else "")
    put_indexed(txn, txn.tables.ca_config, SINGLETON_KEY, new_config, cluster_id=cluster)
    return True


def set_roots(txn: Txn, index: int, new_roots: Sequence[CARoot]) -> bool:
    """Replace all roots if their table is still at `index`, and return whether it was. Raises RPCError."""
    if sum(root.active for root in new_roots) != 1:
        raise RPCError("there must be exactly one active CA")
    if txn.store.index(ROOTS_TABLE) != index:
        return False
    if not all(root.id for root in new_roots):
        raise RPCError("Missing CA Root ID")
    old_roots = dict(txn.tables.ca_roots.rows)
    for row_key in old_roots:
        txn.delete(txn.tables.ca_roots, row_key)
    for root in new_roots:
        existing = old_roots.get(exact_key(root.id))
        create_index = existing.create_index if existing is not None else txn.index
        txn.put(
            txn.tables.ca_roots, exact_key(root.id), replace(root, create_index=create_index, modify_index=txn.index)
        )
    txn.set_index(ROOTS_TABLE)
    return True


def set_provider_state(txn: Txn, state: CAConsulProviderState) -> bool:
    """Store the state of a built-in provider."""
    put_indexed(txn, txn.tables.ca_provider, exact_key(state.id), state)
    txn.set_index(BUILTIN_PROVIDER_TABLE)
    return True


def delete_provider_state(txn: Txn, provider_id: str) -> bool:
    """Delete the state of a built-in provider, if it exists."""
    delete_if_present(txn, txn.tables.ca_provider, exact_key(provider_id), BUILTIN_PROVIDER_TABLE)
    return True


def next_serial(txn: Txn) -> int:
    """Allocate the next serial number. Serial numbers used to be Raft indexes, so the first continues from those."""
    last_serial = txn.tables.index.get(exact_key(SERIAL_INDEX))
    value = (txn.store.index(BUILTIN_PROVIDER_TABLE) if last_serial is None else last_serial) + 1
    txn.set_index(SERIAL_INDEX, value)
    return value
