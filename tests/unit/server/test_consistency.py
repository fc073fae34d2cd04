"""How often a read makes the leader prove that it leads: through the dispatcher and the endpoints as they are."""

import asyncio
import random

import pytest

from pyconsul_agent.errors import LeadershipLost
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.calls.dispatch import Dispatcher
from pyconsul_agent.server.endpoints.kvs import KeyValues
from pyconsul_agent.server.endpoints.operator import AutopilotOperator
from pyconsul_agent.server.endpoints.txn import Txn
from pyconsul_agent.server.protocols import unguarded_handler
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.server.reads.consistency import Consistency, LeaderWait, NotProven
from pyconsul_agent.state import kv
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.methods import KVS_GET, KVS_LIST, OPERATOR_SERVER_HEALTH, TXN_READ
from pyconsul_agent.structs.requests import DCSpecificRequest, KeyRequest, TxnReadRequest
from tests.support.memory_net import run
from tests.unit.server.readiness_support import Ready


class Leadership:
    is_leader = True
    leader_address = "10.0.0.1:8300"
    last_contact_s = 0.0

    def __init__(self, lease):
        self.lease_valid = lease
        self.rounds = 0
        self.error = None

    async def verify(self):
        self.rounds += 1
        if self.error is not None:
            raise self.error


class Server:
    def __init__(self, lease=True):
        self.store, self.leadership = Store(), Leadership(lease)
        wait = LeaderWait(random.Random(1))
        consistency = Consistency(self.leadership, lambda: True, wait)
        blocking = BlockingQueries(self.store, consistency, random.Random(1))
        families = (
            KeyValues(self.store, None, blocking, lambda: 0.0, ready=lambda: True),
            Txn(self.store, None, blocking, lambda: 0.0, ready=lambda: True),
            AutopilotOperator(self.store, None, blocking, dict),
        )
        endpoints = [endpoint for family in families for endpoint in family.endpoints()]
        self.dispatcher = Dispatcher(
            endpoints,
            consistency,
            None,
            wait,
            Ready(),
            guard=unguarded_handler,
            datacenter="dc1",
        )
        self.put(5)

    def put(self, index):
        with self.store.begin(index) as txn:
            kv.put(txn, DirEntry(key=b"a", value=b"%d" % index))


KEY = KeyRequest(datacenter="dc1", key=b"a")


@pytest.mark.parametrize(
    ("method", "request_"),
    [(KVS_GET, KEY), (KVS_LIST, KEY), (TXN_READ, TxnReadRequest(datacenter="dc1"))],
    ids=lambda value: getattr(value, "name", ""),
)
@pytest.mark.parametrize(
    ("lease", "options", "rounds"),
    [
        (True, {}, 0),
        (False, {}, 1),
        (True, {"require_consistent": True}, 1),
        (True, {"allow_stale": True}, 0),
        (False, {"allow_stale": True}, 0),
    ],
)
def test_read_needs_at_most_one_verification_round(method, request_, lease, options, rounds):
    server = Server(lease)
    run(server.dispatcher.call(method, replace(request_, **options)))
    assert server.leadership.rounds == rounds


def test_leader_only_read_needs_one_round():
    server = Server()
    run(server.dispatcher.call(OPERATOR_SERVER_HEALTH, DCSpecificRequest(datacenter="dc1")))
    assert server.leadership.rounds == 1


@pytest.mark.parametrize(("options", "rounds"), [({}, 0), ({"require_consistent": True}, 2)])
def test_blocking_read_is_reverified_after_wait(options, rounds):
    async def main():
        server = Server()
        asyncio.get_running_loop().call_later(1.0, server.put, 6)
        reply = await server.dispatcher.call(KVS_GET, replace(KEY, min_query_index=5, **options))
        return reply.index, server.leadership.rounds

    assert run(main()) == (6, rounds)


def test_unverified_leader_does_not_block_reads():
    async def main():
        server = Server(lease=False)
        server.leadership.error = LeadershipLost()
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        with pytest.raises(Exception, match="No cluster leader"):
            await server.dispatcher.call(KVS_GET, replace(KEY, min_query_index=5))
        return loop.time() - started_at, len(server.store.watchers)

    elapsed_s, watchers = run(main())
    assert elapsed_s < 8 and not watchers


@pytest.mark.parametrize("is_deposed", [False, True])
def test_proof_waits_for_the_barrier_only_while_this_server_leads(is_deposed):
    async def main():
        loop = asyncio.get_running_loop()
        ready_at = loop.time() + 2
        leadership = Leadership(lease=False)
        leadership.is_leader = not is_deposed
        consistency = Consistency(leadership, lambda: loop.time() >= ready_at, LeaderWait(random.Random(1)))
        try:
            await consistency.prove()
        except NotProven:
            return "passed on", consistency.ready()
        return "proven", consistency.ready()

    assert run(main()) == (("passed on", False) if is_deposed else ("proven", True))
