"""Gives each test process a loopback-only network namespace, where possible (as root on Linux).

In that namespace, every address and port is free, and nothing that a test starts can reach another machine. A namespace
applies to a thread, and to the threads and processes that it starts afterwards.
"""

from __future__ import annotations

import ctypes
import fcntl
import functools
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager

CLONE_NEWNET = 0x40000000
SIOCGIFFLAGS, SIOCSIFFLAGS, IFF_UP = 0x8913, 0x8914, 1
INTERFACE = struct.Struct("16sh22x")
CURRENT = "/proc/thread-self/ns/net"

_outer: int | None = None
"""A descriptor for the process's original network namespace, set once it has created its own."""


def _enter(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot change the network namespace")


@functools.cache
def _create_namespace() -> int | None:
    global _outer
    if not os.path.exists(CURRENT):
        return None
    outer = os.open(CURRENT, os.O_RDONLY)
    if ctypes.CDLL(None).unshare(CLONE_NEWNET):
        os.close(outer)
        return None
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        _, flags = INTERFACE.unpack(fcntl.ioctl(any_socket, SIOCGIFFLAGS, INTERFACE.pack(b"lo", 0)))
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, INTERFACE.pack(b"lo", flags | IFF_UP))
    _outer = outer
    return os.open(CURRENT, os.O_RDONLY)


def go_offline() -> bool:
    """Move this thread into the process's private network. Return False if one cannot be created."""
    if (namespace_fd := _create_namespace()) is not None:
        _enter(namespace_fd)
    return namespace_fd is not None


def go_online() -> None:
    """Move this thread back into the process's original network."""
    if _outer is not None:
        _enter(_outer)


@contextmanager
def online() -> Iterator[None]:
    """Use the process's original network for the duration of the block, for a download."""
    if _outer is None:
        yield
        return
    with enter_namespace(f"/proc/self/fd/{_outer}"):
        yield


@contextmanager
def enter_namespace(namespace: str) -> Iterator[None]:
    """Run the block with this thread in the network namespace at the given /proc path. Raises OSError."""
    with open(CURRENT, "rb") as before, open(namespace, "rb") as other:
        _enter(other.fileno())
        try:
            yield
        finally:
            _enter(before.fileno())
