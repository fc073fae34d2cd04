"""The cluster peering RPCs that Consul's agents make for each proxy, whether or not there is a peering.

No service is exported through a mesh gateway, so those lists are empty.
"""

from __future__ import annotations

from pyconsul_agent.server.endpoints.family import StoreFamily, queries, serves
from pyconsul_agent.state import config_entry, virtual_ip
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.config_kinds import EXPORTED_SERVICES
from pyconsul_agent.structs.peering import IndexedMessages, IndexedPeeredServiceList
from pyconsul_agent.structs.requests import DCSpecificRequest, QueryMeta, ServiceSpecificRequest

OPAQUE = "opaque"


class Peerings(StoreFamily):
    """Reads trust bundles and virtual IPs, and answers the other calls with empty lists."""

    @serves(methods.INTERNAL_EXPORTED_PEERED_SERVICES)
    @serves(methods.INTERNAL_EXPORTED_SERVICES_FOR_PEER)
    async def nothing(self, request: DCSpecificRequest) -> QueryMeta:
        """A reply without rows; a blocking query waits out its time."""
        return await self._blocking.run(request, lambda watch: QueryMeta())

    @queries(methods.INTERNAL_PEERED_UPSTREAMS)
    def upstreams(self, request: DCSpecificRequest, store: Store, watch: WatchSet) -> IndexedPeeredServiceList:
        """The imported services that have a virtual IP."""
        watch.table(virtual_ip.TABLE)
        services = tuple(row.service for row in store.tables.virtual_ips.scan() if row.service.peer)
        return IndexedPeeredServiceList(index=store.index(f"{virtual_ip.TABLE}.imported"), services=services)

    @queries(methods.PEERING_TRUST_BUNDLES)
    def trust_bundles(self, request: ServiceSpecificRequest, store: Store, watch: WatchSet) -> IndexedMessages:
        """The bundles of the peers to which a service is exported; of all peers if none is named."""
        from pyconsul_agent.fsm.opaque.peering import BUNDLES, NAME
        from pyconsul_agent.state.config_exports import consumers

        watch.table(OPAQUE)
        index, rows = store.index(BUNDLES.index), BUNDLES.all(store.tables)
        if request.service_name:
            changed, exports = config_entry.get(store, watch, EXPORTED_SERVICES, "default")
            peers = consumers(exports, request.service_name)
            index, rows = max(index, changed), [row for row in rows if row.text(NAME) in peers]
        return IndexedMessages(index=index, messages=tuple(row.data for row in rows))
