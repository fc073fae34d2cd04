"""Runs agents as local processes, each on its own loopback address."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from scripts.lib.example.backend import CLASSIC, IMAGE_CONFIG, REPOSITORY, Missing, Ports, Row, Stopped
from scripts.lib.host.speed import SLOWNESS

OVERTIME_S = 30.0
"""How long a stop may take before the process is killed."""

CONSOLE_LINES_MAX = 20_000
"""Lines kept per agent for the check."""


@dataclass(slots=True)
class _Agent:
    ip: str
    command: list[str]
    process: subprocess.Popen[str] | None = None
    reader: threading.Thread | None = None
    lines: list[str] = field(default_factory=list)


class Loopback:
    """A `Backend` that uses local processes. Server N listens on `<net>.<N + 1>`, and other agents on `<net>.1`.

    With `is_shared`, all agents listen on 127.0.0.1, and server N's ports are shifted by 10 * N.
    """

    title = "processes on loopback addresses"
    stop_s = 10.0 * SLOWNESS

    def __init__(
        self,
        *,
        python: str = sys.executable,
        net: str = "127.0.0",
        ports: Ports | None = None,
        data: Path | None = None,
        show: Callable[[str, str], None] = lambda name, line: None,
        classic: bool = False,
        is_shared: bool = False,
    ) -> None:
        self._is_shared = is_shared
        self.ports = self.public = ports or Ports()
        # Agents run in another directory, so a relative path would not be found there.
        self._python = str(Path(python).absolute()) if "/" in python else python
        self._net, self._show = net, show
        self._look = CLASSIC if classic else {}
        self._own_data = data is None
        self._data = Path(tempfile.mkdtemp(prefix="pyconsul-")) if data is None else data
        self._data.mkdir(parents=True, exist_ok=True)
        self._agents: dict[str, _Agent] = {}

    @property
    def data(self) -> Path:
        """The directory for state and logs."""
        return self._data

    def ports_of(self, name: str) -> Ports:
        """Return an agent's ports."""
        return Ports.from_base(self.ports.server + 10 * _number(name)) if self._is_shared else self.ports

    def start(self, name: str, flags: Sequence[str], *, publish: Sequence[str] = ()) -> None:
        """Start an agent. Legacy RPC is enabled if `publish` lists it. HTTP and DNS always listen on its address."""
        ip = "127.0.0.1" if self._is_shared else f"{self._net}.{_number(name) + 1}"
        ports = self.ports_of(name)
        # The node names are not host names, and other clusters on this machine would receive local network discovery
        # queries.
        config = {**IMAGE_CONFIG, "search_network": False}
        config["ports"] = {"server": ports.server, "serf_lan": ports.lan, "serf_wan": ports.wan,
                           "http": ports.http, "dns": ports.dns,
                           "rpc": ports.rpc if "rpc" in publish else -1}  # fmt: skip
        if self._is_shared:
            config["ports"]["grpc_tls"] = ports.http + 3
        directory = self._data / name
        directory.mkdir(parents=True, exist_ok=True)
        file = self._data / f"{name}.json"
        file.write_text(json.dumps(config))
        command = [self._python, "-u", "-m", "pyconsul_agent", "agent", f"-config-file={file}", "-node", name,
                   "-data-dir", str(directory), "-bind", ip, "-client", ip, *flags]  # fmt: skip
        self._agents[name] = _Agent(ip, command)
        self._launch(name)

    def restart(self, name: str) -> None:
        self._launch(name)

    def _launch(self, name: str) -> None:
        agent = self._agents[name]
        environment = {**os.environ, "PYTHONPATH": str(REPOSITORY), "PYTHONUNBUFFERED": "1", **self._look}
        # Start a new session, so that Ctrl-C reaches only this script, which stops the agents in order.
        agent.process = subprocess.Popen(
            agent.command, cwd=self._data, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, errors="replace", start_new_session=True,
        )  # fmt: skip
        agent.lines = []
        assert agent.process.stdout is not None
        agent.reader = threading.Thread(
            target=self._read, args=(name, agent.process.stdout, agent.lines), daemon=True, name=f"console of {name}"
        )
        agent.reader.start()

    def _read(self, name: str, console: IO[str], lines: list[str]) -> None:
        with (self._data / f"{name}.log").open("a", encoding="utf-8") as file:
            for line in console:
                text = line.rstrip("\n")
                if len(lines) < CONSOLE_LINES_MAX:
                    lines.append(text)
                file.write(line)
                file.flush()
                self._show(name, text)

    def process(self, name: str) -> subprocess.Popen[str]:
        """Return a started agent's process."""
        process = self._agents[name].process
        assert process is not None
        return process

    def running(self) -> list[str]:
        """Return the names of the running agents, in the order in which they were first started."""
        return [name for name, agent in self._agents.items() if agent.process and agent.process.poll() is None]

    def ip(self, name: str) -> str:
        return self._agents[name].ip

    def outside(self, name: str) -> str:
        return self._agents[name].ip

    def console(self, name: str) -> list[str]:
        return list(self._agents[name].lines)

    def stop(self, name: str, signal_name: str) -> Stopped:
        process, started_at = self.process(name), time.monotonic()
        process.send_signal(getattr(signal, f"SIG{signal_name}"))
        try:
            code = process.wait(OVERTIME_S)
        except subprocess.TimeoutExpired:
            process.kill()
            code = process.wait()
        elapsed_s = time.monotonic() - started_at
        reader = self._agents[name].reader
        if reader is not None:
            reader.join(OVERTIME_S)
        return Stopped(elapsed_s, code)

    def kill(self, name: str) -> None:
        self.process(name).kill()
        self.process(name).wait()

    def remove(self, name: str) -> None:
        if self.process(name).poll() is None:
            self.kill(name)
        del self._agents[name]
        shutil.rmtree(self._data / name, ignore_errors=True)

    def members(self, name: str) -> str:
        address = f"{self.ip(name)}:{self.ports_of(name).http}"
        command = [self._python, "-m", "pyconsul_agent", "members", f"-http-addr={address}"]
        done = subprocess.run(
            command, cwd=REPOSITORY, capture_output=True, text=True, timeout=30, check=False, stdin=subprocess.DEVNULL
        )
        assert done.returncode == 0, f"consul members: exit code {done.returncode}: {done.stderr.strip()}"
        return done.stdout

    def row(self, name: str) -> Row | None:
        return None

    def close(self) -> None:
        for name in self.running():
            self.kill(name)
        if self._own_data:
            shutil.rmtree(self._data, ignore_errors=True)


def _number(name: str) -> int:
    return int(name.removeprefix("server")) if name.startswith("server") else 0


def require_free(net: str, ports: Ports, numbers: Sequence[int]) -> None:
    """Raise Missing if one of the cluster's addresses is in use."""
    import socket

    for number in numbers:
        for port in (ports.server, ports.http, ports.lan):
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind((f"{net}.{number}", port))
                except OSError as error:
                    advice = f"to use other ports, pass --port-base {ports.server + 1000}"
                    raise Missing(f"{net}.{number}:{port} cannot be used: {error.strerror}; {advice}") from None
