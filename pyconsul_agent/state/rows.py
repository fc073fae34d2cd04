"""Helpers shared by most small tables: store a row with its Raft indexes, and delete a row if it exists."""

from __future__ import annotations

from typing import Any, cast

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.store import Txn
from pyconsul_agent.state.table import Table


def put_indexed[RowT](txn: Txn, table: Table[RowT], key: bytes, row: RowT, **changes: Any) -> RowT:
    """Store and return `row` with `changes` and the current modify index. A replaced row's create index is kept."""
    existing: Any = table.get(key)
    create_index = txn.index if existing is None else existing.create_index
    new_row: RowT = replace(cast(Any, row), create_index=create_index, modify_index=txn.index, **changes)
    txn.put(table, key, new_row)
    return new_row


def delete_if_present(txn: Txn, table: Table[Any], key: bytes, index: str) -> None:
    """Delete a row and update the `index` entry in the index table. Do nothing if the row does not exist."""
    if table.get(key) is not None:
        txn.delete(table, key)
        txn.set_index(index)
