"""Makes peering calls to a Consul server, which offers them only over gRPC."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing
from typing import Any

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.error_codes import ErrorCode, find_code
from pyconsul_agent.errors import DecodeError, PermissionDenied, RPCError, UnknownMethod
from pyconsul_agent.runtime.rpc.grpc_client import GRPCPool
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.methods import Empty, Method
from pyconsul_agent.structs.peering import IndexedMessages, IndexedPeerings
from pyconsul_agent.structs.requests import WAIT_DEFAULT, ServiceSpecificRequest
from pyconsul_agent.wire import peering
from pyconsul_agent.wire.grpc import GRPCError, NotOffered, Status
from pyconsul_agent.wire.protobuf import BYTES, bytes_field, parse_fields
from pyconsul_agent.wire.raw_message import RawMessage

CALL_TIMEOUT_S = 60.0


def _decode_peerings(reply: bytes) -> IndexedPeerings:
    rows = (
        peering.PEERING.decode(value) for number, kind, value in parse_fields(reply) if (number, kind) == (1, BYTES)
    )
    return IndexedPeerings(index=max(1, RawMessage(reply).integer(2)), peerings=tuple(rows), known_leader=True)


def _encode_bundles_request(request: ServiceSpecificRequest) -> bytes:
    return bytes_field(1, request.service_name.encode()) + bytes_field(4, request.service_kind.encode())


def _decode_bundles(reply: bytes) -> IndexedMessages:
    rows = (value for number, kind, value in parse_fields(reply) if (number, kind) == (2, BYTES))
    return IndexedMessages(index=max(1, RawMessage(reply).integer(1)), messages=tuple(rows), known_leader=True)


_SERVICE = peering.PEERING_SERVICE
_GRPC_CALL_BY_METHOD: dict[str, tuple[str, Callable[[Any], bytes], Callable[[bytes], Any]]] = {
    methods.PEERING_GENERATE_TOKEN.name: (
        f"{_SERVICE}GenerateToken",
        peering.GENERATE_REQUEST.encode,
        lambda reply: RawMessage(reply).text(1),
    ),
    methods.PEERING_ESTABLISH.name: (f"{_SERVICE}Establish", peering.ESTABLISH_REQUEST.encode, lambda _: Empty()),
    methods.PEERING_DELETE.name: (f"{_SERVICE}PeeringDelete", peering.NAME_REQUEST.encode, lambda _: Empty()),
    methods.PEERING_STATES.name: (f"{_SERVICE}PeeringList", lambda _: b"", _decode_peerings),
    methods.PEERING_TRUST_BUNDLES.name: (
        f"{_SERVICE}TrustBundleListByService",
        _encode_bundles_request,
        _decode_bundles,
    ),
    methods.PEERING_EXCHANGE.name: (
        peering.EXCHANGE_PATH,
        peering.EXCHANGE_REQUEST.encode,
        peering.EXCHANGE_REPLY.decode,
    ),
}


async def retry_over_grpc(
    unknown_method_error: UnknownMethod,
    method: Method[Any, Any],
    request: Any,
    pool: GRPCPool,
    server: ServerAddress | None,
) -> Any:
    """Retry over gRPC a call that the server did not recognize as an RPC.

    Raises RPCError, or `unknown_method_error` if the server does not offer it over gRPC either.
    """
    if method.name not in _GRPC_CALL_BY_METHOD or server is None or request.datacenter not in ("", server.datacenter):
        raise unknown_method_error
    path, encode, decode = _GRPC_CALL_BY_METHOD[method.name]
    headers = []
    wait_s = 0.0
    if method.is_read and request.min_query_index:
        wait_s = seconds(request.max_query_time or WAIT_DEFAULT)
        headers = [("min-query-index", str(request.min_query_index)), ("max-query-time", f"{wait_s}s")]
    try:
        reply_stream = pool.call(server, path, encode(request), request.token, headers)
        async with timeout(wait_s * 1.1 + CALL_TIMEOUT_S), aclosing(reply_stream) as replies:
            return decode(b"".join([reply async for reply in replies]))
    except TimeoutError:
        raise RPCError(f"{server} did not respond") from None
    except DecodeError as error:
        raise RPCError(f"{server} sent a malformed response: {error}") from None
    except NotOffered:
        raise unknown_method_error from None
    except GRPCError as error:
        if error.status == Status.UNIMPLEMENTED:
            raise unknown_method_error from None
        if find_code(error.text, ErrorCode.DIRECT_DENIAL):
            raise PermissionDenied from None
        raise
