"""Decides from which address an agent dials the server port (8300), for servers and clients alike."""

from __future__ import annotations

import asyncio
import ipaddress

from pyconsul_agent.env.base import Net, open_stream
from pyconsul_agent.errors import SourceUnavailable


def source_address(bind_host: str | None, server_host: str) -> str | None:
    """Return the address from which to dial a server, or None to let the kernel choose.

    compat: Consul also uses a bind address that cannot reach the server, and its connections then fail.
    """
    if bind_host is None:
        return None
    try:
        source = ipaddress.ip_address(bind_host)
        server = ipaddress.ip_address(server_host)
    except ValueError:  # the dial reports an invalid server address
        return None
    if source.is_unspecified or source.version != server.version:
        return None
    if source.is_loopback and not server.is_loopback:
        return None
    return bind_host


async def open_server_stream(
    net: Net,
    bind_host: str | None,
    host: str,
    port: int,
    *,
    timeout_s: float,
    kind: type[asyncio.StreamReader] = asyncio.StreamReader,
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to a server's port, from the agent's bind address if that is possible. Raises NetError."""
    local_host = source_address(bind_host, host)
    try:
        return await open_stream(net, host, port, local_host=local_host, timeout_s=timeout_s, kind=kind)
    except SourceUnavailable:
        return await open_stream(net, host, port, timeout_s=timeout_s, kind=kind)
