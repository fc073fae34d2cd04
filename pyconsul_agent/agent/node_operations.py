"""Fetches and executes orders: requests that operators send to this agent from other machines."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.agent.services.registry import Registry
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import run_all
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import ConsulError, format_os_error
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.methods import ORDER_FINISH, ORDER_TAKE
from pyconsul_agent.structs.node_operations import (
    DEREGISTER,
    DISABLE_MAINTENANCE,
    ENABLE_MAINTENANCE,
    Order,
    OrderReport,
    OrderRequest,
)
from pyconsul_agent.wire.go.gotypes import quote

FETCH_PAUSE_S = 0.1
"""The minimum delay between fetches. Any member can announce orders, so this limits the RPCs that it can trigger."""


class NodeOperationRefused(Exception):
    """Raised when an operator's request cannot be applied to this agent's services."""


class NodeOperationWorker:
    """Fetches operator requests (orders) from the leader whenever a packet announces them.

    `resync` starts a full sync with the catalog.
    """

    def __init__(
        self,
        registry: Registry,
        caller: RPCCaller,
        agent_token: Callable[[], str],
        resync: Callable[[], None],
        log: Log,
    ) -> None:
        self._registry = registry
        self._caller = caller
        self._agent_token = agent_token
        self._resync = resync
        self._log = log
        self._operation_announced = asyncio.Event()

    def announce(self) -> None:
        """Record that the leader has pending operator requests for this agent."""
        self._operation_announced.set()

    async def run(self) -> None:
        """Fetch and execute operator requests until cancelled."""
        node = self._registry.state.node
        while True:
            await self._operation_announced.wait()
            self._operation_announced.clear()
            request = OrderRequest(datacenter=node.datacenter, node=node.name, token=self._agent_token())
            try:
                reply = await self._caller.call(ORDER_TAKE, request)
                await run_all([self._run_operation(order) for order in reply.orders])
            except ConsulError as error:
                self._log.warn("failed to exchange an operator request with the leader", error=str(error))
                self._resync()
            await sleep(FETCH_PAUSE_S)

    async def _run_operation(self, order: Order) -> None:
        node = self._registry.state.node
        report = OrderReport(datacenter=node.datacenter, node=node.name, order_id=order.id)
        try:
            report = replace(report, note=await self._registry.run_durably(lambda: self._apply(order)))
        except NodeOperationRefused as error:
            report = replace(report, problem=str(error))
        except OSError as error:
            report = replace(
                report, problem=f"The agent on {node.name} cannot store the change: {format_os_error(error)}"
            )
        if report.problem:
            self._resync()  # the leader has already changed the catalog
        else:
            self._log.info("performed an operator request", action=order.action, service=order.service_id)
        await self._caller.call(ORDER_FINISH, replace(report, token=self._agent_token()))

    def _apply(self, order: Order) -> str:
        """Apply an operator's request to the registry, and return a note for the operator.

        Raises NodeOperationRefused.
        """
        registry = self._registry
        node = self._registry.state.node.name
        if order.action not in (ENABLE_MAINTENANCE, DISABLE_MAINTENANCE, DEREGISTER):
            raise NodeOperationRefused(
                f"The agent on {node} does not recognize the operation {quote(order.action)}. Upgrade the agent."
            )
        enable = order.action == ENABLE_MAINTENANCE
        if not order.service_id:
            registry.set_node_maintenance(enable, order.reason, token="")
            return ""
        service = registry.state.service(order.service_id)
        if service is None and order.action == DEREGISTER:
            return ""
        if service is None or service.service != order.service_name:
            raise NodeOperationRefused(f"The agent on {node} no longer has the service {quote(order.service_id)}.")
        if order.action != DEREGISTER:
            registry.set_service_maintenance(service.id, enable, order.reason, token="")
            return ""
        is_configured = registry.state.services[service.id].from_config
        registry.remove_service(service.id)
        if is_configured:
            return (
                f"The configuration of {node} defines this service, so it will be registered again at the next reload "
                "or restart."
            )
        return ""
