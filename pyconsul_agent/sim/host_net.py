"""Implements `env.base.Net` for one simulated host. As in `env.real`, error messages match Go's `net` package."""

from __future__ import annotations

import asyncio
import errno
import ssl
from asyncio import sslproto
from collections.abc import Callable

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Address, Datagrams, Listener
from pyconsul_agent.env.net_errors import dial_failure, listen_failure, source_failure, tls_reason
from pyconsul_agent.errors import DialError, NetError
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.sim.datagram import SimDatagrams
from pyconsul_agent.sim.host import SimHost
from pyconsul_agent.sim.listener import ProtocolFactory, SimListener
from pyconsul_agent.sim.owner import CURRENT_OWNER, is_dead
from pyconsul_agent.sim.protocols import Network
from pyconsul_agent.sim.stream import SimTransport

UNIX_PORT = -1
"""The placeholder port number in a Unix socket's address."""


class SimNet:
    """The network as seen by the processes on one host."""

    def __init__(self, network: Network, host: SimHost) -> None:
        self._network = network
        self._host = host

    async def listen(
        self, factory: ProtocolFactory, host: str, port: int, *, tls: ssl.SSLContext | None = None
    ) -> Listener:
        check_process_alive()
        local = self._host.take_port(list(self._host.listeners), "tcp", host, port)
        listener = SimListener(self._network, self._host, local, factory, tls)
        self._host.listeners[local] = listener
        return listener

    async def connect[ProtocolT: asyncio.BaseProtocol](
        self,
        factory: Callable[[], ProtocolT],
        host: str,
        port: int,
        *,
        local_host: str | None = None,
        timeout_s: float = 10.0,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> tuple[asyncio.Transport, ProtocolT]:
        check_process_alive()
        route = endpoint(host, port)
        if local_host:
            route = f"{endpoint(local_host, 0)}->{route}"
        local_ip = local_host or self._host.source_ip(host)
        if not self._host.owns(local_ip):
            raise source_failure(route, OSError(errno.EADDRNOTAVAIL, ""), step="bind")
        client = SimTransport(self._network, self._host, (local_ip, self._host.ephemeral_port()), (host, port))
        outcome: asyncio.Future[None] = self._network.loop.create_future()
        try:
            async with timeout(timeout_s):
                self._network.dial(client, outcome)
                await outcome
                if tls is None:
                    return client, attach_protocol(client, factory())
                return await start_tls(self._network, client, factory(), tls, server_name or host)
        except ssl.SSLError as error:
            raise DialError(f"dial tcp {route}: {tls_reason(error)}") from error
        except OSError as error:  # includes TimeoutError
            raise dial_failure("tcp", route, error) from error
        finally:
            outcome.cancel()
            if client.joined and client.protocol is None:
                client.kill(reset=True)

    async def datagrams(
        self,
        receive: Callable[[bytes, Address], None],
        host: str,
        port: int,
        *,
        connected: tuple[Address, Callable[[NetError], None]] | None = None,
    ) -> Datagrams:
        check_process_alive()
        local = self._host.take_port(list(self._host.datagrams), "udp", host, port)
        if connected is not None:  # datagrams are never refused here; a missing peer is just silent
            receive = receive_only_from(connected[0], receive)
        socket = SimDatagrams(self._network, self._host, local, receive)
        self._host.datagrams[local] = socket
        return socket

    async def join_multicast(self, receive: Callable[[bytes, Address], None], group: Address, host: str) -> Datagrams:
        check_process_alive()
        socket = SimDatagrams(self._network, self._host, group, receive)
        self._network.groups.setdefault(group, []).append(socket)
        return socket

    async def serve_udp(
        self,
        try_fast_reply: Callable[[bytes], bytes | None],
        receive: Callable[[bytes, Address, Callable[[bytes], None]], None],
        host: str,
        port: int,
    ) -> Datagrams:
        def arrived(data: bytes, from_: Address) -> None:
            response = try_fast_reply(data)
            if response is None:
                receive(data, from_, lambda reply: socket.send(reply, from_))
            else:
                socket.send(response, from_)

        socket = await self.datagrams(arrived, host, port)
        return socket

    async def listen_unix(
        self, factory: ProtocolFactory, path: str, *, mode: int, owner: tuple[int, int] = (-1, -1)
    ) -> Listener:
        check_process_alive()
        if path in self._host.unix:
            raise listen_failure("unix", path, OSError(errno.EADDRINUSE, ""))
        listener = SimListener(self._network, self._host, (path, UNIX_PORT), factory, None)
        self._host.unix[path] = listener
        return listener

    async def connect_unix[ProtocolT: asyncio.BaseProtocol](
        self, factory: Callable[[], ProtocolT], path: str
    ) -> tuple[asyncio.Transport, ProtocolT]:
        check_process_alive()
        listener = self._host.unix.get(path)
        if listener is None:
            raise dial_failure("unix", path, OSError(errno.ENOENT, ""))
        client = SimTransport(self._network, self._host, ("", UNIX_PORT), (path, UNIX_PORT), kind="unix")
        self._network.establish(client, listener)
        return client, attach_protocol(client, factory())


def receive_only_from(peer: Address, receive: Callable[[bytes, Address], None]) -> Callable[[bytes, Address], None]:
    """Wrap a receive callback so that it accepts only datagrams from `peer`, like a connected UDP socket."""

    def receive_peer(data: bytes, from_: Address) -> None:
        if from_ == peer:
            receive(data, from_)

    return receive_peer


def check_process_alive() -> None:
    """Raise NetError if the current process is dead, so that its cleanup code cannot open sockets."""
    if is_dead(CURRENT_OWNER.get()):
        raise NetError("the simulated process is no longer running")


def attach_protocol[ProtocolT: asyncio.BaseProtocol](client: SimTransport, protocol: ProtocolT) -> ProtocolT:
    """Attach the protocol to a freshly dialled connection."""
    client.attach(protocol)
    return protocol


async def start_tls[ProtocolT: asyncio.BaseProtocol](
    network: Network, client: SimTransport, protocol: ProtocolT, context: ssl.SSLContext, server_name: str
) -> tuple[asyncio.Transport, ProtocolT]:
    """Run real TLS over a simulated stream. OpenSSL's randomness is not seeded, so digests differ between runs."""
    waiter: asyncio.Future[None] = network.loop.create_future()
    ssl_protocol = sslproto.SSLProtocol(network.loop, protocol, context, waiter, server_hostname=server_name)
    client.attach(ssl_protocol)
    await waiter
    transport = ssl_protocol._app_transport
    if transport is None:
        raise ConnectionResetError(errno.ECONNRESET, "")
    return transport, protocol
