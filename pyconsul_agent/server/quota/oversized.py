"""Refuses single requests that no server could survive, before they reach Raft. The quota's off switch applies."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from pyconsul_agent.budget.cache_budget import MIB
from pyconsul_agent.errors import RPCError
from pyconsul_agent.raft.quorum import quorum_size
from pyconsul_agent.runtime.raft.snapshot_files import FREE_SPACE_DIVISOR
from pyconsul_agent.server.leader.server_health import LEADER, ServerState
from pyconsul_agent.server.quota.resources import QUOTA_KEY
from pyconsul_agent.server.quota.usage import size_text
from pyconsul_agent.state.row_sizes import KEY_OVERHEAD_BYTES, key_size
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.structs.txn import TxnOp

REPEATED_BYTES_MAX = 32 * MIB
"""How much the `get-tree` operations of one transaction may read more than once. Every server runs them in one step."""
OFF_SWITCH = f"{QUOTA_KEY} = -1 turns this check off"


def refuse_repeated_trees(tables: Tables, ops: Sequence[TxnOp]) -> None:
    """Raise RPCError if overlapping `get-tree` operations would multiply a large tree."""
    prefixes = sorted(op.kv.dir_ent.key for op in ops if op.kv is not None and op.kv.verb == "get-tree")
    outer_prefix = None
    repeated_bytes = 0
    for prefix in prefixes:
        if outer_prefix is None or not prefix.startswith(outer_prefix):
            outer_prefix = prefix
            continue
        tree_bytes = tables.kvs.count(prefix) * KEY_OVERHEAD_BYTES
        if repeated_bytes + tree_bytes <= REPEATED_BYTES_MAX:  # otherwise even measuring it would take too long
            tree_bytes = sum(map(key_size, tables.kvs.scan(prefix)))
        repeated_bytes += tree_bytes
        if repeated_bytes > REPEATED_BYTES_MAX:
            raise RPCError(
                f"the transaction's get-tree operations overlap, and read at least {size_text(repeated_bytes)} more "
                f"than once; the limit is {size_text(REPEATED_BYTES_MAX)}. Read each tree once ({OFF_SWITCH})"
            )


def snapshot_too_large(room_bytes: int) -> RPCError:
    """Return the error for a snapshot whose state has outgrown a server's free memory while it was loaded."""
    return RPCError(
        f"nothing was restored, because the snapshot's state takes more than the {size_text(room_bytes)} of memory "
        f"that the leader has free beside its current state. Give the servers more memory ({OFF_SWITCH})"
    )


def snapshot_without_room(servers: Iterable[ServerState], state_bytes: int) -> RPCError | None:
    """Return the error for a snapshot that no quorum could store. A voter that reports no measurement has room."""
    needed_bytes = FREE_SPACE_DIVISOR * state_bytes
    voters = [server for server in servers if server.has_vote]
    full_disks = [
        f"{server.name} has {size_text(server.disk_free_bytes)}"
        for server in voters
        if server.role != LEADER and server.disk_free_bytes is not None and server.disk_free_bytes < needed_bytes
    ]
    responding_count = sum(not server.no_response_reason for server in voters)
    if not full_disks or responding_count - len(full_disks) >= quorum_size(len(voters)):
        return None
    return RPCError(
        f"nothing was restored, because a quorum of the servers needs {size_text(needed_bytes)} of free disk space "
        f"to receive the snapshot: {', '.join(full_disks)}. Free some space there ({OFF_SWITCH})"
    )
