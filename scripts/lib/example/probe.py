"""Queries the example cluster, and reports whether each step of the walk-through passes."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass, field

from scripts.lib.example import console as p
from scripts.lib.example import dig as dns_query
from scripts.lib.example.backend import PATIENCE_S, Backend, Stopped, http, until

CLIENT = "client1"
SERVERS = ("server1", "server2", "server3")
KEY, VALUE = "example/kept", b"written before the leader was stopped"

EXPOSED_PORTS = {"8300-8302/tcp", "8301-8302/udp"}


@dataclass(slots=True)
class Report:
    """Collects the steps' results, and prints each as it finishes."""

    held: int = 0
    failed: list[str] = field(default_factory=list)

    color: bool = field(default_factory=sys.stdout.isatty)

    def step(self, name: str, check: Callable[[], None], within_s: float = 0.0) -> bool:
        """Run one step. `check` raises AssertionError with the reason until its condition is met."""
        try:
            until(check, within_s)
        except (AssertionError, OSError, ValueError) as error:
            self.failed.append(name)
            self._print("NOT HELD", "31", f"{name}\n           {error}")
            return False
        self.held += 1
        self._print("held", "32", name)
        return True

    def _print(self, word: str, color: str, text: str) -> None:
        label = f"\x1b[{color}m{word:<8}\x1b[0m" if self.color else f"{word:<8}"
        print(f"{label}   {text}", flush=True)

    def summary(self) -> int:
        """Print the summary line and return the exit code."""
        print(f"{self.held} held, {len(self.failed)} NOT HELD", flush=True)
        return 1 if self.failed else 0


@dataclass(slots=True)
class Probe:
    """The queries and checks that the parts of the walk-through share."""

    at: Backend
    report: Report

    def get(self, path: str) -> object:
        """GET through the client's published port."""
        return http(self.at.outside(CLIENT), self.at.public.http, path)

    def leader(self) -> str:
        """Return the leader's name, as reported by the client."""
        address = self.get("/v1/status/leader")
        by_address = {f"{self.at.ip(name)}:{self.at.ports.server}": name for name in SERVERS}
        assert address in by_address, f"/v1/status/leader is {address!r}"
        return by_address[str(address)]

    def peers(self) -> set[str]:
        """Return the result of `/v1/status/peers`."""
        peers = self.get("/v1/status/peers")
        assert isinstance(peers, list), f"/v1/status/peers is {peers!r}"
        return set(peers)

    def nodes(self) -> list[str]:
        """Return the sorted node names in the catalog."""
        nodes = self.get("/v1/catalog/nodes")
        assert isinstance(nodes, list), f"/v1/catalog/nodes is {nodes!r}"
        return sorted(node["Node"] for node in nodes)

    def members(self, name: str) -> dict[str, tuple[str, str]]:
        """Run `consul members` on an agent, and map each member's name to its status and type."""
        lines = self.at.members(name).splitlines()
        assert lines and lines[0].split()[:4] == ["Node", "Address", "Status", "Type"], f"no table: {lines[:1]}"
        return {words[0]: (words[2], words[3]) for words in map(str.split, lines[1:])}

    def address(self, name: str) -> str:
        """Return a server's `ip:8300` address."""
        return f"{self.at.ip(name)}:{self.at.ports.server}"

    def dig(self, name: str, question: str, kind: str = "A") -> dns_query.Answer:
        """Query a published node's DNS."""
        return dns_query.send_query((self.at.outside(name), self.at.public.dns), question, kind)

    def soon(self, step: str, check: Callable[[], None]) -> bool:
        """Run a step, retrying until it passes."""
        return self.report.step(step, check, PATIENCE_S)

    def console(self, step: str, name: str, *orders: list[p.Pattern], skip: int = 0) -> None:
        """Check that the console output of `name`, from line `skip` on, matches each list of patterns in order."""

        def check() -> None:
            lines = self.at.console(name)[skip:]
            for patterns in orders:
                problem = p.missing(lines, patterns)
                assert not problem, problem

        self.soon(step, check)

    def row(self, step: str, name: str, command: str, published: set[str]) -> None:
        """Check an agent's `docker ps` row. This does nothing without Docker."""
        if self.at.row(name) is None:
            return

        def check() -> None:
            row = self.at.row(name)
            assert row is not None
            assert row.command.startswith(command), f"COMMAND is {row.command}"
            assert row.status.startswith("Up "), f"STATUS is {row.status}"
            expected = EXPOSED_PORTS | published
            actual = {port for port in row.ports if not port.startswith(("[::]:", ":::"))}
            assert actual == expected, (
                f"PORTS: missing {sorted(expected - actual)}, too many {sorted(actual - expected)}"
            )

        self.soon(step, check)

    def exited_cleanly(self, stopped: Stopped) -> None:
        """Assert that the agent left in time and exited with code 0."""
        assert stopped.exit_code == 0, f"exit code {stopped.exit_code} after {stopped.seconds:.1f} s"
        assert stopped.seconds < self.at.stop_s, f"it took {stopped.seconds:.1f} s"

    def kept(self) -> None:
        """Assert that the data written earlier still exists."""
        actual = http(self.at.outside(CLIENT), self.at.public.http, f"/v1/kv/{KEY}?raw")
        assert actual == VALUE.decode(), f"{KEY} is {actual!r}"
