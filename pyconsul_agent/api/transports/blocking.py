"""The blocking transport: http.client with a thread-safe and fork-safe pool of keep-alive connections.

Every CLI command imports this module, so its own imports are kept to a minimum.
"""

from __future__ import annotations

import http.client
import io
import os
import socket
import ssl
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Protocol, cast
from urllib.parse import urlsplit

from pyconsul_agent.api.balancing.seen_changes import SEEN_CHANGES
from pyconsul_agent.api.confinement import IS_OWN_CLIENT
from pyconsul_agent.api.connection import Connection
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.transport import CLOSED, Reply, build_reply, is_quiet, validate_request
from pyconsul_agent.api.transports.delivery import Delivery
from pyconsul_agent.api.transports.lanes import IDLE_MAX, Lane, Limits, shared_lanes
from pyconsul_agent.env import boot_clock
from pyconsul_agent.errors import ConsulError

TIMEOUT_S_MAX = 2e6
"""The maximum socket timeout, which must fit in 32 bits as milliseconds."""
POLL_INTERVAL_S = 0.25
"""How often a queued call checks whether the client has been closed."""
PIECE_BYTES = 64 * 1024
TRANSPORT_ERRORS = (OSError, http.client.HTTPException)


class Readable(Protocol):
    """A file-like request body, which can be of any size."""

    def read(self, size: int = -1) -> bytes: ...


class _TimedReader(io.RawIOBase):
    """A socket reader that limits each read to the remaining timeout, so a slow response cannot exceed the deadline."""

    def __init__(self, sock: socket.socket, socket_timeout_s: Callable[[], float | None]) -> None:
        self._sock = sock
        self._socket_timeout_s = socket_timeout_s
        self._file = sock.makefile("rb", buffering=0)
        self.has_ended = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int | None:
        self._sock.settimeout(self._socket_timeout_s())
        count = self._file.readinto(buffer)
        self.has_ended = count == 0
        return count

    def close(self) -> None:
        self._file.close()
        super().close()

    def makefile(self, _mode: str) -> io.BufferedReader:
        """Return a buffered reader. This is the only socket method that HTTPResponse needs."""
        return io.BufferedReader(self)


class _PooledConnection(http.client.HTTPConnection):
    """One connection: TCP, TLS or a Unix socket."""

    def __init__(self, connection: Connection, tls: ssl.SSLContext | None) -> None:
        self.default_port = http.client.HTTP_PORT if tls is None else http.client.HTTPS_PORT
        super().__init__("localhost" if connection.unix_path else urlsplit(connection.url).netloc)
        self._connection = connection
        self._tls = tls
        self.delivery: Delivery | None = None
        """The current request, or None for a CLI request, which has no timeout."""
        self.idle_since = 0.0

    def _socket_timeout_s(self, *, is_connecting: bool = False) -> float | None:
        """Return the timeout for the next socket operation. Raises TimeoutError if the deadline has passed."""
        if self.delivery is None:
            return None
        phase_timeout_s = self.delivery.connect_s if is_connecting else self.delivery.silence_s
        return min(
            limit_s for limit_s in (self.delivery.left_s(), phase_timeout_s, TIMEOUT_S_MAX) if limit_s is not None
        )

    def connect(self) -> None:
        self.timeout = self._socket_timeout_s(is_connecting=True)
        if self._connection.unix_path:
            self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            self.sock.settimeout(self.timeout)
            self.sock.connect(self._connection.unix_path)
            return
        super().connect()
        if self._tls is not None:
            self.sock.settimeout(self._socket_timeout_s(is_connecting=True))
            self.sock = self._tls.wrap_socket(self.sock, server_hostname=self._connection.server_name or self.host)

    def send(self, data: Any) -> None:
        """Send data in chunks, applying the timeout to each. http.client passes bytes even if the body is a file."""
        for start in range(0, len(data), PIECE_BYTES):
            self.sock.settimeout(self._socket_timeout_s())
            if self.delivery is not None:
                self.delivery.was_sent = True
            self.sock.sendall(data[start : start + PIECE_BYTES])

    def response_class(self, sock: socket.socket, *arguments: Any, **kwargs: Any) -> http.client.HTTPResponse:  # type: ignore[override]
        self._reader = _TimedReader(sock, self._socket_timeout_s)
        return http.client.HTTPResponse(cast("socket.socket", self._reader), *arguments, **kwargs)

    def getresponse(self) -> http.client.HTTPResponse:
        """Return the response, rejecting truncated headers that http.client would accept as a complete response."""
        response = super().getresponse()
        if self._reader.has_ended:
            response.close()
            raise http.client.RemoteDisconnected("the connection was closed in the middle of the response headers")
        return response

    def interrupt(self) -> None:
        """Wake up the thread that is blocked on this connection."""
        if (sock := self.sock) is not None:
            with suppress(OSError):  # the other thread has already closed the socket
                socket.socket.shutdown(sock, socket.SHUT_RDWR)


