"""The reads of `PeeringService`, which Consul's agents call for their proxies and for `/v1/peerings`."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.opaque.peering import NAME, STREAM_STATUS
from pyconsul_agent.record import replace
from pyconsul_agent.runtime.rpc.grpc_server import Metadata, UnaryMethod
from pyconsul_agent.server.protocols import Remote
from pyconsul_agent.structs.methods import PEERING_LIST, PEERING_TRUST_BUNDLES, Method
from pyconsul_agent.structs.peering import IndexedMessages
from pyconsul_agent.wire.go.gotypes import parse_duration, parse_uint
from pyconsul_agent.wire.grpc import GRPCError, Status
from pyconsul_agent.wire.protobuf import bytes_field, number_field
from pyconsul_agent.wire.raw_message import RawMessage

SERVICE = "/hashicorp.consul.internal.peering.PeeringService/"


def peering_reads(call: Remote) -> dict[str, UnaryMethod]:
    """The methods by path. They go the way of our own RPC, for its ACLs and blocking queries."""
    reads = {
        "PeeringList": _peerings,
        "PeeringRead": _peering,
        "TrustBundleListByService": _bundles,
        "TrustBundleRead": _bundle,
    }
    return {SERVICE + name: partial(read, call) for name, read in reads.items()}


async def _read(call: Remote, method: Method[Any, IndexedMessages], asked: Metadata, **more: str) -> IndexedMessages:
    try:
        request = method.request(
            token=asked.get("x-consul-token", ""),
            min_query_index=parse_uint(asked.get("min-query-index", "0")),
            max_query_time=_wait(asked.get("max-query-time", "0")),
            allow_stale=True,
            **more,
        )
    except ValueError as error:
        raise GRPCError(Status.INVALID_ARGUMENT, str(error)) from None
    try:
        return await call(method, request)
    except RPCError as error:
        raise GRPCError(Status.UNKNOWN, str(error)) from error


async def _read_peerings(call: Remote, asked: Metadata) -> IndexedMessages:
    """Each with an empty status of its stream: Consul's agents cannot show one without."""
    reply = await _read(call, PEERING_LIST, asked)
    return replace(reply, messages=tuple(row + bytes_field(STREAM_STATUS, b"") for row in reply.messages))


def _wait(text: str) -> int:
    return parse_uint(text) if text.isdigit() else parse_duration(text)


def _answer(reply: IndexedMessages, fields: Mapping[str, int], name: str | None = None) -> tuple[bytes, Metadata]:
    """`fields` has the numbers of the rows and of the index; with `name` only that peer's row is sent."""
    rows = [row for row in reply.messages if name is None or RawMessage(row).text(NAME).lower() == name.lower()]
    index = number_field(fields["index"], reply.index) if "index" in fields else b""
    metadata = {"index": str(reply.index), "knownleader": str(reply.known_leader).lower()}
    return index + b"".join(bytes_field(fields["rows"], row) for row in rows), metadata


async def _peerings(call: Remote, body: bytes, asked: Metadata) -> tuple[bytes, Metadata]:
    return _answer(await _read_peerings(call, asked), {"rows": 1, "index": 2})


async def _peering(call: Remote, body: bytes, asked: Metadata) -> tuple[bytes, Metadata]:
    return _answer(await _read_peerings(call, asked), {"rows": 1}, RawMessage(body).text(1))


async def _bundles(call: Remote, body: bytes, asked: Metadata) -> tuple[bytes, Metadata]:
    request = RawMessage(body)
    service = "" if request.text(4) == "mesh-gateway" else request.text(1)
    return _answer(await _read(call, PEERING_TRUST_BUNDLES, asked, service_name=service), {"index": 1, "rows": 2})


async def _bundle(call: Remote, body: bytes, asked: Metadata) -> tuple[bytes, Metadata]:
    return _answer(await _read(call, PEERING_TRUST_BUNDLES, asked), {"index": 1, "rows": 2}, RawMessage(body).text(1))
