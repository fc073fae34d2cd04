"""The interface for running the example's agents, as loopback processes or as containers.

Standard library only: `scripts/cluster` runs this with whatever Python it finds, before any dependency is installed.
"""

from __future__ import annotations

import json
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

REPOSITORY = Path(__file__).resolve().parents[3]
PATIENCE_S = 60.0
"""How long a step waits for its condition. It is generous because the machine may be overloaded."""

IMAGE_CONFIG: dict[str, Any] = {
    "ui_config": {"enabled": True},
    "disable_update_check": True,
    "leave_on_terminate": True,
    "skip_leave_on_interrupt": False,
    "rejoin_after_leave": True,
    "search_network": True,
    "performance": {"raft_multiplier": 1, "leave_drain_time": "1s"},
}
"""The settings from the image's configuration that apply to every backend."""

CLASSIC = {"PYCONSUL_LOG_FORMAT": "classic"}
"""The environment for agents whose console output is compared with Consul 0.5's."""


class Missing(Exception):
    """Something that the backend needs is unavailable. The message identifies it."""


@dataclass(frozen=True, slots=True)
class Ports:
    """Ports as agents see them (banner, log lines, members)."""

    server: int = 8300
    lan: int = 8301
    wan: int = 8302
    rpc: int = 8400
    http: int = 8500
    dns: int = 8600

    @classmethod
    def from_base(cls, base: int) -> Ports:
        """Return the default ports shifted by `base - 8300`."""
        return cls(base, base + 1, base + 2, base + 100, base + 200, base + 300)


@dataclass(frozen=True, slots=True)
class Stopped:
    """The result of stopping an agent."""

    seconds: float
    exit_code: int


@dataclass(frozen=True, slots=True)
class Row:
    """A container's row in `docker ps`."""

    command: str
    status: str
    ports: frozenset[str]


class Backend(Protocol):
    """An environment that runs agents. Nodes are identified by the names they were started with."""

    ports: Ports
    """The ports that the agents listen on."""
    public: Ports
    """The ports at which this process reaches a published node's `http`, `dns` and `rpc`."""
    title: str
    stop_s: float
    """How long an agent may take to exit."""

    def start(self, name: str, flags: Sequence[str], *, publish: Sequence[str] = ()) -> None:
        """Start an agent. `publish` lists the ports (dns, rpc, http) to make reachable from outside."""

    def restart(self, name: str) -> None:
        """Start a stopped agent again, with its old flags and data."""

    def ip(self, name: str) -> str:
        """Return the agent's cluster address."""

    def console(self, name: str) -> list[str]:
        """Return the agent's stdout and stderr lines since it was last started."""

    def stop(self, name: str, signal: str) -> Stopped:
        """Send the agent `TERM` (as `docker stop` does) or `INT`, and wait for it to exit."""

    def kill(self, name: str) -> None:
        """Kill the agent without letting it leave."""

    def running(self) -> list[str]:
        """Return the names of the running agents."""

    def remove(self, name: str) -> None:
        """Remove the agent and its data."""

    def outside(self, name: str) -> str:
        """Return the host on which a published node's public ports are reachable."""

    def members(self, name: str) -> str:
        """Return the output of `consul members` on the agent."""

    def row(self, name: str) -> Row | None:
        """Return the agent's `docker ps` row, or None if the backend does not use Docker."""

    def close(self) -> None:
        """Stop and remove all remaining agents."""


def http(host: str, port: int, path: str, *, method: str = "GET", body: bytes | None = None, token: str = "") -> Any:
    """Send a request and return its JSON or text body. Raises AssertionError with the status or transport error."""
    request = urllib.request.Request(f"http://{host}:{port}{path}", body, {"X-Consul-Token": token}, method=method)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(request, timeout=10) as answer:
            text = answer.read().decode()
    except urllib.error.HTTPError as error:
        raise AssertionError(f"{path}: status {error.code}: {error.read(200).decode(errors='replace')}") from None
    except OSError as error:
        raise AssertionError(f"{path}: {error}") from None
    try:
        return json.loads(text)
    except ValueError:
        return text


def until(check: Callable[[], None], within_s: float, pause_s: float = 0.2) -> None:
    """Retry `check` while it raises AssertionError or OSError. On timeout, raise the last error."""
    deadline = time.monotonic() + within_s
    while True:
        try:
            check()
            return
        except AssertionError, OSError:
            if time.monotonic() >= deadline:
                raise
        time.sleep(pause_s)
