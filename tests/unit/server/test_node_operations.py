"""The guards of remote maintenance and deregistration, with the test playing the node's agent."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from pyconsul_agent.acl.resolved import UNRESTRICTED
from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.server.endpoints import node_operations
from pyconsul_agent.server.endpoints.node_operations import NodeOperations
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.node_operations import (
    DEREGISTER,
    DISABLE_MAINTENANCE,
    ENABLE_MAINTENANCE,
    Order,
    OrderReport,
    OrderRequest,
)
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.structs.requests import RegisterRequest
from pyconsul_agent.wire.msgpack import encode
from tests.unit.server.blocking_support import run

CURRENT = {"build": "1.10.11:", "pyconsul": "0.4.0"}
DRAIN = Order(action=ENABLE_MAINTENANCE, service_id="web")


class Leader:
    """A leader whose catalog has the services `web` and `consul` on n1. `tags` of None means that n1 has no agent."""

    def __init__(self, tags=CURRENT, status=MemberStatus.ALIVE):
        store, self._indexes = Store(), itertools.count(1)
        self._machine = StateMachine(store, lambda: 0.0)
        for name in ("web", "consul"):
            service = NodeService(id=name, service=name)
            self._apply(CommandType.REGISTER, RegisterRequest(node="n1", address="10.0.0.1", service=service))
        self.writes, self.failure = [], None
        member = None if tags is None else Member(name="n1", address="10.0.0.1", port=8301, tags=tags, status=status)
        lan = SimpleNamespace(member=lambda _: member, reports=SimpleNamespace(announce_operations=lambda _: None))
        self.orders = NodeOperations(store, self, lan, lambda: f"order-{next(self._indexes)}")

    def _apply(self, kind, request):
        data = bytes([kind]) + encode(request)
        self._machine.apply(LogEntry(index=next(self._indexes), type=EntryType.COMMAND, data=data))

    async def register(self, request, *, caller):
        await asyncio.sleep(0.5)
        if self.failure:
            raise self.failure
        self.writes.append("register")
        self._apply(CommandType.REGISTER, request)

    async def deregister(self, request, *, caller):
        self.writes.append("deregister")
        self._apply(CommandType.DEREGISTER, request)

    def give(self, order):
        return self.orders.submit(OrderRequest(node="n1", order=order), caller=UNRESTRICTED)

    async def start(self, order):
        caller = asyncio.create_task(self.give(order))
        await asyncio.sleep(0.1)
        return caller

    async def take(self, node):
        return (await self.orders.fetch(OrderRequest(node=node))).orders


@pytest.mark.parametrize("order", [None, Order(action="reboot"), Order(action=DEREGISTER)])
def test_malformed_operation_is_refused(order):
    leader = Leader(tags=None)
    with pytest.raises(RPCError, match=r"Unknown order|Must provide service ID"):
        run(leader.give(order))
    assert leader.writes == []


def test_operation_on_consul_agent_returns_manual_command():
    leader = Leader({"build": "1.16.4:abc"})
    problem = run(leader.give(Order(action=DEREGISTER, service_id="web"))).problem
    assert problem == "n1 runs Consul. Run this on that machine: consul services deregister -id=web"
    assert leader.writes == []


def test_agentless_node_operation_updates_catalog_idempotently():
    leader = Leader(tags=None)
    enable, disable = Order(action=ENABLE_MAINTENANCE), Order(action=DISABLE_MAINTENANCE)
    for order in (disable, enable, enable, disable, disable, Order(action=DEREGISTER, service_id="consul")):
        assert run(leader.give(order)).note == "n1 has no agent, so only the catalog was changed."
    assert leader.writes == ["register", "deregister", "deregister"]


def test_deregistration_on_stopped_agent_warns_it_will_be_undone():
    outcome = run(Leader(status=MemberStatus.FAILED).give(Order(action=DEREGISTER, service_id="web")))
    assert outcome.note.endswith("If the agent returns, it will register the service again.")


def test_only_the_named_agent_receives_and_finishes_an_operation():
    async def scenario():
        leader = Leader()
        caller = await leader.start(DRAIN)
        assert await leader.take("n2") == ()
        (order,) = await leader.take("n1")
        assert leader.writes == ["register"]
        assert await leader.take("n1") == ()
        await leader.orders.finish(OrderReport(node="n2", order_id=order.id, problem="from another node"))
        await leader.orders.finish(OrderReport(node="n1", order_id="unknown", problem="of another operation"))
        await asyncio.sleep(0.1)
        assert not caller.done()
        await leader.orders.finish(OrderReport(node="n1", order_id=order.id))
        assert (await caller).changed_by == "agent"

    run(scenario())


def test_agent_receives_nothing_if_the_catalog_write_fails():
    async def scenario():
        leader = Leader()
        leader.failure = RPCError("leadership lost")
        caller = await leader.start(DRAIN)
        assert await leader.take("n1") == ()
        with pytest.raises(RPCError, match="leadership lost"):
            await caller

    run(scenario())


def test_number_of_pending_operations_is_limited(monkeypatch):
    monkeypatch.setattr(node_operations, "PENDING_MAX", 1)

    async def scenario():
        leader = Leader()
        first = await leader.start(DRAIN)
        assert "node operations are in progress" in (await leader.give(DRAIN)).problem
        assert "did not respond" in (await first).problem

    run(scenario())
