"""Listeners that start a relay for each accepted connection. Relays keep running after their listener closes."""

from __future__ import annotations

import asyncio
import socket
from functools import partial
from pathlib import Path

from pyconsul_agent.api.connect.credentials import PeerRefused
from pyconsul_agent.api.connect.relay import NothingSent, Relay
from pyconsul_agent.api.connect.routes import Inbound, Outbound
from pyconsul_agent.api.connect.sockets import Address, describe, format_address, listen
from pyconsul_agent.api.log import LOG
from pyconsul_agent.env.descriptors import check_room
from pyconsul_agent.errors import ConsulError, NetError

ACCEPT_PAUSE_S = 1.0


class Listeners:
    """A program's proxy listeners and their connections.

    The open file limit caps the number of connections, with the last eighth reserved for outgoing connections.
    """

    def __init__(self) -> None:
        self.routes: dict[Address, Inbound | Outbound] = {}
        """The route for each listening address. A route may be replaced at any time."""
        self._sockets: dict[Address, socket.socket] = {}
        self._connect_tasks: dict[asyncio.Task[None], socket.socket] = {}
        self._relays: set[Relay] = set()
        self._slot_freed = asyncio.Event()

    @property
    def connections(self) -> int:
        """The number of open connections, including those that are still in the handshake."""
        return len(self._connect_tasks) + len(self._relays)

    async def add(self, address: Address, route: Inbound | Outbound, mode: int | None = None) -> None:
        """Listen on `address` and send its connections to `route`. Raises NetError."""
        if not isinstance(address, str) and not address[1]:
            raise NetError(f"listen tcp {format_address(address)}: a port is missing")
        self._sockets[address] = await listen(address, mode)
        self.routes[address] = route
        self._resume_accepting(address)

    def remove(self, address: Address) -> None:
        """Stop accepting connections on `address`."""
        del self.routes[address]
        with self._sockets.pop(address) as sock:
            asyncio.get_running_loop().remove_reader(sock.fileno())
        if isinstance(address, str):
            Path(address).unlink(missing_ok=True)

    def remove_all(self) -> None:
        """Stop accepting connections on all addresses."""
        for address in list(self.routes):
            self.remove(address)

    async def wait_drained(self) -> None:
        """Wait until all connections have closed."""
        while self.connections:
            self._slot_freed.clear()
            await self._slot_freed.wait()

    async def close(self) -> None:
        """Close all listeners and connections."""
        self.remove_all()
        for task in self._connect_tasks:
            task.cancel()
        for relay in list(self._relays):
            relay.close()
        await self.wait_drained()

    def _resume_accepting(self, address: Address) -> None:
        if address in self._sockets:
            asyncio.get_running_loop().add_reader(self._sockets[address].fileno(), self._accept, address)

    def _accept(self, address: Address) -> None:
        loop = asyncio.get_running_loop()
        listener = self._sockets[address]
        try:
            check_room()
            client_socket, peer = listener.accept()
        except BlockingIOError, ConnectionAbortedError:
            return
        except OSError as error:
            LOG.error("cannot accept on %s: %s", format_address(address), describe(error))
            loop.remove_reader(listener.fileno())
            loop.call_later(ACCEPT_PAUSE_S, self._resume_accepting, address)
            return
        client_socket.setblocking(False)
        task = loop.create_task(self._connect(self.routes[address], client_socket))
        self._connect_tasks[task] = client_socket
        task.add_done_callback(partial(self._on_connected, peer or "a local process", address))

    async def _connect(self, route: Inbound | Outbound, client_socket: socket.socket) -> None:
        relay = Relay(*await route.connect(client_socket), self._on_closed)
        self._relays.add(relay)
        relay.start()

    def _on_connected(self, peer: Address, address: Address, task: asyncio.Task[None]) -> None:
        client_socket = self._connect_tasks.pop(task)
        self._slot_freed.set()
        if task.cancelled():
            client_socket.close()
        elif (error := task.exception()) is not None:
            client_socket.close()
            reason = describe(error) if isinstance(error, OSError | ConsulError) else repr(error)
            log = LOG.debug if isinstance(error, NothingSent | PeerRefused) else LOG.error  # the check logs refusals
            log("connection from %s to %s failed: %s", format_address(peer), format_address(address), reason)

    def _on_closed(self, relay: Relay) -> None:
        self._relays.discard(relay)
        self._slot_freed.set()
