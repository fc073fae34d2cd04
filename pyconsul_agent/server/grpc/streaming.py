"""gRPC on a server: incoming connections, the methods offered, and calls to other datacenters.

HTTP/2 support is imported on the first gRPC connection, because most pyconsul servers never need it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial

from pyconsul_agent.acl.resolved import TokenResolver
from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Address, Clock
from pyconsul_agent.errors import RPCError, UnknownMethod
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.server.calls.forward import ServerLookup, reach_datacenter
from pyconsul_agent.server.grpc.feeds import Feeds
from pyconsul_agent.server.protocols import RemoteCaller
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.methods import OPERATOR_RAFT_TRANSFER_LEADER, Method
from pyconsul_agent.structs.requests import TransferLeaderRequest
from pyconsul_agent.structs.subscribe import SubscribeRequest
from pyconsul_agent.wire import subscribe
lazy from pyconsul_agent.runtime.rpc.grpc_client import GRPCPool
lazy from pyconsul_agent.runtime.rpc.grpc_peering import retry_over_grpc
lazy from pyconsul_agent.runtime.rpc.grpc_server import GRPCServer
lazy from pyconsul_agent.runtime.rpc.grpc_transfer import PATH, transfer
lazy from pyconsul_agent.server.grpc.operator import transfer_leader
lazy from pyconsul_agent.server.grpc.peering import peering_methods
lazy from pyconsul_agent.server.grpc.subscribe import Subscriptions


class Streaming:
    """Serves gRPC connections (first byte 8).

    See `protocols.Readiness` for `is_readable`. `call` makes operators' RPCs.
    """

    def __init__(
        self,
        dialer: ServerDialer,
        clock: Clock,
        log: Log,
        store: Store,
        servers: ServerLookup,
        tokens: TokenResolver,
        *,
        datacenter: str,
        is_readable: Callable[[], bool] = lambda: True,
        call: RemoteCaller | None = None,
        leader_address: Callable[[], str] = str,
    ) -> None:
        self._leader_address = leader_address
        self._call = call
        self._dialer = dialer
        self._clock = clock
        self._log = log
        self._servers = servers
        self._tokens = tokens
        self._datacenter = datacenter
        self._is_readable = is_readable
        self._store = store
        self.feeds = Feeds(store)
        self._server: GRPCServer | None = None
        self._pool: GRPCPool | None = None

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: Address) -> None:
        """Serve a connection whose first byte has already been read."""
        if self._server is None:
            subscriptions = Subscriptions(
                self.feeds, self._tokens, self._datacenter, self._forward_subscription, self._is_readable, self._store
            )
            unary_methods = peering_methods(self.call_peering) if self._call else {}
            if self._call:
                unary_methods[PATH] = partial(transfer_leader, self.transfer_leader, self._datacenter)
            self._server = GRPCServer(
                self._clock, self._log, {subscribe.PATH: subscriptions.serve}, unary=unary_methods
            )
        await self._server.serve(reader, writer, peer)

    async def transfer_leader(self, request: TransferLeaderRequest) -> None:
        """Ask the leader, whether pyconsul or Consul, to transfer leadership. Raises RPCError."""
        assert self._call is not None, "operator requests require an RPC dispatcher"
        rpc_call = self._call(OPERATOR_RAFT_TRANSFER_LEADER, request)
        await transfer(rpc_call, request, self._connections(), lambda: self._servers.server_at(self._leader_address()))

    async def call_peering[RequestT, ReplyT](self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Call a peering method on the leader, whether pyconsul or Consul. Raises RPCError."""
        assert self._call is not None, "operator requests require an RPC dispatcher"
        try:
            return await self._call(method, request)
        except UnknownMethod as unknown:
            leader = self._servers.server_at(self._leader_address())
            reply: ReplyT = await retry_over_grpc(unknown, method, request, self._connections(), leader)
            return reply

    def _connections(self) -> GRPCPool:
        if self._pool is None:
            self._pool = GRPCPool(self._dialer, self._clock, self._log)
        return self._pool

    async def close(self) -> None:
        """Stop following the store, and close the connections to other servers."""
        self.feeds.close()
        if self._pool is not None:
            await self._pool.close()

    async def _forward_subscription(self, request: SubscribeRequest) -> AsyncGenerator[bytes]:
        """Forward the subscription to a server in the requested datacenter, and yield its messages. Raises RPCError."""
        server = await reach_datacenter(self._servers, request.datacenter, self._connections().reach)
        try:
            async with aclosing(
                self._connections().call(server, subscribe.PATH, subscribe.REQUEST.encode(request))
            ) as replies:
                async for message in replies:
                    yield message
        except RPCError:
            self._servers.failed(server)
            raise
