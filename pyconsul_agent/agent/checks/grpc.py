"""gRPC checks: the health protocol, which is one unary call to `grpc.health.v1.Health/Check`.

The request and the response each consist of a zero byte, a four-byte length and a message. Field 1 is the service name
in the request, and the serving status in the response.
"""

from __future__ import annotations

from urllib.parse import unquote

import h2.events

from pyconsul_agent.agent.checks.http2 import run_over_http2, split_target
from pyconsul_agent.agent.checks.runners import TIMEOUT_S, CheckDependencies, Probe, Result
from pyconsul_agent.agent.checks.status import CRITICAL, PASSING
from pyconsul_agent.agent.outgoing.http2 import HTTP2Client
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.errors import DecodeError, NetError, NetTimeout
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.wire.grpc import GRPCError, Status, encode_message
from pyconsul_agent.wire.protobuf import VARINT, bytes_field, parse_fields

REPLY_BYTES_MAX = 64 * 1024
HEALTH_PATH = "/grpc.health.v1.Health/Check"
SERVING_STATUS_NAMES = {0: "UNKNOWN", 1: "SERVING", 2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}


def probe(check: CheckType, dependencies: CheckDependencies, output_bytes_max: int) -> Probe:
    """Create the probe for a `grpc` check, which queries the health of a service or of the whole server."""
    timeout_s = seconds(check.timeout) or TIMEOUT_S
    target = check.grpc

    async def run() -> Result:
        try:
            service, host, port = split_target(target)
            async with timeout(timeout_s):
                status = await run_over_http2(
                    dependencies,
                    host,
                    port,
                    check,
                    lambda client: _query_health(client, service, target),
                    tls=check.grpc_use_tls,
                )
        except GRPCError as error:
            return Result(CRITICAL, str(error))
        except TimeoutError, NetTimeout:
            return Result(CRITICAL, str(GRPCError(Status.DEADLINE_EXCEEDED, "context deadline exceeded")))
        except (NetError, OSError, ValueError) as error:
            reason = f"dial tcp: {error}" if isinstance(error, ValueError) else error
            text = f'connection error: desc = "transport: Error while dialing {reason}"'
            return Result(CRITICAL, str(GRPCError(Status.UNAVAILABLE, text)))
        if status == 1:
            return Result(PASSING, f"gRPC check {target}: success")
        return Result(CRITICAL, f"gRPC {target} serving status: {SERVING_STATUS_NAMES.get(status, str(status))}")

    return run


async def _query_health(client: HTTP2Client, service: str, target: str) -> int:
    """Call the health service and return the serving status. Raises GRPCError."""
    name = service.encode()
    message = bytes_field(1, name) if name else b""
    stream = client.h2.get_next_available_stream_id()
    headers = [
        (":method", "POST"),
        (":scheme", client.scheme),
        (":path", HEALTH_PATH),
        (":authority", target.partition("/")[0]),
        ("content-type", "application/grpc"),
        ("user-agent", "consul-health-check"),
        ("te", "trailers"),
    ]
    client.h2.send_headers(stream, headers)
    client.h2.send_data(stream, encode_message(message), end_stream=True)
    await client.flush()
    body = bytearray()
    response_headers = dict[str, str]()
    while client.last_stream_id >= stream:
        for event in await client.events():
            if isinstance(event, h2.events.ResponseReceived | h2.events.TrailersReceived):
                for key, value in event.headers:
                    response_headers[key.decode(errors="replace")] = value.decode(errors="replace")
            elif isinstance(event, h2.events.DataReceived):
                data = event.data or b""
                body += data
                if len(body) > REPLY_BYTES_MAX:
                    raise GRPCError(Status.RESOURCE_EXHAUSTED, "grpc: received message larger than max")
                client.h2.acknowledge_received_data(event.flow_controlled_length or 0, stream)
            elif isinstance(event, h2.events.StreamEnded):
                return _parse_response_status(response_headers, bytes(body))
            elif isinstance(event, h2.events.StreamReset):
                raise GRPCError(Status.INTERNAL, f"stream terminated by RST_STREAM with error code: {event.error_code}")
    raise GRPCError(Status.UNAVAILABLE, "transport is closing")


def _parse_response_status(headers: dict[str, str], body: bytes) -> int:
    """Return the serving status from a response's headers, trailers and body. Raises GRPCError."""
    if headers.get(":status", "200") != "200":
        raise GRPCError(Status.UNAVAILABLE, f"unexpected HTTP status code received from server: {headers[':status']}")
    grpc_status = headers.get("grpc-status", "2")
    if grpc_status != "0":
        number = int(grpc_status) if grpc_status.isascii() and grpc_status.isdigit() and len(grpc_status) < 4 else 2
        raise GRPCError(number, unquote(headers.get("grpc-message", "")))
    try:
        return serving_status(body)
    except DecodeError as error:
        raise GRPCError(Status.INTERNAL, f"grpc: failed to unmarshal the received message {error}") from None


def serving_status(body: bytes) -> int:
    """Decode the status (varint field 1, or 0 if absent) from one uncompressed message. Raises DecodeError."""
    if len(body) < 5 or body[0] != 0 or int.from_bytes(body[1:5], "big") != len(body) - 5:
        raise DecodeError("expected a single uncompressed message")
    return next((value for number, kind, value in reversed(parse_fields(body[5:])) if (number, kind) == (1, VARINT)), 0)
