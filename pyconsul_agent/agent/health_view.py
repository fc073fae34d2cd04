"""A materialized view of a service's health, built from subscription events to serve a query. Performs no I/O."""

from __future__ import annotations

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.requests import IndexedCheckServiceNodes, ServiceSpecificRequest
from pyconsul_agent.structs.subscribe import (
    CatalogOp,
    ServiceHealthUpdate,
    SubscribeEvent,
    SubscribeRequest,
    Topic,
)

STREAMING_BACKEND = 1
"""The `Backend` value of a reply that came from a subscription."""
INSTANCES_MAX = 100_000


class HealthView:
    """The instances of one service that match a query. Applies the filters that a server would apply.

    `served_index` is the index of a reply that callers already have. The constructor raises ValueError for an invalid
    filter expression.
    """

    def __init__(self, request: ServiceSpecificRequest, served_index: int = 0) -> None:
        self._request = request
        if request.connect or not request.tag_filter:
            self._tags = []
        else:
            self._tags = [tag.lower() for tag in request.service_tags or ()]
        self._filter = None
        if request.filter:
            from pyconsul_agent.query.bexpr.expression import compile_filter

            self._filter = compile_filter(request.filter, CheckServiceNode)
        self._rows: dict[tuple[str, str], CheckServiceNode] = {}
        self.complete = False
        """Whether a full snapshot has arrived. Until then, the view must not be served."""
        self.index = 0
        self.awaited_index = served_index
        """The index that was served before the current snapshot, until the view has reached it. Otherwise 0."""

    @property
    def is_behind(self) -> bool:
        """Whether the view is complete, but older than a reply that callers already have."""
        return self.complete and self.index < self.awaited_index

    @property
    def subscribe_request(self) -> SubscribeRequest:
        """The subscription request, which resumes from the last index if there is one."""
        request = self._request
        topic = Topic.SERVICE_HEALTH_CONNECT if request.connect else Topic.SERVICE_HEALTH
        return SubscribeRequest(
            topic=topic,
            key=request.service_name,
            token=request.token,
            datacenter=request.datacenter,
            index=self.index if self.complete else 0,
        )

    def reset(self) -> None:
        """Clear the view, because the servers' state was replaced. The next snapshot may have any index."""
        self._rows.clear()
        self.complete = False
        self.index = 0
        self.awaited_index = 0

    def apply(self, event: SubscribeEvent) -> bool:
        """Apply an event, and return whether there is a new reply. Raises DecodeError for an invalid event."""
        if event.new_snapshot_to_follow:
            served_index = max(self.awaited_index, self.index)
            self.reset()
            self.awaited_index = served_index
            return False
        if event.end_of_snapshot:
            self.complete = True
        elif event.event_batch is not None:
            for batched_event in event.event_batch.events or ():
                self._apply_update(batched_event.service_health)
        else:
            self._apply_update(event.service_health)
        if not self.complete:
            return False
        # An index of 0 would make callers poll in a busy loop.
        self.index = max(1, event.index)
        if not self.is_behind:
            self.awaited_index = 0
        return True

    def reply(self) -> IndexedCheckServiceNodes:
        """Build the reply, sorted by node and service ID. A subscription carries no information about the leader."""
        nodes = tuple(row for _, row in sorted(self._rows.items()))
        return IndexedCheckServiceNodes(index=self.index, nodes=nodes or None, backend=STREAMING_BACKEND)

    def _apply_update(self, update: ServiceHealthUpdate | None) -> None:
        instance = None if update is None else update.check_service_node
        if update is None or instance is None or instance.node is None or instance.service is None:
            raise DecodeError("health event does not contain a service instance")
        key = (instance.node.node.lower(), instance.service.id.lower())
        if update.op == CatalogOp.REGISTER and self._passes_filter(instance):
            self._rows[key] = instance
            if len(self._rows) > INSTANCES_MAX:
                raise DecodeError("the service has too many instances")
        elif update.op in (CatalogOp.REGISTER, CatalogOp.DEREGISTER):
            self._rows.pop(key, None)
        else:
            raise DecodeError(f"unknown operation {update.op}")

    def _passes_filter(self, instance: CheckServiceNode) -> bool:
        assert instance.node is not None and instance.service is not None
        meta = instance.node.meta or {}
        if any(meta.get(name) != value for name, value in (self._request.node_meta_filters or {}).items()):
            return False
        instance_tags = {tag.lower() for tag in instance.service.tags or ()}
        if any(tag not in instance_tags for tag in self._tags):
            return False
        try:
            return self._filter is None or bool(self._filter.select([instance]))
        except ValueError as error:
            raise DecodeError(str(error)) from error
