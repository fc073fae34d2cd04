"""Finds out from Linux's /proc whether a worker's gunicorn master is reloading or stopping.

A worker gets the same SIGTERM in both cases. Before it sends the signal, a master that reloads forks the new workers,
and a master that stops closes its ports.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from pyconsul_agent.api.locking.blocks import walk_stack

PROC = Path("/proc")
PARENT_FIELD = 1
START_TIME_FIELD = 19
"""Positions in /proc/PID/stat, counted from the field after the program's name."""


class GunicornMaster:
    """The parent of this worker. `worker` is gunicorn's object for this process."""

    def __init__(self, listener_descriptors: Iterable[int], worker: object) -> None:
        self._worker = worker
        self._pid = os.getppid()
        self._directory = PROC / str(self._pid)
        self._listener_names = {str(descriptor) for descriptor in listener_descriptors if descriptor >= 0}

    def has_worker_booted(self) -> bool:
        """Return whether this worker has loaded the application. The master exits if a worker fails to."""
        return bool(getattr(self._worker, "booted", True))

    def can_worker_linger(self) -> bool:
        """Return whether this worker can delay its exit without leaving requests unanswered.

        With `--reuse-port`, the master has no ports, and the kernel sends connections to each worker until it exits.
        A threaded worker of gunicorn 23 keeps its idle connections open until it exits.
        """
        return bool(self._listener_names) and not getattr(self._worker, "nr_conns", 0)

    def has_closed_ports(self) -> bool:
        """Return whether the master is known to have closed its ports. That is hidden if it runs as another user."""
        try:
            open_names = os.listdir(self._directory / "fd")
        except OSError:
            return False
        return bool(self._listener_names) and self._listener_names.isdisjoint(open_names)

    def workers_forked_since(self, since_uptime_s: float) -> list[int]:
        """Return the PIDs of the master's workers that were forked after the given `uptime_s()`."""
        pids = []
        for process in PROC.glob("[0-9]*"):
            with suppress(OSError):  # the process has exited, or is hidden
                _, _, status = (process / "stat").read_bytes().rpartition(b")")
                fields = status.split()
                if not fields or int(fields[PARENT_FIELD]) != self._pid:
                    continue
                started_at = int(fields[START_TIME_FIELD]) / os.sysconf("SC_CLK_TCK")
                if started_at > since_uptime_s and self._is_worker(process):
                    pids.append(int(process.name))
        return pids

    def _is_worker(self, child: Path) -> bool:
        """Return whether a child runs gunicorn. In a container, the master also adopts other programs' orphans."""
        # With setproctitle, a worker has the master's title until it sets its own.
        known_titles = [(process / "cmdline").read_bytes() for process in (self._directory, PROC / "self")]
        return (child / "cmdline").read_bytes() in known_titles


def find_master() -> GunicornMaster | None:
    """Return the master, or None unless this process is a gunicorn worker on Linux."""
    if sys.platform != "linux":
        return None
    for frame in walk_stack(sys._getframe()):
        if frame.f_globals.get("__name__") == "gunicorn.arbiter" and frame.f_code.co_name == "spawn_worker":
            listeners = getattr(frame.f_locals.get("self"), "LISTENERS", ())
            worker = frame.f_locals.get("worker")
            if listeners:  # a gevent worker moves the master's descriptors into its own socket objects
                listeners = getattr(worker, "sockets", listeners)
            descriptors = [listener.fileno() for listener in listeners]
            return GunicornMaster(descriptors, worker)
    return None


def uptime_s() -> float:
    """Return the time on the clock that /proc uses for the start of a process."""
    if sys.platform != "linux":
        raise OSError("only Linux has this clock")
    return time.clock_gettime(time.CLOCK_BOOTTIME)
