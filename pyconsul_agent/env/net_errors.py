"""Converts operating system network errors to NetError, with one-line messages in the style of Go's `net`.

`real` and the simulator raise only these errors when dialing and listening. A failure on an established connection is
reported as OSError, through `connection_lost(exc)` or a stream's `read`.
"""

from __future__ import annotations

import errno
import os
import re
import ssl

from pyconsul_agent.errors import DialError, DialRefused, NetError, NetTimeout, SourceUnavailable

WINSOCK_TEXTS = {
    10013: "permission denied",
    10024: "too many open files",
    10048: "address already in use",
    10049: "cannot assign requested address",
    10051: "network is unreachable",
    10053: "software caused connection abort",
    10054: "connection reset by peer",
    10060: "connection timed out",
    10061: "connection refused",
    10065: "no route to host",
}
"""Linux's texts for the common socket errors of Windows, for which `os.strerror` returns "Unknown error"."""
WINSOCK_ERRNO_MIN = 10000


def error_text(error: OSError) -> str:
    """Return the error text without errno or path, starting in lowercase: `address already in use`."""
    if isinstance(error, ssl.SSLError):  # its errno is a code of OpenSSL, not of the system
        return tls_reason(error)
    if isinstance(error, ConnectionResetError) and not error.args:  # the peer closed during a TLS handshake
        return "EOF"
    if error.errno and error.errno >= WINSOCK_ERRNO_MIN:
        return WINSOCK_TEXTS.get(error.errno, f"Winsock error {error.errno}")
    text = os.strerror(error.errno) if error.errno else str(error) or type(error).__name__
    return text[:1].lower() + text[1:]


def listen_failure(network: str, address: str, error: OSError, *, step: str = "bind") -> NetError:
    """Return a NetError such as `listen tcp 127.0.0.1:8500: bind: address already in use`."""
    return NetError(f"listen {network} {address}: {step}: {error_text(error)}")


def dial_failure(network: str, address: str, error: OSError, *, step: str = "connect") -> NetError:
    """Return DialRefused, NetTimeout or DialError, such as `dial tcp 127.0.0.1:8500: connect: connection refused`.

    A TimeoutError without errno comes from our own deadline: `dial tcp 10.0.0.1:8500: i/o timeout`.
    """
    if isinstance(error, TimeoutError) and not error.errno:
        return NetTimeout(f"dial {network} {address}: i/o timeout")
    text = f"dial {network} {address}: {step}: {error_text(error)}"
    if isinstance(error, ConnectionRefusedError):
        return DialRefused(text)
    if error.errno == errno.ETIMEDOUT:
        return NetTimeout(text)
    return DialError(text)


def source_failure(address: str, error: OSError, *, step: str) -> NetError:
    """Return the error of a TCP dial from a chosen source address: SourceUnavailable, or that of `dial_failure`."""
    failure = dial_failure("tcp", address, error, step=step)
    # With `ip_nonlocal_bind`, Linux binds an address that the machine lacks, and only then finds no route from it.
    if step == "bind" or (step == "connect" and error.errno == errno.ENETUNREACH):
        return SourceUnavailable(str(failure))
    return failure


UNTRUSTED_VERIFY_CODES = {2, 18, 19, 20, 21}
"""OpenSSL's codes for a certificate whose authority is not known."""
EXPIRED_VERIFY_CODES = {9, 10}
X509_INVALID_PURPOSE = 26
X509_NAME_CONSTRAINT_CODES = {47, 48}

TLS_REASONS = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "tls: client didn't provide a certificate",
    "WRONG_VERSION_NUMBER": "tls: first record does not look like a TLS handshake",
    "UNSUPPORTED_PROTOCOL": "tls: the other side offered only unsupported versions",
    "NO_SHARED_CIPHER": "tls: no cipher suite supported by both client and server",
    "TLSV1_UNRECOGNIZED_NAME": "remote error: tls: unrecognized name",
    "TLSV1_ALERT_UNKNOWN_CA": "remote error: tls: unknown certificate authority",
    "TLSV1_ALERT_PROTOCOL_VERSION": "remote error: tls: protocol version not supported",
}


def tls_reason(error: Exception) -> str:
    """Describe a handshake failure in the wording of Go's `crypto/tls`, which is what people search for."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in UNTRUSTED_VERIFY_CODES:
            return "x509: certificate signed by unknown authority"
        if error.verify_code in EXPIRED_VERIFY_CODES:
            return "x509: certificate has expired or is not yet valid"
        if error.verify_code == X509_INVALID_PURPOSE:
            return "x509: certificate specifies an incompatible key usage"
        if error.verify_code in X509_NAME_CONSTRAINT_CODES:
            return "x509: a root or intermediate certificate is not authorized to sign for this name (name constraints)"
        text = error.verify_message.removeprefix("Hostname mismatch, ").removeprefix("IP address mismatch, ")
        return f"x509: {text.rstrip('.').replace(chr(39), '')}"
    if isinstance(error, ssl.SSLError) and getattr(error, "reason", None):
        if (known_reason := TLS_REASONS.get(error.reason)) is not None:
            return known_reason
        alert = re.fullmatch(r"(?:SSLV3|TLSV1|TLSV13)_ALERT_(\w+)", error.reason)
        if alert is not None:
            return f"remote error: tls: {alert[1].lower().replace('_', ' ')}"
        return f"tls: {error.reason.lower().replace('_', ' ')}"
    if isinstance(error, ssl.SSLError):  # Python has no name for this reason, so only OpenSSL's text describes it
        return "tls: " + re.sub(r"^\[\w+\] | \(_ssl\.c:\d+\)$", "", str(error))
    return error_text(error) if isinstance(error, OSError) else str(error)
