"""Lets a listener on 0.0.0.0 also serve chosen IPv6 addresses.

compat: Go serves every IPv6 address on such a listener. Doing so would open ports that a firewall may not cover.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Address, Datagrams, Listener, Net
from pyconsul_agent.errors import NetError

ANY_IPV4 = "0.0.0.0"  # noqa: S104 - compared, not bound


class NetWithExtraBinds:
    """A `Net` that binds the addresses in `hosts_by_port` whenever it binds their port on 0.0.0.0."""

    def __init__(self, net: Net, hosts_by_port: Mapping[int, Sequence[str]], log: Log) -> None:
        self._net = net
        self._hosts_by_port = hosts_by_port
        self._log = log
        self.connect = net.connect
        self.connect_unix = net.connect_unix
        self.listen_unix = net.listen_unix
        self.join_multicast = net.join_multicast

    async def listen(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int, **options: Any
    ) -> Listener:
        """Accept TCP connections. Raises NetError if `host` cannot be bound."""
        group = _ListenerGroup(await self._net.listen(factory, host, port, **options))
        try:
            await self._bind_extras(lambda ip: self._net.listen(factory, ip, port, **options), host, port, group.extras)
        except BaseException:
            await group.close()
            raise
        return group

    async def datagrams(
        self, receive: Callable[[bytes, Address], None], host: str, port: int, **options: Any
    ) -> Datagrams:
        """Bind a UDP port. Raises NetError if `host` cannot be bound."""
        return await self._bind_udp(lambda ip: self._net.datagrams(receive, ip, port, **options), host, port)

    async def serve_udp(
        self,
        try_fast_reply: Callable[[bytes], bytes | None],
        receive: Callable[[bytes, Address, Callable[[bytes], None]], None],
        host: str,
        port: int,
    ) -> Datagrams:
        """Bind a UDP port for a request-response server. Raises NetError if `host` cannot be bound."""
        return await self._bind_udp(lambda ip: self._net.serve_udp(try_fast_reply, receive, ip, port), host, port)

    async def _bind_udp(self, bind: Callable[[str], Awaitable[Datagrams]], host: str, port: int) -> Datagrams:
        group = _DatagramsGroup(await bind(host))
        try:
            await self._bind_extras(bind, host, port, group.extras)
        except BaseException:
            group.close()
            raise
        return group

    async def _bind_extras[SocketT](
        self, bind: Callable[[str], Awaitable[SocketT]], host: str, port: int, sockets: list[SocketT]
    ) -> None:
        """Add a socket for each extra address to `sockets`. An address that cannot be bound is only logged."""
        if host != ANY_IPV4:
            return
        for ip in self._hosts_by_port.get(port, ()):
            try:
                sockets.append(await bind(ip))
            except NetError as error:
                self._log.warn("cannot serve an IPv6 address in addition to 0.0.0.0", error=str(error))


class _ListenerGroup:
    def __init__(self, first: Listener) -> None:
        self._first = first
        self.extras: list[Listener] = []

    @property
    def local(self) -> Address:
        return self._first.local

    async def close(self) -> None:
        await asyncio.gather(*(listener.close() for listener in (self._first, *self.extras)))


class _DatagramsGroup:
    def __init__(self, first: Datagrams) -> None:
        self._first = first
        self.extras: list[Datagrams] = []

    @property
    def local(self) -> Address:
        return self._first.local

    def send(self, data: bytes, destination: Address) -> None:
        if self.extras and ":" in destination[0]:
            self.extras[0].send(data, destination)
        else:
            self._first.send(data, destination)

    def close(self) -> None:
        for socket in (self._first, *self.extras):
            socket.close()
