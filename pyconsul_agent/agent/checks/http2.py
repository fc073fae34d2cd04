"""An HTTP/2 client connection for gRPC and H2PING checks."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable
from typing import TypeVar

import h2.config
import h2.connection
import h2.events
import h2.exceptions

from pyconsul_agent.agent.checks.runners import TIMEOUT_S, CheckDependencies, split_address, tls_for_check
from pyconsul_agent.env.dialing import open_by_name
from pyconsul_agent.errors import ConnectionLost
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.checks import CheckType

T = TypeVar("T")

READ_BYTES = 16 * 1024
FRAME_HEADER_BYTES = 9
FRAME_BYTES_MAX = 16 * 1024
GOAWAY_FRAME_TYPE = 7
GOAWAY_BYTES = FRAME_HEADER_BYTES + 8


def split_target(target: str) -> tuple[str, str, int]:
    """Split `host:port[/service]` into (service, host, port). Raises ValueError."""
    address, _, service = target.partition("/")
    return service, *split_address(address)


class HTTP2Client:
    """An HTTP/2 connection over a pair of streams. `events` waits for data from the server."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, scheme: str) -> None:
        self.scheme = scheme
        self._reader = reader
        self._writer = writer
        self._frame_buffer = bytearray()
        config = h2.config.H2Configuration(client_side=True, header_encoding="utf-8")
        self.h2 = h2.connection.H2Connection(config)
        self.h2.initiate_connection()
        self.last_stream_id = 2**31 - 1
        """The highest stream ID that the server will respond to."""

    async def flush(self) -> None:
        """Send the connection's pending data."""
        self._writer.write(self.h2.data_to_send())
        await self._writer.drain()

    async def events(self) -> list[h2.events.Event]:
        """Read the next events. Raises ConnectionLost if the connection is closed or the data is not HTTP/2."""
        data = await self._reader.read(READ_BYTES)
        if not data:
            raise ConnectionLost("unexpected EOF")
        try:
            h2_events = self.h2.receive_data(self._without_goaway(data))
        except h2.exceptions.ProtocolError as error:
            raise ConnectionLost(f"http2: {error}") from None
        await self.flush()
        return list(h2_events)

    def _without_goaway(self, data: bytes) -> bytes:
        """Return the complete frames except GOAWAY. h2 rejects all frames after a GOAWAY, although calls in progress
        may still get a response.
        """
        frames, kept_frames = self._frame_buffer, bytearray()
        frames += data
        while len(frames) >= FRAME_HEADER_BYTES:
            size = FRAME_HEADER_BYTES + int.from_bytes(frames[:3], "big")
            if size > FRAME_HEADER_BYTES + FRAME_BYTES_MAX:
                raise ConnectionLost("http2: frame too large")
            if len(frames) < size:
                break
            if frames[3] == GOAWAY_FRAME_TYPE:
                last, error_code = struct.unpack_from(
                    ">II", frames[:size].ljust(GOAWAY_BYTES, b"\0"), FRAME_HEADER_BYTES
                )
                self.last_stream_id = last & 0x7FFFFFFF
                if error_code:
                    raise ConnectionLost(f"http2: server sent GOAWAY and closed the connection; ErrCode={error_code}")
            else:
                kept_frames += frames[:size]
            del frames[:size]
        return bytes(kept_frames)


async def run_over_http2(
    dependencies: CheckDependencies,
    host: str,
    port: int,
    check: CheckType,
    operation: Callable[[HTTP2Client], Awaitable[T]],
    *,
    tls: bool,
) -> T:
    """Open a connection, run `operation` on it, and close it. Raises NetError."""
    context, name = await tls_for_check(check, host, dependencies, "h2") if tls else (None, "")
    reader, writer = await open_by_name(
        dependencies.net,
        dependencies.resolver,
        host,
        port,
        timeout_s=seconds(check.timeout) or TIMEOUT_S,
        tls=context,
        server_name=name,
    )
    try:
        if tls:
            ssl_object = writer.get_extra_info("ssl_object")
            if ssl_object is not None and ssl_object.selected_alpn_protocol() != "h2":
                raise ConnectionLost("http2: unexpected ALPN protocol; want h2")
        return await operation(HTTP2Client(reader, writer, "https" if tls else "http"))
    finally:
        writer.close()
