"""An agent of any make as a process: started, asked over HTTP, looked at, ended, started again on its data.

Whoever needs agents of a certain kind says in a class of its own which words and files they get, and what their answers
mean. An agent listens at an address of its own on Consul's usual ports, so that those of ours and real ones are started
alike.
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
    """What came over HTTP. Names of headers are in lower case."""

    status: int
    body: bytes
    headers: Mapping[str, str]

    def json(self) -> Any:
        """The body decoded. Raises ValueError."""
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
    """One request on a connection of its own. Raises OSError when there is no answer."""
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
    """The command line of an agent that lives at `address` alone."""
    return [
        *program, "agent", f"-node={name}", f"-bind={address}", f"-client={address}", f"-data-dir={data_dir}", *flags
    ]  # fmt: skip


class AgentProcess:
    """One agent. `errors` is where its stderr goes when not into the log too."""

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
        """Added to the environment of this process."""
        self.process: subprocess.Popen[bytes] | None = None

    # --- its life -------------------------------------------------------------------------------------------------

    def start(self: Self, *more: str) -> Self:
        """Start it, with `more` words than usual; it serves some time later."""
        with contextlib.ExitStack() as opened:
            log = opened.enter_context(self.log_path.open("ab"))
            errors = opened.enter_context(self.errors_path.open("ab")) if self.errors_path else subprocess.STDOUT
            self.process = subprocess.Popen(
                [*self.words, *more],
                cwd=self.folder, env={**os.environ, **self.environ},
                stdin=subprocess.DEVNULL, stdout=log, stderr=errors,
            )  # fmt: skip
        return self

    @property
    def runs(self) -> bool:
        """Started and not ended."""
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int:
        """Of its last start."""
        assert self.process is not None, "never started"
        return self.process.pid

    def signal(self, number: int) -> None:
        """Send it a signal; to one that has ended, nothing."""
        if self.process is not None:
            self.process.send_signal(number)

    def wait(self, timeout_s: float = STOP_TIMEOUT_S) -> int:
        """Its exit code. Raises subprocess.TimeoutExpired."""
        assert self.process is not None, "never started"
        return self.process.wait(timeout_s)

    def kill(self) -> None:
        """End it at once and wait for that. Idempotent."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> int | None:
        """Ask it to end, paused or not; its exit code, None when it had to be killed. Idempotent."""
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
        """One request on a connection of its own. Raises OSError when there is no answer."""
        return call(self.address, self.http_port, method, path, body, headers, timeout_s=timeout_s)

    # --- looking at it --------------------------------------------------------------------------------------------

    def log(self) -> str:
        """What it has printed in all its lives."""
        return self.log_path.read_text(errors="replace")

    def descriptors(self) -> int:
        """How many files and sockets it has open."""
        return len(os.listdir(f"/proc/{self.pid}/fd"))

    def memory_kib(self, name: str = "VmRSS") -> int:
        """A line of /proc/PID/status that counts kB: resident memory, or its maximum `VmHWM`."""
        for line in Path(f"/proc/{self.pid}/status").read_text().splitlines():
            if line.startswith(f"{name}:"):
                return int(line.split()[1])
        raise KeyError(name)

    def cpu_s(self) -> float:
        """Processor seconds that it has used, all threads together."""
        return processor_s(self.pid)[0]


def is_running(pid: int | str) -> bool:
    """Whether any process, a child or not, still runs; a zombie does not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except (FileNotFoundError, ProcessLookupError):
        return False


def processor_s(pid: int) -> tuple[float, float]:
    """Processor seconds of a process, and of its ended children."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS, (int(fields[13]) + int(fields[14])) / TICKS
