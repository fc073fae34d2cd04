"""A simulated listening socket."""

from __future__ import annotations

import asyncio
import contextvars
import ssl
from asyncio import sslproto
from collections.abc import Callable
from typing import Any

from pyconsul_agent.env.base import Address
from pyconsul_agent.sim.host import SimHost
from pyconsul_agent.sim.owner import CURRENT_OWNER, is_dead
from pyconsul_agent.sim.protocols import Network
from pyconsul_agent.sim.stream import SimTransport

BACKLOG_MAX = 128
"""How many connections the operating system queues for a process that is not accepting them."""

ProtocolFactory = Callable[[], asyncio.BaseProtocol]


class SimListener:
    """A simulated listening socket that implements `env.base.Listener`."""

    def __init__(
        self,
        network: Network,
        host: SimHost,
        local_address: Address,
        protocol_factory: ProtocolFactory,
        tls: ssl.SSLContext | None,
    ) -> None:
        self.host = host
        self.owner = CURRENT_OWNER.get()
        self.backlog = 0
        self._network = network
        self._local_address = local_address
        self._protocol_factory = protocol_factory
        self._tls = tls
        self._context = contextvars.copy_context()
        self._closed = False

    @property
    def local(self) -> Address:
        return self._local_address

    def create_server_transport(self, local: Address, peer: Address, kind: str) -> SimTransport:
        """Create the server side of a new connection. `accept` later attaches its protocol."""
        return self._context.copy().run(SimTransport, self._network, self.host, local, peer, kind=kind)

    def accept(self, transport: SimTransport) -> None:
        """Queue the connection for the process."""
        self.backlog += 1
        transport.call_in_process(self._accept, transport)

    def _accept(self, transport: SimTransport) -> None:
        self.backlog -= 1
        if self._closed:
            transport.abort()
            return
        if transport.gone:
            return
        protocol = self._protocol_factory()
        if self._tls is not None:
            no_waiter: Any = None
            protocol = sslproto.SSLProtocol(self._network.loop, protocol, self._tls, no_waiter, server_side=True)
        transport.attach(protocol)

    async def close(self) -> None:
        if not self._closed and not is_dead(self.owner):
            self._closed = True
            self._network.forget_listener(self)

    def kill(self) -> None:
        """Close the socket because its process has died."""
        self._closed = True
        self._network.forget_listener(self)
