"""Runs the same steps on pyconsul and Consul agents, and compares them after each step."""

from __future__ import annotations

import json
import re
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from conformance.differences.agents import Agent, ConsulDeadlock, configuration, prepare
from conformance.differences.caller import Caller, Line
from conformance.differences.compare import Difference, compare
from conformance.differences.families import KINDS, NODES
from conformance.differences.messages import PEER, PEER_CLUSTER, RESTART, SNAPSHOT, Json, Reply, Request
from conformance.differences.site_writes import AT_THE_PEER
from conformance.differences.watchers import REFRESHED_PATHS, Watchers
from tests.support.agents import Program
from tests.support.waiting import TimedOut, wait_for

LAYOUTS = {
    "apart": "a server of each",
    "clients": "a server of each, asked through a client agent of its own make",
    "crossed": "as `clients`, but our server is asked through Consul's client agent",
    "ours-leads": "two servers of one cluster",
    "consul-leads": "two servers of one cluster",
}
LEADERS = {"ours-leads": 0, "consul-leads": 1}
DERIVED = re.compile("ingress|topology|catalog/node/")
"""Reads whose differences are evaluated against the existing instances."""
MEMORY = Path("/dev/shm")
COALESCE_S = 0.25
"""Consul collects changes for 0.2 s before a proxy gets them."""
REFUSALS_MAX = 100
"""How often to retry a rejected write. Iteration over a small Go map starts at a given entry at least 1 time in 8."""
CATCH_UP_S = 0.3
"""How much longer than a blocking query local services and proxies may take to follow a write."""


@dataclass(frozen=True)
class Setup:
    """The configuration of a pair. If `ours` is also Consul, there must be no differences."""

    ours: Program
    real: Program
    layout: str = "apart"
    acl: bool = False
    grpc: bool = True
    """Whether to open the gRPC port. Only proxies need it, and a Consul server also shows it in the catalog."""
    peered: bool = False
    only_local: bool = False
    """Whether the steps change only the agent's own state, so that emptying the agent also empties the catalog."""


class Side:
    """A server and the agent that receives the requests, which is either that server or its client."""

    def __init__(self, server: Agent, queried_agent: Agent, *, exact: bool) -> None:
        self.server, self.asked = server, queried_agent
        self.caller = Caller(queried_agent, exact=exact, server=server.address)
        self.watchers = Watchers(queried_agent, self.caller)
        self.empty = b""
        """The snapshot at which every sequence begins."""
        self._importer: Caller | None = None

    def read(self, request: Request) -> Reply:
        """Return the normalized response, from the cluster peer if the read is for imported rows."""
        if self._importer is None or not request.is_imported:
            return self.caller.read(request)
        reply = self._importer.read(request)
        # Consul does not copy an instance's later tag changes to an imported check. This difference is documented.
        for row in reply.body if request.method == "GET" and reply.status == 200 else ():
            for check in row["Checks"]:
                check.pop("ServiceTags", None)
        return reply

    def export_to(self, importer: Agent, its_state: Sequence[Request]) -> None:
        """Arrange to peer with `importer` at the start of each sequence, and write `its_state` to it now."""
        importer.wait_for(lambda: b"RootCert" in importer.http("GET", "/v1/connect/ca/roots").body, "the CA")
        self._importer = Caller(importer)
        for step in its_state:
            if (reply := self._importer.write(step)).status != 200:
                raise OSError(f"the peer refuses {step}: {reply.body}")

    def _peer(self, importer: Line) -> None:
        def establishes() -> bool:
            token_reply = importer.http("POST", "/v1/peering/token", json.dumps({"PeerName": PEER}).encode())
            body = {"PeerName": PEER} | json.loads(token_reply.body)
            return self.server.http("POST", "/v1/peering/establish", json.dumps(body).encode()).status == 200

        importer.wait_for(establishes, "the peering")
        importer.wait_for(lambda: b"ACTIVE" in importer.http("GET", "/v1/peerings").body, "the stream")

    def _unpeer(self, importer: Line) -> None:
        """Remove the peering. A Consul stream that opens during a restore can keep exporting the old state."""
        for end in (self.server, importer):
            end.http("DELETE", f"/v1/peering/{PEER}")
            end.wait_for(lambda end=end: end.http("GET", f"/v1/peering/{PEER}").status == 404, "the deletion")

    def delete_entries(self) -> bool:
        """Delete the config entries. Return False if some remain because they depend on each other."""
        for _ in KINDS:
            entries_by_kind = [json.loads(self.server.http("GET", f"/v1/config/{kind}").body) or [] for kind in KINDS]
            paths = [
                f"/v1/config/{entry['Kind']}/{entry.get('Name', 'mesh')}" for kind in entries_by_kind for entry in kind
            ]
            if {self.server.http("DELETE", path).status for path in reversed(paths)} <= {200}:
                return True
        return False

    def deregister_all(self) -> None:
        """Remove the agent's services and checks."""
        for kind in ("service", "check"):
            for name in json.loads(self.asked.http("GET", f"/v1/agent/{kind}s").body):
                self.asked.http("PUT", f"/v1/agent/{kind}/deregister/{name}")

    def restore(self) -> None:
        """Return to the empty state."""
        if self._importer:
            self._unpeer(self._importer.line)
        self.deregister_all()
        if (reply := self.server.http("PUT", SNAPSHOT, self.empty)).status != 200:
            raise OSError(f"{self.server.address} restores no snapshot: {reply.body}")
        if self._importer:
            self._peer(self._importer.line)


