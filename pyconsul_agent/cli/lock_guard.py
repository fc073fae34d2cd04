"""A watchdog for `lock`, which kills the child's process group if `lock` itself is killed or suspended.

It is a standalone program, run by path with `python -I -S`, so it imports nothing from the package. It reads lines from
standard input: the process group ID, then increasing deadlines on `env.boot_clock`, and finally `done`.
"""

from __future__ import annotations

import os
import select
import time

SIGKILL = 9
"""POSIX fixes this number. Importing `signal` and `contextlib` would double this program's cost."""
POLL_INTERVAL_S = 0.1
"""The polling interval. A timer would not count the time during which the machine was suspended."""
DEADLINE_CLOCK_ID = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def main() -> None:
    """Wait for `done` on standard input. Kill the process group if a deadline passes or the input closes first."""
    group = 0
    deadline = float("inf")
    partial_line = b""
    while True:
        if select.select([0], [], [], POLL_INTERVAL_S)[0]:
            if not (chunk := os.read(0, 4096)):
                break
            *lines, partial_line = (partial_line + chunk).split(b"\n")
            for line in lines:
                if line == b"done":
                    return
                group, deadline = (group, float(line)) if group else (int(line), deadline)
        elif time.clock_gettime(DEADLINE_CLOCK_ID) >= deadline:
            break
    if group:
        try:
            os.killpg(group, SIGKILL)
        except ProcessLookupError:
            return


if __name__ == "__main__":
    main()
