"""A server's implementation of `Delegate`, through which the agent and its interfaces use it."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from typing import Any

from pyconsul_agent.acl.resolved import TokenResolver
from pyconsul_agent.errors import NoLeader, NoPathToDatacenter, RPCError, UnknownMember
from pyconsul_agent.runtime.gossip.member import LanMember
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.runtime.rpc.shared_waits import SharedBlockingQueries
from pyconsul_agent.serf.consul import wan_name
from pyconsul_agent.server.calls.dispatch import Dispatcher
from pyconsul_agent.server.calls.metered import MeteredDispatch
from pyconsul_agent.server.calls.write_shortcuts import ServerWrites
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.diagnosis import LeaderWatch
from pyconsul_agent.server.gauges import ServerGauges
from pyconsul_agent.server.membership.directory import rpc_address, servers_by_id
from pyconsul_agent.server.quota.enforcement import Quota
from pyconsul_agent.server.reads.catalog_rows import CatalogRows
from pyconsul_agent.server.reads.read_shortcuts import ServerReads
from pyconsul_agent.server.service_gauges import Gauge
from pyconsul_agent.server.snapshots import Snapshots
from pyconsul_agent.state import acl
from pyconsul_agent.state.catalog import CHECKS, NODES, SERVICES
from pyconsul_agent.state.coordinate import COORDINATES
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.diagnosis import Diagnosis
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.structs.methods import HISTORY_CHANGES, Method, Where
from pyconsul_agent.structs.requests import SnapshotRequest
from pyconsul_agent.structs.snapshot import Archive, SnapshotAnswer


class FailFastCalls:
    """Makes reads that fail instead of waiting for a leader. DNS uses this, because its clients time out quickly."""

    def __init__(self, dispatcher: Dispatcher, service: MeteredDispatch) -> None:
        self._dispatcher = dispatcher
        self._service = service

    async def call[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Make an RPC call, failing immediately if it would have to wait for a leader."""
        if method.where is not Where.LOCAL and self._dispatcher.would_wait_for_leader(request):
            raise NoLeader
        return await self._service.call(method, request)


