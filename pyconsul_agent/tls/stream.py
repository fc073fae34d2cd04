"""TLS over any asyncio connection (real, simulated or in memory), from its first byte or as a later upgrade.

A `TLSLayer` acts as the protocol of the transport below it, and as the transport of the protocol above it. OpenSSL
works only on buffers, so the same code runs on every loop.

The loop's own TLS is unsuitable for three reasons. `start_tls` cannot be given bytes that have already arrived, as
happens when an unencrypted byte announces TLS. asyncio's needs 277 KiB per idle connection, against 20 here. And no
loop supports half-close, which snapshot transfers rely on. The protocol above sees no difference from TCP, so no
`sslcontext` is exposed.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable
from typing import Any, cast

from pyconsul_agent.env.base import STREAM_BUFFER_BYTES, StreamProtocol, Writer
from pyconsul_agent.env.net_errors import tls_reason

READ_BYTES = 16 * 1024
"""The maximum record size. No read returns more, and a larger buffer costs ten times as much as decryption."""
HANDSHAKE_RECORD = 0x16
UNRECOGNIZED_NAME = bytes.fromhex("15 0303 0002 02 70")
"""The alert sent by a server that has no certificate, and therefore no TLS context yet."""
HANDSHAKE_EOF_MESSAGE = "closed by the peer during the TLS handshake"

HandshakeCallback = Callable[["TLSLayer", Exception | None], None]
"""Called once with the handshake's error, or None on success. Only on success is the protocol above connected."""


class NotTLS(ConnectionError):
    """The client sent something other than TLS. `data` holds the bytes received."""

    def __init__(self, data: bytes) -> None:
        super().__init__("first record does not look like a TLS handshake")
        self.data = data


