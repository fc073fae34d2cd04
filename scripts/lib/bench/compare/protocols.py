"""Minimal clients that put and get a key in three protocols, and a load generator that they share.

Client libraries differ more in speed than the servers do, and etcd's JSON gateway would slow it down. So the same loop
drives each store in its native protocol, with one request in flight per connection.
"""

from __future__ import annotations

import abc
import contextlib
import enum
import re
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence

from scripts.lib.bench.frame import Busy, Load
from tests.support.processes import HTTP_PORT, AgentProcess

CONNECTIONS = 32
TIMEOUT_S = 10.0
VALUE = b"v" * 56
"""The fixed part of each value. Eight varying bytes are appended, as a store may skip a write that changes nothing."""


class Operation(enum.Enum):
    CREATE = enum.auto()
    WRITE = enum.auto()
    READ = enum.auto()
    """A read that involves the leader."""
    LOCAL_READ = enum.auto()


WRITES = (Operation.CREATE, Operation.WRITE)


class Refused(OSError):
    """The store returned an error."""


class Connection(abc.ABC):
    """A connection to one server. All methods can raise OSError."""

    port: int

    def __init__(self, address: str, timeout_s: float = TIMEOUT_S) -> None:
        self.socket = socket.create_connection((address, self.port), timeout_s)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.asked_at = 0.0
        self._unread = b""
        self._reads = False
        try:
            self._greet()
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        self.socket.close()

    def ask(self, operation: Operation, key: bytes) -> None:
        """Send a request."""
        self._reads = operation not in WRITES
        self.asked_at = time.perf_counter()
        value = b"" if self._reads else VALUE + struct.pack(">d", self.asked_at)
        self.socket.sendall(self._request(operation, key, value))

    def receive(self) -> bool:
        """Read the available data and return whether the response is complete. A read must return the value."""
        self._receive_more()
        answer = self._answer()
        if answer is not None and self._reads and not self._holds_value(answer):
            raise Refused(f"no value in {answer[:200]!r}")
        return answer is not None

    def call(self, operation: Operation, key: bytes) -> None:
        """Send a request and wait for the response."""
        self.ask(operation, key)
        while not self.receive():
            pass

    def _receive_more(self) -> None:
        if not (data := self.socket.recv(16384)):
            raise ConnectionResetError("the server closed the connection")
        self._unread += data

    def _holds_value(self, answer: bytes) -> bool:
        return VALUE in answer

    @abc.abstractmethod
    def _greet(self) -> None: ...

    @abc.abstractmethod
    def _request(self, operation: Operation, key: bytes, value: bytes) -> bytes: ...

    @abc.abstractmethod
    def _answer(self) -> bytes | None: ...


class ConsulConnection(Connection):
    """An HTTP/1.1 connection to Consul's KV API."""

    port = HTTP_PORT
    LENGTH = re.compile(rb"Content-Length: (\d+)")
    IN_BASE64 = b"dnZ2" * (len(VALUE) // 3)

    def _greet(self) -> None:
        """Do nothing, since HTTP has no handshake."""

    def _request(self, operation: Operation, key: bytes, value: bytes) -> bytes:
        if value:
            return b"PUT /v1/kv/%b HTTP/1.1\r\nHost: bench\r\nContent-Length: %d\r\n\r\n%b" % (key, len(value), value)
        query = b"" if operation is Operation.READ else b"?stale"
        return b"GET /v1/kv/%b%b HTTP/1.1\r\nHost: bench\r\n\r\n" % (key, query)

    def _answer(self) -> bytes | None:
        head, separator, body = self._unread.partition(b"\r\n\r\n")
        if not separator:
            return None
        if not head.startswith(b"HTTP/1.1 200") or not (length := self.LENGTH.search(head)):
            raise Refused(repr(self._unread))
        if len(body) < int(length[1]):
            return None
        self._unread = b""
        return body

    def _holds_value(self, answer: bytes) -> bool:
        return self.IN_BASE64 in answer


DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM = ACK = 1
END_HEADERS = 4


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


def _short(data: bytes) -> bytes:
    """Prefix data with its length. Below 127 bytes, HPACK and protobuf encode this the same way."""
    return b"%c%b" % (len(data), data)


def _call_headers(method: bytes) -> bytes:
    headers = {b":path": method, b":authority": b"bench", b"content-type": b"application/grpc", b"te": b"trailers"}
    return b"".join(b"\x40" + _short(name) + _short(text) for name, text in headers.items())


PREFACE = (
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    + _frame(SETTINGS, 0, 0)
    + _frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))
)


