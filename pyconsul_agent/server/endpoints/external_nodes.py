"""Guards catalog writes to agentless nodes, so that no write silently stops an external check.

This applies only in a datacenter that runs external checks. The leader decides before the write enters the log, so
every server applies the same command.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from pyconsul_agent.capabilities import VersionGate
from pyconsul_agent.errors import RPCError
from pyconsul_agent.state.keys import check_key
from pyconsul_agent.state.registration import SERF_HEALTH
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.health import EXTERNAL_CHECKS_PREFIX, EXTERNAL_NODE, EXTERNAL_PROBE, HealthCheck
from pyconsul_agent.structs.versioned_fields import THRESHOLD_FIELDS, unsupported_field_error

Meta = Mapping[str, str] | None


def with_external_markers(store: Store, node: str, meta: Meta) -> Meta:
    """Return the node metadata to store, preserving the external-node markers.

    The markers are not preserved if `meta` sets `external-node` or the node now has an agent.

    compat: Consul replaces all metadata, so registering another service stops the node's checks.
    """
    existing_node = store.tables.nodes.get(fold(node))
    stored_meta = (existing_node.meta if existing_node else None) or {}
    if stored_meta.get(EXTERNAL_NODE) != "true" or EXTERNAL_NODE in (meta or {}) or not _runs_checks(store):
        return meta
    if store.tables.checks.get(check_key(node, SERF_HEALTH)):
        return meta
    return {**{key: stored_meta[key] for key in (EXTERNAL_NODE, EXTERNAL_PROBE) if key in stored_meta}, **(meta or {})}


def check_storable(
    store: Store, version_gate: VersionGate, node: str, meta: Meta, checks: Iterable[HealthCheck]
) -> None:
    """Raise RPCError for an external node's check that would not run as it is defined.

    `meta` is the node's new metadata, or None if it is unchanged. compat: Consul drops these fields.
    """
    if meta is None and (existing_node := store.tables.nodes.get(fold(node))):
        meta = existing_node.meta
    if (meta or {}).get(EXTERNAL_NODE) != "true" or not _runs_checks(store):
        return
    for check in checks:
        if any(getattr(check.definition, name) > 1 for name in THRESHOLD_FIELDS):
            raise RPCError(
                f'check "{check.check_id or check.name}": the catalog cannot store thresholds; '
                "set success_before_passing and failures_before_critical in the agents' external_checks"
            )
        if problem := unsupported_field_error(check, version_gate, ignored_fields=THRESHOLD_FIELDS):
            raise RPCError(problem)


def _runs_checks(store: Store) -> bool:
    return store.tables.kvs.has_prefix(EXTERNAL_CHECKS_PREFIX)
