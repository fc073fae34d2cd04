"""`OperatorService.TransferLeader`, the gRPC call with which Consul agents request a leadership transfer."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.grpc_server import Metadata
from pyconsul_agent.runtime.rpc.grpc_transfer import REQUEST, SUCCESS
from pyconsul_agent.structs.requests import TransferLeaderRequest
from pyconsul_agent.wire.grpc import GRPCError, Status


async def transfer_leader(
    transfer: Callable[[TransferLeaderRequest], Awaitable[None]], datacenter: str, body: bytes, metadata: Metadata
) -> tuple[bytes, Metadata]:
    """Serve the call as a pyconsul RPC, so it is forwarded to the leader and authorized there.

    Raises GRPCError or DecodeError.
    """
    try:
        await transfer(replace(REQUEST.decode(body), datacenter=datacenter, token=metadata.get("x-consul-token", "")))
    except RPCError as error:
        raise GRPCError(Status.UNKNOWN, str(error)) from error
    return SUCCESS, {}
