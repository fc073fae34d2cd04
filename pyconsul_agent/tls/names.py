"""Matches host names with certificates by the rules of Go's `crypto/x509`, at each handshake of a client context.

OpenSSL's own rules differ: it falls back to the common name, treats a trailing dot as part of the name, and does not
let a wildcard match a label with an underscore. OpenSSL therefore verifies only the chain, and this module matches all
names.
"""

from __future__ import annotations

import ipaddress
import socket
import ssl
from collections.abc import Callable, Mapping
from typing import Any, Self, cast

from pyconsul_agent.primitives import patterns

HOSTNAME_MISMATCH = 62
"""OpenSSL's verification code for a host name mismatch."""
_LABELS_PATTERN = r"[a-z0-9_][a-z0-9_-]*(?:\.[a-z0-9_][a-z0-9_-]*)*"
_HOSTNAME_PATTERN = patterns.pattern(rf"{_LABELS_PATTERN}\.?")
_WILDCARD_NAME_PATTERN = patterns.pattern(rf"\*|(?:\*\.)?{_LABELS_PATTERN}")

Connection = ssl.SSLObject | ssl.SSLSocket
PeerCheck = Callable[[Connection], None]
"""Validates the peer after the handshake. Raises ssl.SSLError."""


def dns_name_matches(pattern: str, name: str) -> bool:
    """Return whether a certificate's DNS name, whose first label may be `*`, matches the host `name`."""
    if not (pattern.isascii() and name.isascii()):
        return False
    pattern = pattern.lower()
    name = name.lower()
    if not (_HOSTNAME_PATTERN.fullmatch(name) and _WILDCARD_NAME_PATTERN.fullmatch(pattern)):
        return pattern == name and name not in ("", ".")
    pattern_labels = pattern.split(".")
    name_labels = name.removesuffix(".").split(".")
    return pattern_labels[0] in ("*", name_labels[0]) and pattern_labels[1:] == name_labels[1:]


def alternative_names(certificate: Mapping[str, Any] | None, kind: str) -> list[str]:
    """Return the alternative names of one kind (`DNS`, `URI`, `IP Address`) from a `getpeercert` result."""
    return [value for name_type, value in (certificate or {}).get("subjectAltName", ()) if name_type == kind]


def verify_name(certificate: Mapping[str, Any] | None, host: str) -> None:
    """Raise ssl.SSLCertVerificationError unless a `getpeercert` result is valid for the name or address `host`."""
    if (address := _parse_ip(host)) is not None:
        if address in map(_parse_ip, alternative_names(certificate, "IP Address")):
            return
    elif any(dns_name_matches(pattern, host) for pattern in alternative_names(certificate, "DNS")):
        return
    reason = f"{'Hostname' if address is None else 'IP address'} mismatch, certificate is not valid for '{host}'."
    if certificate and "subjectAltName" not in certificate:
        subject = (value for part in certificate.get("subject", ()) for key, value in part if key == "commonName")
        if any(dns_name_matches(common_name, host) for common_name in subject):
            reason = "certificate relies on legacy Common Name field, use SANs instead"
    error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, f"certificate verify failed: {reason}")
    error.verify_code = HOSTNAME_MISMATCH
    error.verify_message = reason
    error.library = "SSL"
    error.reason = "CERTIFICATE_VERIFY_FAILED"
    raise error


def _parse_ip(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        address = ipaddress.ip_address(text[1:-1] if text.startswith("[") and text.endswith("]") else text)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


class CheckedSSLObject(ssl.SSLObject):
    """A TLS connection that carries no data until `check` has passed, even if the handshake is implicit."""

    check: PeerCheck | None = None

    def do_handshake(self) -> None:
        super().do_handshake()
        if self.check is not None:
            self.check(self)
            self.check = None

    def read(self, len: int = 1024, buffer: Any = None) -> Any:
        if self.check is not None:
            self.do_handshake()
        return ssl.SSLObject.read(self, len, buffer)

    def write(self, data: Any) -> int:
        if self.check is not None:
            self.do_handshake()
        return ssl.SSLObject.write(self, data)


class CheckedSocket(ssl.SSLSocket):
    """A socket that carries no data until `check` has passed, even if the handshake is implicit."""

    check: PeerCheck | None = None
    do_handshake_on_connect: bool

    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        if self.check is not None:
            self.check(self)
            self.check = None

    def read(self, len: int = 1024, buffer: Any = None) -> Any:
        if self.check is not None:
            self.do_handshake()
        return super().read(len, buffer)

    def write(self, data: Any) -> int:
        if self.check is not None:
            self.do_handshake()
        return super().write(data)

    def send(self, data: Any, flags: int = 0) -> int:
        if self.check is not None:
            self.do_handshake()
        return super().send(data, flags)


class ClientContext(ssl.SSLContext):
    """A client context that implements `check_hostname` with `verify_name`.

    It works with any library that accepts an SSL context.
    """

    sslobject_class = CheckedSSLObject
    sslsocket_class = CheckedSocket
    check_hostname = True  # shadows OpenSSL's setting, which stays disabled

    def __new__(cls) -> Self:
        context = super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)
        cast(Any, ssl.SSLContext.check_hostname).__set__(context, False)
        return context

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        sni, check = self._sni_and_verifier(server_hostname)
        ssl_object: Any = super().wrap_bio(incoming, outgoing, server_side, sni, session)
        ssl_object.check = check
        connection: ssl.SSLObject = ssl_object
        return connection

    def wrap_socket(
        self,
        sock: socket.socket,
        server_side: bool = False,
        do_handshake_on_connect: bool = True,
        suppress_ragged_eofs: bool = True,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLSocket:
        sni, check = self._sni_and_verifier(server_hostname)
        ssl_socket: Any = super().wrap_socket(sock, server_side, False, suppress_ragged_eofs, sni, session)
        ssl_socket.check = check
        ssl_socket.do_handshake_on_connect = do_handshake_on_connect
        connection: ssl.SSLSocket = ssl_socket
        if do_handshake_on_connect:
            handshake_if_connected(connection)
        return connection

    def _sni_and_verifier(self, name: str | bytes | None) -> tuple[str | None, PeerCheck | None]:
        """Return the SNI name, without a trailing dot (RFC 6066), and the peer check. Raises ssl.SSLError."""
        try:
            host = name.decode("ascii") if isinstance(name, bytes) else (name or "").encode("idna").decode("ascii")
        except UnicodeError:
            host = "\0"
        if "\0" in host or host.startswith(".") or (self.check_hostname and not host):
            error = ssl.SSLError(ssl.SSL_ERROR_SSL, f"invalid server name {name!r}")
            error.library = "SSL"
            error.reason = "INVALID_SERVER_NAME"
            raise error
        sni = host.rstrip(".").strip("[]") or None
        return sni, (lambda peer: verify_name(peer.getpeercert(), host)) if self.check_hostname else None


def handshake_if_connected(connection: ssl.SSLSocket) -> None:
    """Perform the automatic handshake of `wrap_socket` if the socket is connected. Close it on failure."""
    try:
        connection.getpeername()
    except OSError:
        return
    try:
        connection.do_handshake()
    except BaseException:
        connection.close()
        raise
