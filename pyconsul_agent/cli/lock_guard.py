"""The guard of `lock`: kills the program's process group when `lock` itself is killed or stopped.

A program of its own, run by its path with `python -I -S`, so it imports nothing of the package. Standard input has
lines: the process group, then ever later deadlines on the clock of `env.boot_clock`, then `done`.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import time

TICK_S = 0.1
"""The polling interval. A timer would not count the time during which the machine was suspended."""
CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def main() -> None:
    """Return at `done`; kill the group at a deadline, or when the input ends."""
    group, deadline, rest = 0, float("inf"), b""
    while True:
        if select.select([0], [], [], TICK_S)[0]:
            if not (piece := os.read(0, 4096)):
                break
            *lines, rest = (rest + piece).split(b"\n")
            for line in lines:
                if line == b"done":
                    return
                group, deadline = (group, float(line)) if group else (int(line), deadline)
        elif time.clock_gettime(CLOCK) >= deadline:
            break
    if group:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)


if __name__ == "__main__":
    main()
