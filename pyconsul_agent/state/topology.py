"""Computes a service's upstreams and downstreams from proxy registrations and, for transparent proxies, intentions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from pyconsul_agent.errors import RPCError
from pyconsul_agent.state import config_entry, health, intention, virtual_ip
from pyconsul_agent.state.catalog import CHECKS, NODES, SERVICES
from pyconsul_agent.state.discovery_chain import CompileRequest
from pyconsul_agent.state.gateway import CONNECT_PROXY, CONSUL_SERVICE, GATEWAY_SERVICES, MESH_TOPOLOGY, gateway_prefix
from pyconsul_agent.state.intention_rules import precedence_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.config_entry import ServiceConfigEntry
from pyconsul_agent.structs.config_kinds import (
    API_GATEWAY,
    BOUND_API_GATEWAY,
    INGRESS_GATEWAY,
    SERVICE_DEFAULTS,
    SERVICE_RESOLVER,
    SERVICE_ROUTER,
    SERVICE_SPLITTER,
    WILDCARD,
)
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.intention import Intention, IntentionDecisionSummary, local_sources
from pyconsul_agent.structs.topology import ServiceTopology

WATCHED_TABLES = (
    NODES,
    SERVICES,
    CHECKS,
    MESH_TOPOLOGY,
    GATEWAY_SERVICES,
    config_entry.CONFIG_ENTRIES,
    intention.INTENTIONS,
)
UPSTREAM_TABLES = (SERVICES, config_entry.CONFIG_ENTRIES, intention.INTENTIONS)
"""The tables that determine a transparent proxy's upstreams. Check changes must not wake that query."""
FROM_REGISTRATION = "proxy-registration"
ROUTING_KINDS = (SERVICE_ROUTER, SERVICE_SPLITTER, SERVICE_RESOLVER)


