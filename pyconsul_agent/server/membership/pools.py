"""Handles a server's gossip events: tracks servers, triggers bootstrap and reconciliation, and notifies listeners."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.runtime.gossip.listeners import NEW_LEADER_EVENT, RESTORED_EVENT, USER_EVENT_PREFIX, Listeners
from pyconsul_agent.runtime.gossip.pool import GossipPool, PoolEvent, Subscription
from pyconsul_agent.serf.consul import ServerInfo, wan_name
from pyconsul_agent.server.leader.loop import LeaderLoop
from pyconsul_agent.server.membership.bootstrap import Bootstrapper
from pyconsul_agent.server.membership.directory import ServerDirectory, rpc_address
from pyconsul_agent.structs.member import MemberEvent, MemberEventKind, UserEvent

FLOOD_INTERVAL_S = 60.0
FLOOD_JOINS_MAX = 64
"""The maximum number of servers to try in one round. A datacenter has only a handful."""


class PoolWatcher:
    """Consumes the events of both pools, in order."""

    def __init__(
        self,
        directory: ServerDirectory,
        bootstrapper: Bootstrapper,
        leader: LeaderLoop,
        listeners: Listeners,
        log: Log,
        *,
        wan: GossipPool | None,
        on_server_moved: Callable[[ServerInfo], None],
        member_event_callback: Callable[[MemberEvent], None],
        on_wan_changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._directory = directory
        self._bootstrapper = bootstrapper
        self._leader = leader
        self._listeners = listeners
        self._log = log
        self._wan = wan
        self._on_server_moved = on_server_moved
        self._member_event_callback = member_event_callback
        self._on_wan_changed = on_wan_changed
        self._tasks = TaskOwner(log)

    def start(self, lan: GossipPool) -> None:
        """Start consuming the events of both pools."""
        self._tasks.keep_running(partial(self._follow_lan, lan.subscribe(with_members=True)), "lan events")
        if self._wan is not None:
            self._tasks.keep_running(partial(self._follow_wan, self._wan.subscribe(with_members=True)), "wan events")
            self._tasks.keep_running(partial(self._flood_forever, self._wan), "flood joins")

    async def stop(self) -> None:
        """Stop consuming events."""
        await self._tasks.close()

    async def _follow_lan(self, subscription: Subscription) -> None:
        async for event in subscription:
            self._on_lan_event(event)

    def _on_lan_event(self, event: PoolEvent) -> None:
        if isinstance(event, UserEvent):
            self._on_user_event(event)
        elif isinstance(event, MemberEvent):
            self._on_member_event(event)

    def _on_user_event(self, event: UserEvent) -> None:
        if event.name == NEW_LEADER_EVENT:
            self._log.event("leader_elected", node=event.payload.decode("utf-8", "replace"))
        elif event.name == RESTORED_EVENT:
            self._listeners.on_restored()
        elif event.name.startswith(USER_EVENT_PREFIX):
            self._listeners.user_event(event)

    def _on_member_event(self, event: MemberEvent) -> None:
        self._member_event_callback(event)
        info = self._directory.handle_lan_event(event.kind, event.member)
        if info is not None:
            self._on_server_event(event.kind, info)
        self._leader.member_event(event)

    def _on_server_event(self, kind: MemberEventKind, info: ServerInfo) -> None:
        fields = {"pool": "lan", "name": info.name, "address": rpc_address(info), "datacenter": info.datacenter}
        if kind in (MemberEventKind.JOIN, MemberEventKind.UPDATE):
            if kind is MemberEventKind.JOIN:
                self._log.event("server_added", **fields)
            self._on_server_moved(info)
            self._listeners.on_server_joined()
            if self._bootstrapper.expect:
                self._tasks.keep_running(self._bootstrapper.maybe_bootstrap, "bootstrap")
            self._flood_join(info)
        else:
            self._log.event("server_removed", **fields)

    async def _flood_forever(self, wan: GossipPool) -> None:
        """Periodically retry, one at a time, the WAN joins that did not succeed when the servers first appeared."""
        while True:
            await sleep(FLOOD_INTERVAL_S)
            missing_servers = [info for info in self._directory.lan_servers if self._is_missing_from_wan(wan, info)]
            for info in missing_servers[:FLOOD_JOINS_MAX]:
                await self._join_wan(wan, info)

    def _flood_join(self, info: ServerInfo) -> None:
        """Join a server from the LAN pool to the WAN pool, if it is missing there."""
        if self._wan is not None and self._is_missing_from_wan(self._wan, info):
            self._tasks.start(self._join_wan(self._wan, info), "flood join")

    @staticmethod
    def _is_missing_from_wan(wan: GossipPool, info: ServerInfo) -> bool:
        return info.wan_join_port > 0 and wan.member(wan_name(info.name, info.datacenter)) is None

    async def _join_wan(self, wan: GossipPool, info: ServerInfo) -> None:
        address = endpoint(info.address, info.wan_join_port)
        try:
            await wan.join([address])
        except NetError as error:
            self._log.debug("Failed to flood-join server at address", address=address, error=str(error))

    async def _follow_wan(self, subscription: Subscription) -> None:
        async for event in subscription:
            if isinstance(event, MemberEvent):
                self._on_wan_member_event(event)

    def _on_wan_member_event(self, event: MemberEvent) -> None:
        info = self._directory.handle_wan_event(event.kind, event.member)
        if info is None:
            return
        self._on_wan_changed()
        fields = {"pool": "wan", "name": info.name, "address": rpc_address(info), "datacenter": info.datacenter}
        if event.kind is MemberEventKind.JOIN:
            self._log.event("server_added", **fields)
            self._listeners.on_wan_server_joined(info.datacenter)
        elif event.kind is not MemberEventKind.UPDATE:
            self._log.event("server_removed", **fields)
