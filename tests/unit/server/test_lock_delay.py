"""A lock delay holds from the moment at which the holder's session ends in the log, not from when somebody sees it."""

import asyncio

import pytest

from pyconsul_agent.acl.resolved import UNRESTRICTED
from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints.kvs import KeyValues
from pyconsul_agent.server.endpoints.txn import Txn
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.structs.requests import KVSRequest, RegisterRequest, SessionRequest, TxnRequest
from pyconsul_agent.structs.session import Session
from pyconsul_agent.structs.txn import TxnKVOp, TxnOp
from pyconsul_agent.wire.msgpack import encode

HOLDER, OTHER = "11111111-1111-1111-1111-111111111111", "22222222-2222-2222-2222-222222222222"
SECOND_NS = 1_000_000_000


class Leader:
    """Entries are applied when somebody waits for them: `late` are in the log already."""

    is_leader = True

    def __init__(self):
        self.store = Store()
        self.now = 100.0
        self.machine = StateMachine(self.store, lambda: self.now)
        self.late = []
        self.index = 0
        self.barriers = 0

    def put(self, kind, body):
        self.late.append((kind, encode(body)))

    async def apply(self, kind, body):
        await self.barrier()
        self.barriers -= 1
        return self._applied(kind, body)

    async def barrier(self):
        await asyncio.sleep(0)
        self.barriers += 1
        while self.late:
            result = self._applied(*self.late.pop(0))
            assert not isinstance(result, Exception), result

    def _applied(self, kind, body):
        self.index += 1
        return self.machine.apply(LogEntry(index=self.index, term=2, type=0, data=bytes([kind]) + body))


def lock(session, op="lock"):
    return KVSRequest(op=op, dir_ent=DirEntry(key=b"k", value=b"v", session=session))


def scene(test):
    async def body():
        leader = Leader()
        leader.put(CommandType.REGISTER, RegisterRequest(node="n", address="10.0.0.1"))
        for identity in (HOLDER, OTHER):
            session = Session(id=identity, node="n", lock_delay=15 * SECOND_NS, node_checks=())
            leader.put(CommandType.SESSION, SessionRequest(op="create", session=session))
        await leader.barrier()
        leader.barriers = 0
        endpoint = KeyValues(leader.store, leader, None, lambda: leader.now, ready=lambda: True)
        assert await endpoint.apply(lock(HOLDER))
        await test(leader, endpoint)

    asyncio.run(body())


def test_acquire_after_pending_session_destroy_is_delayed():
    async def test(leader, endpoint):
        leader.put(CommandType.SESSION, SessionRequest(op="destroy", session=Session(id=HOLDER)))
        assert await endpoint.apply(lock(OTHER)) is False
        leader.now += 14.9
        assert await endpoint.apply(lock(OTHER)) is False
        leader.now += 0.2
        assert await endpoint.apply(lock(OTHER)) is True

    scene(test)


def test_acquire_after_pending_release_succeeds():
    async def test(leader, endpoint):
        leader.put(CommandType.KVS, lock(HOLDER, "unlock"))
        assert await endpoint.apply(lock(OTHER)) is True

    scene(test)


def test_acquire_of_held_lock_fails_with_one_log_entry():
    async def test(leader, endpoint):
        assert await endpoint.apply(lock(OTHER)) is False
        assert leader.barriers == 1

    scene(test)


def test_reacquire_and_free_lock_need_no_barrier():
    async def test(leader, endpoint):
        assert await endpoint.apply(lock(HOLDER)) is True
        assert await endpoint.apply(replace(lock(OTHER), dir_ent=DirEntry(key=b"free", session=OTHER))) is True
        assert leader.barriers == 0

    scene(test)


@pytest.mark.parametrize("session", ["33333333-3333-3333-3333-333333333333", "short"])
def test_acquiring_held_lock_with_unknown_session_raises_session_error(session):
    async def test(leader, endpoint):
        with pytest.raises(RPCError, match=r"raft apply failed: .*session"):
            await endpoint.apply(lock(session))

    scene(test)


def test_transaction_after_pending_session_destroy_is_delayed():
    async def test(leader, _):
        endpoint = Txn(leader.store, leader, None, lambda: leader.now, ready=lambda: True)
        ops = (TxnOp(kv=TxnKVOp(verb="lock", dir_ent=DirEntry(key=b"k", value=b"v", session=OTHER))),)
        reply = await endpoint.apply(TxnRequest(ops=ops), caller=UNRESTRICTED)
        assert [error.what for error in reply.errors] == ['failed to lock key "k", lock is already held']
        leader.put(CommandType.SESSION, SessionRequest(op="destroy", session=Session(id=HOLDER)))
        reply = await endpoint.apply(TxnRequest(ops=ops), caller=UNRESTRICTED)
        assert [error.what for error in reply.errors] == ['failed to lock key "k" due to lock delay']
        leader.now += 15.1
        assert (await endpoint.apply(TxnRequest(ops=ops), caller=UNRESTRICTED)).errors is None

    scene(test)


def kv_op(verb, session="", **entry):
    return TxnOp(kv=TxnKVOp(verb=verb, dir_ent=DirEntry(**({"key": b"k", "value": b"v", "session": session} | entry))))


@pytest.mark.parametrize("release", [kv_op("unlock", HOLDER), kv_op("delete"), kv_op("delete-tree", key=b"")])
def test_transaction_can_acquire_lock_it_releases(release):
    async def test(leader, _):
        endpoint = Txn(leader.store, leader, None, lambda: leader.now, ready=lambda: True)
        reply = await endpoint.apply(TxnRequest(ops=(release, kv_op("lock", OTHER))), caller=UNRESTRICTED)
        assert reply.errors is None
        assert leader.store.tables.kvs.get(b"k").session == OTHER

    scene(test)


def test_lock_failure_is_listed_with_other_errors_and_writes_nothing():
    async def test(leader, _):
        endpoint = Txn(leader.store, leader, None, lambda: leader.now, ready=lambda: True)
        ops = (kv_op("set", key=b"new"), kv_op("check-index", modify_index=1), kv_op("lock", OTHER))
        before = leader.index
        reply = await endpoint.apply(TxnRequest(ops=ops), caller=UNRESTRICTED)
        assert [error.op_index for error in reply.errors] == [1, 2]
        assert leader.store.tables.kvs.get(b"new") is None
        assert leader.index == before

    scene(test)
