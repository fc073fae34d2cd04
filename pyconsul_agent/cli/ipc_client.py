"""A blocking client for the legacy RPC interface (port 8400), used by `-rpc-addr`.

It sends one request at a time over a single socket.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterator, Mapping
from typing import Any

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.hostport import split
from pyconsul_agent.wire.ipc import (
    VERSION,
    Handshake,
    LogRecord,
    MessageSplitter,
    Monitor,
    RequestHeader,
    ResponseHeader,
    Stop,
    decode_body,
    encode,
)
from pyconsul_agent.wire.msgpack import build

DIAL_TIMEOUT_S = 10.0
ANSWER_BYTES_MAX = 64 * 1024 * 1024
"""The maximum size of a response. It is large because an agent lists all members in one message."""
RESPONSE_VALUES_MAX = 4_000_000
READ_BYTES = 64 * 1024


class IPCError(Exception):
    """A failed request, with Go's or the agent's error message."""


class DialFailed(IPCError):
    """The connection to the address could not be established."""


class IPCClient:
    """A connection that has completed its handshake. Use it as a context manager, or call `close`."""

    def __init__(self, address: str) -> None:
        """Dial `host:port`, or a unix socket whose path begins with `/`. Raises DialFailed and IPCError."""
        self._splitter = MessageSplitter(bytes_max=ANSWER_BYTES_MAX, values_max=RESPONSE_VALUES_MAX)
        self._seq = 0
        self._socket = _dial(address)
        try:
            self.call("handshake", Handshake(version=VERSION))
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> IPCClient:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()

    def call(self, command: str, body: object | None = None) -> None:
        """Send a command whose response has no body. Raises IPCError."""
        self._send(command, body)
        self._read_header()

    def ask[T](self, command: str, form: type[T], body: object | None = None) -> T:
        """Send a command and return its response body. Raises IPCError."""
        self._send(command, body)
        error = self._error_of_header()
        try:
            response = decode_body(form, self._read_value())
        except DecodeError as problem:
            raise IPCError(str(problem)) from None
        if error:
            raise IPCError(error)
        return response

    def stats(self) -> Mapping[str, Mapping[str, str]]:
        """Return the agent's statistics. Raises IPCError."""
        self._send("stats", None)
        self._read_header()
        try:
            return build(dict[str, dict[str, str]], self._read_value())
        except DecodeError as problem:
            raise IPCError(str(problem)) from None

    def monitor(self, level: str) -> Iterator[str]:
        """Stream the agent's log, backlog first, until it disconnects. Raises IPCError only before the first line."""
        self.call("monitor", Monitor(log_level=level))
        return self._read_lines()

    def _read_lines(self) -> Iterator[str]:
        while True:
            try:
                self._read_header()
                yield decode_body(LogRecord, self._read_value()).log
            except IPCError, DecodeError:
                return

    def stop(self) -> None:
        """Stop the most recent monitor, without waiting for lines in transit."""
        self._send("stop", Stop(stop=self._seq))

    def _send(self, command: str, body: object | None) -> None:
        self._seq += 1
        header = RequestHeader(command=command, seq=self._seq)
        try:
            self._socket.sendall(encode(header) if body is None else encode(header, body))
        except OSError as error:
            raise IPCError(f"write: {_error_reason(error)}") from None

    def _read_header(self) -> None:
        if error := self._error_of_header():
            raise IPCError(error)

    def _error_of_header(self) -> str:
        try:
            return decode_body(ResponseHeader, self._read_value()).error
        except DecodeError as error:
            raise IPCError(str(error)) from None

    def _read_value(self) -> Any:
        try:
            while (value := self._splitter.next_value()) is None:
                data = self._socket.recv(READ_BYTES)
                if not data:
                    raise IPCError("EOF")
                self._splitter.feed(data)
        except OSError as error:
            raise IPCError(f"read: {_error_reason(error)}") from None
        return value[0]


def _dial(address: str) -> socket.socket:
    path = address.removeprefix("unix://")
    try:
        if path.startswith("/"):
            return _dial_unix(path)
        host, port = split(address)
        if not port:
            raise DialFailed(f"dial tcp: address {address}: missing port in address")
        connection = socket.create_connection((host, int(port)), timeout=DIAL_TIMEOUT_S)
    except socket.gaierror:
        raise DialFailed(f"dial tcp: lookup {split(address)[0]}: no such host") from None
    except TimeoutError:
        raise DialFailed(f"dial tcp {address}: i/o timeout") from None
    except OSError as error:
        network = f"unix {path}" if path.startswith("/") else f"tcp {address}"
        raise DialFailed(f"dial {network}: connect: {_error_reason(error)}") from None
    except ValueError:
        raise DialFailed(f"dial tcp: address {address}: invalid port") from None
    connection.settimeout(None)
    return connection


def _dial_unix(path: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        connection.connect(path)
    except OSError:
        connection.close()
        raise
    return connection


def _error_reason(error: OSError) -> str:
    if error.errno == errno.ECONNRESET:
        return "connection reset by peer"
    return os.strerror(error.errno).lower() if error.errno is not None else str(error)
