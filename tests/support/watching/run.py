"""Runs one seeded test of I13: once writes pause, each watcher's data must match a fresh read.

The seed determines whether ACLs are enabled, the presented version, each watcher's agent and consistency mode, bursts
of writes a few milliseconds apart, occasional faults and restores, and how often the event loop delays a task.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlencode

from pyconsul_agent.aio.tasks import run_until_first_done
from pyconsul_agent.sim.cluster import HTTP_PORT, Cluster, ConditionNotMet, Node
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.history import Violation
from pyconsul_agent.sim.http_client import HTTPResponse, NoAnswer, request
from pyconsul_agent.sim.loop import SimError
from pyconsul_agent.sim.net import LinkOptions
from pyconsul_agent.sim.world import World
from tests.support.acl import MANAGEMENT
from tests.support.watching import paths
from tests.support.watching.writes import READER, Write, Writes

ROUNDS = 12
CONTENDERS = 6
WAIT_S = 600
"""The blocking query timeout. It is longer than a run, so a timeout cannot hide a lost wake-up."""
RETRY_S = 1.0
LOOKS_S = (0.2, 1.5, 4.0)
"""The pauses before each comparison. A permission change takes a second, as does a failed watcher's retry."""
LOOKS_AFTER_A_FAULT_S = (3.0, 4.0, 14.0, 47.0)
"""No pause is a multiple of 5 s, the interval at which the leader writes coordinates even when clients write nothing.

Otherwise, every comparison could fall between such a commit and the moment when a follower applies it.
"""
OF_THE_QUERY = ("Index", "LastContact", "KnownLeader", "ConsistencyLevel")
"""Query metadata that some response bodies repeat from the headers."""


@dataclass
class Watcher:
    """A client that immediately repeats its query with each response's index, as Consul's documentation describes."""

    path: str
    target: str
    """The path with its IDs filled in."""
    agent: Node
    mode: str
    token: str
    version: str = ""
    """The `index=` and `hash=` parameters from the watcher's latest response."""
    holds: Any = None
    pages: list[Any] = field(default_factory=list)
    complete_after: int = 0
    """For a stale journal reader, `Since.Index` in the response that its pages start with."""

    def matches(self, fresh: tuple[int, Any]) -> bool:
        """Return whether the watcher holds everything that it is guaranteed to have from a fresh read, and no more.

        A stale read uses one server's journal, which may lack commits up to the `Since` that it reports. Later
        responses excuse nothing: a reader that follows changes must receive each of them, or a 410.
        """
        status, body = fresh
        if self.complete_after:
            held_indexes = {row["Index"] for row in self.pages}
            body = [row for row in body if row["Index"] > self.complete_after or row["Index"] in held_indexes]
        return self.holds == (status, body)


def watch_seed(seed: int, *, rounds: int = ROUNDS, log: Callable[[str], None] | None = None) -> Counter[str]:
    """Run one seed and return how often each path's response changed. Raises Violation, Unmet or SimError."""
    link = LinkOptions(latency_s=(0.0001, 0.0005, 0.002)[seed % 3])
    with World(seed, link=link) as world:
        run = WatchRun(world, log)
        world.run(run.scenario(rounds))
        return run.changes


def outcome(seed: int) -> tuple[str, Counter[str]]:
    """Run one seed. Return its failure message, empty on success, and the change counts by path."""
    try:
        return "", watch_seed(seed)
    except (AssertionError, SimError) as error:
        return f"seed {seed}: FAILED {type(error).__name__}: {error}", Counter()


