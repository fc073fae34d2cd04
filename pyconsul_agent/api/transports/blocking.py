"""The blocking transport: http.client with a pool of keep-alive connections, safe in threads and across a fork.

The command line imports this for every command, so it imports little.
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

from pyconsul_agent.api.connection import Connection
from pyconsul_agent.api.durations import Duration
from pyconsul_agent.api.seen_changes import SEEN_CHANGES
from pyconsul_agent.api.transport import CLOSED, CONNECT_S, Reply, is_quiet, reply_of, sendable
from pyconsul_agent.api.transports.delivery import Delivery
from pyconsul_agent.api.transports.lanes import IDLE_MAX, Lane, Limits, shared_lanes
from pyconsul_agent.env import boot_clock
from pyconsul_agent.errors import ConsulError

TIMEOUT_S_MAX = 2e6
"""A socket counts milliseconds in 32 bits."""
LOOK_S = 0.25
"""How often a call that waits for its turn looks whether the client has been closed."""
PIECE_BYTES = 64 * 1024
FAILURES = (OSError, http.client.HTTPException)


class Readable(Protocol):
    """A body of any size."""

    def read(self, size: int = -1) -> bytes: ...


class _TimedReader(io.RawIOBase):
    """A socket's bytes. Each read has only what is left of the time-out, so an answer that trickles ends in time."""

    def __init__(self, sock: socket.socket, limit_s: Callable[[], float | None]) -> None:
        self._sock, self._limit_s = sock, limit_s
        self._file = sock.makefile("rb", buffering=0)
        self.has_ended = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int | None:
        self._sock.settimeout(self._limit_s())
        count = self._file.readinto(buffer)
        self.has_ended = count == 0
        return count

    def close(self) -> None:
        self._file.close()
        super().close()

    def makefile(self, _mode: str) -> io.BufferedReader:
        """All that an HTTPResponse asks of its socket."""
        return io.BufferedReader(self)


class _Link(http.client.HTTPConnection):
    """One connection: TCP, TLS or a Unix socket."""

    def __init__(self, connection: Connection, tls: ssl.SSLContext | None) -> None:
        self.default_port = http.client.HTTP_PORT if tls is None else http.client.HTTPS_PORT
        super().__init__("localhost" if connection.unix_path else urlsplit(connection.url).netloc)
        self._connection, self._tls = connection, tls
        self.delivery: Delivery | None = None
        """The present request. None for one of a command, which waits without a time-out."""
        self.idle_since = 0.0

    def _limit_s(self, most_s: float = TIMEOUT_S_MAX) -> float | None:
        """For the next wait. Raises TimeoutError."""
        if self.delivery is None:
            return None
        return min(self.delivery.left_s() or self.delivery.silence_s or most_s, most_s)

    def connect(self) -> None:
        self.timeout = self._limit_s(CONNECT_S)
        if self._connection.unix_path:
            self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            self.sock.settimeout(self.timeout)
            self.sock.connect(self._connection.unix_path)
            return
        super().connect()
        if self._tls is not None:
            self.sock.settimeout(self._limit_s(CONNECT_S))
            self.sock = self._tls.wrap_socket(self.sock, server_hostname=self._connection.server_name or self.host)

    def send(self, data: Any) -> None:
        """See http.client, which hands over bytes also for a body that is a file."""
        for start in range(0, len(data), PIECE_BYTES):
            self.sock.settimeout(self._limit_s())
            if self.delivery is not None:
                self.delivery.was_sent = True
            self.sock.sendall(data[start : start + PIECE_BYTES])

    def response_class(self, sock: socket.socket, *arguments: Any, **named: Any) -> http.client.HTTPResponse:  # type: ignore[override]
        self._reader = _TimedReader(sock, self._limit_s)
        return http.client.HTTPResponse(cast("socket.socket", self._reader), *arguments, **named)

    def getresponse(self) -> http.client.HTTPResponse:
        """See http.client, which takes headers that are cut off for a whole answer with an empty body."""
        answer = super().getresponse()
        if self._reader.has_ended:
            answer.close()
            raise http.client.RemoteDisconnected("the connection was closed in the middle of the response headers")
        return answer

    def interrupt(self) -> None:
        """Wake the thread that waits on it."""
        if (sock := self.sock) is not None:
            with suppress(OSError):  # that thread has closed it meanwhile
                socket.socket.shutdown(sock, socket.SHUT_RDWR)


def _take(links: deque[_Link], *, oldest: bool = False) -> _Link | None:
    try:
        return links.popleft() if oldest else links.pop()
    except IndexError:
        return None


def _close_all(idle: dict[Lane, deque[_Link]]) -> None:
    for links in list(idle.values()):
        while (link := _take(links)) is not None:
            link.close()


