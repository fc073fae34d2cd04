"""Checks that this server can open a connection to the server port of every other server."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.aio.supervisor import is_cancelling
from pyconsul_agent.aio.tasks import run_all
from pyconsul_agent.aio.ticks import next_tick
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.server.membership.directory import ServerDirectory
from pyconsul_agent.structs.methods import STATUS_PING, Empty
from pyconsul_agent.structs.raft import Server
from pyconsul_agent.wire.netrpc import strip_error_prefixes

INTERVAL_S = 10.0
"""The interval between checks of a working link. A new or failed link is checked at every tick.

Each check is a TLS handshake, which costs as much as several seconds of heartbeats.
"""
PROBE_TIMEOUT_S = 3.0
RESULT_TTL_S = 20.0
"""How long the result of a link check stays valid."""


class _Result(Record):
    checked_at: float
    error: str | None


class LinkProbe:
    """Pings every other server in the Raft configuration over a new connection.

    An existing connection proves little: it survives a new firewall rule or an expired certificate, whereas the next
    election needs new connections. For this reason, `pool` must not be shared with other callers.
    """

    def __init__(self, peers: Callable[[], list[Server]], directory: ServerDirectory, pool: RPCPool, clock: Clock):
        self._peers = peers
        self._directory = directory
        self._pool = pool
        self._now = clock.monotonic
        self._results: dict[str, _Result] = {}

    def links(self) -> dict[str, str]:
        """Return the recent results by server ID: an error, or an empty string for a link that works."""
        now = self._now()
        return {
            id_: result.error or "" for id_, result in self._results.items() if now - result.checked_at < RESULT_TTL_S
        }

    async def run(self) -> None:
        """Check the links until cancelled."""
        try:
            while True:
                peers = self._peers()
                self._results = {peer.id: self._results[peer.id] for peer in peers if peer.id in self._results}
                if due_peers := [peer for peer in peers if self._is_due(peer)]:
                    await run_all([self._check(peer) for peer in due_peers])
                await next_tick()
        finally:
            if is_cancelling():  # after a failure, the next run needs the pool
                await self._pool.close()

    def _is_due(self, peer: Server) -> bool:
        result = self._results.get(peer.id)
        return result is None or result.error is not None or self._now() - result.checked_at >= INTERVAL_S

    async def _check(self, peer: Server) -> None:
        info = self._directory.by_id(peer.id)
        if info is None:
            self._results[peer.id] = _Result(self._now(), "gossip does not report the server as alive")
            return
        server = ServerAddress(info.name, info.address, info.port, info.datacenter)
        problem = None
        try:
            async with timeout(PROBE_TIMEOUT_S):
                await self._pool.probe(server, STATUS_PING, Empty())
        except TimeoutError:
            problem = f"no response in {PROBE_TIMEOUT_S:g} s"
        except ConsulError as error:
            problem = strip_error_prefixes(str(error)) or type(error).__name__
        self._results[peer.id] = _Result(self._now(), problem)
        if info.is_ours or problem is not None:  # Consul can log an error for a connection that closes
            self._pool.forget(server)
