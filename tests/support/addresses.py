"""Allocates loopback addresses that no other test process is using."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager

LAN_PORT = 8301
NETS_APART = 60
"""The step to the next subnet to try. It skips the subnets that other scripts use by default."""

WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:])
"""This process's pytest-xdist worker number."""


def worker_ip(ip: str) -> str:
    """Map 127.0.x.y to an address unique to this worker, since two workers may run tests from the same file."""
    return ip.replace("127.0.", f"127.{WORKER}.", 1)


@contextmanager
def claimed_net(first: str) -> Iterator[str]:
    """Claim an unused loopback subnet, starting the search at `first`, and provide its first three octets.

    The claim is a bound port at the end of the subnet, which the system releases when the process exits.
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