class WatchRun:
    """One seed's scenario. ACLs are enabled for odd seeds."""

    def __init__(self, world: World, log: Callable[[str], None] | None) -> None:
        self.changes: Counter[str] = Counter()
        self._world = world
        self._draw = draw = world.draw("watchers")
        self._acls = bool(world.seed % 2)
        self._writes = Writes(world.draw("writes"), acls=self._acls)
        self._net = make_env(world, world.host("10.0.0.200")).net
        self._watchers: list[Watcher] = []
        self._recent: list[str] = []
        self._archive = b""
        tokens = {"initial_management": MANAGEMENT, "agent": MANAGEMENT}
        self._cluster = Cluster(world, verbose=log)
        self._cluster.add_example_nodes(
            performance={"raft_multiplier": 1},
            connect={"enabled": True},
            use_streaming_backend=draw.random() < 0.75,
            **({"acl": {"enabled": True, "default_policy": "deny", "tokens": tokens}} if self._acls else {}),
        )
        self._client = self._cluster.nodes["client1"]

    async def scenario(self, rounds: int) -> None:
        self._cluster.start(interval_s=0.1)
        await self._cluster.ready()
        await asyncio.sleep(3)
        await self._writes.set_up(self._create)
        for node in self._cluster.nodes.values():
            await self._write(self._writes.local(), node)
        self._archive = (await self._request(self._client, "GET /v1/snapshot")).body
        self._place_watchers()
        self._world.loop.postpone_probability = self._draw.choice((0.05, 0.2, 0.4))
        await run_until_first_done(self._rounds(rounds), *map(self._watch, self._watchers))
        await self._cluster.stop()
        if self._cluster.bug_log_lines:
            raise Violation(f"an agent logged a defect: {self._cluster.bug_log_lines[0]}")

    def _place_watchers(self) -> None:
        draw = self._draw

        def place(path: str, mode: str, agent: Node | None = None) -> None:
            agent = agent or draw.choice((self._client, draw.choice(self._cluster.servers)))
            # A journal reader keeps the rows that it has received, even if its permissions are later reduced.
            needs_all = path == paths.CHANGES or (path in paths.OF_ACLS and not path.endswith("/self"))
            token = "" if not self._acls else MANAGEMENT if needs_all else READER
            self._watchers.append(Watcher(path, path.format(**self._writes.ids), agent, mode, token))

        for path in paths.ALL_PATHS:
            if self._acls or path not in paths.OF_ACLS:
                place(path, "" if path in paths.OF_THE_AGENT else draw.choice(("", "", "stale", "consistent")))
        for path in paths.CACHED_PATHS:
            place(path, "cached")
        for number in range(CONTENDERS):
            place(paths.CONTENDED, ("", "cached")[number % 2], self._client)

    # --- asking ---------------------------------------------------------------------------------------------------

    async def _request(self, agent: Node, line: str, body: Any = None, *, token: str | None = None) -> HTTPResponse:
        """Send a request. The status is 0 if there is no response."""
        method, path = line.split(" ")
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        secret = MANAGEMENT * self._acls if token is None else token
        try:
            return await request(
                self._net, (agent.ip, HTTP_PORT), method, path, data, timeout_s=2 * WAIT_S, token=secret
            )
        except NoAnswer as error:
            return HTTPResponse(0, {}, str(error).encode())

    async def _create(self, line: str, body: Any) -> Any:
        answer = await self._request(self._client, line, body)
        if answer.status != 200:
            raise ConditionNotMet(f"{line}: {answer.status} {answer.body!r}")
        return json.loads(answer.body)

    async def _write(self, write: Write, agent: Node | None = None, after_s: float = 0.0) -> None:
        await asyncio.sleep(after_s)
        answer = await self._request(agent or self._draw.choice(list(self._cluster.nodes.values())), *write)
        self._recent.append(f"{write[0]} {json.dumps(write[1])[:300]}: {answer.status}")

    async def _read(self, watcher: Watcher, *parameters: str) -> HTTPResponse:
        query = "&".join(filter(None, parameters))
        separator = "" if not query else "&" if "?" in watcher.target else "?"
        return await self._request(watcher.agent, f"GET {watcher.target}{separator}{query}", token=watcher.token)

    async def _watch(self, watcher: Watcher) -> None:
        while True:
            answer = await self._read(watcher, watcher.mode, watcher.version, f"wait={WAIT_S}s")
            if answer.status in (0, 500):  # the watcher keeps its data and its index
                await asyncio.sleep(RETRY_S)
                continue
            previous_version, watcher.version = watcher.version, _version(answer)
            view = _shown(watcher, answer, watcher.pages if previous_version else [])
            if (
                watcher.path == paths.CHANGES
                and watcher.mode == "stale"
                and answer.status == 200
                and not previous_version
            ):
                watcher.complete_after = json.loads(answer.body)["Since"]["Index"]
            self.changes[watcher.path] += watcher.holds not in (None, view)
            watcher.holds, watcher.pages = view, view[1]
            if not watcher.version:
                await asyncio.sleep(RETRY_S)

    # --- judging --------------------------------------------------------------------------------------------------

    async def _rounds(self, rounds: int) -> None:
        draw = self._draw
        for _ in range(rounds):
            self._recent.clear()
            await self._burst([self._writes.next() for _ in range(draw.randint(1, 4))])
            fault = draw.choice((self._restart, self._cut, self._restore)) if draw.random() < 0.1 else None
            if fault is not None:
                await asyncio.gather(fault(), self._burst([self._writes.next() for _ in range(2)]))
                self._recent.append(fault.__name__)
            await self._compare(self._watchers, LOOKS_S if fault is None else LOOKS_AFTER_A_FAULT_S)
            for _ in range(2):
                await self._burst([self._writes.contended_write(), self._writes.contended_write()])
                await self._compare(self._watchers[-CONTENDERS:], LOOKS_S)

    async def _burst(self, writes: list[Write]) -> None:
        await asyncio.gather(*(self._write(write, after_s=self._draw.uniform(0, 0.01)) for write in writes))

    async def _restart(self) -> None:
        server = self._draw.choice((self._cluster.leader, self._draw.choice(self._cluster.servers)))
        server.kill()
        await asyncio.sleep(self._draw.uniform(0.1, 3))
        server.start()
        await self._cluster.until("its start", lambda: server.running, 30)
        await self._cluster.ready()
        await self._write(self._writes.local(), server)

    async def _cut(self) -> None:
        self._cluster.isolate(self._draw.choice(list(self._cluster.nodes.values())))
        await asyncio.sleep(self._draw.uniform(0.1, 3))
        self._cluster.heal()
        await self._cluster.ready()

    async def _restore(self) -> None:
        await self._request(self._client, "PUT /v1/snapshot", self._archive)
        await self._cluster.ready()

    async def _compare(self, watchers: list[Watcher], pauses_s: tuple[float, ...]) -> None:
        """Raise Violation if a watcher differs from a fresh read after each of the pauses."""
        lagging = [(watcher, None) for watcher in watchers]
        for pause_s in pauses_s:
            await asyncio.sleep(pause_s)
            distinct_watchers = {
                (candidate.target, candidate.agent.name if candidate.path in paths.OF_THE_AGENT else ""): candidate
                for candidate, _ in lagging
            }
            responses = dict(
                zip(distinct_watchers, await asyncio.gather(*map(self._read, distinct_watchers.values())), strict=True)
            )
            fresh_views = (
                (
                    candidate,
                    _shown(
                        candidate,
                        responses[
                            candidate.target, candidate.agent.name if candidate.path in paths.OF_THE_AGENT else ""
                        ],
                        [],
                    ),
                )
                for candidate, _ in lagging
            )
            if not (lagging := [(candidate, view) for candidate, view in fresh_views if not candidate.matches(view)]):
                return
        watcher, view = lagging[0]
        raise Violation(
            f"I13 {watcher.target} ({watcher.mode or 'default'}) at {watcher.agent} waits with {watcher.version}\n"
            f"holds {json.dumps(watcher.holds)}\nfresh {json.dumps(view)}\n"
            f"behind: {sorted({candidate.target for candidate, _ in lagging})}\nafter\n  " + "\n  ".join(self._recent)
        )


