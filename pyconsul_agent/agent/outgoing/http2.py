"""The HTTP/2 client of HTTPS, gRPC and H2PING checks."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterable
from http import HTTPStatus

import h2.config
import h2.connection
import h2.events
import h2.exceptions
from h2.errors import ErrorCodes
from h2.settings import SettingCodes, Settings

from pyconsul_agent.agent.outgoing.request import HTTP1Required, Request, request_headers
from pyconsul_agent.env.net_errors import error_text
from pyconsul_agent.errors import ConnectionLost

READ_BYTES = 16 * 1024
FRAME_HEADER_BYTES = 9
FRAME_BYTES_MAX = 16 * 1024
HEADER_BYTES_MAX = 256 * 1024
GOAWAY_FRAME_TYPE = 7
GOAWAY_BYTES = FRAME_HEADER_BYTES + 8
HTTP1_ONLY_HEADERS = frozenset({"keep-alive", "proxy-connection", "te", "upgrade"})
PARSED_HEADERS = (b"content-encoding", b"content-type", b"location")
"""The response headers that matter to a check. HTTP/2 has its own framing."""
_REASON_PHRASES = {b"%d" % status: status.phrase.encode() for status in HTTPStatus}
# Like Go, accept responses with headers that HTTP/2 forbids. Callers validate the headers that they send.
_CONFIG = h2.config.H2Configuration(
    validate_inbound_headers=False,
    normalize_inbound_headers=False,
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
)


class HTTP2Client:
    """An HTTP/2 connection over a pair of streams. `events` waits for data from the server."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, scheme: str) -> None:
        self.scheme = scheme
        self._reader = reader
        self._writer = writer
        self._buffer = bytearray()
        self.h2 = h2.connection.H2Connection(_CONFIG)
        self.h2.local_settings = Settings(initial_values={SettingCodes.ENABLE_PUSH: 0})
        self.h2.decoder.max_header_list_size = HEADER_BYTES_MAX
        self.h2.initiate_connection()
        self.last_stream_id = 2**31 - 1
        """The highest stream ID that the server will respond to."""

    async def flush(self) -> None:
        """Send the connection's pending data."""
        if data := self.h2.data_to_send():
            self._writer.write(data)
            # A server may respond and close before we have acknowledged its settings. The response is still buffered
            # then, and the next read reports the closed connection if it is not.
            if not self._writer.is_closing():
                await self._writer.drain()

    async def events(self) -> list[h2.events.Event]:
        """Return the events of the next frame. Raises ConnectionLost if the connection ends or is not HTTP/2.

        Frames are read one at a time, so that a fault in a later frame does not invalidate a response.
        """
        frame = await self._read_frame()
        if frame[3] == GOAWAY_FRAME_TYPE:
            # h2 would reject all later frames, although calls in progress may still get a response.
            last, error_code = struct.unpack_from(">II", frame.ljust(GOAWAY_BYTES, b"\0"), FRAME_HEADER_BYTES)
            self.last_stream_id = last & 0x7FFFFFFF
            if error_code:
                raise _failure(error_code, f"http2: server sent GOAWAY and closed the connection; ErrCode={error_code}")
            return []
        try:
            return self.h2.receive_data(frame)
        except h2.exceptions.ProtocolError as error:
            raise ConnectionLost(f"http2: {error}") from None

    async def _read_frame(self) -> bytes:
        await self._fill_buffer(FRAME_HEADER_BYTES)
        size = FRAME_HEADER_BYTES + int.from_bytes(self._buffer[:3], "big")
        if size > FRAME_HEADER_BYTES + FRAME_BYTES_MAX:
            hint = ": the server responded with HTTP/1" if self._buffer.startswith(b"HTTP/1") else ""
            raise ConnectionLost(f"http2: frame too large{hint}")
        await self._fill_buffer(size)
        return self._buffer.take_bytes(size)

    async def _fill_buffer(self, size: int) -> None:
        while len(self._buffer) < size:
            try:
                await self.flush()
                data = await self._reader.read(READ_BYTES)
            except OSError as error:
                raise ConnectionLost(error_text(error)) from error
            if not data:
                raise ConnectionLost("unexpected EOF")
            self._buffer += data


class HTTP2Exchange:
    """Sends one request, and presents the response in the syntax of HTTP/1.

    `ResponseParser` thus applies the same rules for redirects, compression and limits to both protocols.
    """

    def __init__(self, client: HTTP2Client, request: Request) -> None:
        """Queue the request, which `read` sends. Raises BadRequest."""
        self._client = client
        self._stream = client.h2.get_next_available_stream_id()
        self._unsent_body = request.body
        self._has_ended = False
        (_, authority), *fields = request_headers(request)
        headers = [
            (":method", request.method),
            (":scheme", client.scheme),
            (":authority", authority),
            (":path", request.parsed_url.target),
        ]
        headers += [(name.lower(), value.strip()) for name, value in fields if name.lower() not in HTTP1_ONLY_HEADERS]
        encoded = [(name.encode(), value.encode("utf-8", "surrogateescape")) for name, value in headers]
        client.h2.send_headers(self._stream, encoded, end_stream=not request.body)

    async def read(self, size_hint: int, /) -> bytes:
        """Return the next part of the response, or b"" at its end. Raises ConnectionLost."""
        data = b""
        while not (data or self._has_ended):
            if self._client.last_stream_id < self._stream:
                raise ConnectionLost("http2: server sent GOAWAY before it accepted the request")
            self._send_body()
            data = b"".join(map(self._handle, await self._client.events()))
        return data

    def _send_body(self) -> None:
        """Queue as much of the request's body as flow control allows."""
        connection = self._client.h2
        while self._unsent_body and (window := connection.local_flow_control_window(self._stream)) > 0:
            part = self._unsent_body[: min(window, FRAME_BYTES_MAX)]
            self._unsent_body = self._unsent_body[len(part) :]
            connection.send_data(self._stream, part, end_stream=not self._unsent_body)

    def _handle(self, event: h2.events.Event) -> bytes:
        if isinstance(event, h2.events.ResponseReceived):
            return _as_http1_head(event.headers)
        if isinstance(event, h2.events.DataReceived):
            self._client.h2.acknowledge_received_data(event.flow_controlled_length, self._stream)
            return event.data
        if isinstance(event, h2.events.StreamReset):
            reason = getattr(event.error_code, "name", event.error_code)
            raise _failure(event.error_code, f"stream error: stream ID {self._stream}; {reason}")
        if isinstance(event, h2.events.StreamEnded):
            self._has_ended = True
        return b""


def _failure(error_code: int | None, message: str) -> ConnectionLost:
    """Return the exception for an error code that the server sent."""
    if error_code == ErrorCodes.HTTP_1_1_REQUIRED:
        return HTTP1Required(message)
    return ConnectionLost(message)


def _as_http1_head(fields: Iterable[tuple[bytes, bytes]]) -> bytes:
    headers = {name: value for name, value in fields if b"\n" not in value}
    status = headers.get(b":status", b"")
    lines = [b"HTTP/2.0 %b %b" % (status, _REASON_PHRASES.get(status, b""))]
    lines += [b"%b: %b" % (name, headers[name]) for name in PARSED_HEADERS if name in headers]
    return b"\r\n".join([*lines, b"", b""])
