"""A leader's enrollment rows with stand-ins for gossip and the machine list, for direct tests of the guards."""

from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, MagicMock

from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.ops.cluster.enrollment.server.rows import EnrollmentRows
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.enrollment import Trust
from tests.unit.server.blocking_support import run
from tests.unit.server.endpoints_recorded_support import DirectProposer

TRUST = Trust(cluster="c", generation=10, seeds=("seed",), gossip_keys=("00",))


class Leader:
    """Has the given rows. By default every machine is gone, and nothing happens while a call waits for the lock."""

    def __init__(self, *rows, **trust_fields):
        store, self.trust = Store(), replace(TRUST, **trust_fields)
        self.rows = EnrollmentRows(store, DirectProposer(StateMachine(store, lambda: 0.0)), lambda: self.trust)
        for row in (self.trust, *rows):
            run(self.rows.put(row))
        self.while_waiting = AsyncMock()
        self.machine_list = AsyncMock(lock_for_change=self._changing)
        self.presence = MagicMock(is_machine_alive=AsyncMock(return_value=False))
        self.presence.is_alive.return_value = self.presence.may_be_arriving.return_value = False
        self.presence.absent_s.return_value = self.presence.last_contact.return_value = 0
        self.presence.generation.return_value = self.trust.generation
        self.presence.servers_lacking.return_value = []

    @asynccontextmanager
    async def _changing(self):
        await self.while_waiting()
        yield self.rows.trust()