class Pair:
    """Agents on the addresses of `net`, started at first use and kept for all sequences."""

    def __init__(self, setup: Setup, net: str) -> None:
        self.setup, self._net, self._leader = setup, net, LEADERS.get(setup.layout)
        self.sides: list[Side] = []
        self._agents: list[Agent] = []
        self._folder: Path | None = None
        self._marks = 0
        self._has_played = False
        self.deadlocks = 0
        """The number of times that Consul was restarted because it hung in a restore."""
        self._before: dict[Request, Reply] = {}

    @property
    def _writers(self) -> list[Side]:
        return [side for index, side in enumerate(self.sides) if self._leader in (None, index)]

    # --- the agents -----------------------------------------------------------------------------------------------

    def reset(self) -> None:
        """Bring running agents to the empty state, or else start new ones. Raises OSError."""
        try:
            self._reset()
        except ConsulDeadlock:
            self.deadlocks += 1
            self.close()
            self._reset()

    def _reset(self) -> None:
        if any(
            side.server.address.encode() not in side.server.http("GET", "/v1/status/leader").body
            for side in self._writers
        ):
            self.close()
        # The proxies of a 1.16.4 server learn that an entry is gone from its deletion, but not from a restore.
        if self.setup.grpc and not all(side.delete_entries() for side in self._writers):
            self.close()
        # After earlier sequences, Consul has left a central gateway mode out of an upstream. A new agent does not.
        if self.setup.grpc and self.setup.peered and self._has_played:
            self.close()
        self._has_played = False
        if not self.sides:
            self._start()
        for side in self.sides:
            side.watchers.close()
            side.caller.forget()
        for side in self._writers:
            if self.setup.only_local:
                side.deregister_all()
                side.asked.forget_definitions()
            else:
                side.restore()

    def close(self) -> None:
        """Stop the agents and remove their data. Idempotent."""
        for side in self.sides:
            side.watchers.close()
        for agent in self._agents:
            agent.stop()
        if self._folder:
            shutil.rmtree(self._folder)
        self.sides, self._agents, self._folder = [], [], None

    def _start(self) -> None:
        self.close()
        self._folder = Path(tempfile.mkdtemp(prefix="differences-", dir=MEMORY if MEMORY.is_dir() else None))
        sides = [self._side(0, self.setup.ours), self._side(1, self.setup.real)]
        for side in sides:
            for agent in (side.server, side.asked):
                path = f"/v1/catalog/node/{agent.name}"
                agent.wait_for(lambda a=agent, path=path: b"lan_ipv4" in a.http("GET", path).body, "its node")
        if self._leader is not None:  # no snapshot is restored during a promotion
            leader, path = sides[self._leader].server, "/v1/operator/raft/configuration"
            leader.wait_for(lambda: leader.http("GET", path).body.count(b'"Voter":true') == 2, "two voters")
        for side in sides if self._leader is None else [sides[self._leader]]:
            prepare(side.caller)
            if self.setup.peered:
                side.export_to(self._importer(sides.index(side)), AT_THE_PEER if self.setup.grpc else ())
            side.empty = side.server.http("GET", SNAPSHOT).body
        self.sides = sides

    def _side(self, index: int, program: Program) -> Side:
        is_mixed = self._leader is not None
        role: Json = {"bootstrap": True} if self._leader in (None, index) else self._joining(12 - index)
        # A busy machine must not cause a leader change.
        role |= {"performance": {"raft_multiplier": 5}} if is_mixed else {}
        server = queried_agent = self._agent(
            program, f"server{index * is_mixed}", 11 + index, role, number=index * is_mixed
        )
        if self.setup.layout in ("clients", "crossed"):
            program = self.setup.real if self.setup.layout == "crossed" else program
            queried_agent = self._agent(program, "client", 21 + index, self._joining(11 + index), number=2)
        return Side(server, queried_agent, exact=is_mixed)

    def _importer(self, at: int) -> Agent:
        program = (self.setup.ours, self.setup.real)[at]
        ports = configuration(acl=False, grpc=False)["ports"] | {"grpc_tls": 8503}
        connect = {"enabled": True, "ca_config": {"cluster_id": PEER_CLUSTER}}
        return self._agent(program, "importer", 31 + at, {"bootstrap": True, "ports": ports, "connect": connect}, 1)

    def _joining(self, host: int) -> Json:
        return {"retry_join": [f"{self._net}.{host}"], "retry_interval": "1s"}

    def _agent(self, program: Program, name: str, host: int, role: Json, number: int) -> Agent:
        assert self._folder is not None
        config = configuration(acl=self.setup.acl, grpc=self.setup.grpc, server=name != "client", number=number) | role
        self._agents.append(Agent(program, name, f"{self._net}.{host}", self._folder, config))
        return self._agents[-1]

    # --- comparing ------------------------------------------------------------------------------------------------

    def play(
        self, steps: Sequence[Request], reads: Sequence[Request], watch_s: float, begin: int = 0
    ) -> Iterator[list[Difference]]:
        """Run the steps from the empty state, and report the new differences after each step from `begin` on.

        `watch_s` is the time allowed for blocking queries and cached reads to catch up. If it is 0, they are skipped.
        """
        try:
            self.reset()
            self._has_played = True
            current: list[Difference] = []
            for index, step in enumerate(steps):
                if index == begin:
                    self._before.clear()
                    before = self._look(reads, watch_s, [])
                    current = before if index else []  # differences in the empty state are reported too
                replies = self._write(step)
                if step.path == SNAPSHOT:
                    self._before.clear()
                if index >= begin:
                    previous, current = current, self._look(reads, watch_s, current)
                    yield compare(replies[0], replies[-1], None) + [
                        difference for difference in current if difference not in previous
                    ]
        except ConsulDeadlock:
            self.deadlocks += 1
            self.close()
            yield [Difference("deadlock", "", "", "")]
        except OSError as error:
            logs = [
                f"{agent.address} runs: {agent.process.runs}, {agent.process.log()[-300:]}" for agent in self._agents
            ]
            self.close()
            yield [Difference("crash", "", repr(error), logs)]

    def _write(self, step: Request) -> list[Reply]:
        """Send a write to both agents.

        If an entry would break several chains, Consul reports one at random, so the write is retried until both agents
        report the same chain.
        """
        if step.method == RESTART:  # most of it is waiting
            with ThreadPoolExecutor() as pool:
                return list(pool.map(lambda side: side.caller.write(step), self._writers))
        replies = [side.caller.write(step) for side in self._writers]
        for _ in range(REFUSALS_MAX if step.path.startswith("/v1/config") else 0):
            if replies[0].body == replies[-1].body or any(reply.status != 500 for reply in replies):
                break
            replies[-1] = self.sides[-1].caller.write(step, again=True)
        return replies

    def settle(self) -> None:
        """Wait until the follower has applied everything. Deleting the marker shows it that the marker is committed."""
        if self._leader is None:
            return
        leader, follower = self.sides[self._leader], self.sides[1 - self._leader]
        self._marks += 1
        leader.server.http("PUT", f"/v1/kv/~mark?flags={self._marks}")
        leader.server.http("DELETE", "/v1/kv/~none")
        mark = f'"Flags":{self._marks},'.encode()
        follower.server.wait_for(
            lambda: mark in follower.server.http("GET", "/v1/kv/~mark?stale").body, "the log", 0.004
        )
        follower.caller.ids = leader.caller.ids

    def _look(self, reads: Sequence[Request], watch_s: float, known: list[Difference]) -> list[Difference]:
        self.settle()
        if any(read.method == "ENVOY" for read in reads):
            time.sleep(COALESCE_S)
        all_differences = []
        started_at = time.monotonic()
        for read in reads:
            if read.is_local or read.is_imported:
                timeout_s = watch_s + CATCH_UP_S
                if self.setup.only_local:  # all of these reads wait for the same sync
                    timeout_s = max(0.0, timeout_s - (time.monotonic() - started_at))
                all_differences += self._at_last(read, known, timeout_s)
                continue
            ours, real = (side.caller.read(read) for side in self.sides)
            all_differences += (differences := compare(ours, real, read))
            if self._leader is not None:
                all_differences += [] if differences else self._indexes(read, ours, real)
            elif watch_s and "/query/" not in read.path:  # prepared queries have an index, but never block
                missed_wakeups = list(self._find_missed_wakeups(read, ours, real, watch_s))
                all_differences += [] if differences else missed_wakeups
        tokens = {
            difference.read.token
            for difference in all_differences
            if difference.read and DERIVED.search(difference.read.path)
        }
        instances = {token: self._instances(token) for token in tokens}
        all_differences = [
            replace(difference, instances=instances.get(difference.read and difference.read.token, ()))
            for difference in all_differences
        ]
        if self._leader is not None and any(difference.harm == "state" for difference in all_differences):
            diagnosis = self.sides[0].server.http("GET", "/v1/status/diagnosis").body.decode()
            return [replace(difference, diagnosis=diagnosis) for difference in all_differences]
        return all_differences

    def _instances(self, token: str) -> list[Json]:
        instances: list[Json] = []
        for node in NODES:
            reply = self.sides[-1].server.http("GET", f"/v1/catalog/node-services/{node}?stale", token=token)
            listing = json.loads(reply.body) if reply.status == 200 else None
            instances += [service | {"Node": node} for service in (listing or {}).get("Services") or ()]
        return instances

    def _indexes(self, read: Request, ours: Reply, real: Reply) -> list[Difference]:
        """Compare the indexes, but only if a write has changed the response.

        Consul's indexes also rise without a change, for example on every restore. A token that was previously denied
        has no earlier response, although 1.16 returns index 1 with a denial.
        """
        before, self._before[read] = self._before.get(read, real), real
        if ours.index == real.index or before.body == real.body or not before.index or before.status == 403:
            return []
        return [Difference("index", "lower" if ours.index < real.index else "higher", ours.index, real.index, read)]

    def _at_last(self, read: Request, known_differences: list[Difference], timeout_s: float) -> list[Difference]:
        """Return the differences in a read that remain after both agents have had time to catch up."""
        differences: list[Difference] = []

        def has_nothing_new() -> bool:
            ours, real = (side.read(read) for side in self.sides)
            differences[:] = compare(ours, real, read)
            return all(difference in known_differences for difference in differences)

        with suppress(TimedOut):  # the caller reports the differences that remain
            wait_for(has_nothing_new, timeout_s=timeout_s, every_s=0.1, tolerate=())
        return differences

    def _find_missed_wakeups(self, read: Request, ours: Reply, real: Reply, watch_s: float) -> Iterator[Difference]:
        our_watchers, real_watchers = (side.watchers for side in self.sides)
        before = our_watchers.index(read), real_watchers.index(read)
        is_awake = our_watchers.follows(read, ours, watch_s)
        is_shared = not real_watchers.follows(read, real, 0 if is_awake else watch_s)
        if not is_awake:
            description = "index rose" if ours.index > before[0] else "index did not rise"
            moves = f"index {before[0]}, then {ours.index}", f"index {before[1]}, then {real.index}"
            yield Difference("shared" if is_shared else "watch", description, *moves, read)
        if self.setup.layout != "apart" and ours.status == 200 and REFRESHED_PATHS.match(read.path):
            is_fresh = our_watchers.cache_follows(read, ours, watch_s)
            is_shared = not real_watchers.cache_follows(read, real, 0 if is_fresh else watch_s)
            if not is_fresh:
                yield Difference("shared" if is_shared else "cache", "stays behind", "", "", read)
