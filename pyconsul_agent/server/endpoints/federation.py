"""FederationState.*: the mesh gateways of every datacenter."""

from __future__ import annotations

from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.acl.view import View
from pyconsul_agent.server.endpoints.rpc_service import StoreService, query_handler, rpc_handler
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import system
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.federation import (
    DatacenterIndexedCheckServiceNodes,
    FederationStateQuery,
    FederationStateRequest,
    FederationStateResponse,
    IndexedFederationStates,
)
from pyconsul_agent.structs.requests import DCSpecificRequest

UPSERT, DELETE = "upsert", "delete"


class FederationStates(StoreService):
    """The `FederationState` endpoints, which read from the local store and write through the log."""

    def __init__(self, store: Store, proposer: Proposer, blocking: BlockingQueries) -> None:
        super().__init__(store, blocking)
        self._proposer = proposer

    @rpc_handler(methods.FEDERATION_STATE_APPLY)
    async def apply(self, request: FederationStateRequest) -> bool:
        """Store or delete a datacenter's state."""
        if request.state is None or not request.state.datacenter:
            raise RPCError("invalid request: missing federation state datacenter")
        if request.op not in (UPSERT, DELETE):
            raise RPCError(f"Invalid federation state operation: {request.op}")
        if request.op == UPSERT and request.state.updated_at.is_zero:
            raise RPCError("invalid request: missing federation state UpdatedAt")
        return bool(await propose(self._proposer, CommandType.FEDERATION_STATE, request))

    @query_handler(methods.FEDERATION_STATE_GET, row="state")
    def get(self, request: FederationStateQuery, store: Store, watch: WatchSet) -> FederationStateResponse:
        """Read one datacenter's state. The reply has no state if it does not exist."""
        index, row = system.federation_state(store, watch, request.target_datacenter)
        return FederationStateResponse(index=index, state=row)

    @query_handler(methods.FEDERATION_STATE_LIST, keeps_index=True)
    def list(self, request: DCSpecificRequest, store: Store, watch: WatchSet) -> IndexedFederationStates:
        """List the states of all datacenters."""
        index, rows = system.federation_states(store, watch)
        return IndexedFederationStates(index=index, states=tuple(rows))

    @query_handler(methods.FEDERATION_STATE_LIST_MESH_GATEWAYS, View)
    def list_mesh_gateways(
        self, request: DCSpecificRequest, store: Store, watch: WatchSet
    ) -> DatacenterIndexedCheckServiceNodes:
        """List the mesh gateways by datacenter, omitting datacenters that have none."""
        index, rows = system.federation_states(store, watch)
        nodes = {row.datacenter: row.mesh_gateways for row in rows if row.mesh_gateways}
        return DatacenterIndexedCheckServiceNodes(index=index, datacenter_nodes=nodes)