class TLSLayer(asyncio.Protocol, asyncio.Transport):
    """One end of a TLS connection."""

    __slots__ = (
        "_eof_reported",
        "_has_peer_closed",
        "_has_received_data",
        "_incoming_bio",
        "_is_closing",
        "_is_paused",
        "_lower_transport",
        "_on_handshake",
        "_open",
        "_outgoing_bio",
        "_server_side",
        "_unread_plaintext",
        "_upper_protocol",
        "lost",
        "tls",
    )

    def __init__(
        self,
        upper_protocol: asyncio.BaseProtocol,
        context: ssl.SSLContext,
        on_handshake: HandshakeCallback,
        *,
        server_side: bool,
        server_name: str | None = None,
        session: ssl.SSLSession | None = None,
    ) -> None:
        """Create the TLS layer.

        `server_name` is sent as SNI, and verified if the context requires it. `session` is a TLS session to resume.
        """
        self._incoming_bio = ssl.MemoryBIO()
        self._outgoing_bio = ssl.MemoryBIO()
        self.tls = context.wrap_bio(
            self._incoming_bio,
            self._outgoing_bio,
            server_side=server_side,
            server_hostname=server_name,
            session=session,
        )
        self._upper_protocol = upper_protocol
        self._lower_transport: asyncio.Transport | None = None
        self.lost = False
        """Whether the underlying connection has closed."""
        self._on_handshake: HandshakeCallback | None = on_handshake
        self._open = False
        """Whether the handshake has completed and the connection is still open."""
        self._is_closing = False
        self._server_side = server_side
        self._has_received_data = False
        self._has_peer_closed = False
        self._eof_reported = False
        self._is_paused = False
        self._unread_plaintext: list[bytes] = []
        """Data decrypted while the protocol above had paused reading."""

    # --- the protocol of the connection below -----------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin the handshake."""
        self._lower_transport = cast(asyncio.Transport, transport)
        self._step_handshake()

    def data_received(self, data: bytes) -> None:
        if self._open:
            self._incoming_bio.write(data)
            self._read()
        elif self._on_handshake is not None:
            if self._server_side and not self._has_received_data and data[0] != HANDSHAKE_RECORD:
                self._fail(NotTLS(data))
                return
            self._has_received_data = True
            self._incoming_bio.write(data)
            self._step_handshake()

    def eof_received(self) -> bool:
        """Handle EOF. Unless the peer sent TLS close_notify first, treat the connection as cut."""
        if self._on_handshake is not None:
            self._fail(ConnectionResetError(HANDSHAKE_EOF_MESSAGE))
        elif self._open and not self._has_peer_closed:
            self._abort_with_error("the TLS connection was closed unexpectedly")
        return self._open and not self._is_closing

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        was_open, self._open, self._is_closing = self._open, False, True
        if self._on_handshake is not None:
            self._end_handshake(exc or ConnectionResetError(HANDSHAKE_EOF_MESSAGE))
        elif was_open:
            self._upper_protocol.connection_lost(exc)
        self._upper_protocol = asyncio.Protocol()  # the real one refers to this layer, which holds OpenSSL's buffers

    def pause_writing(self) -> None:
        if self._open:
            self._upper_protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._open:
            self._upper_protocol.resume_writing()

    # --- TLS --------------------------------------------------------------------------------------------------

    def _step_handshake(self) -> None:
        try:
            self.tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return
        except (ssl.SSLError, ssl.CertificateError) as error:
            self._flush()  # send the alert that explains the failure
            self._fail(error)
            return
        self._flush()
        self._open = True
        self._end_handshake(None)
        self._open = self._open and not self._is_closing  # the handshake callback may have rejected the peer
        if self._open:
            self._upper_protocol.connection_made(self)
            self._read()

    def _fail(self, error: Exception) -> None:
        self._end_handshake(error)
        if self._lower_transport is not None:
            self._lower_transport.close()

    def send_plaintext(self, data: bytes) -> None:
        """Send unencrypted data to a client that does not speak TLS. The connection is closed afterwards."""
        if self._lower_transport is not None:
            self._lower_transport.write(data)

    def _end_handshake(self, error: Exception | None) -> None:
        on_handshake, self._on_handshake = self._on_handshake, None
        if on_handshake is not None:
            on_handshake(self, error)

    def _flush(self) -> None:
        if self._outgoing_bio.pending and self._lower_transport is not None:
            self._lower_transport.write(self._outgoing_bio.read())

    def _read(self) -> None:
        """Decrypt the available data and deliver it in one piece. A single record, the usual case, is not copied."""
        last_chunk = b""
        earlier_chunks = self._unread_plaintext
        try:
            while self._incoming_bio.pending and not self._has_peer_closed:
                if last_chunk:
                    earlier_chunks.append(last_chunk)
                    last_chunk = b""
                last_chunk = self.tls.read(READ_BYTES)
                self._has_peer_closed = not last_chunk
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self._has_peer_closed = True
        except ssl.SSLError as error:
            self._flush()
            self._abort_with_error(tls_reason(error))
            return
        if self._outgoing_bio.pending:  # a response to a key update
            self._flush()
        if earlier_chunks:
            last_chunk = b"".join((*earlier_chunks, last_chunk))
            earlier_chunks.clear()
        if self._is_paused:
            if last_chunk:
                earlier_chunks.append(last_chunk)
            return
        if last_chunk:
            cast(asyncio.Protocol, self._upper_protocol).data_received(last_chunk)
        if self._has_peer_closed and not self._eof_reported and self._open and not self._is_paused:
            self._eof_reported = True
            if not cast(asyncio.Protocol, self._upper_protocol).eof_received():
                self.close()

    def _abort_with_error(self, reason: str) -> None:
        """Abort a connection that was cut or sent invalid TLS data, and notify the protocol above."""
        self._open = False
        self._is_closing = True
        if self._lower_transport is not None:
            self._lower_transport.abort()
        self._upper_protocol.connection_lost(ConnectionResetError(reason))

    # --- the transport of the protocol above ------------------------------------------------------------------

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return `ssl_object`, or the underlying transport's information for any other name."""
        if name == "ssl_object":
            return self.tls
        return default if self._lower_transport is None else self._lower_transport.get_extra_info(name, default)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._upper_protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._upper_protocol = protocol

    def is_closing(self) -> bool:
        return self._is_closing or self._lower_transport is None or self._lower_transport.is_closing()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not data or self._is_closing or not self._open or self._lower_transport is None:
            return
        self._lower_transport.write(self._encrypt(data))

    def write_with_eof(self, data: bytes) -> None:
        """Write `data` and half-close, in one write to the connection below, so that both arrive together."""
        if self._open and not self._is_closing:
            self._send_close_notify(preceding_records=self._encrypt(data))

    def _encrypt(self, data: bytes | bytearray | memoryview) -> bytes:
        # The BIO keeps the largest size that it ever had, for as long as the connection lasts. So it gets only one
        # record at a time. Otherwise each idle watcher would hold the memory of its largest response.
        records = []
        unwritten_data = memoryview(data)
        while unwritten_data:
            written_bytes = self.tls.write(unwritten_data[:READ_BYTES])
            unwritten_data = unwritten_data[written_bytes:]
            records.append(self._outgoing_bio.read())
        return b"".join(records)

    def write_eof(self) -> None:
        """Half-close the connection. The peer can continue to send."""
        if self._open and not self._is_closing:
            self._send_close_notify()

    def can_write_eof(self) -> bool:
        return True

    def _send_close_notify(self, preceding_records: bytes = b"") -> None:
        with contextlib.suppress(ssl.SSLError):  # unwrap would wait for the peer's close_notify
            self.tls.unwrap()
        if (records := preceding_records + self._outgoing_bio.read()) and self._lower_transport is not None:
            self._lower_transport.write(records)

    def close(self) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        if self._open:
            self._send_close_notify()
        if self._lower_transport is not None:
            self._lower_transport.close()

    def abort(self) -> None:
        self._is_closing = True
        if self._lower_transport is not None:
            self._lower_transport.abort()

    def pause_reading(self) -> None:
        self._is_paused = True
        if self._lower_transport is not None:
            self._lower_transport.pause_reading()

    def resume_reading(self) -> None:
        self._is_paused = False
        if self._lower_transport is not None and not self._lower_transport.is_closing():
            self._lower_transport.resume_reading()
            if (
                self._unread_plaintext
                or self._incoming_bio.pending
                or (self._has_peer_closed and not self._eof_reported)
            ):
                asyncio.get_running_loop().call_soon(self._resume)

    def _resume(self) -> None:
        if self._open and not self._is_paused:
            self._read()

    def is_reading(self) -> bool:
        return not self._is_paused and not self.is_closing()

    def get_write_buffer_size(self) -> int:
        return 0 if self._lower_transport is None else self._lower_transport.get_write_buffer_size()

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return (0, 0) if self._lower_transport is None else self._lower_transport.get_write_buffer_limits()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        if self._lower_transport is not None:
            self._lower_transport.set_write_buffer_limits(high, low)


