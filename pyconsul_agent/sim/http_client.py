"""A minimal HTTP client for the simulated network, with one request per connection and no retries."""

from __future__ import annotations

import asyncio
import contextlib

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Net, open_stream
from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.record import Record

RESPONSE_BYTES_MAX = 4 * 1024 * 1024


class NoAnswer(Exception):
    """No response was received. `sent` is False if the request was definitely never sent."""

    def __init__(self, reason: str, *, sent: bool) -> None:
        super().__init__(reason)
        self.sent = sent


class HTTPResponse(Record):
    """An HTTP response, with header names in lowercase."""

    status: int
    headers: dict[str, str]
    body: bytes


async def request(
    net: Net,
    address: tuple[str, int],
    method: str,
    path: str,
    body: bytes = b"",
    *,
    timeout_s: float = 10.0,
    token: str = "",
    keep_alive: bool = False,
) -> HTTPResponse:
    """Send a request and return the response. Raises NoAnswer."""
    message = encode(address[0], method, path, body, token=token, keep_alive=keep_alive)
    was_sent = False
    writer: asyncio.StreamWriter | None = None
    try:
        async with timeout(timeout_s):
            reader, writer = await open_stream(net, *address, timeout_s=timeout_s)
            was_sent = True
            writer.write(message)
            return await read_response(reader)
    except (NetError, OSError, ValueError) as error:  # a TimeoutError is an OSError
        raise NoAnswer(repr(error), sent=was_sent) from error
    finally:
        if writer is not None:
            writer.transport.abort()


def encode(host: str, method: str, path: str, body: bytes = b"", *, token: str = "", keep_alive: bool = False) -> bytes:
    """Encode an HTTP request. Agents use their shortcut only for `keep_alive` requests."""
    head = f"{method} {path} HTTP/1.1\r\nHost: {host}\r\n"
    head += "" if keep_alive else "Connection: close\r\n"
    head += "" if keep_alive and method == "GET" and not body else f"Content-Length: {len(body)}\r\n"
    head += f"X-Consul-Token: {token}\r\n\r\n" if token else "\r\n"
    return head.encode() + body


async def read_response(reader: asyncio.StreamReader) -> HTTPResponse:
    """Read one response, continuing to EOF if it has `Connection: close`. Raises ValueError if it is truncated."""
    data = bytearray()
    ends_at_eof = False
    while part := await reader.read(RESPONSE_BYTES_MAX):
        data += part
        if ends_at_eof:
            continue
        with contextlib.suppress(ValueError):  # the response is still incomplete
            _, headers, _ = _parse_head(data)
            ends_at_eof = headers.get("connection") == "close"
            if not ends_at_eof:
                return parse(bytes(data))
    return parse(bytes(data))


def parse(data: bytes) -> HTTPResponse:
    """Parse a complete response that uses Content-Length or chunked encoding. Raises ValueError if it is truncated."""
    status, headers, body_start = _parse_head(data)
    body = data[body_start:]
    if headers.get("transfer-encoding") == "chunked":
        body = _decode_chunked(body)
    elif len(body) != int(headers.get("content-length", "0")):
        raise ValueError("the response body was cut off")
    return HTTPResponse(status, headers, body)


def _parse_head(data: bytes | bytearray) -> tuple[int, dict[str, str], int]:
    """Return the status, the headers and the offset of the body."""
    end = data.find(b"\r\n\r\n")
    if end < 0:
        raise ValueError("the response headers were cut off")
    lines = data[:end].decode("latin-1").split("\r\n")
    status = int(lines[0].split(" ")[1])
    headers: dict[str, str] = {}
    for line in lines[1:]:
        name, _, value = line.partition(":")
        headers[name.lower()] = value.strip()
    return status, headers, end + 4


def _decode_chunked(data: bytes) -> bytes:
    chunks: list[bytes] = []
    position = 0
    while (size_end := data.find(b"\r\n", position)) >= 0:
        size = int(data[position:size_end], 16)
        start = size_end + 2
        end = start + size
        if size < 0 or data[end : end + 2] != b"\r\n":
            break
        if not size:
            return b"".join(chunks)
        chunks.append(data[start:end])
        position = end + 2
    raise ValueError("the response body was cut off")
