"""Non-blocking sockets for relays: TCP by name or address, and Unix sockets."""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import os
import socket
from pathlib import Path

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.net_errors import dial_failure, listen_failure, tls_reason
from pyconsul_agent.env.platforms import require_unix
from pyconsul_agent.env.real_net import address_family, bind_socket, connect_socket, set_stream_options
from pyconsul_agent.errors import NetError
from pyconsul_agent.primitives.hostport import endpoint

Address = tuple[str, int] | str
"""Host and port, or the path of a Unix socket."""

LISTEN_BACKLOG = 1024
BUSY_RETRY_S = 0.01


def format_address(address: Address) -> str:
    """Format an address for log messages."""
    return address if isinstance(address, str) else endpoint(*address[:2])


def describe(error: Exception) -> str:
    """Format an error for log messages."""
    return "i/o timeout" if isinstance(error, TimeoutError) else tls_reason(error)


async def dial(address: Address) -> socket.socket:
    """Connect to an address. The caller must apply a timeout. Raises NetError."""
    if isinstance(address, str):
        return await _connect_socket(address)
    *first_hosts, last_host = await _resolve_host(address[0])
    for host in first_hosts:
        try:
            return await _connect_socket((host, address[1]))
        except NetError:
            continue  # only the last address's error is reported
    return await _connect_socket((last_host, address[1]))


async def _connect_socket(address: Address) -> socket.socket:
    if isinstance(address, str):
        require_unix("a Unix socket")
    sock = socket.socket(socket.AF_UNIX if isinstance(address, str) else address_family(address[0]))
    try:
        sock.setblocking(False)
        if isinstance(address, str):
            while (error_code := sock.connect_ex(address)) == errno.EAGAIN:  # a full backlog cannot be polled for
                await sleep(BUSY_RETRY_S)
            if error_code:
                raise OSError(error_code, os.strerror(error_code))
        else:
            set_stream_options(sock)
            await connect_socket(sock, address)
    except BaseException as error:
        sock.close()
        if isinstance(error, OSError):
            raise dial_failure("unix" if isinstance(address, str) else "tcp", format_address(address), error) from None
        if isinstance(error, OverflowError):
            raise NetError(f"dial tcp {format_address(address)}: invalid port") from None
        raise
    return sock


async def listen(address: Address, mode: int | None = None) -> socket.socket:
    """Return a listening socket. Raises NetError.

    For a Unix socket, `mode` sets the file permissions, and a stale socket file is replaced.
    """
    if isinstance(address, str):
        require_unix("a Unix socket")
        sock = socket.socket(socket.AF_UNIX)
    else:
        sock = bind_socket(socket.SOCK_STREAM, "tcp", address[0] and (await _resolve_host(address[0]))[0], address[1])
    try:
        if isinstance(address, str):
            sock.setblocking(False)
            if Path(address).is_socket() and sock.connect_ex(address) == errno.ECONNREFUSED:
                os.unlink(address)
            sock.bind(address)
            if mode is not None:
                os.chmod(address, mode)
        sock.listen(LISTEN_BACKLOG)
    except OSError as error:
        sock.close()
        raise listen_failure("unix" if isinstance(address, str) else "tcp", format_address(address), error) from None
    return sock


async def _resolve_host(host: str) -> list[str]:
    """Resolve a host name to IP addresses, with IPv4 addresses first."""
    try:
        return [str(ipaddress.ip_address(host))]
    except ValueError:
        loop = asyncio.get_running_loop()
    try:
        address_infos = await loop.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, ValueError:
        raise NetError(f"lookup {host}: no such host") from None
    return [str(address_info[4][0]) for address_info in sorted(address_infos, key=lambda info: info[0])]
