"""Finds the servers of other datacenters that WAN gossip has failed, but that still respond on their server port.

A firewall may block only gossip. compat: Consul then tries such servers with every call. Here they are probed in the
background, so that a call to a datacenter that is really down still fails at once.
"""

from __future__ import annotations

from functools import partial

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.server.membership.directory import ServerDirectory

PING_TIMEOUT_S = 3.0
"""The same as WAN gossip's default `probe_timeout`."""
PAUSE_S_MIN, PAUSE_S_MAX = 2.0, 15.0


class WANProbes:
    """Pings each failed server until gossip revives or forgets it, and records the result in the directory."""

    def __init__(self, directory: ServerDirectory, pool: RPCPool, log: Log) -> None:
        self._directory = directory
        self._pool = pool
        self._tasks = TaskOwner(log)

    def update(self) -> None:
        """Start probing the servers that have failed since the last call."""
        responds = self._directory.failed_server_responds
        for server in self._directory.failed_remote_servers():
            if server not in responds:
                responds[server] = self._pool.open_session(server) is not None  # calls continue until the first result
                self._tasks.keep_running(partial(self._probe, server), "WAN probe", name=f"probe {server}")

    async def close(self) -> None:
        """Stop probing."""
        await self._tasks.close()

    async def _probe(self, server: ServerAddress) -> None:
        responds = self._directory.failed_server_responds
        failure_count = 0
        while server in self._directory.failed_remote_servers():
            responds[server] = await self._pool.responds(server, PING_TIMEOUT_S)
            if responds[server]:
                failure_count = 0
            else:
                failure_count += 1
                self._pool.abort_if_silent(endpoint(server.host, server.port))
            await sleep(backoff_s(failure_count, PAUSE_S_MIN, PAUSE_S_MAX))
        del responds[server]
