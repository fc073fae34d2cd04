"""Federation states: a leader reports its datacenter's mesh gateways to the primary, and copies those of others.

There are three duties (docs/internals/raft.md#leader-duties). `publish_state` compares this datacenter's stored state
with the mesh gateways in its catalog, and writes it to the primary when they differ, so each datacenter has a state as
soon as it has a leader. `copy` runs in secondary datacenters and keeps their table equal to the primary's. `prune` runs
in the primary and deletes the states of datacenters that no longer have a server in the WAN pool.

Nothing is written while any known server may not understand the command (older than Consul 1.8).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.membership.datacenters import Datacenters
from pyconsul_agent.server.protocols import Proposer, RemoteCaller
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import health, system
from pyconsul_agent.state.keys import kind_index_name
from pyconsul_agent.state.registration import same_check
from pyconsul_agent.state.schema import INDEX_TABLE
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.base import equal_ignoring_indexes, is_identical, to_go_time
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.federation import FederationState, FederationStateRequest
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.requests import DCSpecificRequest, QueryMeta, QueryOptions
from pyconsul_agent.structs.slices import run_steps

MESH_GATEWAY = "mesh-gateway"
FEATURE_TAG = "fs"
"""The feature tag (`ft_fs`) of servers that support federation states."""
UPSERT, DELETE = "upsert", "delete"
PAUSE_S = 5.0
"""The minimum time between writes of this datacenter's state, and between checks that all servers support them."""
REPLICATION_PAUSE_S = 1.0
PRUNE_INTERVAL_S = 3600.0
BACKOFF_MAX_S = 256.0


