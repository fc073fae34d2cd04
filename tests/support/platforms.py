"""Skips the tests that need features of Linux which other systems, such as macOS, do not have."""

from __future__ import annotations

import os
import socket

import pytest


def _can_bind(address: str) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((address, 0))
        except OSError:
            return False
    return True


HAS_PROC = os.path.isdir("/proc/self")
HAS_LOOPBACK_ADDRESSES = _can_bind("127.0.0.2")
NO_LOOPBACK_ADDRESSES = "needs Linux: loopback addresses other than 127.0.0.1"

needs_proc = pytest.mark.skipif(not HAS_PROC, reason="needs Linux: /proc")
needs_loopback_addresses = pytest.mark.skipif(not HAS_LOOPBACK_ADDRESSES, reason=NO_LOOPBACK_ADDRESSES)
