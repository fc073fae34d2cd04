"""Connects to the servers of the peer that generated the peering token."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Env, open_stream
from pyconsul_agent.env.net_errors import tls_reason
from pyconsul_agent.error_codes import ErrorCode, find_code
from pyconsul_agent.errors import ConsulError, DecodeError, NetError
from pyconsul_agent.primitives import hostport
from pyconsul_agent.runtime.rpc.grpc_client import DuplexCall, duplex_call
from pyconsul_agent.server.peering.status import sanitize_peer_text
from pyconsul_agent.structs.peering import ExchangeRequest, Peering, RemoteInfo
from pyconsul_agent.tls.contexts import TLSMaterial, TLSSettings
from pyconsul_agent.tls.pem import certificates
from pyconsul_agent.tls.stream import upgrade_to_tls
from pyconsul_agent.wire.grpc import GRPCError, encode_message
from pyconsul_agent.wire.peering import (
    EXCHANGE_PATH,
    EXCHANGE_REPLY,
    EXCHANGE_REQUEST,
    MESSAGE_BYTES_MAX,
    STREAM_MESSAGE,
    STREAM_PATH,
    Open,
    StreamMessage,
)

CONNECT_TIMEOUT_S = 4.0
RESPONSE_TIMEOUT_S = 10.0


class DialFailed(ConsulError):
    """A connection attempt to one peer address failed. `status` is the gRPC status, if a server responded."""

    def __init__(self, address: str, cause: str, status: int | None = None) -> None:
        super().__init__(f"{address}: {sanitize_peer_text(cause)}")
        self.status = status


async def exchange_secret(env: Env, log: Log, peering: Peering, address: str, secret: str) -> str:
    """Exchange a peering token's secret for a stream secret. Raises DialFailed."""
    request = EXCHANGE_REQUEST.encode(ExchangeRequest(peer_id=peering.peer_id, establishment_secret=secret))
    async with _first_reply(env, log, peering, address, EXCHANGE_PATH, request) as (_, reply):
        try:
            stream_secret = EXCHANGE_REPLY.decode(reply).stream_secret
        except DecodeError as error:
            raise DialFailed(address, f"the response is malformed: {error}") from None
    if len(stream_secret) != len(peering.peer_id):  # both are UUIDs
        raise DialFailed(address, "the response has no valid secret")
    return stream_secret


@asynccontextmanager
async def open_peer_stream(
    env: Env, log: Log, peering: Peering, address: str, secret: str, *, datacenter: str, is_standby: bool = False
) -> AsyncIterator[tuple[DuplexCall, bytes]]:
    """Open a peering stream, and yield the gRPC call and the peer's first message. Raises DialFailed."""
    remote = RemoteInfo(datacenter=datacenter)
    open_message = Open(peer_id=peering.peer_id, stream_secret=secret, remote=remote, is_standby=is_standby)
    async with _first_reply(
        env, log, peering, address, STREAM_PATH, STREAM_MESSAGE.encode(StreamMessage(open=open_message))
    ) as stream:
        yield stream


@asynccontextmanager
async def _first_reply(
    env: Env, log: Log, peering: Peering, address: str, path: str, request: bytes
) -> AsyncIterator[tuple[DuplexCall, bytes]]:
    host, port = hostport.split(address, 0)
    async with AsyncExitStack() as stack:
        try:
            async with timeout(CONNECT_TIMEOUT_S):
                ip = (await env.resolver.resolve(host))[0]
                context = _context(peering)
                tcp_streams = await open_stream(env.net, ip, int(port))
                streams = await upgrade_to_tls(tcp_streams, context, server_name=peering.peer_server_name)
            async with timeout(RESPONSE_TIMEOUT_S):
                call_context = duplex_call(streams, env.clock, log, peering.peer_server_name, path, MESSAGE_BYTES_MAX)
                call = await stack.enter_async_context(call_context)
                await call.send(encode_message(request), end=path == EXCHANGE_PATH)
                reply = await call.receive()
        except TimeoutError:
            raise DialFailed(address, "no response") from None
        except GRPCError as error:
            raise DialFailed(address, error.text, error.status) from None
        except (ConsulError, OSError, ValueError) as error:
            raise DialFailed(address, _error_cause(error)) from None
        if reply is None:
            raise DialFailed(address, "the server closed the call without a response")
        yield call, reply


def _context(peering: Peering) -> ssl.SSLContext:
    """Build a TLS context that trusts only the peer's root certificates. Raises ValueError."""
    roots = [der for pem in peering.peer_ca_pems or () for der in certificates(pem)]
    if not roots:
        raise ValueError("the peering has no CA certificate for the peer")
    context = TLSMaterial(TLSSettings(), roots).client(check_hostname=True, any_curve=True)
    context.set_alpn_protocols(["h2"])
    return context


def _error_cause(error: Exception) -> str:
    """Return an error's message without the address prefix that the network layer adds."""
    text = tls_reason(error) if isinstance(error, OSError) else str(error)
    if find_code(text, ErrorCode.CERTIFICATE_NOT_CURRENT):
        return f"{text}: compare the clocks of both clusters"
    if isinstance(error, NetError) and find_code(text, ErrorCode.DIAL_FAILED):
        return text.partition(": ")[2] or text
    return text
