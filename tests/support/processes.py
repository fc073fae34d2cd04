"""Runs a pyconsul or Consul agent as a process that can be queried, inspected, stopped and restarted.

Subclasses define the arguments and files for a particular kind of agent, and interpret its responses. Each agent
listens on its own address with Consul's default ports, so pyconsul and Consul are started in the same way.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

ROOT = Path(__file__).resolve().parents[2]
OURS = (sys.executable, "-m", "pyconsul_agent")
HTTP_PORT, DNS_PORT, LAN_PORT, SERVER_PORT = 8500, 8600, 8301, 8300
HTTP_TIMEOUT_S = 20.0
STOP_TIMEOUT_S = 20.0
TICKS = os.sysconf("SC_CLK_TCK")

Self = TypeVar("Self", bound="AgentProcess")


@dataclass(frozen=True, slots=True)
class Reply:
    """An HTTP response, with lowercase header names."""

    status: int
    body: bytes
    headers: Mapping[str, str]

    def json(self) -> Any:
        """Decode the body as JSON. Raises ValueError."""
        return json.loads(self.body)


def call(
    address: str,
    port: int,
    method: str,
    path: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
    *,
    timeout_s: float = HTTP_TIMEOUT_S,
) -> Reply:
    """Send one request on a new connection. Raises OSError if there is no response."""
    connection = http.client.HTTPConnection(address, port, timeout=timeout_s)
    try:
        connection.request(method, path, body=body, headers=dict(headers or {}))
        answer = connection.getresponse()
        return Reply(answer.status, answer.read(), {name.lower(): value for name, value in answer.getheaders()})
    except http.client.HTTPException as error:
        raise OSError(f"{type(error).__name__}: {error}") from error
    finally:
        connection.close()


def words_of(program: Sequence[str], name: str, address: str, data_dir: Path | str, *flags: str) -> list[str]:
    """Return the command line for an agent that listens only on `address`."""
    return [
        *program, "agent", f"-node={name}", f"-bind={address}", f"-client={address}", f"-data-dir={data_dir}", *flags
    ]  # fmt: skip


class AgentProcess:
    """One agent process. Its stderr goes to `errors` if that is set, and to its log otherwise."""

    def __init__(
        self,
        words: Sequence[str],
        address: str,
        log_path: Path,
        *,
        http_port: int = HTTP_PORT,
        folder: Path = ROOT,
        environ: Mapping[str, str] | None = None,
        errors: Path | None = None,
    ) -> None:
        self.words, self.address, self.http_port = list(words), address, http_port
        self.log_path, self.errors_path = log_path, errors
        self.folder = folder
        self.environ = {"PYTHONPATH": str(ROOT), **(environ or {})}
        """The variables that the agent gets in addition to this process's environment."""
        self.process: subprocess.Popen[bytes] | None = None

    # --- its life -------------------------------------------------------------------------------------------------

    def start(self: Self, *extra_args: str) -> Self:
        """Start the agent with the extra arguments `extra_args`, without waiting for it to be ready."""
        with contextlib.ExitStack() as stack:
            log = stack.enter_context(self.log_path.open("ab"))
            errors = stack.enter_context(self.errors_path.open("ab")) if self.errors_path else subprocess.STDOUT
            self.process = subprocess.Popen(
                [*self.words, *extra_args],
                cwd=self.folder, env={**os.environ, **self.environ},
                stdin=subprocess.DEVNULL, stdout=log, stderr=errors,
            )  # fmt: skip
        return self

    @property
    def runs(self) -> bool:
        """Whether the agent has been started and has not exited."""
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int:
        """The ID of the most recently started process."""
        assert self.process is not None, "never started"
        return self.process.pid

    def signal(self, number: int) -> None:
        """Send the agent a signal, unless it has already exited."""
        if self.process is not None:
            self.process.send_signal(number)

    def wait(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Wait for the agent to exit and return its exit code. Raises subprocess.TimeoutExpired."""
        assert self.process is not None, "never started"
        return self.process.wait(timeout_s)

    def kill(self) -> None:
        """Kill the agent and wait for it to exit. Idempotent."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> int | None:
        """Stop the agent, even if it is paused. Return its exit code, or None if it had to be killed. Idempotent."""
        if self.process is None:
            return 0
        self.signal(signal.SIGCONT)
        self.signal(signal.SIGTERM)
        try:
            return self.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()
            return None

    # --- asking it ------------------------------------------------------------------------------------------------

    def call(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        timeout_s: float = HTTP_TIMEOUT_S,
    ) -> Reply:
        """Send one request on a new connection. Raises OSError if there is no response."""
        return call(self.address, self.http_port, method, path, body, headers, timeout_s=timeout_s)

    # --- looking at it --------------------------------------------------------------------------------------------

    def log(self) -> str:
        """Return the agent's output, across all restarts."""
        return self.log_path.read_text(errors="replace")

    def descriptors(self) -> int:
        """Return the number of files and sockets that the agent has open."""
        return len(os.listdir(f"/proc/{self.pid}/fd"))

    def memory_kib(self, name: str = "VmRSS") -> int:
        """Return a memory field from /proc/PID/status in KiB: resident memory by default, or `VmHWM` for its peak."""
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            if line.startswith(f"{name}:"):
                return int(line.split()[1])
        raise KeyError(name)

    def cpu_s(self) -> float:
        """Return the CPU seconds used by all of the agent's threads."""
        return processor_s(self.pid)[0]


def is_running(pid: int | str) -> bool:
    """Return whether a process, which need not be a child, is running. Zombies do not count."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except FileNotFoundError, ProcessLookupError:
        return False


def processor_s(pid: int) -> tuple[float, float]:
    """Return the CPU seconds used by a process, and by its exited children."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS, (int(fields[13]) + int(fields[14])) / TICKS
