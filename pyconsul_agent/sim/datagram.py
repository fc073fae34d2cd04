"""A simulated UDP socket. Its kernel receive buffer fills up while the process is paused, and then drops packets."""

from __future__ import annotations

import contextvars
from collections import deque
from collections.abc import Callable

from pyconsul_agent.env.base import Address
from pyconsul_agent.sim.host import SimHost
from pyconsul_agent.sim.owner import CURRENT_OWNER, is_dead
from pyconsul_agent.sim.protocols import Network

RECEIVE_BUFFER_DATAGRAMS = 256
DATAGRAMS_PER_DRAIN_MAX = 64


class SimDatagrams:
    """A simulated UDP socket that implements `env.base.Datagrams`."""

    def __init__(
        self, network: Network, host: SimHost, local_address: Address, on_datagram: Callable[[bytes, Address], None]
    ) -> None:
        self.host = host
        self.owner = CURRENT_OWNER.get()
        self.dropped = 0
        self._network = network
        self._local_address = local_address
        self._on_datagram = on_datagram
        self._context = contextvars.copy_context()
        self._inbox: deque[tuple[bytes, Address]] = deque()
        self._drain_scheduled = False
        self._closed = False

    @property
    def local(self) -> Address:
        return self._local_address

    def send(self, data: bytes, destination: Address) -> None:
        if self._closed or is_dead(self.owner):
            return
        self._network.send_datagram(self, bytes(data), destination)

    def arrive(self, data: bytes, from_: Address) -> None:
        """Queue a datagram delivered by the network, or drop it if the receive buffer is full."""
        if len(self._inbox) >= RECEIVE_BUFFER_DATAGRAMS:
            self.dropped += 1
            return
        self._inbox.append((data, from_))
        self._schedule_drain()

    def _schedule_drain(self) -> None:
        if not self._drain_scheduled:
            self._drain_scheduled = True
            self._network.loop.call_soon(self._drain, context=self._context)

    def _drain(self) -> None:
        self._drain_scheduled = False
        for _ in range(min(len(self._inbox), DATAGRAMS_PER_DRAIN_MAX)):
            if self._closed:
                return
            data, from_ = self._inbox.popleft()
            try:
                self._on_datagram(data, from_)
            finally:
                if self._inbox:
                    self._schedule_drain()

    def close(self) -> None:
        if not is_dead(self.owner):
            self.kill()

    def kill(self) -> None:
        """Close the socket, even if its process has died."""
        if self._closed:
            return
        self._closed = True
        self._inbox.clear()
        self._network.forget_datagrams(self)
