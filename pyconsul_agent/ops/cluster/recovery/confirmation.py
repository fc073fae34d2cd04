"""Implements `cluster takeover`, with which an operator confirms that the servers from before a restore are lost."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.errors import RPCError
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import IdentityStore
from pyconsul_agent.ops.cluster.enrollment.server.granting import TRIAL_RESTORE_REFUSAL, EarlierCluster
from pyconsul_agent.ops.cluster.enrollment.server.machine_list import MachineList
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints.rpc_service import RPCService, rpc_handler
from pyconsul_agent.structs import enrollment
from pyconsul_agent.structs.enrollment import MachineProgress, OperatorRequest, Progress, is_after_restore

MACHINES_AHEAD_MAX = 1024
GENERATION_MARGIN = 1000
"""The margin for machines that are even further ahead, but are currently offline."""


class TakeoverConfirmation(RPCService):
    """Serves `cluster takeover` on the leader."""

    def __init__(
        self,
        machine_list: MachineList,
        identity_store: IdentityStore,
        earlier_cluster: Callable[[], EarlierCluster],
        progress: Callable[[OperatorRequest], Awaitable[Progress]],
        log: Log,
    ) -> None:
        self._machine_list = machine_list
        self._identity_store = identity_store
        self._earlier_cluster = earlier_cluster
        self._progress = progress
        self._log = log
        self._newer_generations: dict[str, int] = {}
        """The generation of each enrolled machine that was ahead of this leader when it last asked, by name."""

    def note_generation(self, name: str, generation: int) -> None:
        """Record the generation of a machine that has contacted this leader.

        No machine can be ahead of the leader, unless the servers have lost committed changes to the trust record.
        """
        own_generation = self._identity_store.trust.generation
        if (
            generation > own_generation
            and not is_after_restore(generation, own_generation)
            and len(self._newer_generations) < MACHINES_AHEAD_MAX
        ):
            self._newer_generations[name.lower()] = generation

    def machines_ahead(self) -> tuple[str, ...]:
        """Return the machines that are locked out because they have secrets which the servers have lost."""
        own_generation = self._identity_store.trust.generation
        self._newer_generations = {
            name: generation for name, generation in self._newer_generations.items() if generation > own_generation
        }
        return tuple(sorted(self._newer_generations))

    async def machines(self) -> tuple[MachineProgress, ...]:
        """Return the enrolled machines and whether they are current. Must run on the leader. Raises RPCError."""
        return (await self._progress(OperatorRequest())).machines

    @rpc_handler(enrollment.TAKE_OVER)
    async def take_over(self, request: OperatorRequest) -> Progress:
        """Allow this cluster, from now on, to take over any machine that has no leader."""
        identity_store = self._identity_store
        if identity_store.identity.is_trial:
            raise RPCError(TRIAL_RESTORE_REFUSAL)
        if self.machines_ahead():
            await self._republish_trust(max(self._newer_generations.values()))
            return await self._progress(request)
        if not identity_store.trust.restored:
            raise RPCError("this cluster was neither restored nor recovered: run this on the server that was")
        await self._earlier_cluster().refuse_if_alive()
        async with self._machine_list.lock_for_change() as trust:
            takeover_terms = replace(trust.takeover, began=identity_store.now, confirmed=identity_store.now)
            await self._machine_list.publish(replace(trust, takeover=takeover_terms))
        self._log.warn("the operator has declared the earlier servers lost: taking over their machines")
        return await self._progress(request)

    async def _republish_trust(self, generation: int) -> None:
        """Publish the servers' trust record under a later generation, so that the machines go back to its secrets.

        This is never automatic, because the lost changes may have removed a stolen machine.
        """
        async with self._machine_list.lock_for_change() as trust:
            await self._machine_list.publish(replace(trust, generation=generation + GENERATION_MARGIN))
        self._log.warn("the operator has accepted that the servers were reverted: taking back their machines")
