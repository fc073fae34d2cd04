"""A blocking-query index for each node and its services, so that its watchers ignore changes to other nodes.

Rows record their own modify index, so only deletions need entries in the index table.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.state.store import Store, Txn
from pyconsul_agent.state.system import NODE_INDEXES, feature_enabled_index
from pyconsul_agent.structs.catalog import Node, NodeService

PREFIX = "node."
LAST_EXTINCTION_INDEX = "node_last_extinction"


def on_service_deleted(txn: Txn, node: str) -> None:
    """Raise a node's index after one of its instances was deleted."""
    if feature_enabled_index(txn.tables, NODE_INDEXES):
        txn.set_index(PREFIX + node.lower())


def on_node_deleted(txn: Txn, node: str) -> None:
    """Remove a node's index after the node and its services were deleted."""
    txn.delete_index(PREFIX + node.lower())
    on_node_id_removed(txn)


def on_node_id_removed(txn: Txn) -> None:
    """Raise the extinction index, because a node ID no longer resolves to a node."""
    if feature_enabled_index(txn.tables, NODE_INDEXES):
        txn.set_index(LAST_EXTINCTION_INDEX)


def index_of(store: Store, node: Node | None, services: Iterable[NodeService], seen_index: int = 0) -> int:
    """Return the blocking-query index of a node and its services, or 0 while the feature is disabled.

    Deletions from before the feature was enabled left no trace. So the result is never below the index at which it was
    enabled, unless the node does not exist and the caller has never `seen_index` it.
    """
    enabled_index = feature_enabled_index(store.tables, NODE_INDEXES)
    if not enabled_index:  # the nodes table's index still wakes watchers of a deleted node
        return store.index("nodes") if node is None and seen_index > 1 else 0
    if node is None:
        return max(enabled_index if seen_index > 1 else 1, store.index(LAST_EXTINCTION_INDEX))
    service_indexes = (service.modify_index for service in services)
    return max(enabled_index, store.index(PREFIX + node.node.lower()), node.modify_index, *service_indexes)
