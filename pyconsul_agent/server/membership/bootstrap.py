"""Bootstraps the first raft configuration once enough servers have joined (`-bootstrap-expect`).

Runs whenever a server joins or is updated in the LAN pool, until it succeeds or finds that there is nothing to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Protocol

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.runtime.raft.driver import RaftNode
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.server.config import ServerConfig
from pyconsul_agent.server.membership.directory import datacenter_servers, rpc_address
from pyconsul_agent.structs.member import Member
from pyconsul_agent.structs.methods import STATUS_PEERS
from pyconsul_agent.structs.raft import Configuration, Server, Suffrage
from pyconsul_agent.structs.requests import DCSpecificRequest

ATTEMPTS_MAX = 6


class Raft(Protocol):
    """The part of the raft node that bootstrapping uses."""

    @property
    def last_index(self) -> int: ...
    @property
    def term(self) -> int: ...

    async def bootstrap(self, configuration: Configuration) -> None:
        """Write the initial configuration. Raises ValueError if any raft state exists."""


class Bootstrapper:
    """Bootstraps the cluster once enough servers have joined. An `expect` of 0 means disabled or already done."""

    def __init__(
        self,
        raft: Raft,
        pool: RPCPool,
        log: Log,
        *,
        expect: int,
        datacenter: str,
        own_name: str,
        members: Callable[[], Sequence[Member]],
    ) -> None:
        self.expect = expect
        self._raft = raft
        self._pool = pool
        self._log = log
        self._datacenter = datacenter
        self._own_name = own_name
        self._members = members
        self._lock = asyncio.Lock()

    async def maybe_bootstrap(self) -> None:
        """Bootstrap the cluster if the expected number of servers is present and none is in a cluster yet."""
        async with self._lock:
            if self.expect:
                await self._maybe_bootstrap()

    async def _maybe_bootstrap(self) -> None:
        if self._raft.last_index != 0:
            self._log.info("Raft data found, disabling bootstrap mode")
            self.expect = 0
            return
        servers = self._initial_voters()
        if servers is None or len(servers) < self.expect:
            return
        for info in servers:
            if info.name != self._own_name and await self._has_peers(info):
                self._log.info("Existing Raft peers reported by server, disabling bootstrap mode", server=info.name)
                self.expect = 0
                return
        if self._raft.term:  # a vote request or a leader's entries arrived while the peers were being queried
            self._log.info("Another server has bootstrapped the cluster, disabling bootstrap mode")
            self.expect = 0
            return
        configuration = Configuration(
            servers=tuple(
                Server(suffrage=int(Suffrage.VOTER), id=info.id, address=rpc_address(info)) for info in servers
            )
        )
        try:
            await self._raft.bootstrap(configuration)
        except ValueError as error:
            self._log.error("Failed to bootstrap cluster", error=str(error))
        self.expect = 0

    def _initial_voters(self) -> list[ServerInfo] | None:
        """Return the servers that would become voters, or None if a member's settings prevent bootstrapping."""
        voters = []
        for member, info in datacenter_servers(self._members(), self._datacenter):
            if info.expect and info.expect != self.expect:
                self._log.error(
                    "Member has a conflicting expect value. All nodes should expect the same number", member=member.name
                )
                return None
            if info.bootstrap:
                self._log.error("Member has bootstrap mode. Expect disabled", member=member.name)
                return None
            if not info.is_read_replica:
                voters.append(info)
        return voters

    async def _has_peers(self, info: ServerInfo) -> bool:
        """Return whether a server is already in a cluster. An unreachable server is assumed not to be."""
        server = ServerAddress(info.name, info.address, info.port, info.datacenter)
        request = DCSpecificRequest(datacenter=self._datacenter)
        for attempt in range(ATTEMPTS_MAX):
            try:
                peers: list[str] = await self._pool.call(server, STATUS_PEERS, request)
                return bool(peers)
            except ConsulError as error:
                self._log.error("Failed to confirm peer status for server", server=info.name, error=str(error))
                await sleep(backoff_s(attempt, 1.0))
        return False


async def bootstrap_alone(raft: RaftNode, config: ServerConfig) -> bool:
    """Create a cluster on the first start with `-bootstrap` or `-bootstrap-expect=1`. Return whether it was created."""
    if not (config.bootstrap or config.expect == 1) or raft.last_index or raft.term:
        return False
    await raft.bootstrap(Configuration(servers=(config.raft_server,)))
    return True
