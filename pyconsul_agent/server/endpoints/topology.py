"""The mesh topology RPCs: `Internal.ServiceTopology`, `GatewayIntentions` and `IntentionUpstreams`."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.acl.resolved import ResolvedToken
from pyconsul_agent.acl.visible import can_see_intention
from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.acl.view import NameView, View
from pyconsul_agent.server.endpoints.connect import CONNECT_DISABLED, NO_CA_CONFIG
from pyconsul_agent.server.endpoints.rpc_service import StoreService, query_handler, rpc_handler
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import catalog, connect_ca, intention
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.catalog import ServiceName
from pyconsul_agent.structs.intention import Intention
from pyconsul_agent.structs.intention_requests import IndexedIntentions, IntentionQueryRequest
from pyconsul_agent.structs.requests import IndexedServiceList, ServiceSpecificRequest
from pyconsul_agent.structs.topology import IndexedServiceTopology
lazy from pyconsul_agent.server.ca.duty import CADuty
lazy from pyconsul_agent.state.topology import UPSTREAM_TABLES, MeshView


class Topology(StoreService):
    """Reads the upstreams and downstreams of services, and the intentions of gateways."""

    def __init__(
        self,
        store: Store,
        blocking: BlockingQueries,
        *,
        ca: Callable[[], CADuty | None],
        datacenter: str,
        default_allow: bool,
    ) -> None:
        super().__init__(store, blocking)
        self._ca = ca
        self._datacenter = datacenter
        self._default_allow = default_allow

    @rpc_handler(methods.INTERNAL_SERVICE_TOPOLOGY)
    async def service_topology(
        self, request: ServiceSpecificRequest, *, caller: ResolvedToken
    ) -> IndexedServiceTopology:
        """Return a service's upstreams and downstreams. Fails if there is no CA, because there is then no mesh."""
        name = request.service_name
        if not name:
            raise RPCError("Must provide a service name")
        if ca := self._ca():
            await ca.ensure()

        def query(watch: WatchSet) -> IndexedServiceTopology:
            _, config = connect_ca.config(self._store, watch)
            if config is None:
                chain = f'failed to fetch discovery chain for "{name}": {NO_CA_CONFIG}'
                raise RPCError(f'failed to get sources for discovery chain target "{name}": {chain}')
            mesh = MeshView(self._store, watch, self._datacenter, default_allow=self._default_allow)
            topology = mesh.topology_of(name, request.service_kind, caller.authorizer.service_read)
            return IndexedServiceTopology(index=mesh.index, service_topology=topology)

        return await self._blocking.run(request, query)

    @query_handler(methods.INTERNAL_INTENTION_UPSTREAMS, NameView)
    def intention_upstreams(
        self, request: ServiceSpecificRequest, store: Store, watch: WatchSet, *, external: bool = False
    ) -> IndexedServiceList:
        """List the services, or `external` destinations, that a service may call. Used by transparent proxies."""
        if self._ca() is None:
            raise RPCError(CONNECT_DISABLED)
        if not request.service_name:
            raise RPCError("Must provide a service name")
        mesh = MeshView(store, watch, self._datacenter, default_allow=self._default_allow, tables=UPSTREAM_TABLES)
        names = (mesh.allowed_destinations if external else mesh.allowed_upstreams)(request.service_name)
        return IndexedServiceList(index=mesh.index, services=tuple(ServiceName(name=name) for name in names))

    @query_handler(methods.INTERNAL_INTENTION_UPSTREAMS_DESTINATION, NameView)
    def intention_destinations(
        self, request: ServiceSpecificRequest, store: Store, watch: WatchSet
    ) -> IndexedServiceList:
        """List the external destinations that a service may call."""
        return self.intention_upstreams(request, store, watch, external=True)

    @query_handler(methods.INTERNAL_GATEWAY_INTENTIONS, View)
    def gateway_intentions(
        self, request: IntentionQueryRequest, store: Store, watch: WatchSet, *, caller: ResolvedToken
    ) -> IndexedIntentions:
        """List the intentions whose destination is a service behind a gateway."""
        entries = request.match.entries if request.match is not None else None
        if not entries:
            raise RPCError("expected a gateway name")
        index, mappings = catalog.gateway_services(store, watch, entries[0].name)
        intentions_by_id: dict[str, Intention] = {}
        for mapping in mappings:
            match_index, rows = intention.match(store, watch, mapping.service.name, by_source=False)
            index = max(index, match_index)
            for row in rows:
                # compat: Consul 1.10 deduplicates intentions by ID, but intentions from config entries have no ID.
                if can_see_intention(caller.authorizer, row):
                    intentions_by_id.setdefault(row.id, row)
        return IndexedIntentions(index=index, intentions=tuple(intentions_by_id.values()))
