"""Simulates many agents watching one service on three full servers, for `scripts/bench scale`."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from unittest import mock

from pyconsul_agent.agent.cache.reads import HEALTH_NODES, Cache
from pyconsul_agent.client.router import Router
from pyconsul_agent.client.streaming import StreamingClient
from pyconsul_agent.env.base import Env
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.sim.cluster import Cluster
from pyconsul_agent.sim.owner import CURRENT_OWNER
from pyconsul_agent.sim.world import World
from pyconsul_agent.structs.methods import CATALOG_REGISTER
from pyconsul_agent.structs.requests import ServiceSpecificRequest
from pyconsul_agent.telemetry.logging import LogStream, parse_level
from scripts.lib.scaling.work import Lines, instance
from tests.support.processes import SERVER_PORT

SERVERS = 3
INSTANCES = 3
SEEN_WITHIN_S = 1.0
GIVE_UP_S = 30.0
QUESTION = ServiceSpecificRequest(datacenter="dc1", service_name="web", allow_stale=True, use_cache=True)


@dataclass(frozen=True)
class FanOut:
    """The cost of propagating one change."""

    virtual_s: float
    """Virtual time from the write until the last agent's watcher receives the new result."""
    processor_s: list[float]
    """The real CPU time used by each server."""
    lines: int
    """Lines of Python executed by all servers, counted during a second change."""


@contextlib.contextmanager
def servers_metered(around: contextlib.AbstractContextManager[object]) -> Iterator[Counter[str]]:
    """Measure the CPU seconds spent in each server's callbacks, running them inside `around`."""
    cpu_by_server: Counter[str] = Counter()
    run = asyncio.Handle._run

    def metered(handle: asyncio.Handle) -> None:
        owner = handle._context.get(CURRENT_OWNER)
        if owner is None or not owner.name.startswith("server"):
            run(handle)
            return
        cpu_before = time.thread_time()
        with around:
            run(handle)
        cpu_by_server[owner.name] += time.thread_time() - cpu_before

    with mock.patch.object(asyncio.Handle, "_run", metered):
        yield cpu_by_server


class Agents:
    """Minimal agents, each with an address, connection, router, cache and a watcher that reads the cache like HTTP."""

    def __init__(self, cluster: Cluster, count: int, streaming: bool) -> None:
        self._cluster, self._count, self._streaming = cluster, count, streaming
        self._seen: dict[int, dict[int, float]] = {}
        """When each agent first saw a change, keyed by the first instance's port."""

    async def main(self, env: Env) -> None:
        complain, level = self._cluster.bug_log_lines.append, parse_level("WARN")
        log = LogStream(write=complain, wall_ns=env.clock.wall_ns, format="modern", level=level, role="client").logger()
        watchers = []
        for number in range(self._count):
            dialer = ServerDialer(self._cluster.world.network.host(f"10.1.{number // 250}.{number % 250 + 1}"))
            router = Router(RPCPool(dialer, env.clock, log), env.clock, env.random, log, node_count=lambda: self._count)
            server = self._cluster.servers[number % SERVERS]
            router.server_joined(ServerAddress(server.name, server.ip, SERVER_PORT))
            streams = StreamingClient(dialer, env.clock, log, lambda of=router: of.servers) if self._streaming else None
            watchers.append(self._watch(number, Cache(router, env.clock, env.random, log, subscriber=streams)))
        await asyncio.gather(*watchers)

    async def _watch(self, number: int, cache: Cache) -> None:
        index = 0
        while True:
            reply = (await cache.get(HEALTH_NODES, replace(QUESTION, min_query_index=index))).value
            assert bool(reply.backend) == self._streaming and len(reply.nodes) == INSTANCES, reply
            index = reply.index
            self._seen.setdefault(reply.nodes[0].service.port, {}).setdefault(number, self._cluster.world.loop.time())

    async def all_see(self, port: int) -> float:
        """Wait until all agents see `port`, and return the time at which the last one did. Raises Unmet."""
        await self._cluster.until(
            "all agents see the change", lambda: len(self._seen.get(port, ())) == self._count, GIVE_UP_S
        )
        await asyncio.sleep(0.05)  # let the agents send their next queries
        return max(self._seen[port].values())


async def _scenario(world: World, count: int, streaming: bool) -> FanOut:
    cluster = Cluster(world)
    for number in range(1, SERVERS + 1):
        cluster.add(
            f"server{number}", f"10.0.0.{number}", server=True, bootstrap_expect=SERVERS, retry_join=["10.0.0.1"]
        )
    cluster.start()
    leader = await cluster.ready()

    async def register(node: int, port: int) -> None:
        await leader.process.call(partial(leader.server.call, CATALOG_REGISTER, instance(f"n{node}", "web", port=port)))

    async def change(port: int) -> float:
        started_at = world.loop.time()
        await register(0, port)
        return await agents.all_see(port) - started_at

    for node in range(INSTANCES):
        await register(node, 80)
    await asyncio.sleep(1)
    agents = Agents(cluster, count, streaming)
    world.process("10.0.1.1", agents.main, name="agents")
    await agents.all_see(80)
    with servers_metered(contextlib.nullcontext()) as cpu_by_server:
        first = await change(81)
    with servers_metered(lines := Lines()):
        second = await change(82)
    assert not cluster.bug_log_lines, cluster.bug_log_lines[:3]
    return FanOut(max(first, second), list(cpu_by_server.values()), lines.count)


def fan_out(count: int, *, streaming: bool, seed: int = 1) -> FanOut:
    """Change a service that `count` agents are watching, through either subscriptions or blocking queries."""
    with World(seed) as world:
        return world.run(_scenario(world, count, streaming))
