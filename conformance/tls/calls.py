"""The connections that a TLS scenario opens: HTTPS requests and single calls on the server port."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgpack

from pyconsul_agent.wire import netrpc

TIMEOUT_S = 60.0
VERSIONS = {
    "1.0": ssl.TLSVersion.TLSv1, "1.1": ssl.TLSVersion.TLSv1_1, "1.2": ssl.TLSVersion.TLSv1_2,
    "1.3": ssl.TLSVersion.TLSv1_3,
}  # fmt: skip


def context_of(options: Mapping[str, Any], certificates: Path) -> ssl.SSLContext:
    """Build a TLS context from a step's options.

    `ca` and `cert` are file names, `max` is a TLS version, `ciphers` uses OpenSSL's names, and `alpn` is a list.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(certificates / f"{options.get('ca', 'ca')}.pem")
    if not options.get("verify", True):
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if "cert" in options:
        context.load_cert_chain(certificates / f"{options['cert']}.pem", certificates / f"{options['cert']}-key.pem")
    if "max" in options:
        context.set_ciphers("ALL:@SECLEVEL=0")
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # the scenarios use old TLS versions on purpose
            context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
            context.maximum_version = VERSIONS[options["max"]]
    if "ciphers" in options:
        context.set_ciphers(options["ciphers"])
    if "alpn" in options:
        context.set_alpn_protocols(options["alpn"])
    return context


def refusal(error: Exception) -> dict[str, str]:
    """Classify a refusal. Only its kind is compared, as the exact alert and its timing depend on the TLS library."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return {"error": "we do not trust the peer", "detail": error.verify_message}
    if isinstance(error, ConnectionRefusedError):
        return {"error": "nobody listens", "detail": ""}
    if isinstance(error, TimeoutError):
        return {"error": "no answer", "detail": ""}
    return {"error": "refused by the peer", "detail": getattr(error, "reason", "") or type(error).__name__}


class Caller:
    """Connects to agents at one address with the certificates from one directory."""

    def __init__(self, address: str, certificates: Path) -> None:
        self._address = address
        self._certificates = certificates

    def _connect(self, port: int, tls: Mapping[str, Any] | None, first: bytes = b"") -> socket.socket:
        """Open a TCP connection, send `first` unencrypted, then start TLS if there are TLS options."""
        sock = socket.create_connection((self._address, port), timeout=TIMEOUT_S)
        try:
            sock.sendall(first)
            if tls is None:
                return sock
            return context_of(tls, self._certificates).wrap_socket(sock, server_hostname=tls.get("name", "localhost"))
        except BaseException:
            sock.close()
            raise

    def http(
        self,
        port: int,
        tls: Mapping[str, Any] | None,
        method: str,
        path: str,
        body: str | None,
        headers: Mapping[str, str],
    ) -> tuple[dict[str, Any], str]:
        """Send a request, and return the response and the server's certificate. Raises OSError or HTTPException."""
        with self._connect(port, tls) as sock:
            connection = http.client.HTTPConnection(self._address, port)
            connection.sock = sock
            connection.request(method, path, body, dict(headers))
            response = connection.getresponse()
            text = response.read().decode()
            is_json = response.getheader("Content-Type") == "application/json"
            result: dict[str, Any] = {"status": response.status, "body": json.loads(text) if is_json and text else text}
            if not isinstance(sock, ssl.SSLSocket):
                return result, ""
            if (tls or {}).get("show"):
                names = [str(pair[1]) for pair in (sock.getpeercert() or {}).get("subjectAltName", ())]
                result.update(version=sock.version(), alpn=sock.selected_alpn_protocol(), names=names)
            return result, ssl.DER_cert_to_PEM_cert(sock.getpeercert(True) or b"")

    def rpc(
        self, port: int, tls: Mapping[str, Any] | None, first: list[int | None], method: str, body: Any
    ) -> dict[str, Any]:
        """Make one call on the server port.

        `first` has the bytes to send before and inside TLS. Raises OSError or EOFError.
        """
        outer, *inner = first
        with self._connect(port, tls, b"" if outer is None else bytes([outer])) as sock:
            request = netrpc.encode_request(1, method, msgpack.packb(body, use_bin_type=False))
            sock.sendall(bytes(byte for byte in inner if byte is not None) + request)
            unpacker = msgpack.Unpacker(raw=True)
            header, reply = self._value(sock, unpacker), self._value(sock, unpacker)
        error = header[b"Error"].decode()
        return {"error": error, "detail": ""} if error else {"body": _texts(reply)}

    @staticmethod
    def _value(sock: socket.socket, unpacker: msgpack.Unpacker) -> Any:
        while True:
            try:
                return unpacker.unpack()
            except msgpack.OutOfData:
                data = sock.recv(65536)
            if not data:
                raise EOFError
            unpacker.feed(data)


def _texts(value: Any) -> Any:
    if isinstance(value, dict):
        return {_texts(key): _texts(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_texts(inner) for inner in value]
    if isinstance(value, bytes) and value.startswith(b"\x01"):  # a time, in Go's binary form
        return f"<{len(value)} bytes>"
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else value
