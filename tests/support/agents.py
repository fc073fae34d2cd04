"""Runs pyconsul or Consul agents for tests, each on its own loopback address with Consul's default ports."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from tests.support.processes import HTTP_PORT, HTTP_TIMEOUT_S, OURS, ROOT, AgentProcess, words_of
from tests.support.waiting import PATIENCE_S, wait_for

Program = tuple[str, ...]
"""The command prefix that runs pyconsul or Consul."""
Start = Callable[..., "Agent"]

BAD_WORDS = (
    "Traceback",
    "never retrieved",
    "was never awaited",
    "was destroyed but it is pending",
    "RuntimeWarning",
    "error in the event loop",
)
"""Text that must never appear in any agent's output."""
RUNNING = "Consul agent running!"
REFUSAL = re.compile(r"agent: (?:Error starting agent|fatal error, stopping): ")
LINES_SHOWN = 25


@dataclass
class Answer:
    """An HTTP response. `body` is parsed if it is JSON, and is text otherwise."""

    status: int
    body: Any
    headers: dict[str, str]

    @property
    def index(self) -> int:
        """The index for the next blocking query."""
        return int(self.headers.get("x-consul-index", 0))


class Agent(AgentProcess):
    """One agent process; its data directory outlives it."""

    def __init__(self, folder: Path, ip: str, name: str, *arguments: str, program: Program = OURS) -> None:
        self.ip, self.name, self.program = ip, name, program
        self.data_dir = folder / name
        self._starts_logged = 0
        super().__init__(
            words_of(program, name, ip, self.data_dir, "-log-level=debug", *arguments),
            ip, folder / f"{name}.out", errors=folder / f"{name}.err", folder=folder,
        )  # fmt: skip

    # --- its life -------------------------------------------------------------------------------------------------

    def start(self, *flags: str) -> Self:
        self._starts_logged = self.out.count(RUNNING) if self.log_path.exists() else 0
        return super().start(*flags)

    def finds_modules_in(self, folder: Path) -> None:
        """Add a directory to the agent's module search path, effective from its next start."""
        self.environ["PYTHONPATH"] += os.pathsep + str(folder)

    def close(self) -> None:
        """Stop the agent unconditionally, at the end of a test."""
        assert self.stop() is not None, f"{self.name} did not end at SIGTERM"

    def interrupt(self) -> int:
        """Interrupt the agent as Ctrl-C does, and return its exit code."""
        self.signal(signal.SIGINT)
        return self.ended()

    def ended(self) -> int:
        """Wait for the agent to exit and return its exit code. Raises subprocess.TimeoutExpired."""
        return self.wait(PATIENCE_S)

    # --- asking it ------------------------------------------------------------------------------------------------

    def request(self, method: str, path: str, body: bytes | object = b"", **headers: str) -> Answer:
        """Send an HTTP request. A body that is not bytes is sent as JSON. Raises OSError if there is no response."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        reply = self.call(method, path, data or None, headers, timeout_s=PATIENCE_S)
        try:
            parsed = reply.json()
        except ValueError:
            parsed = reply.body.decode(errors="replace")
        return Answer(reply.status, parsed, dict(reply.headers))

    def ask(
        self, method: str, path: str, body: bytes | None = None, *, timeout_s: float = HTTP_TIMEOUT_S
    ) -> tuple[int, bytes]:
        reply = self.call(method, path, body, timeout_s=timeout_s)
        return reply.status, reply.body

    def get(self, path: str, *, timeout_s: float = HTTP_TIMEOUT_S) -> Any:
        """GET a path and return the JSON response. Raises OSError if the request fails."""
        reply = self.call("GET", path, timeout_s=timeout_s)
        if reply.status != 200:
            raise OSError(f"{reply.status} {reply.body[:200]!r}")
        return reply.json()

    def peek(self, path: str) -> Any:
        """GET a path and return the body, or None if the request fails."""
        try:
            answer = self.request("GET", path)
        except OSError:
            return None
        return answer.body if answer.status == 200 else None

    def put(self, path: str, body: bytes = b"", *, timeout_s: float = HTTP_TIMEOUT_S) -> bool:
        """Send a PUT, and return whether the response has status 200 and the body `true`."""
        return self.ask("PUT", path, body, timeout_s=timeout_s) == (200, b"true")

    def send(self, path: str, body: bytes | object = b"") -> Any:
        """Send a PUT and return the response body or, on failure, the whole response as text."""
        answer = self.request("PUT", path, body)
        return answer.body if answer.status == 200 else f"HTTP {answer.status}: {answer.body}"

    def command(self, program: Program, *arguments: str, timeout_s: float = PATIENCE_S) -> tuple[int, str]:
        """Run a `program` command against this agent's HTTP API, and return its exit code and output."""
        done = subprocess.run(
            [*program, *arguments],
            capture_output=True, text=True, timeout=timeout_s, stdin=subprocess.DEVNULL, cwd=ROOT,
            env=os.environ | {"CONSUL_HTTP_ADDR": f"{self.address}:{HTTP_PORT}"},
        )  # fmt: skip
        return done.returncode, done.stdout + done.stderr

    def wait_leader(self) -> str:
        """Wait for startup to finish and return the leader. HTTP may respond before then."""
        wait_for(lambda: self.out.count(RUNNING) > self._starts_logged, what=f"the start of {self.name}")
        return wait_for(lambda: self.get("/v1/status/leader"), what=f"leader at {self.name}")

    def wait_check(self, name: str, status: str, output: str) -> None:
        """Wait until a check has this status and its entire output matches the pattern."""

        def look() -> bool:
            check = self.get("/v1/agent/checks")[name]
            if check["Status"] != status or not re.fullmatch(output, check["Output"], re.DOTALL):
                raise ValueError(f"{check['Status']}: {check['Output'][:300]}")
            return True

        wait_for(look, what=f"the check {name}")

    # --- looking at it --------------------------------------------------------------------------------------------

    @property
    def out(self) -> str:
        return self.log()

    @property
    def err(self) -> str:
        assert self.errors_path is not None
        return self.errors_path.read_text(errors="replace")

    def log_lines(self) -> list[str]:
        """Return the lines that the agent printed to stdout and stderr."""
        return [*self.out.splitlines(), *self.err.splitlines()]

    def rss(self) -> int:
        """Return the agent's resident memory in bytes."""
        return self.memory_kib() * 1024

    def assert_refused(self, text: str) -> None:
        """Assert that the agent exits with 1 and a one-line reason, on stderr or in its log if logging has begun."""
        assert self.ended() == 1
        self.assert_clean()
        log_lines = [line for line in self.out.splitlines() if REFUSAL.search(line)]
        error_lines = [*self.err.strip().splitlines(), *log_lines]
        assert len(error_lines) == 1, error_lines
        assert text in error_lines[0].replace('\\"', '"'), error_lines

    def assert_clean(self) -> None:
        """Assert that neither stdout nor stderr contains a traceback or an asyncio warning."""
        for text in (self.out, self.err):
            for word in BAD_WORDS:
                assert word not in text, f"{self.name}: {text[max(0, text.index(word) - 500) :][:3000]}"


