"""A simulated machine: addresses, ports, clocks, power."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from pyconsul_agent.env.base import Address
from pyconsul_agent.env.net_errors import listen_failure
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.sim.disk import SimDisk
from pyconsul_agent.sim.slow_line import SlowLine

EPHEMERAL_PORTS = (32768, 60999)
WILDCARD_IPS = ("0.0.0.0", "::", "")  # noqa: S104 - names of "any address", nothing is bound here
LOOPBACK = "127.0.0.1"

Command = Callable[[Sequence[str], bytes], Awaitable[tuple[int, bytes]]]
"""A simulated program: an async function that takes arguments and stdin, and returns an exit code and output."""


def is_loopback(ip: str) -> bool:
    """Return whether `ip` is a loopback address."""
    return ip.startswith("127.") or ip == "::1"


class SimHost:
    """A simulated machine's addresses, clock offset and disk, which persist across process restarts."""

    def __init__(self, name: str, ips: Sequence[str], disk: SimDisk) -> None:
        self.name = name
        self.ips = list(ips)
        self.disk = disk
        self.up = True
        self.uplink: SlowLine | None = None
        self.downlink: SlowLine | None = None
        self.wall_offset_s = 0.0
        self.commands: dict[str, Command] = {}
        self.listeners: dict[Address, Any] = {}
        self.datagrams: dict[Address, Any] = {}
        self.unix: dict[str, Any] = {}
        """The `SimListener` and `SimDatagrams` sockets bound on this host, keyed by address or path."""
        self._next_port = EPHEMERAL_PORTS[0]

    def __repr__(self) -> str:
        return f"<SimHost {self.name} {'up' if self.up else 'down'}>"

    def owns(self, ip: str) -> bool:
        return ip in self.ips or is_loopback(ip)

    def source_ip(self, destination_ip: str) -> str:
        """Return the source address for packets sent to `destination_ip`."""
        return LOOPBACK if is_loopback(destination_ip) else self.ips[0]

    def ephemeral_port(self) -> int:
        low, high = EPHEMERAL_PORTS
        port = self._next_port
        self._next_port = low if port == high else port + 1
        return port

    def take_port(self, bound_addresses: Sequence[Address], network: str, ip: str, port: int) -> Address:
        """Return the address to bind, choosing a free port for port 0. Raises NetError with Go's wording."""
        if ip not in WILDCARD_IPS and not self.owns(ip):
            raise listen_failure(network, endpoint(ip, port), OSError(errno.EADDRNOTAVAIL, ""))
        if port == 0:
            port = self.ephemeral_port()
            while any(bound_address[1] == port for bound_address in bound_addresses):
                port = self.ephemeral_port()
        for bound_ip, bound_port in bound_addresses:
            if bound_port == port and (bound_ip == ip or bound_ip in WILDCARD_IPS or ip in WILDCARD_IPS):
                raise listen_failure(network, endpoint(ip, port), OSError(errno.EADDRINUSE, ""))
        return ip, port
