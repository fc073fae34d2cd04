"""Deletes old tombstones, which are only needed for a while to keep list indexes from decreasing."""

from __future__ import annotations

from pyconsul_agent.state.store import Txn


def reap(txn: Txn, index: int) -> int:
    """Delete the tombstones up to `index` and return their number. No index changes."""
    table = txn.tables.tombstones
    expired_keys = [tombstone.key for tombstone in table.rows.values() if tombstone.index <= index]
    for key in sorted(expired_keys):
        txn.delete(table, key)
    return len(expired_keys)