class EtcdConnection(Connection):
    """A gRPC connection to etcd. A failed call returns no message, so response headers need not be decoded."""

    port = 2379
    POST_HTTP = b"\x83\x86"
    LAST_FOUR_HEADERS = b"\xc1\xc0\xbf\xbe"

    def _greet(self) -> None:
        self._stream, self._method, self._message = -1, b"", b""
        self.socket.sendall(PREFACE)

    def _request(self, operation: Operation, key: bytes, value: bytes) -> bytes:
        if value:
            method, extra_fields = b"/etcdserverpb.KV/Put", b"\x12" + _short(value)
        else:
            method, extra_fields = b"/etcdserverpb.KV/Range", b"" if operation is Operation.READ else b"\x38\x01"
        headers = self.LAST_FOUR_HEADERS
        if method != self._method:
            headers = _call_headers(method)
        self._stream, self._method, self._message = self._stream + 2, method, b""
        message = b"\x0a" + _short(key) + extra_fields
        head = _frame(HEADERS, END_HEADERS, self._stream, self.POST_HTTP + headers)
        return head + _frame(DATA, END_STREAM, self._stream, struct.pack(">BI", 0, len(message)) + message)

    def _answer(self) -> bytes | None:
        answer = None
        while len(self._unread) >= (end := 9 + int.from_bytes(self._unread[:3])):
            kind, flags, payload = self._unread[3], self._unread[4], self._unread[9:end]
            self._unread = self._unread[end:]
            if kind == DATA:
                self._message += payload
            elif kind == HEADERS and flags & END_STREAM:
                if not (answer := self._message):
                    raise Refused("a gRPC call failed")
            elif kind in (SETTINGS, PING) and not flags & ACK:
                self.socket.sendall(_frame(kind, ACK, 0, payload if kind == PING else b""))
            elif kind in (RESET, GOAWAY) and any(payload):
                raise Refused(f"HTTP/2 frame {kind}: {payload!r}")
        return answer


def _sized(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def etcd_watch(prefix: bytes) -> bytes:
    """Return the bytes that a new connection sends to watch a prefix."""
    end = prefix[:-1] + bytes([prefix[-1] + 1])
    message = b"\x0a" + _short(b"\x0a" + _short(prefix) + b"\x12" + _short(end))
    return (
        PREFACE
        + _frame(HEADERS, END_HEADERS, 1, EtcdConnection.POST_HTTP + _call_headers(b"/etcdserverpb.Watch/Watch"))
        + _frame(DATA, 0, 1, struct.pack(">BI", 0, len(message)) + message)
    )


class ZooKeeperConnection(Connection):
    """A connection that uses ZooKeeper's binary protocol. To involve the leader, a read sends `sync` with `getData`."""

    port = 2181
    CREATE, GET_DATA, SET_DATA, SYNC = 1, 4, 5, 9
    SESSION_MS = 40_000
    OPEN_AND_PERSISTENT = struct.pack(">ii", 1, 31) + _sized(b"world") + _sized(b"anyone") + bytes(4)
    ANY_VERSION = struct.pack(">i", -1)

    def _greet(self) -> None:
        self._xid = 0
        self.socket.sendall(_sized(struct.pack(">iqiq", 0, 0, self.SESSION_MS, 0) + _sized(bytes(16)) + b"\0"))
        while self._packet() is None:
            self._receive_more()

    def _request(self, operation: Operation, key: bytes, value: bytes) -> bytes:
        path = _sized(b"/" + key)
        if operation is Operation.CREATE:
            return self._frame_request(self.CREATE, path + _sized(value) + self.OPEN_AND_PERSISTENT)
        if operation is Operation.WRITE:
            return self._frame_request(self.SET_DATA, path + _sized(value) + self.ANY_VERSION)
        sync = self._frame_request(self.SYNC, path) if operation is Operation.READ else b""
        return sync + self._frame_request(self.GET_DATA, path + b"\0")

    def _frame_request(self, code: int, body: bytes) -> bytes:
        self._xid += 1
        return struct.pack(">iii", len(body) + 8, self._xid, code) + body

    def _packet(self) -> bytes | None:
        if len(self._unread) < (end := 4 + int.from_bytes(self._unread[:4])):
            return None
        packet, self._unread = self._unread[4:end], self._unread[end:]
        return packet

    def _answer(self) -> bytes | None:
        while (packet := self._packet()) is not None:
            xid, _, error = struct.unpack_from(">iqi", packet)
            if error:
                raise Refused(f"ZooKeeper's error {error}")
            if xid == self._xid:
                return packet
        return None


def generate(
    connect: Callable[[], Connection],
    operation: Operation,
    keys: Iterator[bytes],
    seconds: float,
    servers: Sequence[AgentProcess],
) -> Load:
    """Request each key in turn until the keys or the time run out. Raises OSError on the first failure."""
    with contextlib.ExitStack() as stack, select.epoll() as poll:
        connections = [stack.enter_context(contextlib.closing(connect())) for _ in range(CONNECTIONS)]
        cpu, busy = sum(server.cpu_s() for server in servers), Busy()
        started_at, own_cpu_s = time.perf_counter(), time.thread_time()
        pending, times = {}, []
        for connection, key in zip(connections, keys, strict=False):
            connection.socket.setblocking(False)
            poll.register(connection.socket, select.EPOLLIN)
            pending[connection.socket.fileno()] = connection
            connection.ask(operation, key)
        while pending:
            if not (events := poll.poll(TIMEOUT_S)):
                raise TimeoutError(f"no response within {TIMEOUT_S:g} s")
            for number, _ in events:
                if (connection := pending[number]).receive():
                    now = time.perf_counter()
                    times.append(now - connection.asked_at)
                    if now - started_at < seconds and (key := next(keys, None)):
                        connection.ask(operation, key)
                    else:
                        poll.unregister(pending.pop(number).socket)
        duration, own_cpu_s = time.perf_counter() - started_at, time.thread_time() - own_cpu_s
        cpu = sum(server.cpu_s() for server in servers) - cpu
    times.sort()
    p50, p99 = times[len(times) // 2], times[len(times) * 99 // 100]
    return Load(len(times), duration, p50, p99, 0, cpu, busy.others(cpu + own_cpu_s), own_cpu_s)
