"""Tracks which server is probably the leader, so that a client agent can avoid sending calls through a follower.

A wrong hint is harmless, because followers forward calls to the leader. It is only set after the server itself has
confirmed that it is the leader, and it is dropped when that server fails.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.client.server_list import ServerList
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.runtime.rpc.pool import ServerAddress

LOOKUP_TIMEOUT_S = 3.0
PAUSE_MIN_S, PAUSE_MAX_S = 1.0, 30.0
"""The pause before a lookup. It doubles with each lookup that finds no leader."""

AskLeader = Callable[[ServerAddress], Awaitable[str]]
"""Asks a server for the leader's `ip:port`. Raises RPCError."""


class LeaderHint:
    """Looks up the leader in the background, but only after a call that would have benefited from the hint."""

    def __init__(self, servers: ServerList, ask_leader: AskLeader, log: Log) -> None:
        self._servers = servers
        self._ask_leader = ask_leader
        self._log = log
        self._refresh_requested = asyncio.Event()
        self.leader: ServerAddress | None = None
        self.last_known: ServerAddress | None = None
        """The server most recently believed to be the leader, even if that hint has since been dropped."""

    def server(self) -> ServerAddress | None:
        """Return the server for a call that needs the leader: the hinted leader, or else the first in the list."""
        if self.leader is not None:
            return self.leader
        self._refresh_requested.set()
        return self._servers.first

    def drop(self, server: ServerAddress) -> None:
        """Stop using the hint if it names this server."""
        if server == self.leader:
            self.leader = None

    def schedule_leader_lookup(self) -> None:
        """Schedule another leader lookup, and keep using the current hint until then."""
        if self.leader is not None:
            self._refresh_requested.set()

    async def run(self) -> None:
        """Look up the leader on demand, until cancelled."""
        failures = 0
        while True:
            await self._refresh_requested.wait()
            await sleep(backoff_s(failures, PAUSE_MIN_S, PAUSE_MAX_S))
            self.leader = await self._look_up()
            self.last_known = self.leader or self.last_known
            self._refresh_requested.clear()
            failures = 0 if self.leader is not None else failures + 1

    async def _look_up(self) -> ServerAddress | None:
        # Followers keep reporting a frozen leader until their election timeout, and may report a leader that a firewall
        # hides from this agent. Trusting them without confirmation would send calls back to a server on which calls
        # have just hung.
        if (first_server := self._servers.first) is None:
            return None
        try:
            async with timeout(LOOKUP_TIMEOUT_S):
                address = await self._ask_leader(first_server)
                leader = next(
                    (server for server in self._usable_servers() if endpoint(server.host, server.port) == address), None
                )
                if leader is None or (leader != first_server and await self._ask_leader(leader) != address):
                    return None
        except (RPCError, TimeoutError) as error:
            self._log.debug("cannot look up the leader", error=str(error) or "timeout")
            return None
        return leader if leader in self._usable_servers() else None  # it may have left during the calls

    def _usable_servers(self) -> list[ServerAddress]:
        unreachable_servers = self._servers.unreachable
        return [server for server in self._servers.servers if server not in unreachable_servers]
