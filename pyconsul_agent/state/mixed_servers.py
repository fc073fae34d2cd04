"""Records the commands that a Consul server applies differently from a pyconsul server because of a Consul bug.

See docs/reference/mixed-clusters.md#mixed-servers.

The records are not part of the replicated state. A restore clears them, because it makes all servers identical again.
"""

from __future__ import annotations

from pyconsul_agent.state.keys import service_key
from pyconsul_agent.state.schema import ServiceRow, Tables
from pyconsul_agent.state.store import Txn
from pyconsul_agent.state.table import fold, join
from pyconsul_agent.state.virtual_ip import ENTRY_KINDS
from pyconsul_agent.structs.config_kinds import (
    SERVICE_INTENTIONS,
    ConfigEntry,
    entry_kind,
    entry_name,
    related_services,
)
from pyconsul_agent.structs.health import HealthCheck

IGNORED_CAS_FAILURE = (
    "a transaction was aborted because a node or check CAS failed; Consul commits its other operations"
)
AMBIGUOUS_CHECK_DELETION = (
    "a transaction deleted a check without specifying its node or ID; Consul aborts the transaction"
)
CHANGE_IGNORED_BY_CONSUL = "a registration changed only SocketPath or Locality; Consul keeps the previous value"
NODE_CASE_CHANGED = "a node was re-registered with different capitalization; Consul keeps the old name in some rows"
NODE_CASE_MISMATCH = (
    "a registration was refused because its check capitalizes the node name differently; Consul 1.16 accepts it"
)
CHECK_CASE_MISMATCH = "a deleted instance had a check that capitalizes the service ID differently; Consul keeps both"
ENTRY_CASE_MISMATCH = (
    "an updated config entry capitalizes a service name differently from other entries; "
    "Consul may have validated the change differently"
)


def note_difference(txn: Txn, description: str) -> None:
    """Record that Consul would apply this command differently, if it commits."""
    txn.splits += (description,)


def store_differences(txn: Txn, *kinds: str) -> None:
    """Record the first index at which each of these differences occurred."""
    for kind in kinds:
        txn.store.splits.setdefault(kind, txn.index)


def case_mismatched_checks(tables: Tables, row: ServiceRow) -> list[HealthCheck]:
    """Return the checks that prevent Consul from deleting this instance."""
    checks = tables.checks.lookup("node_service", service_key(row.node, row.service.id))
    return [check for check in checks if check.service_id != row.service.id]


def other_capitalization(tables: Tables, entry: ConfigEntry) -> str | None:
    """Return a differently cased spelling of the entry's service name in its chains, or None.

    Wherever the spelling differs, Consul validates a change against the previous entry.
    """
    kind, name = entry_kind(entry), entry_name(entry)
    if kind not in ENTRY_KINDS or kind == SERVICE_INTENTIONS:
        return None
    other_entries = [
        tables.config_entries.get(join(fold(other_kind), fold(name)))
        for other_kind in ENTRY_KINDS
        if other_kind != kind
    ]
    names = {entry_name(other) for other in other_entries if other is not None} | related_services(entry)
    for other_entry in tables.config_entries.lookup("link", fold(name)):
        if (entry_kind(other_entry), fold(entry_name(other_entry))) != (kind, fold(name)):
            names |= related_services(other_entry)
    return min(
        (other_name for other_name in names if other_name != name and fold(other_name) == fold(name)), default=None
    )
