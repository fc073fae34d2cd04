"""Requests `/` from the application's own web server, and classifies what happens."""

from __future__ import annotations

import http.client
import queue
import socket
import ssl
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from http import HTTPStatus

from pyconsul_agent.primitives.hostport import endpoint

CONNECT_TIMEOUT_S = 2.0
BODY_BYTES_MAX = 1024 * 1024
"""How much of a page is read. Closing the connection before its end can make a server log an error."""
USER_AGENT = "pyconsul-self-check"

OnConnected = Callable[[socket.socket], bool]
"""Receives each connection, and returns whether the request is still wanted."""


class Outcome(Enum):
    """What a request shows about the server."""

    SERVES = auto()
    FAILS = auto()
    REFUSES = auto()
    UNKNOWN = auto()
    """There was no response. The server may hang, the page may be slow, or the protocol may not be HTTP."""


class SelfRequest:
    """Requests one port's page, over HTTP or HTTPS, whichever it has responded to."""

    def __init__(self, port: int, *, only_connects: bool) -> None:
        """Set `only_connects` for a port that would reject any request, because it needs a client certificate."""
        self._port = port
        self._only_connects = only_connects
        self._uses_tls = False
        self.status = 0
        """The status of the last response."""

    def send(self, host: str, timeout_s: float, on_connected: OnConnected = lambda connection: True) -> Outcome:
        """Request the page at `host`. Blocks until the response has arrived, or for `timeout_s`."""
        for uses_tls in (self._uses_tls, not self._uses_tls):
            try:
                connection = socket.create_connection((host, self._port), CONNECT_TIMEOUT_S)
            except ConnectionRefusedError:
                return Outcome.REFUSES
            except OSError, UnicodeError:  # callers may reach an address that this machine cannot
                return Outcome.UNKNOWN
            try:
                if self._only_connects:
                    return Outcome.SERVES
                if not on_connected(connection):
                    return Outcome.UNKNOWN
                self.status = self._exchange(connection, host, timeout_s, uses_tls=uses_tls)
            except TimeoutError:
                return Outcome.UNKNOWN
            except OSError, UnicodeError, http.client.HTTPException:  # try the other protocol
                continue
            finally:
                _hang_up(connection)
            self._uses_tls = uses_tls
            # 501 says that the server does not handle this kind of request, much like 404.
            is_failure = self.status >= HTTPStatus.INTERNAL_SERVER_ERROR and self.status != HTTPStatus.NOT_IMPLEMENTED
            return Outcome.FAILS if is_failure else Outcome.SERVES
        return Outcome.UNKNOWN

    def _exchange(self, connection: socket.socket, host: str, timeout_s: float, *, uses_tls: bool) -> int:
        """Send the request, and return the response's status. Raises OSError or HTTPException."""
        host_header = _django_host() or endpoint(host, self._port)
        request = f"GET / HTTP/1.1\r\nHost: {host_header}\r\nUser-Agent: {USER_AGENT}\r\nConnection: close\r\n\r\n"
        connection.settimeout(timeout_s if self._uses_tls or not uses_tls else CONNECT_TIMEOUT_S)
        with _unverified_context().wrap_socket(connection.dup()) if uses_tls else connection.dup() as stream:
            stream.settimeout(timeout_s)
            stream.sendall(request.encode())
            with http.client.HTTPResponse(stream) as response:
                response.begin()
                if response.length is not None:  # any other body may be an endless stream
                    with suppress(OSError, http.client.HTTPException):  # only the status counts
                        response.read(BODY_BYTES_MAX)
                return response.status


class PendingRequests:
    """Requests that wait side by side, each in a thread. One may be stuck, and an earlier one may still respond."""

    def __init__(self, request: SelfRequest, host: str, timeout_s: float) -> None:
        self._send = partial(request.send, host, timeout_s, self._track)
        self._outcomes = queue.SimpleQueue[Outcome]()
        self._connections: list[socket.socket] = []
        self._is_closed = False

    def add(self) -> None:
        """Send another request."""
        threading.Thread(target=lambda: self._outcomes.put(self._send()), name=USER_AGENT, daemon=True).start()

    def first_outcome(self, wait_s: float) -> Outcome | None:
        """Return the outcome of the first request that ends, or None after `wait_s`."""
        try:
            return self._outcomes.get(timeout=wait_s)
        except queue.Empty:
            return None

    def close(self) -> None:
        """End the requests that still wait."""
        self._is_closed = True
        for connection in self._connections:
            with suppress(OSError):  # its request has ended
                connection.shutdown(socket.SHUT_RDWR)

    def _track(self, connection: socket.socket) -> bool:
        self._connections.append(connection)
        return not self._is_closed


def _hang_up(connection: socket.socket) -> None:
    """End a connection even if a worker that was forked in the meantime has inherited it."""
    with connection, suppress(OSError):  # the server has already ended it
        connection.shutdown(socket.SHUT_RDWR)


def _unverified_context() -> ssl.SSLContext:
    """Return a context that accepts any certificate. The request has no secret, and only its status is used."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _django_host() -> str:
    """Return a name from Django's ALLOWED_HOSTS, or "" if there is none.

    Django rejects any other name before it runs a view, and mails an error to its administrators each time.
    """
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return ""
    names = settings.ALLOWED_HOSTS or ["localhost"]  # what an empty list allows, if anything
    return next((str(name).lstrip(".") for name in names if name and "*" not in name), "")
