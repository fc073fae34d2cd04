"""Runs one pyconsul or Consul server in its namespace. The data directory persists across restarts."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import struct
import time
from collections.abc import Sequence
from pathlib import Path

from scripts.lib.torture.ask import Answer, NoAnswer, ask
from scripts.lib.torture.net import Net, run
from tests.support.processes import OURS, AgentProcess, words_of

ROOT = Path(__file__).resolve().parents[3]
BAD_WORDS = (
    "Traceback",
    "never retrieved",
    "was never awaited",
    "was destroyed but it is pending",
    "RuntimeWarning",
    "error in the event loop",
)
"""Text that must never appear in a pyconsul server's log, under any fault."""
SMALL_DISK = "64m"
STOP_S = 40.0
SETTINGS = (
    'performance { raft_multiplier = 1 } raft_snapshot_threshold = 1024 raft_snapshot_interval = "10s"'
    " raft_trailing_logs = 256 disable_update_check = true"
    " limits { http_max_conns_per_client = 1000 }"
    ' autopilot { server_stabilization_time = "2s" cleanup_dead_servers = false }'
)
"""The servers' configuration.

Snapshots and compaction are frequent, so that returning servers catch up from both logs and snapshots. Dead servers are
not removed: as in Consul, that would end their sessions before the TTL, which clients could not distinguish from a bug.
"""


class Server(AgentProcess):
    """A server process, numbered from 1.

    `real` is the path to a Consul binary, or "" for pyconsul. `more` contains flags that all servers share.
    """

    def __init__(self, net: Net, folder: Path, number: int, *, real: str = "", more: Sequence[str] = ()) -> None:
        self.net, self.number, self.real = net, number, real
        self.name = f"s{number}"
        self.ip = net.ips[number]
        super().__init__((), self.ip, folder / f"{self.name}.log", folder=folder / self.name)
        self.data = self.folder / "data"
        self.starts: list[float] = []
        """The monotonic times at which the server was started."""
        self.has_small_disk = False
        self._clock = self.folder / "clock"
        self._sync_delay = self.folder / "sync-delay"
        joins = [f"-retry-join={ip}" for ip in net.ips.values() if ip != self.ip]
        flags = [
            "-server",
            "-bootstrap-expect=3",
            "-retry-interval=1s",
            *joins,
            "-log-level=info",
            f"-hcl={SETTINGS}",
            *more,
        ]
        words = words_of((real,) if real else OURS, self.name, self.ip, self.data, *flags, *more)
        self.words = [*net.enter(number), *words]
        if not real:
            self.environ |= {
                "LD_PRELOAD": str(folder / "faults.so"),
                "TORTURE_CLOCK": str(self._clock),
                "TORTURE_SYNC_DELAY": str(self._sync_delay),
            }

    def prepare(self, *, small_disk: bool) -> None:
        """Create the server's directories. With `small_disk`, its data is on a tmpfs that `fill` can fill."""
        shutil.rmtree(self.folder, ignore_errors=True)  # left over from an earlier run
        self.log_path.unlink(missing_ok=True)
        self.data.mkdir(parents=True)
        self.has_small_disk = small_disk
        if small_disk:
            run("mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK}", "none", str(self.data))
        if not self.real:
            self._clock.write_bytes(struct.pack("d", 0.0))
            self._sync_delay.write_bytes(struct.pack("d", 0.0))

    # --- lifecycle --------------------------------------------------------------------------------------------------

    def start(self, *flags: str) -> Server:
        """Start the process, without waiting for it to be ready."""
        with self.log_path.open("ab") as log:
            log.write(f"=== start at {time.monotonic():.3f}\n".encode())
        super().start(*flags)
        self.starts.append(time.monotonic())
        return self

    def pause(self) -> None:
        self.signal(signal.SIGSTOP)

    def go_on(self) -> None:
        self.signal(signal.SIGCONT)

    async def leave(self) -> int | None:
        """Ask the server to stop and return its exit code. On timeout, kill it and return None."""
        self.signal(signal.SIGTERM)
        return await self.ended(STOP_S)

    async def ended(self, timeout_s: float) -> int | None:
        """Wait for the server to exit and return its exit code, or None on timeout."""
        assert self.process is not None
        until = time.monotonic() + timeout_s
        while self.process.poll() is None and time.monotonic() < until:
            await asyncio.sleep(0.05)
        return self.process.poll()

    # --- environment ------------------------------------------------------------------------------------------------

    def set_clock(self, offset_s: float) -> None:
        """Set the server's wall clock ahead by `offset_s`. This works only for pyconsul, as Go bypasses libc."""
        with self._clock.open("r+b") as file:
            file.write(struct.pack("d", offset_s))

    def delay_syncs(self, seconds: float) -> None:
        """Delay each disk sync by `seconds`. Infinity makes the disk hang. This works only for pyconsul."""
        with self._sync_delay.open("r+b") as file:
            file.write(struct.pack("d", seconds))

    def fill(self) -> None:
        """Fill the server's disk completely."""
        assert self.has_small_disk, "refusing to fill the machine's disk"
        ballast = os.open(self.data / "ballast", os.O_WRONLY | os.O_CREAT)
        try:
            for size in (1 << 20, 4096, 1):
                try:
                    while True:
                        os.write(ballast, bytes(size))
                except OSError:
                    continue
        finally:
            os.close(ballast)

    def free(self) -> None:
        """Undo `fill`."""
        (self.data / "ballast").unlink(missing_ok=True)

    def wipe(self) -> None:
        """Delete all of the server's data, including its Raft ID."""
        for path in self.data.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    # --- queries ----------------------------------------------------------------------------------------------------

    async def ask(self, method: str, path: str, body: bytes = b"", *, timeout_s: float = 10.0) -> Answer:
        """Send an HTTP request to the server. Raises NoAnswer."""
        return await ask(self.ip, method, path, body, timeout_s=timeout_s)

    async def get(self, path: str, *, timeout_s: float = 10.0) -> object:
        """GET a path and return the decoded JSON. Raises NoAnswer unless the status is 200."""
        answer = await self.ask("GET", path, timeout_s=timeout_s)
        if answer.status != 200:
            raise NoAnswer(f"{path}: {answer.status} {answer.body[:200]!r}", sent=True)
        return answer.json()

    def node_id(self) -> str:
        """Return the server's ID in Raft."""
        return (self.data / "node-id").read_text().strip()

    def log_since_start(self) -> str:
        """Return the server's log output since it was last started."""
        return self.log_path.read_text(errors="replace").rpartition("=== start at ")[2].partition("\n")[2]

    def bad_lines(self) -> list[str]:
        """Return the log lines that contain BAD_WORDS, with the lines that follow. Consul's log is not checked."""
        if self.real:
            return []
        text = self.log_path.read_text(errors="replace")
        offsets = [match.start() for word in BAD_WORDS for match in re.finditer(re.escape(word), text)]
        return [text[max(0, offset - 300) : offset + 2500] for offset in sorted(offsets)[:3]]