class _Turn:
    """See `lanes.Turn`. Unlike `threading.Event` it holds no lock that an interrupt could leave taken."""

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
    """See `transport.BlockingTransport`. Its requests share no lock, so a fork at any moment leaves it usable."""

    def __init__(self, connection: Connection, limits: Limits | None = None, *, idle_max: int = IDLE_MAX) -> None:
        """With `idle_max=0` it keeps no connection."""
        self._idle: dict[Lane, deque[_Link]] = {}
        # Not `__del__`: in a cycle the collector may come to a socket first, which then warns that it was left open.
        weakref.finalize(self, _close_all, self._idle)
        self._busy: set[_Link] = set()
        self._idle_max = idle_max
        self._pid = os.getpid()
        self._connection = connection
        self._limits = limits or Limits()
        self._lanes = shared_lanes(connection.url, self._limits, self._pid)
        self._prefix = "" if connection.unix_path else urlsplit(connection.url).path
        self.is_closed = False

    def send(
        self, method: str, target: str, body: bytes = b"", *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """`timeout` bounds the whole call. Raises NoAnswer."""
        self._forget_inherited()
        delivery = Delivery(self._connection, self._lanes, method, sendable(target, body), timeout, token)
        if pause_s := delivery.poll_if_crowded():
            time.sleep(pause_s)
        lane, turn = delivery.lane, _Turn()
        try:
            lane.turns.append(turn)
            while not lane.admits(turn):
                self._check_open()
                turn.wait(min(delivery.turn_s(), LOOK_S))
            while True:
                try:
                    with self.exchange(method, delivery.target, body or None, delivery) as answer:
                        reply = reply_of(answer.status, answer.getheader, answer.read())
                    if (again_s := delivery.pause_after(reply)) is None:
                        return SEEN_CHANGES.note(method, target, body, reply)
                except FAILURES as error:
                    self._check_open()
                    again_s = delivery.pause_after_failure(error)
                time.sleep(again_s)
        finally:
            lane.turns.remove(turn)
            lane.wake()
            self._give_back()  # only now, so that the last of several to leave counts none of the others

    @contextmanager
    def exchange(
        self, method: str, target: str, body: bytes | Readable | None = None, delivery: Delivery | None = None
    ) -> Iterator[http.client.HTTPResponse]:
        """A request, and its answer with the body still to be read. Raises FAILURES."""
        self._check_open()
        lane = self._lanes.calls if delivery is None else delivery.lane
        link = self._kept(lane) or _Link(self._connection, self._connection.context())
        link.delivery, is_reusable = delivery, False
        try:
            self._busy.add(link)
            was_open = link.sock is not None
            try:
                answer = self._ask(link, method, target, body)
            except ConnectionError:
                if not was_open or method != "GET":  # a write may have been done
                    raise
                link.close()  # Consul closed the kept connection just now
                answer = self._ask(link, method, target, body)
            with answer:
                yield answer
                is_reusable = answer.isclosed() and link.sock is not None
        finally:
            self._busy.discard(link)
            if is_reusable and self._idle_max and not self.is_closed:
                link.idle_since = boot_clock.now()
                self._idle.setdefault(lane, deque()).append(link)
            else:
                link.close()

    def _ask(self, link: _Link, method: str, target: str, body: bytes | Readable | None) -> http.client.HTTPResponse:
        if link.sock is None:
            link.connect()
        self._check_open()
        headers = self._connection.headers if link.delivery is None else link.delivery.headers
        # A server that closes its side before it has the whole body has answered, if the answer is still there.
        with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
            link.request(method, self._prefix + target, body, {name: text.encode() for name, text in headers.items()})
        return link.getresponse()

    def _kept(self, lane: Lane) -> _Link | None:
        """The connection that was used last, if it is still good. A proxy may have dropped an old one silently."""
        while (link := _take(self._idle.get(lane, deque()))) is not None:
            if boot_clock.now() - link.idle_since < lane.idle_s and is_quiet(link.sock):
                return link
            link.close()
        return None

    def _give_back(self) -> None:
        """Close connections that have been idle for long, and those for which a lane that calms down has no use."""
        now = boot_clock.now()
        for lane, links in list(self._idle.items()):
            wanted = min(lane.idle_max, self._idle_max) + len(lane.turns)
            expired = sum(now - link.idle_since >= lane.idle_s for link in links.copy())
            for _ in range(max(expired, len(links) - wanted)):
                if (link := _take(links, oldest=True)) is not None:
                    link.close()

    def _forget_inherited(self) -> None:
        """After a fork the connections and the turns are the parent's. Closing our descriptors sends nothing."""
        if self._pid != os.getpid():
            _close_all(self._idle)
            self._idle.clear()
            self._busy = set()
            self._lanes = shared_lanes(self._connection.url, self._limits, os.getpid())
            self._pid = os.getpid()

    def _check_open(self) -> None:
        if self.is_closed:
            raise ConsulError(CLOSED)

    def close(self) -> None:
        """Close every connection. Requests that wait in other threads raise ConsulError."""
        self.is_closed = True
        self._forget_inherited()
        _close_all(self._idle)
        for link in self._busy.copy():
            link.interrupt()
