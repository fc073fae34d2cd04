"""A session's deadline survives frequent renewals, and a failure to commit its destruction."""

import asyncio

from pyconsul_agent.errors import RaftError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.server.leader.session_ttl import SessionExpiry, SessionTimers
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.requests import RegisterRequest, SessionRequest
from pyconsul_agent.structs.session import Session
from pyconsul_agent.wire.msgpack import encode
from tests.support.raft_cluster import Recorder
from tests.unit.server.blocking_support import run
from tests.unit.server.endpoints_recorded_support import DirectProposer

SESSION = Session(id="11111111-2222-4333-8444-555555555555", node="n1", ttl="10s")


class FlakyProposer(DirectProposer):
    """Fails the next `failures` proposals."""

    failures = 0

    async def apply(self, kind, body):
        if self.failures:
            self.failures -= 1
            raise RaftError("timed out enqueuing operation")
        return await super().apply(kind, body)


def test_many_renewals_keep_each_sessions_latest_deadline():
    timers = SessionTimers()
    timers.set("idle", 500.0)
    for deadline in range(1, 201):
        timers.set("busy", float(deadline))
    assert timers.pop_expired(199.0) == []
    assert timers.pop_expired(500.0) == ["busy", "idle"]


def test_expired_session_is_destroyed_after_a_failed_attempt():
    async def scenario():
        store = Store()
        proposer = FlakyProposer(StateMachine(store, lambda: 0.0))
        await proposer.apply(CommandType.REGISTER, encode(RegisterRequest(node="n1", address="10.0.0.1")))
        await proposer.apply(CommandType.SESSION, encode(SessionRequest(op="create", session=SESSION)))
        assert len(store.tables.sessions.rows) == 1

        proposer.failures = 1
        expiry = SessionExpiry(store, proposer, SessionTimers(), asyncio.get_running_loop().time, Recorder())
        duty = asyncio.create_task(expiry.run())
        await asyncio.sleep(120)
        duty.cancel()
        assert proposer.failures == 0
        assert not store.tables.sessions.rows

    run(scenario())
