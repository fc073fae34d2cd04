"""Isolates the whole run in its own namespaces, so that it never leaves anything behind.

The program re-executes itself under `unshare`, with new network, mount and PID namespaces. When it exits or is killed,
the kernel kills all its processes and removes its networks and mounts. The host is unaffected, names and addresses
cannot collide with another run's, and the host's firewall does not interfere.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence

MARK = "PYCONSUL_TORTURE_INSIDE"
PROGRAMS = ("unshare", "nsenter", "mount", "ip", "nft", "gcc")
UNSHARE = ("unshare", "--net", "--mount", "--propagation", "private", "--pid", "--fork", "--kill-child", "--mount-proc")


def why_not() -> str:
    """Return the reason why this machine cannot run the test, or "" if it can."""
    if os.geteuid():
        return "not root"
    missing = [name for name in PROGRAMS if shutil.which(name) is None]
    if missing:
        return f"no {', '.join(missing)}"
    if not os.path.exists("/dev/net/tun"):
        return "no /dev/net/tun"
    done = subprocess.run([*UNSHARE, "true"], capture_output=True, text=True, stdin=subprocess.DEVNULL)
    return f"cannot create namespaces: {done.stderr.strip()}" if done.returncode else ""


def enter(arguments: Sequence[str]) -> None:
    """Re-execute this program in new namespaces, unless it is already running in them."""
    if os.environ.get(MARK):
        return
    os.environ[MARK] = "1"
    os.execvp(UNSHARE[0], [*UNSHARE, sys.executable, *arguments])


def is_inside() -> bool:
    """Return whether this process is running in the namespaces that `enter` creates."""
    return bool(os.environ.get(MARK))