class Federation:
    """The leader's duties for federation states."""

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        blocking: BlockingQueries,
        call_remote: RemoteCaller,
        datacenters: Datacenters,
        clock: Clock,
        log: Log,
        *,
        token: Callable[[], str] = lambda: "",
    ) -> None:
        """Create the duties. `token` returns the secret for calls to the primary datacenter."""
        self._token = token
        self._store = store
        self._proposer = proposer
        self._blocking = blocking
        self._call_remote = call_remote
        self._datacenters = datacenters
        self._clock = clock
        self._log = log

    def duties(self) -> tuple[tuple[str, Callable[[], Coroutine[Any, Any, None]]], ...]:
        """Return the duties that this datacenter's leader runs, each with its name."""
        publish_duty = ("federation state", self.publish_state)
        if self._datacenters.local == self._datacenters.primary:
            return (publish_duty, ("federation state pruning", self.prune))
        return (publish_duty, ("federation state replication", self.copy))

    # --- our own --------------------------------------------------------------------------------------------------

    async def publish_state(self) -> None:
        """Keep this datacenter's federation state in sync with its catalog, until cancelled."""
        while not self._all_servers_support():
            await sleep(PAUSE_S)
        index = 0

        async def turn() -> None:
            nonlocal index
            index = await self._report_once(index)

        await self._repeat_with_backoff(turn, "error performing anti-entropy sync of federation state")

    async def _report_once(self, after_index: int) -> int:
        """Wait for a change after index `after_index`, report it if the gateways differ, and return the new index."""
        latest_read: list[tuple[FederationState | None, tuple[CheckServiceNode, ...] | None]] = []

        def query(watch: WatchSet) -> QueryMeta:
            state_index, state = system.federation_state(self._store, watch, self._datacenters.local)
            name = kind_index_name(MESH_GATEWAY)
            # Watch the kind's index, which reflects every change. Watching the tables would wake us for any
            # registration.
            watch.row(INDEX_TABLE, name.encode())
            catalog_index, rows = run_steps(health.service_dump(self._store, WatchSet(), MESH_GATEWAY))
            latest_read[:] = [(state, tuple(rows) or None)]
            return QueryMeta(index=max(state_index, catalog_index))

        reply = await self._blocking.run(QueryOptions(min_query_index=after_index, allow_stale=True), query)
        ((state, gateways),) = latest_read
        if state is None or not same_gateways(state.mesh_gateways, gateways):
            await self._write(gateways)
            await sleep(PAUSE_S)
        return reply.index

    async def _write(self, gateways: tuple[CheckServiceNode, ...] | None) -> None:
        state = FederationState(
            datacenter=self._datacenters.local, mesh_gateways=gateways, updated_at=to_go_time(self._clock.wall_ns())
        )
        if self._datacenters.local == self._datacenters.primary:
            await self._apply(UPSERT, state)
        else:
            request = FederationStateRequest(
                datacenter=self._datacenters.primary, op=UPSERT, state=state, token=self._token()
            )
            await self._call_remote(methods.FEDERATION_STATE_APPLY, request)
        self._log.info("federation state anti-entropy synced")

    def _all_servers_support(self) -> bool:
        """Return whether every server that will apply the command supports it. A stored state proves that they do."""
        if system.federation_states(self._store, WatchSet())[1]:
            return True
        return all(
            (servers := list(self._datacenters.servers_in(name)))
            and all(server.features.get(FEATURE_TAG) == 1 for server in servers)
            for name in {self._datacenters.local, self._datacenters.primary}
        )

    # --- those of others ------------------------------------------------------------------------------------------

    async def copy(self) -> None:
        """Make this datacenter's table equal to the primary's, until cancelled."""
        index = 0

        async def turn() -> None:
            nonlocal index
            index = await self._replicate_once(index)
            await sleep(REPLICATION_PAUSE_S)

        await self._repeat_with_backoff(turn, "federation state replication error (will retry if still leader)")

    async def _replicate_once(self, after_index: int) -> int:
        """Wait until the primary's index exceeds `after_index`, copy the differences, and return the new index."""
        request = DCSpecificRequest(
            datacenter=self._datacenters.primary, allow_stale=True, min_query_index=after_index, token=self._token()
        )
        reply = await self._call_remote(methods.FEDERATION_STATE_LIST, request)
        remote_states = {row.datacenter: row for row in reply.states or ()}
        local_states = {row.datacenter: row for row in system.federation_states(self._store, WatchSet())[1]}
        for name in sorted(local_states.keys() - remote_states.keys()):
            await self._apply(DELETE, local_states[name])
        for name, row in sorted(remote_states.items()):
            local_state = local_states.get(name)
            if local_state is None or local_state.primary_modify_index != row.modify_index:
                await self._apply(UPSERT, replace(row, primary_modify_index=row.modify_index))
        return 0 if reply.index < after_index else reply.index

    async def prune(self) -> None:
        """Delete the states of datacenters that are gone, once an hour until cancelled."""
        while True:
            await sleep(PRUNE_INTERVAL_S)
            try:
                await self._prune_once()
            except ConsulError as error:
                self._log.error("error pruning stale federation states", error=str(error))

    async def _prune_once(self) -> None:
        for row in system.federation_states(self._store, WatchSet())[1]:
            if row.datacenter != self._datacenters.local and not self._datacenters.is_known(row.datacenter):
                self._log.info("pruning stale federation state", datacenter=row.datacenter)
                await self._apply(DELETE, row)

    async def _apply(self, op: str, row: FederationState) -> None:
        request = FederationStateRequest(datacenter=self._datacenters.local, op=op, state=row)
        await propose(self._proposer, CommandType.FEDERATION_STATE, request)

    async def _repeat_with_backoff(self, run_once: Callable[[], Awaitable[None]], error_message: str) -> None:
        """Run `run_once` repeatedly, with exponential backoff after consecutive failures."""
        failures = 0
        while True:
            try:
                await run_once()
                failures = 0
            except ConsulError as error:
                self._log.error(error_message, error=str(error))
                failures += 1
                await sleep(backoff_s(failures, 1.0, BACKOFF_MAX_S))


def same_gateways(gateways: Sequence[CheckServiceNode] | None, other: Sequence[CheckServiceNode] | None) -> bool:
    """Return whether two lists of instances are equal apart from their indexes."""
    gateways, other = gateways or (), other or ()
    return len(gateways) == len(other) and all(
        _is_same_instance(left, right) for left, right in zip(gateways, other, strict=True)
    )


def _is_same_instance(instance: CheckServiceNode, other: CheckServiceNode) -> bool:
    if instance.node is None or other.node is None or instance.service is None or other.service is None:
        return False
    left_checks, right_checks = instance.checks or (), other.checks or ()
    return (
        equal_ignoring_indexes(instance.node, other.node)
        and equal_ignoring_indexes(instance.service, other.service)
        and is_identical(instance.service.proxy, other.service.proxy)
        and len(left_checks) == len(right_checks)
        and all(same_check(left, right) for left, right in zip(left_checks, right_checks, strict=True))
    )