class ServerDelegate(LanMember):
    """Implements `agent.delegate.Delegate` for server mode, except for shutdown, which `ServerNode` adds."""

    is_server = True

    def __init__(
        self,
        core: Core,
        dispatcher: Dispatcher,
        service: MeteredDispatch,
        snapshots: Snapshots,
        gauges: ServerGauges,
        leader_watch: LeaderWatch,
        tokens: TokenResolver,
        quota: Quota,
    ) -> None:
        super().__init__(core.config, core.lan, core.env, core.log, lambda: bool(core.raft.leader_address))
        self.tokens = tokens
        self.reads = ServerReads(core, dispatcher, service.limiter, tokens)
        self.rows = CatalogRows(core, dispatcher, service.limiter, tokens)
        self.writes = ServerWrites(core, dispatcher, service.limiter, tokens, quota, self.reads.serve)
        self.fail_fast = FailFastCalls(dispatcher, service)
        self._config = core.config
        self._store = core.store
        self._raft = core.raft
        self._pool = core.pool
        self._wan = core.wan
        self._datacenters = core.datacenters
        self._dispatcher = dispatcher
        self._service = service
        self._shared_queries = SharedBlockingQueries(service.call, core.env.random)
        self._snapshots = snapshots
        self._gauges = gauges
        self._leader_watch = leader_watch

    def call[RequestT, ReplyT](
        self, method: Method[RequestT, ReplyT], request: RequestT
    ) -> Coroutine[Any, Any, ReplyT]:
        """Serve or forward a call from this server's own agent."""
        is_served_locally = self._raft.is_leader or not method.is_read or getattr(request, "allow_stale", False)
        if is_served_locally and method.name != HISTORY_CHANGES.name:  # thousands of clients may follow the journal
            return self._service.call(method, request)
        return self._shared_queries.call(method, request)

    async def snapshot(self, request: SnapshotRequest, archive: Archive) -> SnapshotAnswer:
        """Save or restore the state for this agent."""
        return await self._snapshots.answer(request, archive)

    @property
    def is_leader(self) -> bool:
        """Whether this server leads."""
        return self._raft.is_leader

    def local_leader_address(self) -> str | None:
        """Return the leader's address, or None while reads are rate-limited, which a cache must not bypass."""
        return None if self._service.limiter.limits_reads else self._raft.leader_address

    # --- the pools --------------------------------------------------------------------------------------------

    def wan_members(self) -> Sequence[Member]:
        return [] if self._wan is None else self._wan.members()

    async def join_wan(self, addresses: Sequence[str]) -> int:
        if self._wan is None:
            raise RPCError("WAN federation disabled")
        return await self._wan.join(addresses)

    async def force_leave(self, node: str, *, prune: bool = False, wan: bool = False) -> None:
        """Force a node out of the LAN pool, and out of the WAN pool under its WAN name.

        With `wan`, only the WAN pool is affected, and `node` must be the WAN name.
        """
        wan_node = node if wan else wan_name(node, self._config.datacenter)
        pools_and_names = [(self._wan, wan_node)] if wan else [(self._lan, node), (self._wan, wan_node)]
        matches = [(pool, name) for pool, name in pools_and_names if pool is not None and pool.member(name) is not None]
        if not matches:
            raise UnknownMember(f"agent: No node found with name '{node}'")
        for pool, name in matches:
            await pool.force_leave(name, prune=prune)

    # --- what operators are shown -----------------------------------------------------------------------------

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        raft = self._raft
        sections: dict[str, Mapping[str, str]] = {
            "consul": {
                "acl": "disabled" if self._config.acl is None else "enabled",
                "bootstrap": _format_bool(self._config.bootstrap),
                "known_datacenters": str(len(self._datacenters.names())),
                "leader": _format_bool(raft.is_leader),
                "leader_addr": raft.leader_address,
                "server": "true",
            },
            "raft": raft.stats(),
            "serf_lan": self._lan.stats(),
        }
        if self._wan is not None:
            sections["serf_wan"] = self._wan.stats()
        return sections

    def read_gauges(self) -> Iterable[Gauge]:
        yield from self._gauges.read()
        if self._wan is not None:
            yield from self._wan.read_gauges()
        yield from self._lan.read_gauges()

    def diagnosis(self, *, brief: bool = False) -> Diagnosis:
        return self._leader_watch.diagnosis(brief=brief)

    def servers_to_call(self) -> Sequence[ServerAddress]:
        """Return the servers that this one depends on: the leader, or all other live servers if there is no leader."""
        leader = self._raft.leader_address
        config = self._config
        other_servers = [
            info
            for id_, info in servers_by_id(self._lan.members(), config.datacenter).items()
            if id_ != config.node_id and info.status is MemberStatus.ALIVE and leader in ("", rpc_address(info))
        ]
        return [ServerAddress(info.name, info.address, info.port, info.datacenter) for info in other_servers]

    async def call_server[RequestT, ReplyT](
        self, server: ServerAddress, method: Method[RequestT, ReplyT], request: RequestT
    ) -> ReplyT:
        """Call one server once. Raises ConsulError."""
        return await self._pool.probe(server, method, request)

    async def look_up_token(self, secret: str) -> object | None:
        """Resolve a secret to its token, or None if there is none. Raises ConsulError."""
        caller = await self.tokens.resolve(secret)
        if caller.down_policy:
            raise NoPathToDatacenter
        return caller

    # --- the catalog, for DNS ---------------------------------------------------------------------------------

    def catalog_age_s(self) -> float | None:
        """Return the seconds since this server's state was known to be current, or None if it cannot
        serve stale reads.
        """
        if not (self._raft.is_readable and self._raft.has_caught_up):
            return None
        return 0.0 if self._raft.is_leader else self._raft.last_contact_s

    def is_notified_of(self, secret: str) -> bool:
        """Return whether `watch_catalog` reports every change to the data that this token can read."""
        return self.tokens.is_lasting(secret)

    def watch_catalog(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` whenever nodes, services, checks or token permissions change, or the state is replaced."""
        watch = WatchSet()
        for table in (NODES, SERVICES, CHECKS, *acl.AUTHORIZATION_TABLES):
            watch.table(table)
        self._store.watchers.register(watch, on_change)

    def watch_coordinates(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` whenever network coordinates have changed."""
        watch = WatchSet()
        watch.table(COORDINATES)
        self._store.watchers.register(watch, on_change)


def _format_bool(value: bool) -> str:
    return "true" if value else "false"
