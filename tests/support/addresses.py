"""Loopback addresses that no other program of these uses at the same time, and free ports."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager

LAN_PORT = 8301
NETS_APART = 60
"""So far is the next net to try, beyond those that other programs have by default."""

WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:])
"""Of this process among those that share the tests."""


def own(ip: str) -> str:
    """127.0.x.y as no other process has it that shares the tests: any two of them may come to one file of tests."""
    return ip.replace("127.0.", f"127.{WORKER}.", 1)


@contextmanager
def claimed_net(first: str) -> Iterator[str]:
    """The first three parts of loopback addresses that no other program of these uses: `first`, or the next such net.

    A bound port at the net's end says to others that it is taken; the system releases it with the process.
    """
    begin, _, third = first.rpartition(".")
    for number in range(int(third), 255, NETS_APART):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as claim:
            try:
                claim.bind((f"{begin}.{number}.254", LAN_PORT))
            except OSError:
                continue
            yield f"{begin}.{number}"
            return
    raise OSError(f"every net from {first} on is in use")
