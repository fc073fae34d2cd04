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
lazy from pyconsul_agent.query.bexpr.expression import compile_filter

STREAMING_BACKEND = 1
"""The `Backend` value of a reply that came from a subscription."""
INSTANCES_MAX = 100_000


def can_be_streamed(request: ServiceSpecificRequest) -> bool:
    """Return whether a subscription can serve the request.

    Subscriptions do not cover gateways, sorting by distance, config entries or peers.
    """
    return not (request.ingress or request.source.node or request.merge_central_config or request.peer_name)


class HealthView:
    """The instances of one service that match a query. Applies the filters that a server would apply.

    A view lasts for one subscription. The constructor raises ValueError for an invalid filter expression.
    """

    def __init__(self, request: ServiceSpecificRequest) -> None:
        self._request = request
        if request.connect or not request.tag_filter:
            self._tags = []
        else:
            self._tags = [tag.lower() for tag in request.service_tags or ()]
        self._filter = None
        if request.filter:
            self._filter = compile_filter(request.filter, CheckServiceNode)
        self._rows: dict[tuple[str, str], CheckServiceNode] = {}
        self.complete = False
        """Whether a full snapshot has arrived. Until then, the view must not be served."""
        self.index = 0

    @property
    def subscribe_request(self) -> SubscribeRequest:
        """The subscription request. It never resumes from an index, so the server starts with a snapshot.

        An index does not prove that the next server has the same rows. That server may filter with another
        `default_policy`, or may have reused the index after a recovery.
        """
        request = self._request
        topic = Topic.SERVICE_HEALTH_CONNECT if request.connect else Topic.SERVICE_HEALTH
        return SubscribeRequest(
            topic=topic, key=request.service_name, token=request.token, datacenter=request.datacenter
        )

    def apply(self, event: SubscribeEvent) -> bool:
        """Apply an event, and return whether there is a new reply.

        Raises DecodeError for an invalid event. The view may then hold part of a batch, and must be discarded.
        """
        if event.new_snapshot_to_follow:
            self._rows.clear()
            self.complete = False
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
