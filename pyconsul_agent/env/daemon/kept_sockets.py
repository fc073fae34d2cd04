"""Carries the sockets that applications use from one process of an agent to the next, through `socket_keeper`."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import Callable, Collection, Sequence

from pyconsul_agent.aio.tasks import run_all
from pyconsul_agent.env.base import Address, KeptSockets
from pyconsul_agent.env.daemon import socket_keeper
from pyconsul_agent.env.descriptors import would_accept_client
from pyconsul_agent.env.real_net import LISTEN_BACKLOG, bind_socket
from pyconsul_agent.errors import NetError


class RealKeptSockets(KeptSockets):
    """The applications' `RealNet` gets its listening sockets from `bind`."""

    def __init__(self) -> None:
        self._served: list[socket.socket] = []
        self._spare_ports: list[socket.socket] = []
        """Listening sockets that were reserved or inherited, and that no server has asked for yet."""
        self._spare_connections: list[socket.socket] = []
        """The connections that the previous process kept."""
        self._queued_connections: list[socket.socket] = []
        """The connections that were made while no process served."""
        self._keeper: socket.socket | None = None
        self._outgoing: list[socket.socket] = []

    def bind(self, kind: socket.SocketKind, network: str, host: str, port: int) -> socket.socket:
        """Return the spare socket with this address, or else a new one. Raises NetError."""
        on_port = [sock for sock in self._spare_ports if sock.type == kind and sock.getsockname()[1] == port]
        found = next((sock for sock in on_port if sock.getsockname()[0] == host), None)
        if found is not None:
            self._spare_ports.remove(found)
        else:
            try:
                found = bind_socket(kind, network, host, port)
            except NetError:
                for sock in on_port:  # the configured address has changed, and the old one overlaps with it
                    self._spare_ports.remove(sock)
                    sock.close()
                found = bind_socket(kind, network, host, port)
        self._served = [*self._open_ports(), found]
        return found

    def _open_ports(self) -> list[socket.socket]:
        return [sock for sock in self._served if sock.fileno() >= 0]

    # --- in the process that stops ------------------------------------------------------------------------------

    async def start_keeping(self, path: str, ports: Collection[int], lifetime_s: float) -> None:
        self._keeper = await socket_keeper.start(path, lifetime_s)
        self._outgoing = [sock.dup() for sock in self._open_ports() if sock.getsockname()[1] in ports]

    def can_keep(self, transport: asyncio.BaseTransport) -> bool:
        if self._keeper is None or transport.get_extra_info("ssl_object") is not None:
            return False
        sock = transport.get_extra_info("socket")
        return sock is not None and sock.family != socket.AF_UNIX

    def keep(self, transport: asyncio.BaseTransport) -> None:
        sock = transport.get_extra_info("socket")
        with contextlib.suppress(OSError):  # without a free descriptor, it closes between two requests like any other
            self._outgoing.append(socket.fromfd(sock.fileno(), sock.family, socket.SOCK_STREAM))

    def pause_datagrams(self) -> None:
        for sock in self._open_ports():
            if sock.type == socket.SOCK_DGRAM:
                asyncio.get_running_loop().remove_reader(sock.fileno())

    def pass_on(self) -> None:
        try:
            if self._keeper is not None:
                socket_keeper.send(self._keeper, self._outgoing)
        finally:
            self.close_unused()

    # --- in the process that starts -----------------------------------------------------------------------------

    def reserve(self, streams: Sequence[Address], datagrams: Sequence[Address]) -> None:
        # A failure usually means that the keeper has the port. Any other cause is reported when a server binds it.
        for host, port in datagrams:
            with contextlib.suppress(NetError):
                self._spare_ports.append(bind_socket(socket.SOCK_DGRAM, "udp", host, port))
        for host, port in streams:
            with contextlib.suppress(NetError, OSError):
                sock = bind_socket(socket.SOCK_STREAM, "tcp", host, port)
                self._spare_ports.append(sock)
                sock.listen(LISTEN_BACKLOG)

    async def inherit(self, path: str) -> None:
        for sock in await socket_keeper.collect(path):
            is_port = sock.type == socket.SOCK_DGRAM or sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
            (self._spare_ports if is_port else self._spare_connections).append(sock)

    def accept_waiting(self, ports: Collection[int]) -> None:
        for listener in self._spare_ports:
            if listener.type == socket.SOCK_STREAM and listener.getsockname()[1] in ports:
                self._queued_connections += _accept_queued(listener)

    async def serve_connections(
        self, factory: Callable[[], asyncio.BaseProtocol], port: int, *, is_plain: bool
    ) -> None:
        listeners = [sock for sock in self._open_ports() if sock.type == socket.SOCK_STREAM]
        listeners = [sock for sock in listeners if sock.getsockname()[1] == port]
        connections = _take_matching(self._spare_connections, listeners) if is_plain else []
        connections += _take_matching(self._queued_connections, listeners)
        await run_all([_serve(factory, sock) for sock in connections])

    def close_unused(self) -> None:
        for sockets in (self._spare_ports, self._spare_connections, self._queued_connections, self._outgoing):
            while sockets:
                sockets.pop().close()
        if self._keeper is not None:
            self._keeper.close()
            self._keeper = None


def _accept_queued(listener: socket.socket) -> list[socket.socket]:
    connections: list[socket.socket] = []
    listener.setblocking(False)
    with contextlib.suppress(OSError):  # the queue is empty, or the port's server will accept the rest
        while len(connections) <= LISTEN_BACKLOG and would_accept_client():
            connection, _ = listener.accept()
            connection.setblocking(False)
            connections.append(connection)
    return connections


def _take_matching(connections: list[socket.socket], listeners: Sequence[socket.socket]) -> list[socket.socket]:
    """Remove and return the connections that one of the listeners would accept."""
    matching = [sock for sock in connections if any(_would_accept(listener, sock) for listener in listeners)]
    for sock in matching:
        connections.remove(sock)
    return matching


async def _serve(factory: Callable[[], asyncio.BaseProtocol], connection: socket.socket) -> None:
    try:
        await asyncio.get_running_loop().connect_accepted_socket(factory, connection)
    except OSError:  # its client has given up
        connection.close()


def _would_accept(listener: socket.socket, connection: socket.socket) -> bool:
    """Return whether a new connection to the same address would arrive at the listener."""
    listener_host, listener_port = listener.getsockname()[:2]
    host, port = connection.getsockname()[:2]
    if (listener.family, listener_port) != (connection.family, port):
        return False
    return host == listener_host or ipaddress.ip_address(listener_host).is_unspecified
