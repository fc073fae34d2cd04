"""A client agent's streaming subscriptions, each opened on the first server that offers them.

A server that closes the connection instead is skipped for a while. If no server is left, the caller receives NotOffered
and falls back to RPC.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import Any

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import NoServers, RPCError, UnknownMethod
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.requests import TransferLeaderRequest
from pyconsul_agent.structs.subscribe import SubscribeRequest
from pyconsul_agent.wire import subscribe
from pyconsul_agent.wire.grpc import GRPCError, NotOffered, Status
lazy from pyconsul_agent.runtime.rpc.grpc_client import GRPCPool
lazy from pyconsul_agent.runtime.rpc.grpc_peering import retry_over_grpc
lazy from pyconsul_agent.runtime.rpc.grpc_transfer import transfer

NO_GRPC_RETRY_S = 120.0
"""How long a server that does not offer gRPC is skipped. It may be replaced by one that does."""


class StreamingClient:
    """Opens subscriptions and other gRPC calls. `servers` returns the known servers in order of preference."""

    def __init__(
        self, dialer: ServerDialer, clock: Clock, log: Log, servers: Callable[[], Sequence[ServerAddress]]
    ) -> None:
        self._dialer = dialer
        self._clock = clock
        self._log = log
        self._servers = servers
        self._servers_without_grpc: dict[ServerAddress, float] = {}
        self._pool: GRPCPool | None = None

    async def subscribe(self, request: SubscribeRequest) -> AsyncGenerator[bytes]:
        """Yield the messages of a subscription. Raises NoServers, NotOffered, or GRPCError with the final status."""
        failure: RPCError | None = None
        has_received = False
        if not self._servers():
            raise NoServers
        candidates = self._candidate_servers()
        while candidates:
            server = candidates[0]
            try:
                server = await self._connections().reach(candidates)
                async with aclosing(self._subscribe_at(server, request)) as messages:
                    async for message in messages:
                        has_received = True
                        yield message
                return
            except NotOffered as error:
                self._servers_without_grpc[server] = self._clock.monotonic()
                self._log.debug(
                    "server does not support gRPC, falling back to RPC", server=str(server), reason=str(error)
                )
            except GRPCError as error:
                if has_received or error.status != Status.UNAVAILABLE:
                    raise  # the caller resubscribes from the last index that it received
                failure = error
                self._log.debug("subscription lost", server=str(server), error=str(error))
            candidates.remove(server)
        raise failure or NotOffered("no server offers gRPC")

    async def transfer_leader(self, rpc_call: Awaitable[object], request: TransferLeaderRequest) -> None:
        """Ask the leader, whether pyconsul or Consul, to transfer leadership. Raises RPCError."""
        await transfer(rpc_call, request, self._connections(), lambda: next(iter(self._candidate_servers()), None))

    async def retry_over_grpc(self, rpc_error: UnknownMethod, method: Method[Any, Any], request: object) -> Any:
        """Retry a peering call over gRPC, which is how Consul servers offer it. Raises RPCError."""
        return await retry_over_grpc(
            rpc_error, method, request, self._connections(), next(iter(self._candidate_servers()), None)
        )

    def has_calls(self, server: ServerAddress) -> bool:
        """Return whether a subscription or another call is open on this server."""
        return self._pool is not None and self._pool.has_calls(server)

    def forget(self, server: ServerAddress) -> None:
        """Drop the connection to a server that has left or is unreachable."""
        self._servers_without_grpc.pop(server, None)
        if self._pool is not None:
            self._pool.forget(server)

    async def close(self) -> None:
        """Close all subscriptions."""
        if self._pool is not None:
            await self._pool.close()

    def _candidate_servers(self) -> list[ServerAddress]:
        now = self._clock.monotonic()
        self._servers_without_grpc = {
            server: marked_at
            for server, marked_at in self._servers_without_grpc.items()
            if now - marked_at < NO_GRPC_RETRY_S
        }
        return [server for server in self._servers() if server not in self._servers_without_grpc]

    def _subscribe_at(self, server: ServerAddress, request: SubscribeRequest) -> AsyncGenerator[bytes]:
        return self._connections().call(server, subscribe.PATH, subscribe.REQUEST.encode(request))

    def _connections(self) -> GRPCPool:
        if self._pool is None:
            self._pool = GRPCPool(self._dialer, self._clock, self._log)
        return self._pool
