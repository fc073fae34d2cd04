"""A blocking-query index for each node and its services, so that its watchers ignore changes of other nodes.

Rows tell when they were written; only deletions need entries in the index table.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.state.store import Store, Txn
from pyconsul_agent.state.system import NODE_INDEXES, enabled_at
from pyconsul_agent.structs.catalog import Node, NodeService

PREFIX = "node."
EXTINCTION = "node_last_extinction"


def service_deleted(txn: Txn, node: str) -> None:
    """A node has lost an instance."""
    if enabled_at(txn.tables, NODE_INDEXES):
        txn.set_index(PREFIX + node.lower())


def node_deleted(txn: Txn, node: str) -> None:
    """A node has gone, after its services."""
    txn.delete_index(PREFIX + node.lower())
    id_lost(txn)


def id_lost(txn: Txn) -> None:
    """No node is found any more by an ID that one had."""
    if enabled_at(txn.tables, NODE_INDEXES):
        txn.set_index(EXTINCTION)


def index_of(store: Store, node: Node | None, services: Iterable[NodeService], seen: int = 0) -> int:
    """0 while the feature is off. Deletions before it was switched on left no trace, so it is never below that index,
    unless the node does not exist and the caller has `seen` nothing of it.
    """
    since = enabled_at(store.tables, NODE_INDEXES)
    if not since:  # the index of all nodes still wakes the watcher of a deleted one
        return store.index("nodes") if node is None and seen > 1 else 0
    if node is None:
        return max(since if seen > 1 else 1, store.index(EXTINCTION))
    written = (each.modify_index for each in services)
    return max(since, store.index(PREFIX + node.node.lower()), node.modify_index, *written)
