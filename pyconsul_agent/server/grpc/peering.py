"""The gRPC `PeeringService` on the server port, which Consul agents call for `/v1/peering` and for their proxies.

Each call is translated into a pyconsul RPC, to reuse RPC forwarding, ACL checks and blocking queries.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Any

from pyconsul_agent.error_codes import ErrorCode, has_code
from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.opaque.peering import NAME
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.grpc_server import Metadata, UnaryMethod
from pyconsul_agent.server.peering.acceptor import exchange_secret
from pyconsul_agent.server.protocols import RemoteCaller
from pyconsul_agent.state.keys import exact_key
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.peering import IndexedMessages, PeeringRequest
from pyconsul_agent.structs.requests import QueryMeta
from pyconsul_agent.wire import peering
from pyconsul_agent.wire.go.gotypes import parse_duration, parse_uint
from pyconsul_agent.wire.grpc import GRPCError, Status
from pyconsul_agent.wire.protobuf import Message, bytes_field, number_field
from pyconsul_agent.wire.raw_message import RawMessage

Reply = tuple[bytes, Metadata]


def peering_methods(call: RemoteCaller) -> dict[str, UnaryMethod]:
    """Return the service's gRPC methods, keyed by path."""
    handlers: dict[str, Callable[[RemoteCaller, bytes, Metadata], Awaitable[Reply]]] = {
        "GenerateToken": partial(_write, methods.PEERING_GENERATE_TOKEN, peering.GENERATE_REQUEST),
        "Establish": partial(_write, methods.PEERING_ESTABLISH, peering.ESTABLISH_REQUEST),
        "PeeringDelete": partial(_write, methods.PEERING_DELETE, peering.NAME_REQUEST),
        "PeeringList": _list_peerings,
        "PeeringRead": _get_peering,
        "TrustBundleListByService": _list_bundles,
        "TrustBundleRead": _get_bundle,
    }
    return {
        **{peering.PEERING_SERVICE + name: partial(method, call) for name, method in handlers.items()},
        # A Consul follower forwards a dialer's call here.
        peering.EXCHANGE_PATH: partial(exchange_secret, partial(call, methods.PEERING_EXCHANGE)),
    }


async def _call[ReplyT](call: RemoteCaller, method: Method[Any, ReplyT], request: Any) -> ReplyT:
    try:
        return await call(method, request)
    except GRPCError:
        raise
    except RPCError as error:
        status = Status.PERMISSION_DENIED if has_code(error, ErrorCode.PEERING_TOKEN_REFUSED) else Status.UNKNOWN
        raise GRPCError(status, str(error)) from error


async def _write(
    method: Method[PeeringRequest, Any],
    message_type: Message[PeeringRequest],
    call: RemoteCaller,
    body: bytes,
    metadata: Metadata,
) -> Reply:
    result = await _call(call, method, replace(message_type.decode(body), token=metadata.get("x-consul-token", "")))
    return bytes_field(1, exact_key(result)) if isinstance(result, str) else b"", {}


async def _read[ReplyT](call: RemoteCaller, method: Method[Any, ReplyT], metadata: Metadata, **fields: Any) -> ReplyT:
    wait = metadata.get("max-query-time", "0")
    try:
        request = method.request(
            token=metadata.get("x-consul-token", ""),
            min_query_index=parse_uint(metadata.get("min-query-index", "0")),
            max_query_time=parse_uint(wait) if wait.isdigit() else parse_duration(wait),
            **fields,
        )
    except ValueError as error:
        raise GRPCError(Status.INVALID_ARGUMENT, str(error)) from None
    return await _call(call, method, request)


def _encode_reply(meta: QueryMeta, rows: Iterable[bytes], *, rows_field: int, index_field: int = 0) -> Reply:
    index = number_field(index_field, meta.index) if index_field else b""
    metadata = {"index": str(meta.index), "knownleader": str(meta.known_leader).lower()}
    return index + b"".join(bytes_field(rows_field, row) for row in rows), metadata


async def _list_peerings(call: RemoteCaller, body: bytes, metadata: Metadata) -> Reply:
    reply = await _read(call, methods.PEERING_STATES, metadata)
    return _encode_reply(reply, map(peering.PEERING.encode, reply.peerings), rows_field=1, index_field=2)


async def _get_peering(call: RemoteCaller, body: bytes, metadata: Metadata) -> Reply:
    reply = await _read(call, methods.PEERING_STATES, metadata)
    name = RawMessage(body).text(1).lower()
    rows = [peering.PEERING.encode(row) for row in reply.peerings if row.name.lower() == name]
    return _encode_reply(reply, rows, rows_field=1)


async def _read_bundles(call: RemoteCaller, metadata: Metadata, service: str = "") -> IndexedMessages:
    return await _read(call, methods.PEERING_TRUST_BUNDLES, metadata, allow_stale=True, service_name=service)


async def _list_bundles(call: RemoteCaller, body: bytes, metadata: Metadata) -> Reply:
    request = RawMessage(body)
    reply = await _read_bundles(call, metadata, "" if request.text(4) == "mesh-gateway" else request.text(1))
    return _encode_reply(reply, reply.messages, rows_field=2, index_field=1)


async def _get_bundle(call: RemoteCaller, body: bytes, metadata: Metadata) -> Reply:
    reply = await _read_bundles(call, metadata)
    name = RawMessage(body).text(1).lower()
    rows = [row for row in reply.messages if RawMessage(row).text(NAME).lower() == name]
    return _encode_reply(reply, rows, rows_field=2, index_field=1)
