"""Tells whether an address leads to this machine or container. It resolves no name, which could block."""

from __future__ import annotations

import ipaddress
import socket
from urllib.parse import urlsplit

from pyconsul_agent.api.connection import Connection
from pyconsul_agent.env.embedded.loopback import can_listen_on


def is_loopback(host: str) -> bool:
    """Return whether a host means a different machine to each caller: its own."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return address.is_loopback or address.is_unspecified


def is_local_agent(connection: Connection) -> bool:
    """Return whether the agent is known to be on this machine or in this container."""
    host = urlsplit(connection.url).hostname or ""
    if connection.unix_path or is_loopback(host) or host == socket.gethostname().lower():
        return True
    try:
        ipaddress.ip_address(host)
        return can_listen_on(host)
    except ValueError, OSError:  # a name, or a system without IPv6
        return False