async def upgrade_to_tls(
    streams: tuple[asyncio.StreamReader, asyncio.StreamWriter],
    context: ssl.SSLContext,
    *,
    server_side: bool = False,
    server_name: str | None = None,
    received: bytes = b"",
    reader: asyncio.StreamReader | None = None,
    kind: type[asyncio.StreamReaderProtocol] = StreamProtocol,
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Upgrade a connection to TLS and return new streams. `received` holds bytes that were already read from it.

    The old streams must no longer be used. Raises OSError (including ssl.SSLError), in which case the connection is
    closed and the old streams are notified.
    """
    loop = asyncio.get_running_loop()
    transport = streams[1].transport
    plaintext_reader = asyncio.StreamReader(limit=STREAM_BUFFER_BYTES, loop=loop) if reader is None else reader
    app_protocol = kind(plaintext_reader, loop=loop)
    handshake_done: asyncio.Future[None] = loop.create_future()

    def finished(_: TLSLayer, error: Exception | None) -> None:
        if not handshake_done.done():
            if error is None:
                handshake_done.set_result(None)
            else:
                handshake_done.set_exception(error)

    layer = TLSLayer(app_protocol, context, finished, server_side=server_side, server_name=server_name)
    previous_protocol = transport.get_protocol()
    transport.set_protocol(layer)
    layer.connection_made(transport)
    if received:
        layer.data_received(received)
    try:
        await handshake_done
    except BaseException as error:
        if isinstance(error, asyncio.CancelledError):
            layer.abort()
        if layer.lost:
            previous_protocol.connection_lost(None)
        else:
            transport.set_protocol(previous_protocol)
        raise
    previous_protocol.connection_lost(None)  # it gets no more events, and only this ends its cycle with its writer
    return plaintext_reader, Writer(layer, app_protocol, plaintext_reader, loop, original_writer=streams[1])
