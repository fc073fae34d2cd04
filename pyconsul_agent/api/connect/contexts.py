"""SSL contexts that track a service's credentials and verify the peer before any application data is exchanged.

OpenSSL cannot remove a trusted root from a context, so the context given to applications has no certificate and no
roots. It delegates each connection to an inner context, which is replaced, along with its sessions, whenever the leaf
certificate or the roots change.
"""

from __future__ import annotations

import socket
import ssl
import time
from collections.abc import Iterable
from typing import Any, Self

from pyconsul_agent.api.balancing.discovery import NAME_PATTERN
from pyconsul_agent.api.connect.credentials import Credentials, Leaf, PeerRefused, Roots
from pyconsul_agent.api.log import LOG
from pyconsul_agent.tls.client import set_key_exchange, verify_as_go
from pyconsul_agent.tls.names import CheckedSocket, CheckedSSLObject, PeerCheck, handshake_if_connected
from pyconsul_agent.tls.pem import load_key_pair
from pyconsul_agent.wire.spiffe import Identity


class _CheckedSocket(CheckedSocket):
    """A service's TLS socket, which may be a listening socket."""

    outer: ServiceContext
    suppress_ragged_eofs: bool

    def accept(self) -> tuple[ssl.SSLSocket, Any]:
        """Accept a connection using the current credentials, which may have changed since the listener was wrapped."""
        client_socket, address = socket.socket.accept(self)
        return self.outer.wrap_socket(
            client_socket, True, self.do_handshake_on_connect, self.suppress_ragged_eofs
        ), address


class _InnerContext(ssl.SSLContext):
    sslobject_class = CheckedSSLObject
    sslsocket_class = _CheckedSocket
    made_of: tuple[Roots, Leaf, tuple[str, ...], ssl.TLSVersion]


class ServiceContext(ssl.SSLContext):
    """An SSL context that always uses a service's current credentials.

    Only ALPN protocols and a higher `minimum_version` can be configured. Other settings are ignored, so they cannot
    weaken verification.
    """

    def __new__(cls, credentials: Credentials, *, server_side: bool, expected: Identity | None = None) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, credentials: Credentials, *, server_side: bool, expected: Identity | None = None) -> None:
        """Create a context.

        Without `expected`, a client derives the peer's identity from each connection's host name.
        """
        credentials.require_started()
        self.verify_mode = ssl.CERT_REQUIRED
        self._credentials = credentials
        self._server_side = server_side
        self._expected_identity = expected
        self._alpn: tuple[str, ...] = ()
        self._inner_context: _InnerContext | None = None

    def set_alpn_protocols(self, alpn_protocols: Iterable[str]) -> None:
        self._alpn = tuple(alpn_protocols)

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        return self.wrap_for(self._expected_peer(server_side, server_hostname), incoming, outgoing)

    def wrap_for(self, expected: Identity | None, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO) -> ssl.SSLObject:
        """Wrap memory BIOs as a client that connects to the `expected` service, or as a server if it is None."""
        inner_context = self._current_context()
        ssl_object = inner_context.wrap_bio(incoming, outgoing, server_side=expected is None)
        assert isinstance(ssl_object, CheckedSSLObject)
        ssl_object.check = self._make_peer_check(inner_context.made_of[0], expected)
        return ssl_object

    def wrap_socket(
        self,
        sock: socket.socket,
        server_side: bool = False,
        do_handshake_on_connect: bool = True,
        suppress_ragged_eofs: bool = True,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLSocket:
        inner_context = self._current_context()
        check = self._make_peer_check(inner_context.made_of[0], self._expected_peer(server_side, server_hostname))
        ssl_socket = inner_context.wrap_socket(sock, server_side, False, suppress_ragged_eofs)
        assert isinstance(ssl_socket, _CheckedSocket)
        ssl_socket.check = check
        ssl_socket.outer = self
        ssl_socket.do_handshake_on_connect = do_handshake_on_connect
        if do_handshake_on_connect:
            handshake_if_connected(ssl_socket)
        return ssl_socket

    def _expected_peer(self, server_side: bool, host: str | bytes | None) -> Identity | None:
        if server_side != self._server_side:
            raise ValueError("use `server_context()` for servers and `client_context()` for clients")
        if server_side or self._expected_identity is not None:
            return self._expected_identity
        match = NAME_PATTERN.fullmatch(host.decode() if isinstance(host, bytes) else host or "")
        if match is None:
            raise PeerRefused(f"the host {host!r} is not a service name such as db.service.consul")
        own_identity = self._credentials.leaf.value.identity
        return Identity(own_identity.trust_domain, match["dc"] or own_identity.datacenter, match["service"])

    def _make_peer_check(self, roots: Roots, expected: Identity | None) -> PeerCheck:
        def check(connection: ssl.SSLObject | ssl.SSLSocket) -> None:
            certificate: Any = connection.getpeercert()
            try:
                peer = self._credentials.authenticate(certificate, roots)
                # TLS 1.2 resumes by session ID, which Python cannot turn off, and OpenSSL then verifies nothing.
                if connection.session_reused and ssl.cert_time_to_seconds(certificate["notAfter"]) < time.time():
                    raise PeerRefused("the certificate of a resumed session has expired")
                if expected is None:
                    self._credentials.authorize(peer)
                elif peer.uri.lower() != expected._replace(trust_domain=peer.trust_domain).uri.lower():
                    raise PeerRefused(f"peer certificate mismatch got {peer.uri}, want {expected.uri}")
            except PeerRefused as error:
                if expected is None:  # servers usually drop failed handshakes silently
                    LOG.warning("refused a connection: %s", error)
                raise

        return check

    def _current_context(self) -> _InnerContext:
        roots = self._credentials.roots.value
        leaf = self._credentials.leaf.value
        inner_context = self._inner_context
        context_inputs = (roots, leaf, self._alpn, self.minimum_version)
        if inner_context is None or inner_context.made_of != context_inputs:
            inner_context = _InnerContext(self.protocol)
            inner_context.made_of = context_inputs
            inner_context.check_hostname = False
            inner_context.verify_mode = ssl.CERT_REQUIRED
            inner_context.minimum_version = max(self.minimum_version, ssl.TLSVersion.TLSv1_2)
            inner_context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
            if self._server_side:
                inner_context.num_tickets = 0
            set_key_exchange(inner_context)
            if self._alpn:
                inner_context.set_alpn_protocols(self._alpn)
            verify_as_go(inner_context)
            if roots.certificates:
                inner_context.load_verify_locations(cadata=b"".join(roots.certificates))
            load_key_pair(inner_context, leaf.chain, leaf.key)
            self._inner_context = inner_context
        return inner_context
