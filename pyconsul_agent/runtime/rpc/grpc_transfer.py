"""Requests a leadership transfer, with pyconsul's RPC or Consul's gRPC call `OperatorService.TransferLeader`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import aclosing

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.errors import RPCError, UnknownMethod
from pyconsul_agent.runtime.rpc.grpc_client import GRPCPool
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.structs.requests import TransferLeaderRequest
from pyconsul_agent.wire.protobuf import Message, Text, number_field

PATH = "/hashicorp.consul.internal.operator.OperatorService/TransferLeader"
REQUEST = Message(TransferLeaderRequest, Text(1, "id"))
SUCCESS = number_field(1, 1)
TRANSFER_TIMEOUT_S = 30.0


async def transfer(
    rpc_attempt: Awaitable[object],
    request: TransferLeaderRequest,
    pool: GRPCPool,
    server: Callable[[], ServerAddress | None],
) -> None:
    """Try `rpc_attempt`. If a Consul server does not know that method, call `server` over gRPC. Raises RPCError."""
    try:
        await rpc_attempt
        return
    except UnknownMethod:
        target = server()
        if target is None or target.datacenter != request.datacenter:
            raise
    try:
        async with (
            timeout(TRANSFER_TIMEOUT_S),
            aclosing(pool.call(target, PATH, REQUEST.encode(request), request.token)) as call,
        ):
            replies = [reply async for reply in call]
    except TimeoutError:
        raise RPCError(f"{target} did not respond to the request to transfer leadership") from None
    if replies != [SUCCESS]:
        raise RPCError("Failed to transfer Leader")
