"""Coordinate.*: the network coordinates of nodes. Updates are gathered and written in batches by the leader."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import (
    RPCError,
    is_planned_interruption,
)
from pyconsul_agent.server.acl.view import View
from pyconsul_agent.server.endpoints.rpc_service import StoreService, query_handler, rpc_handler
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import coordinate
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.commands import IGNORE_UNKNOWN, CommandType
from pyconsul_agent.structs.coordinate import Coordinate, DatacenterMap
from pyconsul_agent.structs.methods import Empty
from pyconsul_agent.structs.requests import (
    CoordinateUpdateRequest,
    DCSpecificRequest,
    IndexedCoordinates,
    NodeSpecificRequest,
)

DIMENSIONS = 8
BATCH_ROWS = 128
BATCHES_MAX = 5
UPDATE_PERIOD_S = 5.0


class Coordinates(StoreService):
    """The `Coordinate` endpoints. The latest update per node and segment is batched, and any overflow is dropped."""

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        blocking: BlockingQueries,
        datacenters: Callable[[], list[DatacenterMap]],
        log: Log,
    ) -> None:
        super().__init__(store, blocking)
        self._proposer = proposer
        self._datacenters = datacenters
        self._log = log
        self._pending_updates: dict[tuple[str, str], Coordinate] = {}

    @rpc_handler(methods.COORDINATE_UPDATE)
    async def update(self, request: CoordinateUpdateRequest) -> Empty:
        """Queue a node's coordinate, and reply before it is written."""
        if not coordinate.is_valid(request.coord):
            raise RPCError("invalid coordinate")
        assert request.coord is not None
        if len(request.coord.vec or ()) != DIMENSIONS:
            raise RPCError("incompatible coordinate")
        key = (request.node, request.segment)
        if key in self._pending_updates or len(self._pending_updates) < BATCH_ROWS * BATCHES_MAX:
            self._pending_updates[key] = Coordinate(node=request.node, segment=request.segment, coord=request.coord)
        return Empty()

    async def flush(self) -> None:
        """Write the queued coordinates. Failures are only logged, because the nodes will send newer ones."""
        rows, self._pending_updates = list(self._pending_updates.values()), {}
        for offset in range(0, len(rows), BATCH_ROWS):
            try:
                await propose(
                    self._proposer, CommandType.COORDINATES | IGNORE_UNKNOWN, rows[offset : offset + BATCH_ROWS]
                )
            except RPCError as error:
                log = self._log.debug if is_planned_interruption(error) else self._log.warn
                log("Batch update failed", error=str(error))
                return

    async def run(self) -> None:
        """Flush periodically until cancelled."""
        while True:
            await sleep(UPDATE_PERIOD_S)
            if self._pending_updates:
                await self.flush()

    @rpc_handler(methods.COORDINATE_LIST_DATACENTERS)
    async def list_datacenters(self, request: Empty) -> list[DatacenterMap]:
        """List the WAN coordinates of each datacenter's servers."""
        return self._datacenters()

    @query_handler(methods.COORDINATE_LIST_NODES, View)
    def list_nodes(self, request: DCSpecificRequest, store: Store, watch: WatchSet) -> IndexedCoordinates:
        """List the coordinates of all nodes."""
        index, rows = coordinate.list_all(store, watch)
        return IndexedCoordinates(index=index, coordinates=tuple(rows) or None)

    @query_handler(methods.COORDINATE_NODE, View)
    def node(self, request: NodeSpecificRequest, store: Store, watch: WatchSet) -> IndexedCoordinates:
        """List a node's coordinates, one per segment."""
        index, rows = coordinate.node_coordinates(store, watch, request.node)
        return IndexedCoordinates(index=index, coordinates=tuple(rows) or None)
