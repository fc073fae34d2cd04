"""Encodes responses as HTTP/1 bytes. Pure, except for reading the body of a stream."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Hashable
from http import HTTPStatus

from pyconsul_agent.interfaces.http.server.compression import (
    GZIP_BYTES_MIN,
    Compressor,
    GzipPieces,
    GzipStream,
    accepts_gzip,
    compress_body,
)
from pyconsul_agent.interfaces.http.server.message import JSON, Response
from pyconsul_agent.primitives.bounded import BoundedCache

TOO_MANY_REQUESTS_RESPONSE = (
    b"HTTP/1.1 429 Too Many Requests\r\nContent-Type: text/plain\r\nContent-Length: 81\r\nConnection: close\r\n\r\n"
    b"Your IP is issuing too many concurrent connections, please rate limit your calls\n"
)
_LAST_ERROR_HEAD = (
    b"HTTP/1.1 500 Internal Server Error\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: %d\r\n"
    b"Connection: close\r\n\r\n"
)
SHUTDOWN_RESPONSE, NO_LEADER_RESPONSE = (
    _LAST_ERROR_HEAD % len(body) + body for body in (b"the agent is shutting down", b"No cluster leader")
)
CONTINUE_RESPONSE = b"HTTP/1.1 100 Continue\r\n\r\n"
REASON_PHRASES = {status.value: status.phrase for status in HTTPStatus}
REASON_PHRASES[413] = "Request Entity Too Large"

CACHED_HEADS_MAX = 256
HEAD_BYTES_MAX = 1024
"""The limits of the cache of response heads. There are few distinct heads."""
INDEX_HEADER = "X-Consul-Index"
"""The header that excludes a response head from the cache, because its value changes with every write."""

_heads = BoundedCache[Hashable, bytes](CACHED_HEADS_MAX)
"""Encoded heads, keyed by everything that determines their bytes."""


def should_gzip(response: Response, accept_encoding: str) -> bool:
    """Return whether a response is sent with gzip. `accept_encoding` is the request's Accept-Encoding."""
    if not accept_encoding or (response.stream is None and len(response.body) < GZIP_BYTES_MIN):
        return False
    return accepts_gzip(accept_encoding) and "Content-Encoding" not in response.headers


def render_response(response: Response, *, keep_alive: bool, accept_encoding: str, method: str) -> tuple[bytes, bytes]:
    """Return the bytes of a response before and after the value of its Date header, without a streamed body.

    A bare response has no date, and is entirely in the first part. `accept_encoding` is the request's Accept-Encoding.
    """
    body = response.body if method != "HEAD" else b""
    if response.stream is not None:
        extra_headers = b"" if response.http10 else b"Transfer-Encoding: chunked\r\n"
        body = b""
        if should_gzip(response, accept_encoding):
            extra_headers += b"Content-Encoding: gzip\r\n"
    elif should_gzip(response, accept_encoding):
        gzip_body = response.packed or compress_body(response.body)
        extra_headers = b"Content-Encoding: gzip\r\nContent-Length: %d\r\n" % len(gzip_body)
        body = gzip_body if body else b""
    else:
        extra_headers = b"Content-Length: %d\r\n" % len(response.body)
    if not keep_alive:
        extra_headers += b"Connection: close\r\n"
    elif response.http10:
        extra_headers += b"Connection: keep-alive\r\n"  # else the client waits for the connection to end
    head = _response_head(response)
    if response.bare:
        return b"%s%s\r\n%s" % (head, extra_headers, body), b""
    return head, b"\r\n%s\r\n%s" % (extra_headers, body)


async def encode_chunks(response: Response, accept_encoding: str, compressor: Compressor) -> AsyncGenerator[bytes]:
    """Yield a streamed body in its wire format, including its end. Closing this generator closes the stream."""
    assert response.stream is not None
    gzip_encoder: GzipPieces | GzipStream | None = None
    if should_gzip(response, accept_encoding):
        gzip_encoder = GzipPieces(compressor) if response.finite and response.content_type == JSON else GzipStream()
    try:
        async for chunk in response.stream:
            data = await gzip_encoder.pack(chunk) if gzip_encoder is not None else chunk
            # An empty chunk would terminate the body. Yield no bytes instead, which still lets the writer check the
            # connection.
            yield b"%x\r\n%s\r\n" % (len(data), data) if data and not response.http10 else data
        tail = gzip_encoder.finish() if gzip_encoder is not None else b""
        if response.http10:
            yield tail
        else:
            yield (b"%x\r\n%s\r\n" % (len(tail), tail) if tail else b"") + b"0\r\n\r\n"
    finally:
        await close_stream(response)


async def close_stream(response: Response) -> None:
    """Close the source of a streamed body."""
    if (close := getattr(response.stream, "aclose", None)) is not None:
        await close()


def _status_line(response: Response) -> str:
    """Return the status line. For invalid HTTP, the reason phrase is the error text, as in Go."""
    reason = REASON_PHRASES.get(response.status, "")
    if response.bare and response.body.startswith(b"%d " % response.status):
        reason = response.body[4:].decode("latin-1")
    return f"HTTP/1.{0 if response.http10 else 1} {response.status} {reason}\r\n"


def _response_head(response: Response) -> bytes:
    """Return the status line and headers up to the date's value, without the length and connection headers."""
    headers = response.headers
    if response.bare or INDEX_HEADER in headers:
        return _build_head(response)
    key = (response.status, response.content_type, response.http10, *headers.items())
    head = _heads.get(key)
    if head is None:
        head = _build_head(response)
        if len(head) <= HEAD_BYTES_MAX:
            _heads.put(key, head)
    return head


def _build_head(response: Response) -> bytes:
    lines = [_status_line(response)]
    if response.content_type:
        lines.append(f"Content-Type: {response.content_type}\r\n")
    lines += [f"{name}: {value}\r\n" for name, value in response.headers.items()]
    head = "".join(lines)
    if head.count("\n") != len(lines) or head.count("\r") != len(lines):
        # A header value must never contain a line break, even if it comes from the configuration.
        head = "".join(line[:-2].replace("\r", " ").replace("\n", " ") + "\r\n" for line in lines)
    return (head if response.bare else head + "Date: ").encode("utf-8", "surrogateescape")
