"""Rules for the chains of services that are exported to cluster peers.

This module only validates. Consul servers in the same cluster reject a command that breaks these rules, so pyconsul
servers must reject it too.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.errors import RPCError
from pyconsul_agent.state.discovery_chain import ChainEntries, is_http_like
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.state.table import fold, join
from pyconsul_agent.structs import config_kinds as kinds
from pyconsul_agent.structs.config_peering import ExportedServicesConfigEntry
from pyconsul_agent.structs.discovery_chain import CompiledDiscoveryChain
from pyconsul_agent.wire.go.gotypes import quote

CHAIN_KINDS = (kinds.SERVICE_ROUTER, kinds.SERVICE_SPLITTER, kinds.SERVICE_RESOLVER)


def exported_services(
    tables: Tables, exports: kinds.ConfigEntry, overrides: Mapping[bytes, kinds.ConfigEntry | None]
) -> list[str]:
    """Return the exported services.

    A wildcard covers all services that have a discovery chain. `overrides` is a proposed change.
    """
    services = exports.services if isinstance(exports, ExportedServicesConfigEntry) else None
    names = {export.name for export in services or () if any(consumer.peer for consumer in export.consumers or ())}
    if kinds.WILDCARD in names:
        table = tables.config_entries
        rows = {key: table.get(key) for kind in CHAIN_KINDS for key in table.keys(join(fold(kind), b""))}
        names |= {kinds.entry_name(entry) for entry in (rows | dict(overrides)).values() if entry is not None}
    return sorted(names - {kinds.WILDCARD, "consul"})


def consumers(exports: kinds.ConfigEntry | None, service: str) -> set[str]:
    """Return the peers to which a service is exported, by name or by the wildcard."""
    services = exports.services if isinstance(exports, ExportedServicesConfigEntry) else None
    matches = [export for export in services or () if export.name in (service, kinds.WILDCARD)]
    return {consumer.peer for export in matches for consumer in export.consumers or ()}


def check_chain_is_local(service: str, entries: ChainEntries) -> None:
    """Raise RPCError if the chain of an exported service leaves this datacenter."""
    if problem := _nonlocal_target_problem(entries):
        raise RPCError(f"peer exported service {quote(service)} contains {problem}")


def _nonlocal_target_problem(entries: ChainEntries) -> str | None:
    for resolver in entries.resolvers.values():
        if resolver.redirect is not None and resolver.redirect.datacenter:
            return "cross-datacenter resolver redirect"
        if resolver.redirect is not None and resolver.redirect.peer:
            return "cross-peer resolver redirect"
        for rule in (resolver.failover or {}).values():
            if rule.datacenters or any(target.datacenter for target in rule.targets or ()):
                return "cross-datacenter failover"
    return None


def check_targets(old_chain: CompiledDiscoveryChain, new_chain: CompiledDiscoveryChain) -> None:
    """Raise RPCError if an exported TCP service would route to an identity that its peers do not expect."""
    if is_http_like(new_chain.protocol):
        return
    old_identities = _target_identities(old_chain)
    for identity, target in _target_identities(new_chain).items():
        if identity not in old_identities:
            raise RPCError(
                f"peer exported service {quote(new_chain.service_name)} uses protocol={quote(new_chain.protocol)} "
                f"and cannot introduce new discovery chain targets like {quote(target)}"
            )


def _target_identities(chain: CompiledDiscoveryChain) -> dict[tuple[str, str, str], str]:
    resolvers = [node.resolver for node in (chain.nodes or {}).values() if node.resolver is not None]
    failover_targets = {
        name for resolver in resolvers if resolver.failover is not None for name in resolver.failover.targets or ()
    }
    targets = (chain.targets or {}).items()
    return {
        (target.service, target.datacenter, target.peer): name
        for name, target in targets
        if name not in failover_targets
    }