def _pop_connection(links: deque[_PooledConnection], *, oldest: bool = False) -> _PooledConnection | None:
    try:
        return links.popleft() if oldest else links.pop()
    except IndexError:
        return None


def _close_all(idle_by_lane: dict[Lane, deque[_PooledConnection]]) -> None:
    for links in list(idle_by_lane.values()):
        while (link := _pop_connection(links)) is not None:
            link.close()


class _ThreadTicket:
    """A `lanes.QueueTicket` for threads.

    Unlike `threading.Event`, it has no mutex that an interrupt could leave locked.
    """

    def __init__(self) -> None:
        self._signal = threading.Lock()
        self._signal.acquire()

    def set(self) -> None:
        if self._signal.locked():
            with suppress(RuntimeError):  # another thread was faster
                self._signal.release()

    def wait(self, seconds: float) -> None:
        self._signal.acquire(timeout=seconds)


class HTTPTransport:
    """A `BlockingTransport` that uses http.client. Requests share no lock, so it is safe to fork at any time."""

    def __init__(self, connection: Connection, limits: Limits | None = None, *, idle_max: int = IDLE_MAX) -> None:
        """Create a transport. Pass `idle_max=0` to disable connection reuse."""
        self._idle: dict[Lane, deque[_PooledConnection]] = {}
        # Not `__del__`: in a cycle the collector may come to a socket first, which then warns that it was left open.
        weakref.finalize(self, _close_all, self._idle)
        self._busy_connections: set[_PooledConnection] = set()
        self._idle_max = idle_max
        self._pid = os.getpid()
        self._connection = connection
        self._limits = limits or Limits()
        self._lanes = shared_lanes(connection.url, self._limits, self._pid)
        self._prefix = "" if connection.unix_path else urlsplit(connection.url).path
        self.is_closed = False

    def send(
        self,
        method: str,
        target: str,
        body: bytes = b"",
        *,
        timeout: Duration | None = None,
        token: str | None = None,
        patience_s: float | None = None,
    ) -> Reply:
        """Send a request and return the response. `timeout` includes queueing and retries. Raises NoAnswer.

        See `Delivery` for `patience_s`.
        """
        self._forget_inherited()
        delivery = Delivery(
            self._connection, self._lanes, method, validate_request(target, body), timeout, token, patience_s
        )
        if pause_s := delivery.poll_if_crowded():
            time.sleep(pause_s)
        lane = delivery.lane
        ticket = _ThreadTicket()
        try:
            lane.turns.append(ticket)
            while not lane.admits(ticket):
                self._check_open()
                ticket.wait(min(delivery.turn_s(), POLL_INTERVAL_S))
            while True:
                try:
                    with self.exchange(method, delivery.target, body or None, delivery) as response:
                        reply = build_reply(response.status, response.getheader, response.read())
                    if (retry_delay_s := delivery.pause_after(reply)) is None:
                        return SEEN_CHANGES.note(method, target, body, reply)
                except TRANSPORT_ERRORS as error:
                    self._check_open()
                    retry_delay_s = delivery.pause_after_failure(error)
                time.sleep(retry_delay_s)
        finally:
            lane.turns.remove(ticket)
            lane.wake()
            self._close_idle()  # after leaving the lane, so that the last request to finish sees it empty

    @contextmanager
    def exchange(
        self, method: str, target: str, body: bytes | Readable | None = None, delivery: Delivery | None = None
    ) -> Iterator[http.client.HTTPResponse]:
        """Send a request and yield the response with its body unread. Raises one of the FAILURES exceptions."""
        self._check_open()
        lane = self._lanes.calls if delivery is None else delivery.lane
        link = self._reusable_connection(lane) or _PooledConnection(self._connection, self._connection.context())
        link.delivery = delivery
        is_reusable = False
        try:
            self._busy_connections.add(link)
            was_open = link.sock is not None
            try:
                response = self._send_request(link, method, target, body)
            except ConnectionError:
                if not was_open or method != "GET":  # a write may have been done
                    raise
                link.close()  # Consul has just closed the pooled connection
                if delivery is not None and delivery.stop_blocking():
                    target = delivery.target
                    time.sleep(delivery.pause_before_resend_s())
                response = self._send_request(link, method, target, body)
            with response:
                yield response
                is_reusable = response.isclosed() and link.sock is not None
        finally:
            self._busy_connections.discard(link)
            if is_reusable and self._idle_max and not self.is_closed:
                link.idle_since = boot_clock.now()
                self._idle.setdefault(lane, deque()).append(link)
            else:
                link.close()

    def _send_request(
        self, link: _PooledConnection, method: str, target: str, body: bytes | Readable | None
    ) -> http.client.HTTPResponse:
        if link.sock is None:
            with IS_OWN_CLIENT.set(True):
                link.connect()
        self._check_open()
        headers = self._connection.headers if link.delivery is None else link.delivery.headers
        # A server may respond and close before it has read the whole body, so still try to read the response.
        with IS_OWN_CLIENT.set(True), suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
            link.request(method, self._prefix + target, body, {name: text.encode() for name, text in headers.items()})
        return link.getresponse()

    def _reusable_connection(self, lane: Lane) -> _PooledConnection | None:
        """Return the most recently used connection that is still usable.

        Old connections are discarded, because a proxy may have dropped them silently.
        """
        while (link := _pop_connection(self._idle.get(lane, deque()))) is not None:
            if boot_clock.now() - link.idle_since < lane.idle_s and is_quiet(link.sock):
                return link
            link.close()
        return None

    def _close_idle(self) -> None:
        """Close connections that have been idle for too long or are no longer needed after a burst."""
        now = boot_clock.now()
        for lane, links in list(self._idle.items()):
            keep_count = min(lane.idle_max, self._idle_max) + len(lane.turns)
            expired_count = sum(now - link.idle_since >= lane.idle_s for link in links.copy())
            for _ in range(max(expired_count, len(links) - keep_count)):
                if (link := _pop_connection(links, oldest=True)) is not None:
                    link.close()

    def _forget_inherited(self) -> None:
        """Discard the connections and queues inherited across a fork.

        Closing the child's descriptors sends nothing, so the parent is unaffected.
        """
        if self._pid != os.getpid():
            _close_all(self._idle)
            self._idle.clear()
            self._busy_connections = set()
            self._lanes = shared_lanes(self._connection.url, self._limits, os.getpid())
            self._pid = os.getpid()

    def _check_open(self) -> None:
        if self.is_closed:
            raise ConsulError(CLOSED)

    def close(self) -> None:
        """Close all connections. Requests in progress in other threads raise ConsulError."""
        self.is_closed = True
        self._forget_inherited()
        _close_all(self._idle)
        for link in self._busy_connections.copy():
            link.interrupt()