def _version(answer: HTTPResponse) -> str:
    """Return the blocking parameters for the next request, or an empty string if the response has none."""
    params = {}
    if (index := answer.headers.get("x-consul-index", "0")) != "0" and answer.status in (200, 404):
        params["index"] = index
    if content_hash := answer.headers.get("x-consul-contenthash"):
        params["hash"] = content_hash
    if rights := answer.headers.get("x-pyconsul-rights"):
        params["rights"] = rights
    return urlencode(params)


def _shown(watcher: Watcher, answer: HTTPResponse, earlier_rows: list[Any]) -> tuple[int, Any]:
    """Return a watcher's data after a response. `earlier_rows` contains the journal changes that it already had."""
    if answer.status != 200:
        return answer.status, []
    body = json.loads(answer.body)
    if isinstance(body, dict):
        body = {name: value for name, value in body.items() if name not in OF_THE_QUERY}
    if watcher.path.startswith("/v1/health/connect/"):  # a query lists gateways last, a subscription by their nodes
        body.sort(key=lambda row: (row["Node"]["Node"], row["Service"]["ID"]))
        for row in body:  # a subscription cannot tell a gateway's empty metadata from none
            row["Service"]["Meta"] = row["Service"]["Meta"] or None
    return 200, [*earlier_rows, *body["Changes"]] if watcher.path == paths.CHANGES else body
