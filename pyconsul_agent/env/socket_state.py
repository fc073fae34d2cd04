"""Asks the kernel about a connection, for what the event loop has not read yet. Only Linux can tell."""

from __future__ import annotations

import asyncio
import select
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
