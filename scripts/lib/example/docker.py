"""Runs agents as containers on the default bridge, using the commands from the README."""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from scripts.lib.example.backend import CLASSIC, Missing, Ports, Row, Stopped

LABEL = "pyconsul.example"
IP = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
"""The `docker inspect` template for a container's address. Docker Engine 29 reports it only in this field."""
CONTAINER_PORTS = {"dns": "53/udp", "rpc": "8400", "http": "8500"}


@dataclass(slots=True)
class _Container:
    ip: str
    since: int = 0
    """The number of log lines from earlier starts of the container."""


class Docker:
    """A `Backend` that uses Docker. An agent's container, host and node all have the same name."""

    title = "Docker containers"
    stop_s = 10.0
    """The grace period of `docker stop`."""

    def __init__(
        self,
        *,
        image: str = "pyconsul",
        public: Ports | None = None,
        show: Callable[[str, str], None] | None = None,
        classic: bool = False,
    ) -> None:
        self.ports = Ports(dns=53)
        self.public = public or Ports()
        self._image, self._show = image, show
        self._look = [f"--env={name}={value}" for name, value in CLASSIC.items()] if classic else []
        self._containers: dict[str, _Container] = {}
        if self._run("info", check=False).returncode != 0:
            raise Missing("no Docker engine answers")

    @staticmethod
    def _run(*arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            ["docker", *arguments], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace",
            timeout=60, check=False, stdin=subprocess.DEVNULL,
        )  # fmt: skip
        if check and done.returncode != 0:
            raise Missing(f"docker {' '.join(arguments)}: {done.stdout.strip()}")
        return done

    def _inspect(self, name: str, template: str) -> str:
        return self._run("inspect", "-f", template, name).stdout.strip()

    def start(self, name: str, flags: Sequence[str], *, publish: Sequence[str] = ()) -> None:
        """Start an agent with `docker run -d`, replacing its container from an earlier run of this check."""
        if (
            self._run("inspect", "-f", f'{{{{index .Config.Labels "{LABEL}"}}}}', name, check=False).stdout.strip()
            == "1"
        ):
            self._run("rm", "-f", "-v", name)
        maps = [
            word
            for port_name in publish
            for word in ("-p", f"{getattr(self.public, port_name)}:{CONTAINER_PORTS[port_name]}")
        ]
        self._containers[name] = _Container("")  # recorded first, so that a failed start is cleaned up too
        name_args = ("--name", name, "--label", f"{LABEL}=1", "-h", name)
        self._run("run", "-d", *name_args, *self._look, *maps, self._image, *flags)
        self._containers[name].ip = self._inspect(name, IP)
        self._follow(name)

    def restart(self, name: str) -> None:
        container = self._containers[name]
        container.since = len(self._lines(name))
        self._run("start", name)
        container.ip = self._inspect(name, IP)

    def _follow(self, name: str) -> None:
        if self._show is None:
            return
        show = self._show

        def read() -> None:
            command = ["docker", "logs", "-f", name]
            with subprocess.Popen(
                command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace",
                start_new_session=True, stdin=subprocess.DEVNULL,
            ) as follower:  # fmt: skip
                assert follower.stdout is not None
                for line in follower.stdout:
                    show(name, line.rstrip("\n"))

        threading.Thread(target=read, daemon=True, name=f"console of {name}").start()

    def ip(self, name: str) -> str:
        return self._containers[name].ip

    def outside(self, name: str) -> str:
        return "127.0.0.1"

    def _lines(self, name: str) -> list[str]:
        return self._run("logs", name).stdout.splitlines()

    def console(self, name: str) -> list[str]:
        return self._lines(name)[self._containers[name].since :]

    def stop(self, name: str, signal: str) -> Stopped:
        """Stop an agent. TERM uses `docker stop` with its default 10 s, and INT acts like Ctrl-C in a terminal."""
        started_at = time.monotonic()
        if signal == "TERM":
            self._run("stop", name)
        else:
            self._run("kill", "-s", signal, name)
            self._run("wait", name)
        elapsed_s = time.monotonic() - started_at
        status, code = self._inspect(name, "{{.State.Status}} {{.State.ExitCode}}").split()
        return Stopped(elapsed_s, int(code) if status == "exited" else -1)

    def kill(self, name: str) -> None:
        self._run("kill", "-s", "KILL", name)
        self._run("wait", name)

    def running(self) -> list[str]:
        names = self._run("ps", "--filter", f"label={LABEL}=1", "--format", "{{.Names}}").stdout.split()
        return [name for name in self._containers if name in names]

    def remove(self, name: str) -> None:
        self._run("rm", "-f", "-v", name)
        self._containers.pop(name, None)

    def members(self, name: str) -> str:
        done = self._run("exec", name, "consul", "members", check=False)
        assert done.returncode == 0, f"consul members: exit code {done.returncode}: {done.stdout.strip()}"
        return done.stdout

    def row(self, name: str) -> Row | None:
        text = self._run(
            "ps", "--filter", f"name=^/{name}$", "--format", "{{.Command}}\t{{.Status}}\t{{.Ports}}"
        ).stdout
        command, status, ports = text.strip("\n").split("\t")
        return Row(command, status, frozenset(port.strip() for port in ports.split(",") if port.strip()))

    def close(self) -> None:
        for name in list(self._containers):
            self.remove(name)