@contextmanager
def cluster(parent: Path | None = None) -> Iterator[Start]:
    """Yield a function that starts agents. On exit, stop them, print their last log lines and remove their files."""
    agents: list[Agent] = []
    with tempfile.TemporaryDirectory(prefix="agents-", dir=parent) as folder:

        def start(program: Program, name: str, address: str, *arguments: str) -> Agent:
            agents.append(Agent(Path(folder), address, name, "-disable-host-node-id", *arguments, program=program))
            return agents[-1].start()

        try:
            yield start
        finally:
            for agent in agents:
                agent.kill()
            for agent in {agent.log_path: agent for agent in agents}.values():
                _show_log(agent)


def _show_log(agent: Agent) -> None:
    lines = agent.log_lines()
    loud = [line for line in lines[:-LINES_SHOWN] if "[WARN]" in line or "[ERROR]" in line]
    print(f"--- {agent.name}", *loud[-LINES_SHOWN:], *lines[-LINES_SHOWN:], sep="\n", file=sys.stderr)


def leader_known(agent: Agent) -> Any:
    """Return the leader that the agent reports, or None or "" if there is none."""
    return agent.peek("/v1/status/leader")


def member_status(agent: Agent, name: str) -> str:
    """Return a member's status according to an agent: alive, leaving, left, failed or unknown."""
    words = {1: "alive", 2: "leaving", 3: "left", 4: "failed"}
    for member in agent.peek("/v1/agent/members") or ():
        if member["Name"] == name:
            return words.get(member["Status"], "unknown")
    return "unknown"


def serf_health(agent: Agent, node: str) -> str:
    """Return the status of a node's serfHealth check in the catalog, or "" if it has none."""
    for check in agent.peek(f"/v1/health/node/{node}") or ():
        if check["CheckID"] == "serfHealth":
            return str(check["Status"])
    return ""
