"""Agents of either make as tests use them: each at a loopback address of its own, on Consul's usual ports."""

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
"""The words that start a make's command line."""
Start = Callable[..., "Agent"]

BAD_WORDS = ("Traceback", "never retrieved", "was never awaited", "was destroyed but it is pending", "RuntimeWarning")
"""What must not be written anywhere by any agent, however it is treated."""
RUNNING = "Consul agent running!"
REFUSAL = re.compile(r"agent: (?:Error starting agent|fatal error, stopping): ")
LINES_SHOWN = 25


@dataclass
class Answer:
    """What came over HTTP. `body` is parsed JSON where it is JSON, else text."""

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

    def start(self, *more: str) -> Self:
        self._starts_logged = self.out.count(RUNNING) if self.log_path.exists() else 0
        return super().start(*more)

    def finds_modules_in(self, folder: Path) -> None:
        """Another place where its Python looks for modules, from the next start on."""
        self.environ["PYTHONPATH"] += os.pathsep + str(folder)

    def close(self) -> None:
        """End it whatever it does, for the end of a test."""
        assert self.stop() is not None, f"{self.name} did not end at SIGTERM"

    def interrupt(self) -> int:
        """Ask it to end as Ctrl-C does; the exit code."""
        self.signal(signal.SIGINT)
        return self.ended()

    def ended(self) -> int:
        """Its exit code. Raises subprocess.TimeoutExpired."""
        return self.wait(PATIENCE_S)

    # --- asking it ------------------------------------------------------------------------------------------------

    def request(self, method: str, path: str, body: bytes | object = b"", **headers: str) -> Answer:
        """Any HTTP call. A body that is no bytes is sent as JSON. Raises OSError when there is no answer."""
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
        """The JSON answer of a successful request. Raises OSError otherwise."""
        reply = self.call("GET", path, timeout_s=timeout_s)
        if reply.status != 200:
            raise OSError(f"{reply.status} {reply.body[:200]!r}")
        return reply.json()

    def peek(self, path: str) -> Any:
        """The body of a GET; None when there is no answer or no success."""
        try:
            answer = self.request("GET", path)
        except OSError:
            return None
        return answer.body if answer.status == 200 else None

    def put(self, path: str, body: bytes = b"", *, timeout_s: float = HTTP_TIMEOUT_S) -> bool:
        """Whether the answer is 200 and `true`; every other answer is False."""
        return self.ask("PUT", path, body, timeout_s=timeout_s) == (200, b"true")

    def send(self, path: str, body: bytes | object = b"") -> Any:
        """The body of a PUT; the whole answer's text when it is no success."""
        answer = self.request("PUT", path, body)
        return answer.body if answer.status == 200 else f"HTTP {answer.status}: {answer.body}"

    def command(self, program: Program, *arguments: str, timeout_s: float = PATIENCE_S) -> tuple[int, str]:
        """(exit code, output) of a command line of `program` against this agent's HTTP API."""
        done = subprocess.run(
            [*program, *arguments],
            capture_output=True, text=True, timeout=timeout_s, stdin=subprocess.DEVNULL, cwd=ROOT,
            env=os.environ | {"CONSUL_HTTP_ADDR": f"{self.address}:{HTTP_PORT}"},
        )  # fmt: skip
        return done.returncode, done.stdout + done.stderr

    def wait_leader(self) -> str:
        """Its leader, once its start is complete: HTTP answers before that, but a SIGHUP is not heeded yet."""
        wait_for(lambda: self.out.count(RUNNING) > self._starts_logged, what=f"the start of {self.name}")
        return wait_for(lambda: self.get("/v1/status/leader"), what=f"leader at {self.name}")

    def wait_check(self, name: str, status: str, output: str) -> None:
        """Return when a check has this status, and the whole of its output matches this pattern."""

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
        """What it printed on either stream."""
        return [*self.out.splitlines(), *self.err.splitlines()]

    def rss(self) -> int:
        """Resident bytes."""
        return self.memory_kib() * 1024

    def assert_refused(self, text: str) -> None:
        """It ends with 1 and says why in one line: on stderr, or in its log when that streams already."""
        assert self.ended() == 1
        self.assert_clean()
        logged = [line for line in self.out.splitlines() if REFUSAL.search(line)]
        told = [*self.err.strip().splitlines(), *logged]
        assert len(told) == 1, told
        assert text in told[0].replace('\\"', '"'), told

    def assert_clean(self) -> None:
        """No traceback or asyncio complaint on either stream."""
        for text in (self.out, self.err):
            for word in BAD_WORDS:
                assert word not in text, f"{self.name}: {text[max(0, text.index(word) - 500) :][:3000]}"


@contextmanager
def cluster(parent: Path | None = None) -> Iterator[Start]:
    """A function that starts agents. At the end they and their files are gone, and pytest has their last lines."""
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
    """Its answer to who leads, None or "" without one."""
    return agent.peek("/v1/status/leader")


def member_status(agent: Agent, name: str) -> str:
    """How an agent sees a member: alive, leaving, left, failed or unknown."""
    words = {1: "alive", 2: "leaving", 3: "left", 4: "failed"}
    for member in agent.peek("/v1/agent/members") or ():
        if member["Name"] == name:
            return words.get(member["Status"], "unknown")
    return "unknown"


def serf_health(agent: Agent, node: str) -> str:
    """The status of a node's serfHealth check in the catalog, "" when it is not there."""
    for check in agent.peek(f"/v1/health/node/{node}") or ():
        if check["CheckID"] == "serfHealth":
            return str(check["Status"])
    return ""
