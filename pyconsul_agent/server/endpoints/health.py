"""The `Health.*` RPC endpoints, which list health checks and service instances with their checks."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from pyconsul_agent.acl.resolved import ResolvedToken
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.acl.view import View, on_frozen_view
from pyconsul_agent.server.endpoints.catalog import wanted_tags
from pyconsul_agent.server.endpoints.rpc_service import StoreService, query_handler, rpc_handler
from pyconsul_agent.server.endpoints.shared import DistanceSorter, filter_rows
from pyconsul_agent.server.protocols import Read
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import health
from pyconsul_agent.state.catalog import CHECKS, NODES, connect_index, matches_meta
from pyconsul_agent.state.merged_config import merge_central_config, merged_index
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.health import CheckServiceNode, ExternalCheck, HealthCheck
from pyconsul_agent.structs.requests import (
    ChecksInStateRequest,
    IndexedCheckServiceNodes,
    IndexedExternalChecks,
    IndexedHealthChecks,
    NodeSpecificRequest,
    QuerySource,
    ServiceSpecificRequest,
)
from pyconsul_agent.structs.slices import Steps, filter_in_slices, map_in_slices
lazy from pyconsul_agent.state.external_checks import Runners, external_checks

HEALTH_FILTERS: Mapping[int, Callable[[str], bool]] = {
    1: lambda status: status != "critical",
    2: lambda status: status == "passing",
}
"""The condition that every check of an instance must meet, by `HealthFilterType`. 0 means no filter."""


class Health(StoreService):
    """Reads checks by node, service or status, and instances with their checks."""

    def __init__(self, store: Store, blocking: BlockingQueries, distance_sorter: DistanceSorter) -> None:
        super().__init__(store, blocking)
        self._distance_sorter = distance_sorter

    def _checks_reply(
        self, index: int, rows: list[HealthCheck], source: QuerySource, text: str, caller: ResolvedToken
    ) -> Steps[IndexedHealthChecks]:
        rows = self._distance_sorter.sort(source, rows, lambda check: check.node, caller.authorizer)
        checks = yield from filter_rows(text, HealthCheck, rows)
        return IndexedHealthChecks(index=index, health_checks=checks)

    @query_handler(methods.HEALTH_CHECKS_IN_STATE, View, use_cache=True)
    def checks_in_state(
        self, request: ChecksInStateRequest, store: Store, watch: WatchSet, *, caller: ResolvedToken
    ) -> Steps[IndexedHealthChecks]:
        """List the checks that have the given status, or all checks for `any`."""
        index, rows = yield from health.checks_in_state(store, watch, request.state, request.node_meta_filters)
        return (yield from self._checks_reply(index, rows, request.source, request.filter, caller))

    @rpc_handler(methods.HEALTH_EXTERNAL_CHECKS)
    def external_checks(self, request: NodeSpecificRequest, *, caller: ResolvedToken) -> Read[IndexedExternalChecks]:
        """List which agents run the checks of all agentless nodes, or of one such node. Never blocks."""

        def query(store: Store, watch: WatchSet) -> Steps[IndexedExternalChecks]:
            rows = yield from external_checks(store, Runners(self._store), request.node)
            matches = yield from filter_rows(request.filter, ExternalCheck, rows)
            return IndexedExternalChecks(index=store.index(CHECKS, NODES), checks=matches)

        nonblocking_request = replace(request, min_query_index=0)
        return self._blocking.run(nonblocking_request, on_frozen_view(self._store, caller.authorizer, query))

    @query_handler(methods.HEALTH_NODE_CHECKS, View, use_cache=True)
    def node_checks(
        self, request: NodeSpecificRequest, store: Store, watch: WatchSet, *, caller: ResolvedToken
    ) -> Steps[IndexedHealthChecks]:
        """List a node's checks. An unknown node is not an error."""
        index, rows = health.node_checks(store, watch, request.node)
        return (yield from self._checks_reply(index, rows, QuerySource(), request.filter, caller))

    @query_handler(methods.HEALTH_SERVICE_CHECKS, View, use_cache=True)
    def service_checks(
        self, request: ServiceSpecificRequest, store: Store, watch: WatchSet, *, caller: ResolvedToken
    ) -> Steps[IndexedHealthChecks]:
        """List the checks of a service's instances."""
        if request.tag_filter:
            raise RPCError("Tag filtering is not supported")
        index, rows = yield from health.service_checks(store, watch, request.service_name, request.node_meta_filters)
        return (yield from self._checks_reply(index, rows, request.source, request.filter, caller))

    @query_handler(methods.HEALTH_SERVICE_NODES, View, use_cache=True)
    def service_nodes(
        self, request: ServiceSpecificRequest, store: Store, watch: WatchSet, *, caller: ResolvedToken
    ) -> Steps[IndexedCheckServiceNodes]:
        """List a service's instances with their nodes and checks. Unhealthy ones are dropped only on request."""
        if not request.service_name:
            raise RPCError("Must provide service name")
        if request.health_filter_type and request.health_filter_type not in HEALTH_FILTERS:
            raise RPCError(f"unknown HealthFilterType {request.health_filter_type}")
        index, rows = yield from self._instances(store, request, watch)
        if status_filter := HEALTH_FILTERS.get(request.health_filter_type):
            rows = yield from filter_in_slices(
                rows, lambda row: all(status_filter(check.status) for check in row.checks or ())
            )
        if request.merge_central_config:
            index = merged_index(store, index)
            rows = yield from map_in_slices(
                rows, lambda row: replace(row, service=row.service and merge_central_config(store, watch, row.service))
            )
        rows = self._distance_sorter.sort(
            request.source, rows, lambda row: row.node.node if row.node else "", caller.authorizer
        )
        nodes = yield from filter_rows(request.filter, CheckServiceNode, rows)
        return IndexedCheckServiceNodes(index=index, nodes=nodes)

    def _instances(
        self, store: Store, request: ServiceSpecificRequest, watch: WatchSet
    ) -> Steps[tuple[int, list[CheckServiceNode]]]:
        name = request.service_name
        if request.connect:
            index, rows = yield from health.service_nodes_in_steps(store, watch, name, connect=True)
            index = connect_index(store, index)
        elif request.ingress:
            index, rows = health.ingress_nodes(store, watch, name)
        else:
            index, rows = yield from health.service_nodes_in_steps(store, watch, name, tags=wanted_tags(request))
        if request.node_meta_filters:
            rows = yield from filter_in_slices(rows, lambda row: matches_meta(row.node, request.node_meta_filters))
        return index, rows
