"""Watches a transparent sidecar's upstreams: services allowed by intentions, imported services and destinations."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from pyconsul_agent.agent.cache.reads import HEALTH_NODES, CacheType
from pyconsul_agent.agent.mesh.proxy_reads import ProxyReads, readable_instances
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs import config_kinds as kinds
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.catalog import ConnectProxyConfig, Upstream
from pyconsul_agent.structs.central_config import SERVICE_DESTINATION, WILDCARD_UPSTREAM, PeeredName
from pyconsul_agent.structs.config_entry import ServiceConfigEntry
from pyconsul_agent.structs.config_requests import ConfigEntryQuery
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.requests import DCSpecificRequest, IndexedServiceList, ServiceSpecificRequest
from pyconsul_agent.xds.snapshot import Egress, InferredUpstream, ResolvedUpstream, TransparentTargets

ALLOWED_SERVICES = CacheType("intention-upstreams", methods.INTERNAL_INTENTION_UPSTREAMS)
ALLOWED_DESTINATIONS = CacheType("intention-upstreams-destination", methods.INTERNAL_INTENTION_UPSTREAMS_DESTINATION)
IMPORTED_SERVICES = CacheType("peered-upstreams", methods.INTERNAL_PEERED_UPSTREAMS)
GATEWAYS_CACHE_TYPE = CacheType("service-gateways", methods.INTERNAL_SERVICE_GATEWAYS)
DEFAULTS_ENTRY = CacheType("config-entry", methods.CONFIG_ENTRY_GET)


class TransparentWatch:
    """Reads a transparent proxy's upstreams with its token, within a round of `reads`."""

    def __init__(self, reads: ProxyReads, datacenter: str, token: str) -> None:
        self._reads = reads
        self._datacenter = datacenter
        self._token = token

    def read(
        self,
        proxy: ConnectProxyConfig,
        resolve: Callable[[Iterable[Upstream]], list[ResolvedUpstream]],
        *,
        passes_through: bool,
    ) -> TransparentTargets:
        """Return the upstreams known so far. `resolve` looks up the chains and instances of upstreams."""
        service_name = proxy.destination_service_name
        allowed_names = self._allowed_services("upstreams", ALLOWED_SERVICES, service_name)
        local = [("", name) for name in allowed_names]
        # An imported service keeps its virtual IP after its export has ended.
        imported_names = [(peer, name) for peer, name in self._imported_services() if self._instances(peer, name)]
        upstreams = [
            InferredUpstream(
                upstream, self._instances(upstream.upstream.destination_peer, upstream.upstream.destination_name)
            )
            for upstream in resolve(inferred_upstreams(proxy, [*local, *imported_names]))
        ]
        egresses = [
            self._read_egress(name)
            for name in self._allowed_services("destinations", ALLOWED_DESTINATIONS, service_name)
        ]
        return TransparentTargets(
            upstreams, [egress for egress in egresses if egress is not None], passes_through, frozenset(allowed_names)
        )

    def _service_request(self, service: str) -> ServiceSpecificRequest:
        return ServiceSpecificRequest(datacenter=self._datacenter, token=self._token, service_name=service)

    def _allowed_services(
        self, label: str, kind: CacheType[ServiceSpecificRequest, IndexedServiceList], source: str
    ) -> list[str]:
        reply = self._reads.cached(f"allowed {label} of {source}", kind, self._service_request(source)).value
        return sorted(service.name for service in reply.services or ()) if reply else []

    def _imported_services(self) -> list[PeeredName]:
        """Return all imported mesh services, unfiltered, because only the exporting cluster knows their intentions."""
        request = DCSpecificRequest(datacenter=self._datacenter, token=self._token)
        reply = self._reads.cached("imported services", IMPORTED_SERVICES, request).value
        return sorted((service.peer, service.service_name.name) for service in reply.services or ()) if reply else []

    def _instances(self, peer: str, service: str) -> tuple[CheckServiceNode, ...]:
        return self._reads.memoize(("instances", peer, service), self._read_instances, peer, service)

    def _read_instances(self, peer: str, service: str) -> tuple[CheckServiceNode, ...]:
        request = replace(self._service_request(service), connect=True, peer_name=peer)
        return readable_instances(self._reads.cached(f"instances of {request.service_name}", HEALTH_NODES, request))

    def _read_egress(self, name: str) -> Egress | None:
        query = ConfigEntryQuery(datacenter=self._datacenter, token=self._token, kind=kinds.SERVICE_DEFAULTS, name=name)
        defaults = self._reads.cached(f"{kinds.SERVICE_DEFAULTS} {name}", DEFAULTS_ENTRY, query).value
        request = replace(self._service_request(name), service_kind=kinds.TERMINATING_GATEWAY)
        gateways = self._reads.cached(f"terminating gateways of {name}", GATEWAYS_CACHE_TYPE, request).value
        entry = defaults.entry if defaults else None
        if not isinstance(entry, ServiceConfigEntry) or entry.destination is None:
            return None
        return Egress(name, entry.protocol, entry.destination, (gateways.nodes if gateways else None) or ())


def inferred_upstreams(proxy: ConnectProxyConfig, services: Iterable[PeeredName]) -> Iterator[Upstream]:
    """Yield an upstream with its central settings for each service that has no listener of its own."""
    explicit_upstreams = {
        (upstream.destination_peer, upstream.destination_name): upstream
        for upstream in proxy.upstreams or ()
        if upstream.destination_type in ("", SERVICE_DESTINATION) and not upstream.datacenter
    }
    for peer, name in services:
        upstream = (
            explicit_upstreams.get((peer, name))
            or explicit_upstreams.get(WILDCARD_UPSTREAM)
            or Upstream(centrally_configured=True)
        )
        if not upstream.centrally_configured:
            continue
        if peer:  # the peer states the protocol of its service
            config = {key: value for key, value in (upstream.config or {}).items() if key != "protocol"}
            upstream = replace(upstream, config=config)
        yield replace(upstream, destination_peer=peer, destination_name=name)
