"""Data types for orders, which are operator requests relayed to another agent (docs/internals/rpc.md#orders)."""

from __future__ import annotations

from pyconsul_agent.structs.base import GoStruct, wire
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import WriteRequest

ENABLE_MAINTENANCE = "enable-maintenance"
DISABLE_MAINTENANCE = "disable-maintenance"
DEREGISTER = "deregister"

BY_AGENT, BY_CATALOG = "agent", "catalog"

NODE_MAINTENANCE_CHECK_ID = "_node_maintenance"
SERVICE_MAINTENANCE_PREFIX = "_service_maintenance:"
MAINTENANCE_TYPE = "maintenance"
DEFAULT_NODE_REASON = (
    "Maintenance mode is enabled for this node, but no reason was provided. This is a default message."
)
DEFAULT_SERVICE_REASON = DEFAULT_NODE_REASON.replace("node", "service")


def maintenance_check(node: str, service_id: str, reason: str) -> HealthCheck:
    """Build the maintenance check for a service, or for the whole node if `service_id` is empty."""
    return HealthCheck(
        node=node,
        check_id=SERVICE_MAINTENANCE_PREFIX + service_id if service_id else NODE_MAINTENANCE_CHECK_ID,
        name="Service Maintenance Mode" if service_id else "Node Maintenance Mode",
        notes=reason or (DEFAULT_SERVICE_REASON if service_id else DEFAULT_NODE_REASON),
        service_id=service_id,
        status="critical",
        type=MAINTENANCE_TYPE,
    )


class Order(GoStruct):
    """A maintenance or deregistration request, as the target agent receives it.

    It has no token, so that a machine cannot learn the operator's secret.
    """

    id: str = wire("ID", default="")
    action: str = wire("Action", default="")
    service_id: str = wire("ServiceID", default="")
    service_name: str = wire("ServiceName", default="")
    """The service that the caller is authorized to write.

    The agent refuses the order if the ID now belongs to a different service.
    """
    reason: str = wire("Reason", default="")


class OrderRequest(WriteRequest):
    """Arguments of `Order.Give` and `Order.Take`. The latter has no order."""

    datacenter: str = wire("Datacenter", default="")
    node: str = wire("Node", default="")
    order: Order | None = wire("Order", default=None)


class Orders(GoStruct):
    """The reply of `Order.Take`."""

    orders: tuple[Order, ...] = wire("Orders", default=())


class OrderOutcome(GoStruct):
    """The reply of `Order.Give`. `problem` is empty if the change was made."""

    changed_by: str = wire("ChangedBy", default="")
    note: str = wire("Note", default="")
    problem: str = wire("Problem", default="")


class OrderReport(WriteRequest):
    """Arguments of `Order.Finish`."""

    datacenter: str = wire("Datacenter", default="")
    node: str = wire("Node", default="")
    order_id: str = wire("OrderID", default="")
    note: str = wire("Note", default="")
    problem: str = wire("Problem", default="")
