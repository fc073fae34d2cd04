"""`OperatorService.TransferLeader`, the gRPC call by which Consul's agents ask for another leader."""

from __future__ import annotations

from dataclasses import replace

from pyconsul_agent.errors import RPCError
from pyconsul_agent.server.seams import Remote
from pyconsul_agent.structs.methods import OPERATOR_RAFT_TRANSFER_LEADER
from pyconsul_agent.structs.requests import TransferLeaderRequest
from pyconsul_agent.wire.grpc import GRPCError, Status
from pyconsul_agent.wire.protobuf import Message, Text, number_field

PATH = "/hashicorp.consul.internal.operator.OperatorService/TransferLeader"
REQUEST = Message(TransferLeaderRequest, Text(1, "id"))
SUCCESS = number_field(1, 1)


async def transfer_leader(call: Remote, body: bytes, token: str) -> bytes:
    """Goes the way of our own RPC, so to the leader and past its ACLs. Raises GRPCError and DecodeError."""
    try:
        await call(OPERATOR_RAFT_TRANSFER_LEADER, replace(REQUEST.decode(body), token=token))
    except RPCError as error:
        raise GRPCError(Status.UNKNOWN, str(error)) from error
    return SUCCESS
