"""An `Env` that can listen, but cannot connect, send, look up names or run programs. A trial restore runs in one."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Any, NoReturn, cast

from pyconsul_agent.env.base import Address, Datagrams, Env, Net, Resolver
from pyconsul_agent.errors import DialError, NetError
from pyconsul_agent.primitives.record import replace

NETWORK_DISABLED_ERROR = "network access is disabled during a trial restore"


def isolated_env(env: Env, own_address: Address) -> Env:
    """Return an environment whose only outgoing connections are those to the agent's `own_address`."""
    return replace(
        env,
        net=cast(Net, _ListeningNet(env.net, own_address)),
        user_net=cast(Net, _ListeningNet(env.user_net, own_address)),
        resolver=_OwnAddressOnly(own_address[0]),
        user_resolver=_OwnAddressOnly(own_address[0]),
        process=_NoProcesses(),
    )


class _ListeningNet:
    """A `Net` that can listen, but can connect only to the agent's own port."""

    def __init__(self, net: Net, own_address: Address) -> None:
        self._net = net
        self._own_address = own_address
        self.listen = net.listen
        self.listen_unix = net.listen_unix
        self.serve_udp = net.serve_udp

    async def connect(self, factory: Any, host: str, port: int, **options: Any) -> Any:
        if (host, port) != self._own_address:
            raise DialError(NETWORK_DISABLED_ERROR)
        return await self._net.connect(factory, host, port, **options)

    async def connect_unix(self, factory: Any, path: str) -> NoReturn:
        raise DialError(NETWORK_DISABLED_ERROR)

    async def join_multicast(self, receive: Any, group: Address, host: str) -> NoReturn:
        raise NetError(NETWORK_DISABLED_ERROR)

    async def datagrams(
        self, receive: Callable[[bytes, Address], None], host: str, port: int, *, connected: object = None
    ) -> Datagrams:
        if connected is not None or port == 0:  # this kind of socket is only opened for sending
            raise NetError(NETWORK_DISABLED_ERROR)
        return _MuteDatagrams(await self._net.datagrams(receive, host, port))


class _MuteDatagrams:
    """A `Datagrams` implementation that never sends anything."""

    def __init__(self, socket: Datagrams) -> None:
        self._socket = socket

    @property
    def local(self) -> Address:
        return self._socket.local

    def send(self, data: bytes, destination: Address) -> None:
        """Drop the datagram."""

    def close(self) -> None:
        self._socket.close()


class _OwnAddressOnly(Resolver):
    def __init__(self, address: str) -> None:
        self._address = address

    async def resolve(self, host: str) -> list[str]:
        if host != self._address:
            raise NetError(NETWORK_DISABLED_ERROR)
        return [host]


class _NoProcesses:
    """A `Process` implementation that refuses to run programs."""

    async def run(self, *arguments: Any, **options: Any) -> NoReturn:
        raise OSError(errno.EPERM, "programs cannot be run during a trial restore")
