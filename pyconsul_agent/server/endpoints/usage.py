"""The `Operator.Usage` RPC endpoint, which counts nodes, services and instances."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints.rpc_service import StoreService, rpc_handler
from pyconsul_agent.server.protocols import RemoteCaller
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state.catalog import NODES, SERVICES
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.methods import OPERATOR_USAGE
from pyconsul_agent.structs.proxy_rules import CONNECT_PROXY, GATEWAY_KINDS
from pyconsul_agent.structs.usage import OperatorUsageRequest, ServiceUsage, Usage

CONNECT_NATIVE = "connect-native"


class UsageOperator(StoreService):
    """Counts nodes, services and instances. `other_datacenters` names the other datacenters."""

    def __init__(
        self,
        store: Store,
        blocking: BlockingQueries,
        datacenter: str,
        other_datacenters: Callable[[], Sequence[str]],
        remote: RemoteCaller,
    ) -> None:
        super().__init__(store, blocking)
        self._datacenter = datacenter
        self._other_datacenters = other_datacenters
        self._remote = remote

    @rpc_handler(OPERATOR_USAGE)
    async def usage(self, request: OperatorUsageRequest) -> Usage:
        """Return the usage counts, blocking only on this datacenter.

        Fails if another datacenter does not respond, because the totals would be wrong.
        """
        reply = await self._blocking.run(request, self._count)
        usage = dict(reply.usage or {})
        if request.all_datacenters:
            for name in self._other_datacenters():
                rpc_request = replace(request, datacenter=name, all_datacenters=False, min_query_index=0)
                try:
                    usage.update((await self._remote(OPERATOR_USAGE, rpc_request)).usage or {})
                except RPCError as error:
                    raise RPCError(f"usage of datacenter {name}: {error}") from error
        return replace(reply, usage=usage)

    def _count(self, watch: WatchSet) -> Usage:
        watch.table(NODES)
        watch.table(SERVICES)
        services = [row.service for row in self._store.tables.services.rows.values()]
        kinds = Counter(CONNECT_NATIVE if service.connect.native else service.kind for service in services)
        usage = ServiceUsage(
            services=len({service.service.lower() for service in services}),
            service_instances=len(services),
            connect_service_instances={kind: kinds[kind] for kind in (CONNECT_NATIVE, CONNECT_PROXY, *GATEWAY_KINDS)},
            billable_service_instances=sum(not service.kind and service.service != "consul" for service in services),
            nodes=len(self._store.tables.nodes),
        )
        return Usage(index=self._store.index(NODES, SERVICES), usage={self._datacenter: usage})
