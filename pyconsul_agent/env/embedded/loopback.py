"""Loopback addresses and ports for local agents."""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import secrets
import socket
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass

from pyconsul_agent.env.platforms import IS_UNIX
from pyconsul_agent.errors import ConfigError

LOOPBACK_NETWORK = "127.64.0.0/10"
"""The network from which addresses are picked at random. It is unused by default."""
ENV_VAR = "PYCONSUL_LOOPBACK"
"""The environment variable that overrides `LOOPBACK_NETWORK` with another network or with SHARED."""
SHARED_ADDRESS = "127.0.0.1"
SHARED_PORTS = range(10_000, 32_768)
"""The ports for agents that share an address.

They are below the ephemeral range, so an outgoing connection cannot take an agent's port while the agent is down.
"""
BIND_ATTEMPTS_MAX = 16

_recent_ports: deque[int] = deque(maxlen=2000)
"""The ports most recently picked in this process. Their agents may not be listening yet."""


@dataclass(frozen=True, slots=True)
class AgentAddress:
    """An agent's address and its ports, by purpose."""

    address: str
    ports: dict[str, int]


def pick_free_address(ports: Mapping[str, int], environ: Mapping[str, str]) -> AgentAddress:
    """Pick an address and ports for an agent, preferring `ports` if they are free. Raises ConfigError or OSError.

    Linux can bind all of 127.0.0.0/8, so each agent gets its own address, and a port changes only if another program
    listens on it on all addresses. On other systems, agents share one address and use random ports, because two
    processes starting together would both find the preferred ports free.
    """
    # Windows can bind other loopback addresses too, but Wine cannot keep them apart, so that would be untested.
    default = LOOPBACK_NETWORK if IS_UNIX else SHARED_ADDRESS
    address = text = environ.get(ENV_VAR) or default
    if text != SHARED_ADDRESS:
        network = _parse_network(text)
        random_address = str(network[1 + secrets.randbelow(network.num_addresses - 2)])
        address = random_address if can_listen_on(random_address) else SHARED_ADDRESS
    with contextlib.ExitStack() as stack:
        return AgentAddress(address, {name: _reserve_port(stack, address, port) for name, port in ports.items()})


def can_listen_on(address: str) -> bool:
    """Return whether this machine can listen on the address. Raises OSError."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family) as probe:
        try:
            probe.bind((address, 0))
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                raise
            return False
    return True


def _random_port() -> int:
    while (port := secrets.choice(SHARED_PORTS)) in _recent_ports:
        pass
    _recent_ports.append(port)
    return port


def _reserve_port(exit_stack: contextlib.ExitStack, address: str, requested_port: int) -> int:
    """Return a port that is free for TCP and UDP. The sockets stay open so that it is not picked twice."""
    for tries_left in reversed(range(BIND_ATTEMPTS_MAX)):
        if address == SHARED_ADDRESS:
            requested_port = _random_port()
        stream = exit_stack.enter_context(socket.socket())
        udp_socket = exit_stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        try:
            stream.bind((address, requested_port))
            port: int = stream.getsockname()[1]
            udp_socket.bind((address, port))
        except OSError:
            if not tries_left:
                raise
            requested_port = 0
        else:
            return port
    raise AssertionError("unreachable: the last attempt returns or raises")


def _parse_network(text: str) -> ipaddress.IPv4Network:
    try:
        network = ipaddress.IPv4Network(text)
    except ValueError as error:
        raise ConfigError(f"{ENV_VAR}: {error}") from None
    if not network.is_loopback or network.prefixlen > 30:
        raise ConfigError(f"{ENV_VAR}: {text} is not a network of loopback addresses")
    return network
