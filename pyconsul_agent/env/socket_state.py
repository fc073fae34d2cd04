"""Asks the kernel about a connection, for what the event loop has not read yet. Only Linux can tell."""

from __future__ import annotations

import asyncio
import select
import socket
import struct
import sys

from pyconsul_agent.env.platforms import IS_UNIX

if IS_UNIX:
    import fcntl
    import termios


def has_unread_input(transport: asyncio.BaseTransport) -> bool:
    """Return whether data, or the end of it, is waiting to be read."""
    return _has_event(transport, "POLLIN")


def has_peer_closed(transport: asyncio.BaseTransport) -> bool:
    """Return whether the peer has closed its sending side, even if data before that is still unread."""
    return _has_event(transport, "POLLRDHUP")


def has_peer_reset(transport: asyncio.BaseTransport) -> bool:
    """Return whether the connection is gone. After the peer's half-close, the event loop no longer looks."""
    return transport.is_closing() or _has_event(transport, "POLLHUP")


def reset_on_close(transport: asyncio.BaseTransport) -> None:
    """Make any close reset the connection, also the kernel's after this process has been killed."""
    sock = transport.get_extra_info("socket")
    if IS_UNIX and hasattr(sock, "fileno"):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def unacknowledged_bytes(transport: asyncio.BaseTransport) -> int:
    """Return how many bytes the kernel has accepted, but the peer's machine has not acknowledged, or 0 if unknown."""
    sock = transport.get_extra_info("socket")
    if not hasattr(sock, "fileno"):  # a simulated connection
        return int(transport.get_extra_info("unacknowledged_bytes") or 0)
    if not IS_UNIX:
        return 0
    try:
        count = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4))
    except OSError, ValueError:  # another system, or a socket that has just closed
        return 0
    return int.from_bytes(count, sys.byteorder)


def _has_event(transport: asyncio.BaseTransport, name: str) -> bool:
    sock = transport.get_extra_info("socket")
    if not (hasattr(sock, "fileno") and hasattr(select, name)):  # a simulated connection, or another system
        return False
    poller = select.poll()
    poller.register(sock.fileno(), getattr(select, name))
    return bool(poller.poll(0))
