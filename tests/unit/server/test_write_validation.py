"""Commands that a server of Consul would apply differently, or could not restore, never reach the log."""

from types import SimpleNamespace

import pytest

from pyconsul_agent.acl.resolved import UNRESTRICTED
from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints.catalog import Catalog, validate_registration
from pyconsul_agent.server.endpoints.txn import Txn
from pyconsul_agent.state import registration
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.catalog import Node, NodeService
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.structs.requests import RegisterRequest, TxnRequest
from pyconsul_agent.structs.txn import TxnCheckOp, TxnError, TxnNodeOp, TxnOp, TxnServiceOp

NAMELESS = HealthCheck(node="n", status="passing")
REFUSAL = "Must provide check ID or name"


@pytest.mark.parametrize("checks", [{"check": NAMELESS}, {"checks": (NAMELESS,)}])
def test_registration_with_unnamed_check_is_rejected(checks):
    with pytest.raises(RPCError, match=REFUSAL):
        validate_registration(RegisterRequest(node="n", address="10.0.0.1", **checks))


RESERVED_META_SERVICE = NodeService(service="s", meta={"consul-x": "1"})
META_REFUSAL = (
    "Invalid Service Meta for node n and serviceID s: Couldn't load metadata pair ('consul-x', '1'): "
    "Key prefix 'consul-' is reserved for internal use"
)


def test_check_gets_its_registrations_spelling_of_the_node():
    request = RegisterRequest(node="n", address="10.0.0.1", check=HealthCheck(node="N", name="c"))
    assert [check.node for check in validate_registration(request).checks] == ["n"]


async def try_register(service, *existing_services):
    """Return the error of a registration and its number of log entries. Node n has `existing_services`."""
    store, entries = Store(), []
    register(store, "n")
    with store.begin(2) as txn:
        for existing in existing_services:
            registration.put_service(txn, "n", existing)

    async def apply(kind, body):
        entries.append(body)

    endpoint = Catalog(store, SimpleNamespace(apply=apply), None, distance_sorter=None, datacenters=list)
    try:
        await endpoint.register(RegisterRequest(node="n", address="10.0.0.1", service=service), caller=UNRESTRICTED)
    except RPCError as error:
        return str(error), len(entries)
    return "", len(entries)


@pytest.mark.parametrize(
    "stored",
    [(), (NodeService(id="s", service="s", meta={"consul-y": "1"}),), (replace(RESERVED_META_SERVICE, id="other"),)],
)
async def test_new_reserved_meta_key_is_rejected(stored):
    assert await try_register(RESERVED_META_SERVICE, *stored) == (f"failed inserting service: {META_REFUSAL}", 0)


async def test_instance_with_stored_reserved_key_can_be_updated():
    assert await try_register(replace(RESERVED_META_SERVICE, port=2), replace(RESERVED_META_SERVICE, id="s")) == ("", 1)


async def test_mesh_gateway_may_use_wan_federation_key():
    gateway = NodeService(kind="mesh-gateway", id="g", service="g", port=1, meta={"consul-wan-federation": "1"})
    assert await try_register(gateway) == ("", 1)


def register(store, node, *checks):
    with store.begin(1) as txn:
        registration.put_node(txn, Node(node=node, address="10.0.0.1"))
        for check in checks:
            registration.put_check(txn, check)


async def applied(op, *checks, at_barrier=lambda store: None):
    """The errors of a transaction, and how many entries it made, where node n has `checks`."""
    store, entries = Store(), []
    register(store, "n", *checks)

    async def barrier():
        at_barrier(store)

    async def apply(kind, body):
        entries.append(body)
        return StateMachine(store, float).apply(LogEntry(index=2, data=bytes([kind]) + body))

    endpoint = Txn(store, SimpleNamespace(apply=apply, barrier=barrier), None, float, ready=lambda: True)
    return (await endpoint.apply(TxnRequest(ops=(op,)), caller=UNRESTRICTED)).errors, len(entries)


def check_op(verb, node, check_id):
    return TxnOp(check=TxnCheckOp(verb=verb, check=HealthCheck(node=node, check_id=check_id)))


@pytest.mark.parametrize(
    ("op", "refusal"),
    [
        (check_op("set", "n", ""), REFUSAL),
        (check_op("cas", "n", ""), REFUSAL),
        (check_op("delete", "n", ""), "check lookup failed: index error: object is missing a value for this index"),
        (check_op("delete", "", "c"), "check lookup failed: index error: object is missing a value for this index"),
        (TxnOp(service=TxnServiceOp(verb="set", node="n", service=RESERVED_META_SERVICE)), META_REFUSAL),
        (TxnOp(node=TxnNodeOp(verb="get", node=Node(node="n", id="53735e7f"))), 'node "n" doesn\'t exist'),
        (check_op("cas", "absent", "c"), "Missing node registration"),
    ],
)
async def test_potentially_divergent_transaction_is_not_logged(op, refusal):
    assert await applied(op) == ((TxnError(op_index=0, what=refusal),), 0)


async def test_txn_cas_with_stale_index_enters_raft_log_and_fails_on_apply():
    op = TxnOp(node=TxnNodeOp(verb="cas", node=Node(node="n", address="10.0.0.2")))
    assert await applied(op) == ((TxnError(op_index=0, what='failed to set node "n", index is stale'),), 1)


async def test_stored_check_without_id_can_be_deleted():
    assert await applied(check_op("delete", "n", ""), NAMELESS) == (None, 1)


async def test_cas_is_evaluated_after_in_flight_entries():
    assert await applied(check_op("cas", "new", "c"), at_barrier=lambda store: register(store, "new")) == (None, 1)
