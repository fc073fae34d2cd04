"""A simulated TCP connection: two transports connected by a pipe in each direction.

Kernel work (bytes in flight, the receive buffer, acknowledgements and resets) has no owner, and continues while a
process is paused or dead. Process work (calling the protocol, and filling and draining the write buffer) runs in the
context in which the socket was created, so the loop can hold it back or drop it.

::

    transport.write -> out (process) -> flight (kernel, ordered, <= WINDOW) -> inbox (kernel) -> protocol.data_received

Across a cut, bytes in flight stall until the cut is healed. A connection that stays cut for
`LinkOptions.dead_after_s` fails on both sides with `TimeoutError`, as it would with TCP keep-alive.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable
from typing import Any

from pyconsul_agent.env.base import Address
from pyconsul_agent.sim.host import SimHost
from pyconsul_agent.sim.owner import CURRENT_OWNER, is_dead
from pyconsul_agent.sim.protocols import Network

WINDOW_BYTES = 256 * 1024
"""The maximum number of bytes that have been sent but not yet read by the peer's application."""

SEGMENT_BYTES_MAX = 64 * 1024
WRITE_HIGH_WATER_BYTES = 64 * 1024
RETRANSMIT_S_MAX = 1.0
"""The maximum delay before stalled data is retransmitted after a link is healed."""

FIN = sentinel("FIN")
RST = sentinel("RST")


class Pipe:
    """One direction of a connection. Items passed to `transit` arrive in order after the link's latency."""

    def __init__(self, network: Network, sender: SimTransport, receiver: SimTransport) -> None:
        self._network = network
        self.sender = sender
        self.receiver = receiver
        self.unacknowledged = 0
        self._window_credit_owed = 0
        self._in_flight: deque[bytes | object] = deque()
        self._last_arrival_at = 0.0
        self._stalled_count = 0
        self.abandoned = False
        """Whether the sender's machine lost power, which discards in-flight data and its side of the connection."""

    @property
    def bytes_in_flight(self) -> int:
        """The bytes that have not reached the receiver's kernel."""
        return sum(len(item) for item in self._in_flight if isinstance(item, bytes))

    def abandon(self) -> None:
        self.abandoned = True
        self._in_flight.clear()
        self._stalled_count = 0

    def _is_reachable(self) -> bool:
        network = self._network
        return self.sender not in network.stalled_ends and network.reaches(self.sender.host, self.receiver.host)

    def transit(self, item: bytes | object) -> None:
        network = self._network
        size = len(item) if isinstance(item, bytes) else 0
        self.unacknowledged += size
        self._in_flight.append(item)
        delay = network.latency(self.sender.host, self.receiver.host, size)
        self._last_arrival_at = max(self._last_arrival_at, network.loop.time() + delay)
        network.call_later(self._last_arrival_at - network.loop.time(), self._arrive)

    def _arrive(self) -> None:
        if not self._in_flight:  # abandoned
            return
        if self._stalled_count or not self._is_reachable():
            self._stalled_count += 1
            return
        self._deliver()

    def _deliver(self) -> None:
        item = self._in_flight.popleft()
        self._network.record("tcp", self.sender.local, self.receiver.local, item if isinstance(item, bytes) else b"")
        self.receiver.receive(item)

    def retry(self) -> None:
        """Retransmit stalled data and acknowledgements if the path is open again."""
        if self._window_credit_owed and self._network.reaches(self.receiver.host, self.sender.host):
            self._network.call_later(self._network.latency(self.receiver.host, self.sender.host), self.acknowledge, 0)
        if self._stalled_count and self._is_reachable():
            self._network.call_later(self._network.rng.uniform(0, RETRANSMIT_S_MAX), self._resume)

    def _resume(self) -> None:
        if not self._is_reachable():
            return
        count, self._stalled_count = self._stalled_count, 0
        for _ in range(min(count, len(self._in_flight))):
            self._deliver()

    def acknowledge(self, count: int) -> None:
        """Acknowledge `count` bytes read by the receiver. The sender's window grows once the return path is open."""
        self._window_credit_owed += count
        if self._window_credit_owed and self._network.reaches(self.receiver.host, self.sender.host):
            self.unacknowledged -= self._window_credit_owed
            self._window_credit_owed = 0
            self.sender.wake_writer()


