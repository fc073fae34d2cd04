"""Accepts connections on the server port (8300): reads the first byte, starts TLS if requested, and checks the peer.

`dial` is the other end. The result is a protocol and its streams. See docs/internals/rpc.md#connection-types.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import STREAM_BUFFER_BYTES, Clock, StreamProtocol
from pyconsul_agent.env.net_errors import tls_reason
from pyconsul_agent.errors import ConnectionLost
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.runtime.rpc.mux import BUFFERED_BYTES_MAX, DirectReader
from pyconsul_agent.telemetry.log_limits import ThrottledLog
from pyconsul_agent.tls.contexts import RPC_PROTOCOLS, AgentTLS
from pyconsul_agent.tls.names import alternative_names, dns_name_matches
from pyconsul_agent.tls.stream import HANDSHAKE_RECORD, UNRECOGNIZED_NAME, NotTLS, upgrade_to_tls
from pyconsul_agent.wire.netrpc import FirstByte
from pyconsul_agent.wire.spiffe import is_connect_uri

UNENCRYPTED_WINDOW_S = 3600.0
UNENCRYPTED_HOSTS_MAX = 1000


class PortProtocol(StreamProtocol):
    """Reports a lost connection immediately. A stream reader would notice only on its next read."""

    on_lost: Callable[[], object] | None = None
    is_lost = False

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.is_lost = True
        if self.on_lost is not None:
            self.on_lost()


class AcceptedConnection(Record):
    """An accepted connection and its protocol. If `anonymous`, the peer did not have to present a certificate."""

    protocol: int
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    anonymous: bool = False


class Acceptor:
    """Accepts or rejects connections under the current TLS settings. `datacenter` is this server's."""

    def __init__(self, tls: AgentTLS, log: Log, clock: Clock, *, datacenter: str) -> None:
        self._tls = tls
        self._log = log
        self._clock = clock
        self._throttled_log = ThrottledLog(clock.monotonic)
        self._unencrypted_hosts: set[str] = set()
        self._unencrypted_since = 0.0
        self._datacenter = datacenter

    async def begin(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: str, timeout_s: float
    ) -> AcceptedConnection | None:
        """Negotiate a new connection. Returns None, after logging why, if it is rejected.

        Raises TimeoutError, IncompleteReadError or OSError.
        """
        async with timeout(timeout_s):
            first_byte = (await reader.readexactly(1))[0]
        tls_contexts = self._tls.now
        if first_byte == FirstByte.TLS:
            tls_streams = await self._start_tls(self._tls.rpc_listener(), reader, writer, peer, timeout_s)
            return None if tls_streams is None else await self._accept_inside_tls(*tls_streams, peer, timeout_s)
        if first_byte == FirstByte.TLS_INSECURE:
            tls_streams = await self._start_tls(tls_contexts.rpc_anonymous, reader, writer, peer, timeout_s)
            return None if tls_streams is None else AcceptedConnection(FirstByte.CONSUL, *tls_streams, anonymous=True)
        if first_byte == HANDSHAKE_RECORD and tls_contexts.rpc_native is not None:
            tls_streams = await self._start_tls(
                tls_contexts.rpc_native, reader, writer, peer, timeout_s, first=bytes([first_byte])
            )
            return None if tls_streams is None else self._accept_by_alpn(*tls_streams, peer)
        if tls_contexts.rpc_settings.verify_incoming:
            self._log_refusal("Non-TLS connection attempted with VerifyIncoming set", peer=peer)
            return None
        if tls_contexts.rpc is not None:
            self._log_unencrypted(peer)
        return AcceptedConnection(first_byte, reader, writer)

    def _log_unencrypted(self, peer: str) -> None:
        """Log an unencrypted connection, once an hour for each host, to show what `verify_incoming` would reject."""
        now = self._clock.monotonic()
        if now - self._unencrypted_since >= UNENCRYPTED_WINDOW_S:
            self._unencrypted_hosts.clear()
            self._unencrypted_since = now
        host = peer.rpartition(":")[0]
        if host not in self._unencrypted_hosts and len(self._unencrypted_hosts) < UNENCRYPTED_HOSTS_MAX:
            self._unencrypted_hosts.add(host)
            self._log.info("connection without TLS; verify_incoming would refuse it", peer=peer)

    async def _start_tls(
        self,
        context: ssl.SSLContext | None,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        peer: str,
        timeout_s: float,
        *,
        first: bytes = b"",
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter] | None:
        try:
            async with timeout(timeout_s):
                client_hello = await reader.read(BUFFERED_BYTES_MAX)  # drain everything that the reader has buffered
                if not client_hello:
                    raise ConnectionLost("EOF")
                if context is None:
                    self._log_refusal("failed to read byte", peer=peer, error="tls: no certificates configured")
                    writer.write(UNRECOGNIZED_NAME)
                    return None
                return await upgrade_to_tls(
                    (reader, writer),
                    context,
                    server_side=True,
                    received=first + client_hello,
                    reader=DirectReader(limit=STREAM_BUFFER_BYTES),
                    kind=PortProtocol,
                )
        except TimeoutError:
            self._log_refusal("failed to read byte", peer=peer, error="TLS handshake timed out")
            writer.transport.abort()
            return None
        except (ssl.SSLError, NotTLS) as error:
            self._log_refusal("failed to read byte", peer=peer, error=tls_reason(error))
            return None

    async def _accept_inside_tls(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: str, timeout_s: float
    ) -> AcceptedConnection | None:
        """Read the protocol byte inside TLS, and accept the connection if the peer may use that protocol."""
        try:
            async with timeout(timeout_s):
                inner_byte = (await reader.readexactly(1))[0]
        except BaseException:
            writer.transport.abort()
            raise
        if inner_byte in (FirstByte.TLS, FirstByte.TLS_INSECURE):
            self._log_refusal("TLS connection attempting to establish inner TLS connection", peer=peer)
        elif self._may_use_protocol(inner_byte, writer, peer):
            return AcceptedConnection(inner_byte, reader, writer)
        writer.close()
        return None

    def _accept_by_alpn(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: str
    ) -> AcceptedConnection | None:
        """Accept a connection that started directly with TLS, where ALPN selects the protocol."""
        name = writer.get_extra_info("ssl_object").selected_alpn_protocol()
        protocol = RPC_PROTOCOLS.get(name or "")
        if protocol is None:
            self._log_refusal("TLS connection did not negotiate an ALPN protocol", peer=peer)
        elif self._may_use_protocol(protocol, writer, peer):
            return AcceptedConnection(protocol, reader, writer)
        writer.close()
        return None

    def _may_use_protocol(self, protocol: int, writer: asyncio.StreamWriter, peer: str) -> bool:
        if not self._tls.accepts(writer):
            self._log_refusal("refusing a connection from a machine that was removed or is not enrolled", peer=peer)
            return False
        return protocol != FirstByte.RAFT or self._may_be_peer(writer, peer)

    def _may_be_peer(self, writer: asyncio.StreamWriter, peer: str) -> bool:
        """Return whether the peer may use raft. If hostnames are verified, it must be a server of this datacenter.

        Otherwise an attacker with a client's certificate could become the leader.
        """
        settings = self._tls.now.rpc_settings
        certificate = writer.get_extra_info("ssl_object").getpeercert()
        if any(map(is_connect_uri, alternative_names(certificate, "URI"))):
            self._log_refusal("refusing a raft connection with a certificate from the Connect CA", peer=peer)
            return False
        if not (settings.verify_incoming and settings.verify_server_hostname):
            return True
        expected_name = self._tls.server_name(self._datacenter)
        names = alternative_names(certificate, "DNS")
        if any(dns_name_matches(name, expected_name) for name in names):
            return True
        self._log_refusal(
            f"AuthorizeServerConn failed certificate validation for certificate with a SAN.DNSName of {expected_name}",
            peer=peer,
            names=", ".join(names) or "none",
        )
        return False

    def _log_refusal(self, message: str, **pairs: object) -> None:
        self._throttled_log.emit(self._log.error, message, **pairs)
