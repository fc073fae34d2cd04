"""Commands that a server of Consul applies otherwise than ours, by a fault of its own (docs/versions.md#mixed-servers).

The notes are no part of the state. They end with a restore, which makes all servers equal again.
"""

from __future__ import annotations

from pyconsul_agent.state.store import ServiceRow, Tables, Txn, service_key
from pyconsul_agent.structs.health import HealthCheck

OVERLOOKED_CAS = "a transaction was aborted for a failed cas of a node or check; Consul commits its other operations"
VAGUE_DELETION = "a transaction deleted a check without node or ID; Consul aborts it"
UNSEEN_CHANGE = "a registration changed only SocketPath or Locality; Consul keeps the former value"
RESPELLED_NODE = "a node was registered in another letter case; Consul keeps the former one in some rows"
MISSPELLED_NODE = "a registration was refused whose check spells its node otherwise; Consul 1.16 applies it"
MISSPELLED_CHECK = "an instance was deleted whose check has its ID in another letter case; Consul keeps both"


def note(txn: Txn, what: str) -> None:
    """The command differs in this way if it commits."""
    txn.splits += (what,)


def keep(txn: Txn, *kinds: str) -> None:
    """Remember the first index at which each of these differences came about."""
    for what in kinds:
        txn.store.splits.setdefault(what, txn.index)


def misspelled_checks(tables: Tables, row: ServiceRow) -> list[HealthCheck]:
    """The checks of an instance that keep Consul from deleting it."""
    checks = tables.checks.lookup("node_service", service_key(row.node, row.service.id))
    return [check for check in checks if check.service_id != row.service.id]
