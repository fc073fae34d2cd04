"""Makes reads take the same route in all implementations, and verifies the route after each measurement.

A client agent chooses its own server, and going through a follower costs a third more. The chosen server is identified
from the kernel's per-connection byte counts, which works the same for every implementation. A client agent that follows
the leader cannot be steered to a follower, and is measured as it is.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from scripts.lib.bench.frame import START_TIMEOUT_S, Fleet, Load, Make, Server, leader_of, side_by_side, until
from tests.support.processes import SERVER_PORT
from tests.support.waiting import wait_for

LEADER, FOLLOWER, CLIENT, RELAYED = "leader", "follower", "client > leader", "client > follower"
CACHE = "client"
"""The route for cached reads. It does not matter which server keeps the client agent's cache up to date."""
STEER_TRIES = 12
FOLLOW_S = 3.0
"""The time that a leader-following client agent needs to find the leader."""
STRAY_SHARE = 0.05
"""A server that received less than this share of a client's bytes got only pings or coordinate updates."""
FILLED = "/v1/kv/bench-filled"
SENT = re.compile(rf"([\d.]+):{SERVER_PORT}\s.*\bpid=(\d+),.*\bbytes_acked:(\d+)")


def sent_by(agent: Server) -> Counter[str]:
    """Return the bytes that an agent has sent to each address's server port, on connections that are still open."""
    command = ["ss", "-HOtinp", "state", "established", "dport", "=", f":{SERVER_PORT}"]
    sent_counts: Counter[str] = Counter()
    for address, pid, count in SENT.findall(subprocess.check_output(command, text=True)):
        if int(pid) == agent.pid:
            sent_counts[address] += int(count)
    return sent_counts


@dataclass
class Datacenter:
    """The agents of one implementation."""

    servers: list[Server]
    client: Server | None = None

    @property
    def agents(self) -> list[Server]:
        """All agents in the datacenter."""
        return [*self.servers, *([self.client] if self.client else [])]

    def leader(self) -> Server:
        """Return the current leader, waiting for any election to finish."""
        by_address = {f"{server.address}:{SERVER_PORT}": server for server in self.servers}
        return wait_for(lambda: by_address[leader_of(self.servers[0])], what="a leader", error=TimeoutError)

    def entry(self, way: str) -> Server:
        """Return the agent to send requests to so that they take the given route."""
        leader = self.leader()
        if way in (LEADER, FOLLOWER):
            return next(server for server in self.servers if (server is leader) == (way == LEADER))
        assert self.client is not None
        if way != CACHE:
            follows_leader = self.follows_leader
            is_steered = self._steer(way)
            if (follows_leader or (way == CLIENT and not is_steered)) and not self._reaches_leader():
                raise TimeoutError("the client agent did not find the leader")
        return self.client

    @cached_property
    def follows_leader(self) -> bool:
        """Whether the client agent sends default reads to the leader while its first server is a follower."""
        return len(self.servers) > 1 and self._steer(RELAYED) and self._reaches_leader()

    def _steer(self, route: str) -> bool:
        """Rotate the client agent's server list until requests take the given route."""
        assert self.client is not None
        for _ in range(STEER_TRIES):
            if self._way_of("/v1/status/peers?stale") == route:
                return True
            self.client.request("GET", f"{FILLED}?stale&dc=none")  # after an error, a client uses its next server
        return False

    def _reaches_leader(self) -> bool:
        deadline = time.monotonic() + FOLLOW_S
        while self._way_of(FILLED) != CLIENT:
            if time.monotonic() > deadline:
                return False
            time.sleep(0.2)
        return True

    def _way_of(self, path: str) -> str:
        assert self.client is not None
        leader, before = self.leader(), sent_by(self.client)
        self.client.request("GET", path)
        return roles([self.client, *self._asked(before)], leader, self.client)

    def _asked(self, before: Counter[str]) -> list[Server]:
        """Return the servers that the client has sent requests to since the `before` sample."""
        assert self.client is not None
        sent_counts = sent_by(self.client) - before
        return [server for server in self.servers if sent_counts[server.address] > STRAY_SHARE * sent_counts.total()]

    def measure(self, way: str, generate: Callable[[list[Server]], Load]) -> Load:
        """Run `generate`, which loads the first agent passed to it. Return the result with the route that was taken."""
        leader, first = self.leader(), self.entry(way)
        before = sent_by(first) if first is self.client and way != CACHE else None
        load = generate(sorted(self.agents, key=lambda agent: agent is not first))
        hops = [first] if before is None else [first, *self._asked(before)]
        last = self.leader()
        actual_route = roles(hops, last, self.client)
        text = f"{actual_route} ({' > '.join(agent.name for agent in hops)}); {last.name} leads at the end"
        if last is not leader:
            text += f", {leader.name} did at the start"
        is_expected = actual_route == way or (way == RELAYED and actual_route == CLIENT and self.follows_leader)
        return replace(load, way=text, astray=not is_expected or last is not leader)


def roles(agents: Sequence[Server], leader: Server, client: Server | None) -> str:
    """Describe the route through these agents by their roles."""
    return " > ".join("client" if agent is client else LEADER if agent is leader else FOLLOWER for agent in agents)


def datacenters(
    agents: Fleet,
    found: Sequence[Make],
    servers: int,
    *,
    client: bool = False,
    fill: Callable[[Server], None] = lambda leader: None,
    extra: Sequence[str] = (),
) -> dict[str, Datacenter]:
    """Start one datacenter per implementation and return them by label, once the data from `fill` has replicated."""
    if client and shutil.which("ss") is None:
        sys.exit("bench: no `ss` on this machine (Debian package iproute2)")

    def start(make: Make) -> Datacenter:
        datacenter = Datacenter(agents.cluster(make, servers, extra))
        if client:
            datacenter.client = agents.client(make, datacenter.servers, extra)
        fill(datacenter.leader())
        datacenter.leader().put(FILLED, b"yes")
        for server in datacenter.servers:
            until(
                lambda at=server: at.tried("GET", f"{FILLED}?stale")[0] == 200, START_TIMEOUT_S, f"{server.name} lags"
            )
        return datacenter

    return side_by_side(found, start)
