"""Finds out whether a server belongs to the test run, without connecting to it.

Whatever cannot be attributed to the run counts as someone else's, such as a port that a container engine publishes.
"""

from __future__ import annotations

import gc
import ipaddress
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

type IPAddress = ipaddress.IPv4Address | ipaddress.IPv6Address
type Endpoint = tuple[IPAddress, int] | str
"""An address and a port, or the path of a Unix socket."""

PROC = Path("/proc")
TCP_LISTEN = "0A"
UNIX_LISTEN = "00010000"


class Run(NamedTuple):
    """The processes of a test run."""

    root_pid: int
    """The process from which they descend: this one, or the controller of pytest-xdist."""
    started_at_s: float
    """When the run began, on Linux's boot clock. `consul agent & exec pytest` leaves an older child."""


def parse_ip(host: str) -> IPAddress:
    """Parse an address, and unwrap an IPv4 address that is written as IPv6. Raises ValueError."""
    address = ipaddress.ip_address(host.partition("%")[0])
    return getattr(address, "ipv4_mapped", None) or address


def is_served_by(run: Run, endpoint: Endpoint) -> bool:
    """Return whether a connection to `endpoint` can reach only a process of the run."""
    if not (PROC / "thread-self/net/tcp").exists():
        return endpoint in _listeners_in_this_process()
    inodes = set(_unix_listeners(endpoint) if isinstance(endpoint, str) else _tcp_listeners(*endpoint))
    return bool(inodes) and {f"socket:[{inode}]" for inode in inodes} <= set(_open_files(run))


def _listeners_in_this_process() -> Iterator[Endpoint]:
    for value in gc.get_objects():
        # `isinstance` would evaluate lazy proxies, such as Django's settings.
        if not issubclass(type(value), socket.socket) or value.type != socket.SOCK_STREAM:
            continue
        try:
            value.getpeername()
        except OSError:  # a listener has no peer
            with suppress(OSError):  # the socket is closed
                name = value.getsockname()
                yield (parse_ip(name[0]), name[1]) if isinstance(name, tuple) else os.path.realpath(name)


def _rows(table: str) -> list[list[str]]:
    with suppress(FileNotFoundError):  # a kernel without IPv6
        lines = (PROC / "thread-self/net" / table).read_text(errors="surrogateescape").splitlines()
        return [line.split() for line in lines[1:]]
    return []


def _tcp_listeners(address: IPAddress, port: int) -> Iterator[str]:
    """Yield the inode of each socket that might accept a connection to this address."""
    for _, local, _, state, _, _, _, _, _, inode, *_ in (*_rows("tcp"), *_rows("tcp6")):
        host_hex, _, port_hex = local.partition(":")
        if state != TCP_LISTEN or int(port_hex, 16) != port:
            continue
        words = [int(host_hex[start : start + 8], 16) for start in range(0, len(host_hex), 8)]
        bound = parse_ip(str(ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))))
        if bound == address or (bound.is_unspecified and address.is_loopback and bound.version >= address.version):
            yield inode


def _unix_listeners(path: str) -> Iterator[str]:
    for _, _, _, flags, _, _, inode, *words in _rows("unix"):
        if flags == UNIX_LISTEN and words and os.path.realpath(" ".join(words)) == path:
            yield inode


def _open_files(run: Run) -> Iterator[str]:
    for pid in {os.getpid(), *_processes(run)}:
        with suppress(OSError):  # the process has ended, or is another user's
            for descriptor in list((PROC / str(pid) / "fd").iterdir()):
                with suppress(OSError):  # the file has been closed
                    yield os.readlink(descriptor)


def _processes(run: Run) -> list[int]:
    ticks_per_s = os.sysconf("SC_CLK_TCK")
    children: dict[int, list[int]] = {}
    for path in PROC.glob("[0-9]*"):
        with suppress(OSError):  # the process has ended
            fields = (path / "stat").read_bytes().rpartition(b")")[2].split()
            parent, started_at_ticks = int(fields[1]), int(fields[19])
            if started_at_ticks >= int(run.started_at_s * ticks_per_s):
                children.setdefault(parent, []).append(int(path.name))
    pids = [run.root_pid]
    for pid in pids:
        pids.extend(children.pop(pid, ()))  # the list is the queue of a breadth-first search
    return pids
