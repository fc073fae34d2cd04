"""Fault injection on real sockets: links between parties on one event loop can be cut, slowed, or lose datagrams.

A cut link is silent, as a real partition is: dials time out, datagrams vanish, and data written to a connection arrives
when the link is restored. One end of each connection applies the fault to both directions.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env.base import Address, Datagrams, Listener, Net
from pyconsul_agent.env.net_errors import dial_failure
from pyconsul_agent.primitives.hostport import endpoint

HELD_BYTES_MAX = 64 * 1024 * 1024
"""The maximum number of bytes in flight in one direction. A connection that exceeds it is reset."""

ProtocolFactory = Callable[[], asyncio.BaseProtocol]


class Link:
    """The link between two parties.

    `delay_s` applies to each direction; `loss` is the fraction of datagrams dropped.
    """

    def __init__(self) -> None:
        self.is_cut = False
        self.delay_s = 0.0
        self.loss = 0.0
        self.connections: set[_ConnectionProxy] = set()
        self._restore_event = asyncio.Event()

    def cut(self) -> None:
        """Block all traffic."""
        if not self.is_cut:
            self.is_cut = True
            self._restore_event = asyncio.Event()

    def heal(self) -> None:
        """Clear all faults and deliver the buffered data."""
        self.is_cut = False
        self.delay_s = 0.0
        self.loss = 0.0
        self._restore_event.set()
        for connection in list(self.connections):
            connection.deliver()

    async def handshake(self) -> None:
        """Wait as long as connecting over this link would take."""
        while self.is_cut:
            await self._restore_event.wait()
        if self.delay_s:
            await sleep(2 * self.delay_s)

    def reset(self) -> None:
        """Abort the link's connections and discard the data in flight."""
        for connection in list(self.connections):
            connection.abort()


class _OneWayQueue:
    """The ordered queue of data in flight in one direction."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._loop = asyncio.get_running_loop()
        self._held: deque[tuple[float, int, Callable[[], object]]] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self.held_bytes = 0

    @property
    def is_clear(self) -> bool:
        return not (self._held or self._link.is_cut or self._link.delay_s)

    def send(self, on_arrival: Callable[[], object], size: int = 0) -> None:
        if self.is_clear:
            on_arrival()
            return
        self._held.append((self._loop.time(), size, on_arrival))
        self.held_bytes += size
        self.deliver()

    def deliver(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        while self._held and not self._link.is_cut:
            sent_at, size, on_arrival = self._held[0]
            if (due_at := sent_at + self._link.delay_s) > self._loop.time():
                self._timer = self._loop.call_at(due_at, self.deliver)
                return
            self._held.popleft()
            self.held_bytes -= size
            on_arrival()

    def drop(self) -> None:
        self._held.clear()
        self.held_bytes = 0
        self.deliver()


class _ConnectionProxy(asyncio.Protocol):
    """A proxy between a socket's transport and its protocol, acting as the counterpart of each."""

    def __init__(self, link: Link, upper_protocol: asyncio.BaseProtocol) -> None:
        self._link = link
        self._upper_protocol = cast(asyncio.Protocol, upper_protocol)
        self._lower_transport = asyncio.Transport()
        self._inbound_queue = _OneWayQueue(link)
        self._outbound_queue = _OneWayQueue(link)
        self._is_closing = self._is_lost = self._is_socket_closed = False

    def deliver(self) -> None:
        self._outbound_queue.deliver()
        self._inbound_queue.deliver()

    def _send_over_link(self, direction: _OneWayQueue, on_arrival: Callable[[bytes], None], data: bytes) -> None:
        if not self._is_closing:
            direction.send(partial(on_arrival, data), len(data))
            if direction.held_bytes > HELD_BYTES_MAX:
                self.abort()

    # --- as the protocol of the socket -----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._lower_transport = cast(asyncio.Transport, transport)
        self._link.connections.add(self)
        self._upper_protocol.connection_made(cast(asyncio.Transport, self))

    def data_received(self, data: bytes) -> None:
        self._send_over_link(self._inbound_queue, self._on_received, data)

    def _on_received(self, data: bytes) -> None:
        self._upper_protocol.data_received(data)  # the protocol may have been replaced in the meantime

    def eof_received(self) -> bool:
        self._inbound_queue.send(self._on_eof)
        return True

    def _on_eof(self) -> None:
        if not self._is_closing and not self._upper_protocol.eof_received():
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_socket_closed = True
        self._outbound_queue.drop()
        if self._is_closing:
            self._on_lost(exc)
        else:
            self._inbound_queue.send(partial(self._on_lost, exc))

    def _on_lost(self, error: Exception | None) -> None:
        if self._is_socket_closed:
            self._link.connections.discard(self)
        if not self._is_lost:
            self._is_lost = self._is_closing = True
            self._upper_protocol.connection_lost(error)

    def pause_writing(self) -> None:
        self._upper_protocol.pause_writing()

    def resume_writing(self) -> None:
        self._upper_protocol.resume_writing()

    # --- as the transport of the protocol --------------------------------------------------------------------------

    def __getattr__(self, name: str) -> Any:
        """Delegate flow control and address queries to the socket's transport."""
        return getattr(self._lower_transport, name)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._upper_protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._upper_protocol = cast(asyncio.Protocol, protocol)

    def is_closing(self) -> bool:
        return self._is_closing or (self._inbound_queue.is_clear and self._lower_transport.is_closing())

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._send_over_link(self._outbound_queue, self._write_through, bytes(data))

    def _write_through(self, data: bytes) -> None:
        if not self._lower_transport.is_closing():
            self._lower_transport.write(data)

    def write_eof(self) -> None:
        self._outbound_queue.send(self._half_close)

    def _half_close(self) -> None:
        try:
            self._lower_transport.write_eof()
        except OSError:  # the peer has already reset the connection
            self.abort()

    def close(self) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        self._inbound_queue.drop()
        if self._is_socket_closed or not self._outbound_queue.is_clear:  # closing does not wait for the network
            asyncio.get_running_loop().call_soon(self._on_lost, None)
        self._outbound_queue.send(self._lower_transport.close)

    def abort(self) -> None:
        self._is_closing = True
        self._inbound_queue.drop()
        self._outbound_queue.drop()
        if self._is_socket_closed:
            asyncio.get_running_loop().call_soon(self._on_lost, None)
        else:
            self._lower_transport.abort()