class MeshView:
    """A view of the mesh for one query."""

    def __init__(
        self,
        store: Store,
        watch: WatchSet,
        datacenter: str,
        *,
        default_allow: bool,
        tables: Sequence[str] = WATCHED_TABLES,
    ) -> None:
        """Read the mesh, and watch the `tables` on which the caller's result depends."""
        self._store = store
        self._watch = watch
        self._datacenter = datacenter
        self._default_allow = default_allow
        for table in (*tables, virtual_ip.TABLE):
            watch.table(table)
        self.index = store.index(*tables, virtual_ip.TABLE, intention.MIGRATION_INDEX)
        intention.index_of_all(store, watch)
        self._intentions_by_destination: dict[str, dict[str, Intention]] = {}
        self._proxies = [row.service.proxy for row in store.tables.services.lookup("kind", CONNECT_PROXY.encode())]

    def topology_of(self, name: str, kind: str, shows: Callable[[str], bool] = lambda name: True) -> ServiceTopology:
        """Return the upstreams and downstreams of a service, an ingress gateway or an API gateway.

        A neighbor that `shows` rejects is included only by name, so that the response filter can report an omission.
        Its instances are not read, and the chains of its other upstreams are not compiled.
        """
        upstreams, downstreams = self._links_from_intentions(name)
        all_links = self._store.tables.mesh_topology.scan()
        links = [link for link in all_links if name in (link.upstream, link.downstream) or shows(link.downstream)]
        targets = {upstream: self._upstream_targets(upstream) for upstream in sorted({link.upstream for link in links})}
        for link in links:
            if link.downstream == name:
                upstreams |= dict.fromkeys(targets[link.upstream], FROM_REGISTRATION)
            elif name in targets[link.upstream]:
                downstreams[link.downstream] = FROM_REGISTRATION
        for gateway, services in self._api_gateway_targets():
            if gateway == name and kind == API_GATEWAY:
                upstreams |= dict.fromkeys(services, FROM_REGISTRATION)
            elif name in services:
                downstreams[gateway] = FROM_REGISTRATION
        upstreams.pop(name, None)
        _, endpoints = health.service_nodes(self._store, self._watch, name, connect=True)
        modes = {row.service.proxy.mode for row in endpoints if row.service is not None}
        return ServiceTopology(
            upstreams=self._instances(filter(shows, upstreams)),
            downstreams=self._instances(filter(shows, downstreams)),
            upstream_decisions={
                other_service: self._intention_decision(name, other_service) for other_service in upstreams
            },
            downstream_decisions={
                other_service: self._intention_decision(other_service, name) for other_service in downstreams
            },
            metrics_protocol=self._protocol(name, kind),
            transparent_proxy=modes == {"transparent"},
            upstream_sources=upstreams,
            downstream_sources=downstreams,
        )

    def _api_gateway_targets(self) -> list[tuple[str, list[str]]]:
        """Return each API gateway with the services that its bound routes ultimately target."""
        bindings: list[Any] = config_entry.by_kind(self._store, self._watch, BOUND_API_GATEWAY)[1]
        return [
            (binding.name, [target for service in binding.services or () for target in self._upstream_targets(service)])
            for binding in bindings
        ]

    def allowed_upstreams(self, name: str) -> dict[str, str]:
        """Return the services with an instance or a virtual IP that intentions allow `name` to call,
        with the reason.
        """
        candidates = {row.service.service for row in self._store.tables.services.lookup("kind", b"")}
        virtual_ip_services = (row.service for row in self._store.tables.virtual_ips.scan())
        candidates |= {service.service_name.name for service in virtual_ip_services if not service.peer}
        return {
            candidate: reason
            for candidate in sorted(candidates - {CONSUL_SERVICE, name})
            if (reason := self._allow_reason(name, candidate))
        }

    def allowed_destinations(self, name: str) -> list[str]:
        """Return the external services, defined by a `Destination` in their defaults, that `name` may call."""
        _, defaults = config_entry.by_kind(self._store, self._watch, SERVICE_DEFAULTS)
        external_names = [
            entry.name for entry in defaults if isinstance(entry, ServiceConfigEntry) and entry.destination
        ]
        return [
            destination
            for destination in external_names
            if destination != name and self._allow_reason(name, destination)
        ]

    def _links_from_intentions(self, name: str) -> tuple[dict[str, str], dict[str, str]]:
        """Return the upstreams and downstreams implied by intentions for transparent proxies, each with its reason."""
        callers = {proxy.destination_service_name for proxy in self._proxies if proxy.mode == "transparent"}
        return (
            self.allowed_upstreams(name) if name in callers else {},
            {other: reason for other in sorted(callers - {name}) if (reason := self._allow_reason(other, name))},
        )

    def _allow_reason(self, source: str, destination: str) -> str:
        decision = self._intention_decision(source, destination)
        if not (decision.allowed or decision.has_permissions):
            return ""
        if decision.has_exact:
            return "specific-intention"
        return "default-allow" if self._default_allow else "wildcard-intention"

    def _intention_decision(self, source: str, destination: str) -> IntentionDecisionSummary:
        keys_by_precedence = [(a, b) for b in (destination.lower(), WILDCARD) for a in (source.lower(), WILDCARD)]
        for pair in keys_by_precedence:
            if (row := self._intentions_to(pair[1]).get(pair[0])) is not None:
                return IntentionDecisionSummary(
                    default_allow=self._default_allow,
                    allowed=row.action == "allow" and not row.permissions,
                    has_permissions=bool(row.permissions),
                    external_source=(row.meta or {}).get("external-source", ""),
                    has_exact=WILDCARD not in pair,
                )
        return IntentionDecisionSummary(default_allow=self._default_allow, allowed=self._default_allow)

    def _intentions_to(self, destination: str) -> dict[str, Intention]:
        """Return the intentions that name this destination, by their lowercase source."""
        if destination not in self._intentions_by_destination:
            rows = sorted(intention.to_destination(self._store.tables, destination), key=precedence_key)
            self._intentions_by_destination[destination] = {row.source_name.lower(): row for row in local_sources(rows)}
        return self._intentions_by_destination[destination]

    def _upstream_targets(self, upstream: str) -> list[str]:
        """Return the services in this datacenter that traffic to an upstream ultimately reaches.

        compat: if an upstream's chain does not compile, the upstream itself is returned. Consul returns no topology for
        a service that such a chain leads to.
        """
        entries = self._store.tables.config_entries
        if all(entries.get(config_entry.entry_key(kind, upstream)) is None for kind in ROUTING_KINDS):
            return [upstream]  # the common case, which avoids compiling a chain
        request = CompileRequest(upstream, self._datacenter, config_entry.VALIDATION_TRUST_DOMAIN)
        try:
            _, chain = config_entry.discovery_chain(self._store, self._watch, request)
        except RPCError:  # a Consul 1.16.4 leader accepts proxy-defaults that break a chain
            return [upstream]
        return [target.service for target in (chain.targets or {}).values() if target.datacenter == self._datacenter]

    def _instances(self, names: Iterable[str]) -> tuple[CheckServiceNode, ...] | None:
        """Return the instances of these services and of their proxies."""
        instances: list[CheckServiceNode] = []
        for name in sorted(names):
            instances += health.service_nodes(self._store, self._watch, name)[1]
            _, mesh_instances = health.service_nodes(self._store, self._watch, name, connect=True)
            instances += [
                row for row in mesh_instances if row.service is not None and row.service.kind == CONNECT_PROXY
            ]
        return tuple(instances) or None

    def _protocol(self, name: str, kind: str) -> str:
        if kind == API_GATEWAY:
            gateway: Any = config_entry.get(self._store, self._watch, API_GATEWAY, name)[1]
            listener_protocols = {listener.protocol for listener in gateway.listeners or ()} if gateway else set()
            return str(listener_protocols.pop()) if len(listener_protocols) == 1 else "tcp"
        if kind != INGRESS_GATEWAY:
            return config_entry.service_protocol(self._store.tables, name)
        protocols = {row.protocol for row in self._store.tables.gateway_services.scan(gateway_prefix(name))}
        return protocols.pop() if len(protocols) == 1 else "tcp"
