"""Agents of ours as the integration tests need them: what they may print, and how they refuse to start."""

from __future__ import annotations

import contextlib
import os
import re
import socket
from pathlib import Path
from typing import Any, Self

from tests.support.processes import HTTP_TIMEOUT_S, OURS, AgentProcess, words_of
from tests.support.waiting import wait_for

PATIENCE_S = 60.0
"""For what comes at once unless the machine is overloaded."""
CLOSE_S = 9.0
"""For an agent to close a connection because of its bytes: after 10 s its time-outs would close it anyway."""
BAD_WORDS = ("Traceback", "never retrieved", "was never awaited", "was destroyed but it is pending", "RuntimeWarning")
"""What must not be written anywhere by any agent, however it is treated."""
RUNNING = "Consul agent running!"
REFUSAL = re.compile(r"agent: (?:Error starting agent|fatal error, stopping): ")


class Agent(AgentProcess):
    """One agent process; its data directory outlives it."""

    def __init__(self, folder: Path, ip: str, name: str, *arguments: str) -> None:
        self.ip, self.name = ip, name
        self.data_dir = folder / name
        self._starts_logged = 0
        super().__init__(
            words_of(OURS, name, ip, self.data_dir, "-log-level=debug", *arguments),
            ip, folder / f"{name}.out", errors=folder / f"{name}.err", folder=folder,
        )  # fmt: skip

    def start(self, *more: str) -> Self:
        self._starts_logged = self.out.count(RUNNING) if self.log_path.exists() else 0
        return super().start(*more)

    def finds_modules_in(self, folder: Path) -> None:
        """Another place where its Python looks for modules, from the next start on."""
        self.environ["PYTHONPATH"] += os.pathsep + str(folder)

    def close(self) -> None:
        """End it whatever it does, for the end of a test."""
        assert self.stop() is not None, f"{self.name} did not end at SIGTERM"

    @property
    def out(self) -> str:
        return self.log()

    @property
    def err(self) -> str:
        assert self.errors_path is not None
        return self.errors_path.read_text(errors="replace")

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

    def put(self, path: str, body: bytes = b"", *, timeout_s: float = HTTP_TIMEOUT_S) -> bool:
        """Whether the answer is 200 and `true`; every other answer is False."""
        return self.ask("PUT", path, body, timeout_s=timeout_s) == (200, b"true")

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

    def rss(self) -> int:
        """Resident bytes."""
        return self.memory_kib() * 1024

    def assert_refused(self, text: str) -> None:
        """It ends with 1 and says why in one line: on stderr, or in its log when that streams already."""
        assert self.wait(60) == 1  # a name that is taken is asked for again for a quarter of a minute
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


def dial(ip: str, port: int, *, source: str = "") -> socket.socket:
    return socket.create_connection((ip, port), PATIENCE_S, (source, 0) if source else None)


def send(connection: socket.socket, data: bytes, *, finish: bool = False) -> None:
    """As much as the agent takes: it may have answered and closed before the last byte, or before the `finish`."""
    with contextlib.suppress(ConnectionError):
        connection.sendall(data)
    if finish:
        with contextlib.suppress(OSError):  # not connected any more
            connection.shutdown(socket.SHUT_WR)


def until_closed(connection: socket.socket, timeout_s: float = CLOSE_S) -> bytes:
    """What the agent sends until it closes. Raises TimeoutError when it does not close in time."""
    connection.settimeout(timeout_s)
    answer = b""
    with contextlib.suppress(ConnectionResetError):
        while piece := connection.recv(65536):
            answer += piece
    return answer


def answer_to(ip: str, port: int, data: bytes, *, finish: bool = False, timeout_s: float = CLOSE_S) -> bytes:
    """`send` and `until_closed` on a new connection."""
    with dial(ip, port) as connection:
        send(connection, data, finish=finish)
        return until_closed(connection, timeout_s)