class SimTransport(asyncio.Transport):
    """One end of a connection, as the process that owns it sees it."""

    _start_tls_compatible = True

    def __init__(self, network: Network, host: SimHost, local: Address, peer: Address, *, kind: str = "tcp") -> None:
        super().__init__({"sockname": local, "peername": peer})
        self.host = host
        self.local = local
        self.peer = peer
        self.kind = kind
        self.owner = CURRENT_OWNER.get()
        self.joined = False
        self.pipe: Pipe  # the outgoing pipe; `connect_transports` sets both this and `incoming`
        self.incoming: Pipe
        self.gone = False  # the socket no longer exists for the operating system
        self._network = network
        self._context = contextvars.copy_context()
        self._protocol: asyncio.BaseProtocol | None = None
        self._send_buffer: deque[bytes] = deque()
        self._send_buffer_bytes = 0
        self._high = WRITE_HIGH_WATER_BYTES
        self._low = WRITE_HIGH_WATER_BYTES // 4
        self._writing_paused = False
        self._wake_scheduled = False
        self._inbox: deque[bytes | object] = deque()
        self._drain_scheduled = False
        self._reading_paused = False
        self._eof = False
        self._fin_sent = False
        self._closing = False
        self._is_connection_lost = False

    # --- the operating system's side --------------------------------------------------------------------------------

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Also provide `unacknowledged_bytes`, which `env.socket_state` reads from a real socket."""
        if name == "unacknowledged_bytes":
            return self.pipe.bytes_in_flight
        return super().get_extra_info(name, default)

    def call_in_process(self, callback: Callable[..., object], *args: Any) -> None:
        """Schedule a callback in the owning process.

        It is delayed if the process is paused, and dropped if it is dead.
        """
        self._network.loop.call_soon(callback, *args, context=self._context)

    def receive(self, item: bytes | object) -> None:
        """Handle data, a FIN or a RST arriving from the peer."""
        if item is RST:
            self.fail(ConnectionResetError(104, "connection reset by peer"))
        elif self.gone:
            if isinstance(item, bytes):
                self.pipe.transit(RST)
        else:
            self._inbox.append(item)
            self._schedule_drain()

    def fail(self, error: OSError) -> None:
        """Fail the connection with `error`, discarding any unread data."""
        if self.gone:
            return
        self._detach_from_network()
        self._inbox.clear()
        self._send_buffer.clear()
        self._send_buffer_bytes = 0
        self.call_in_process(self._connection_lost, error)

    def kill(self, *, reset: bool | None) -> None:
        """Close the socket of a dead process.

        This sends RST if `reset` is True, FIN if it is False, and nothing if it is None, which represents a power loss.
        """
        if self.gone or not self.joined:
            return
        self._detach_from_network()
        self._inbox.clear()
        self._send_buffer.clear()
        if reset is None:
            self.pipe.abandon()
        else:
            self.pipe.transit(RST if reset else FIN)

    def _detach_from_network(self) -> None:
        self.gone = True
        self._network.forget(self)

    # --- reading ------------------------------------------------------------------------------------------------------

    def _schedule_drain(self) -> None:
        if self._inbox and not self._drain_scheduled and not self._reading_paused and self._protocol is not None:
            self._drain_scheduled = True
            self.call_in_process(self._drain)

    def _drain(self) -> None:
        """Hand one item to the protocol, as one turn of a real loop would."""
        self._drain_scheduled = False
        if not self._inbox or self._reading_paused or self._closing or self._is_connection_lost:
            return
        item = self._inbox.popleft()
        try:
            if isinstance(item, bytes):
                self._feed_protocol(item)
                self.incoming.acknowledge(len(item))
            elif not self._protocol.eof_received():  # type: ignore[union-attr]
                self.close()
        except Exception as error:  # a protocol's bug ends its connection and is reported, as in asyncio
            self._network.loop.call_exception_handler(
                {"message": "Fatal error: protocol callback failed.", "exception": error, "transport": self}
            )
            self.abort()
            return
        self._schedule_drain()

    def _feed_protocol(self, data: bytes) -> None:
        protocol = self._protocol
        if isinstance(protocol, asyncio.BufferedProtocol):
            while data:
                buffer = memoryview(protocol.get_buffer(len(data)))
                count = min(len(buffer), len(data))
                buffer[:count] = data[:count]
                protocol.buffer_updated(count)
                data = data[count:]
        else:
            protocol.data_received(data)  # type: ignore[union-attr]

    def is_reading(self) -> bool:
        return not self._reading_paused and not self._closing

    def pause_reading(self) -> None:
        self._reading_paused = True

    def resume_reading(self) -> None:
        self._reading_paused = False
        self._schedule_drain()

    # --- writing ------------------------------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._eof:
            raise RuntimeError("Cannot call write() after write_eof()")
        if self._closing or self.gone or is_dead(self.owner) or not data:
            return
        self._send_buffer.append(bytes(data))
        self._send_buffer_bytes += len(data)
        self._flush_send_buffer()
        if self._send_buffer_bytes > self._high and not self._writing_paused:
            self._writing_paused = True
            self._protocol.pause_writing()  # type: ignore[union-attr]

    def wake_writer(self) -> None:
        """Resume writing now that the send window has room."""
        if (self._send_buffer or self._writing_paused) and not self.gone and not self._wake_scheduled:
            self._wake_scheduled = True
            self.call_in_process(self._on_writable)

    def _on_writable(self) -> None:
        self._wake_scheduled = False
        if self.gone:
            return
        self._flush_send_buffer()
        if self._writing_paused and self._send_buffer_bytes <= self._low:
            self._writing_paused = False
            self._protocol.resume_writing()  # type: ignore[union-attr]

    def _flush_send_buffer(self) -> None:
        while self._send_buffer and self.pipe.unacknowledged < WINDOW_BYTES:
            window_bytes = min(
                WINDOW_BYTES - self.pipe.unacknowledged, self._network.segment_bytes(self.host, self.pipe.receiver.host)
            )
            data = self._send_buffer.popleft()
            if len(data) > window_bytes:
                self._send_buffer.appendleft(data[window_bytes:])
                data = data[:window_bytes]
            self._send_buffer_bytes -= len(data)
            self.pipe.transit(data)
        if self._send_buffer or not (self._eof or self._closing):
            return
        if not self._fin_sent:
            self._fin_sent = True
            self.pipe.transit(FIN)
        if self._closing and not self.gone:
            self._detach_from_network()
            self.call_in_process(self._connection_lost, None)

    def write_eof(self) -> None:
        if self._closing or self._eof or self.gone or is_dead(self.owner):
            return
        self._eof = True
        self._flush_send_buffer()

    def can_write_eof(self) -> bool:
        return True

    def get_write_buffer_size(self) -> int:
        return self._send_buffer_bytes

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low, self._high

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        if high is None:
            high = WRITE_HIGH_WATER_BYTES if low is None else 4 * low
        self._high, self._low = high, high // 4 if low is None else low

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def attach(self, protocol: asyncio.BaseProtocol) -> None:
        """Attach a protocol to this new connection, and then deliver any data that has already arrived."""
        self._protocol = protocol
        protocol.connection_made(self)
        if self.gone and not self._closing:
            self.call_in_process(self._connection_lost, ConnectionResetError(104, "connection reset by peer"))
        self._schedule_drain()

    @property
    def protocol(self) -> asyncio.BaseProtocol | None:
        """The attached protocol, or None until the process has accepted the connection."""
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol
        self._schedule_drain()

    def get_protocol(self) -> asyncio.BaseProtocol:
        assert self._protocol is not None
        return self._protocol

    def is_closing(self) -> bool:
        return self._closing or self.gone

    def close(self) -> None:
        if self._closing or self.gone or is_dead(self.owner):
            return
        self._closing = True
        self._flush_send_buffer()

    def abort(self) -> None:
        self._force_close(None)

    def _force_close(self, error: Exception | None) -> None:
        """Reset the connection and pass `error` to the protocol. asyncio's TLS layer calls this method by name."""
        if self.gone or is_dead(self.owner):
            return
        self._closing = True
        self._send_buffer.clear()
        self._send_buffer_bytes = 0
        self._detach_from_network()
        self.pipe.transit(RST)
        self.call_in_process(self._connection_lost, error)

    def _connection_lost(self, error: Exception | None) -> None:
        if self._is_connection_lost or self._protocol is None:
            return
        self._is_connection_lost = True
        self._closing = True
        self._protocol.connection_lost(error)


def connect_transports(network: Network, a: SimTransport, b: SimTransport) -> None:
    """Connect two transports by a pipe in each direction."""
    a.pipe = b.incoming = Pipe(network, a, b)
    b.pipe = a.incoming = Pipe(network, b, a)
    a.joined = b.joined = True
