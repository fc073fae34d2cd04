"""Implements `cluster takeover`, with which an operator confirms that the servers from before a restore are lost."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pyconsul_agent.env.log import Log
from pyconsul_agent.errors import RPCError
from pyconsul_agent.record import replace
from pyconsul_agent.runtime.enrollment.identity_store import IdentityStore
from pyconsul_agent.server.endpoints.family import Family, serves
from pyconsul_agent.server.enrollment.granting import TRIAL, EarlierCluster
from pyconsul_agent.server.enrollment.machine_list import MachineList
from pyconsul_agent.structs import enrollment
from pyconsul_agent.structs.enrollment import MachineProgress, OperatorRequest, Progress


class Confirmation(Family):
    """Serves `cluster takeover` on the leader."""

    def __init__(
        self,
        roll: MachineList,
        identity_store: IdentityStore,
        earlier: Callable[[], EarlierCluster],
        progress: Callable[[OperatorRequest], Awaitable[Progress]],
        log: Log,
    ) -> None:
        self._roll = roll
        self._identity_store = identity_store
        self._earlier = earlier
        self._progress = progress
        self._log = log

    async def machines(self) -> tuple[MachineProgress, ...]:
        """Return the enrolled machines and whether they are current. Must run on the leader. Raises RPCError."""
        return (await self._progress(OperatorRequest())).machines

    @serves(enrollment.TAKE_OVER)
    async def take_over(self, request: OperatorRequest) -> Progress:
        """Allow this cluster, from now on, to take over any machine that has no leader."""
        own = self._identity_store
        if own.identity.is_trial:
            raise RPCError(TRIAL)
        if not own.trust.restored:
            raise RPCError("this cluster was neither restored nor recovered: run this on the server that was")
        await self._earlier().refuse_if_alive()
        async with self._roll.changing() as trust:
            terms = replace(trust.takeover, began=own.now, confirmed=own.now)
            await self._roll.publish(replace(trust, takeover=terms))
        self._log.warn("the operator has declared the earlier servers lost: taking over their machines")
        return await self._progress(request)
