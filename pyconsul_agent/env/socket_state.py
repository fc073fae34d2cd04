"""Asks the kernel about a connection, for what the event loop has not read yet. Only Linux can tell."""

from __future__ import annotations

import asyncio
import select


def has_unread_input(transport: asyncio.BaseTransport) -> bool:
    """Return whether data, or the end of it, is waiting to be read."""
    return _has_event(transport, "POLLIN")


def has_peer_closed(transport: asyncio.BaseTransport) -> bool:
    """Return whether the peer has closed its sending side, even if data before that is still unread."""
    return _has_event(transport, "POLLRDHUP")


def _has_event(transport: asyncio.BaseTransport, name: str) -> bool:
    sock = transport.get_extra_info("socket")
    if not (hasattr(sock, "fileno") and hasattr(select, name)):  # a simulated connection, or another system
        return False
    poller = select.poll()
    poller.register(sock.fileno(), getattr(select, name))
    return bool(poller.poll(0))