class Network:
    """A set of named hosts (parties), their listening addresses, and the links between them."""

    def __init__(self) -> None:
        self.listener_names: dict[Address, str] = {}
        self.links: dict[frozenset[str], Link] = {}

    def link(self, first_name: str, second_name: str) -> Link:
        """Return the link between two parties, in either order, creating it if needed."""
        pair = frozenset((first_name, second_name))
        if pair not in self.links:
            self.links[pair] = Link()
        return self.links[pair]


class PartyNet:
    """The `Net` of one party in a Network. Traffic to addresses that belong to no other party is unaffected."""

    def __init__(self, net: Net, network: Network, name: str, random: random.Random) -> None:
        self._net = net
        self._network = network
        self._name = name
        self._random = random
        self.listen_unix = net.listen_unix
        self.connect_unix = net.connect_unix
        self.serve_udp = net.serve_udp
        self.join_multicast = net.join_multicast

    def _link(self, address: Address) -> Link | None:
        peer_name = self._network.listener_names.get(address, self._name)
        return None if peer_name == self._name else self._network.link(self._name, peer_name)

    async def listen(self, factory: ProtocolFactory, host: str, port: int, **options: Any) -> Listener:
        """Accept TCP connections, and assign the address and port to this party for both TCP and UDP."""
        self._network.listener_names[host, port] = self._name
        return await self._net.listen(factory, host, port, **options)

    async def connect(
        self, factory: ProtocolFactory, host: str, port: int, *, timeout_s: float = 10.0, **options: Any
    ) -> Any:
        """Open a TCP connection, applying the faults of the link to the destination."""
        link = self._link((host, port))
        if link is None:
            return await self._net.connect(factory, host, port, timeout_s=timeout_s, **options)
        try:
            async with timeout(timeout_s):
                await link.handshake()
        except TimeoutError as error:
            raise dial_failure("tcp", endpoint(host, port), error) from None
        _, proxy = await self._net.connect(
            lambda: _ConnectionProxy(link, factory()), host, port, timeout_s=timeout_s, **options
        )
        return proxy, proxy.get_protocol()

    async def datagrams(
        self, receive: Callable[[bytes, Address], None], host: str, port: int, **options: Any
    ) -> Datagrams:
        """Bind a UDP socket whose traffic is subject to link faults."""
        return _Datagrams(await self._net.datagrams(receive, host, port, **options), self._link, self._random)


class _Datagrams:
    def __init__(self, socket: Datagrams, link: Callable[[Address], Link | None], random: random.Random) -> None:
        self._socket = socket
        self._link = link
        self._random = random
        self.local = socket.local
        self.close = socket.close

    def send(self, data: bytes, destination: Address) -> None:
        link = self._link(destination)
        if link is not None and (link.is_cut or (link.loss and self._random.random() < link.loss)):
            return
        if link is not None and link.delay_s:
            asyncio.get_running_loop().call_later(link.delay_s, self._socket.send, data, destination)
        else:
            self._socket.send(data, destination)


class SingleLinkNet:
    """A `Net` that routes all accepted TCP connections through one link."""

    def __init__(self, net: Net, link: Link) -> None:
        self._net = net
        self._link = link
        self.connect = net.connect
        self.listen_unix = net.listen_unix
        self.connect_unix = net.connect_unix
        self.datagrams = net.datagrams
        self.serve_udp = net.serve_udp
        self.join_multicast = net.join_multicast

    async def listen(self, factory: ProtocolFactory, host: str, port: int, **options: Any) -> Listener:
        """Accept TCP connections, applying the link's faults to each."""
        return await self._net.listen(lambda: _ConnectionProxy(self._link, factory()), host, port, **options)
