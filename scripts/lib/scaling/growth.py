"""Measures the cost of one operation in a server's store, blocking queries and feeds, at 1x and 10x size."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import random
import sys
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from types import SimpleNamespace

from pyconsul_agent.acl.authorizer import MANAGE_ALL
from pyconsul_agent.server.grpc.feeds import Feeds
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.server.reads.consistency import Consistency, LeaderWait
from pyconsul_agent.sim.world import World
from pyconsul_agent.state import health, registration
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.requests import IndexedHealthChecks, QueryOptions, RegisterRequest
from pyconsul_agent.structs.slices import run_steps
from pyconsul_agent.structs.subscribe import Topic
from scripts.lib.scaling.work import FACTOR, Growth, Lines, instance

SERVICES_PER_NODE = 10
SETTLE_S = 0.001
Costs = dict[str, float]


class State:
    """The state store of a permanent leader, with the queries and subscribers that are waiting on it."""

    def __init__(self) -> None:
        self.store, self._indexes = Store(), itertools.count(2)
        self.feeds = Feeds(self.store)
        draw, fake_leader = random.Random(0), SimpleNamespace(is_leader=True, lease_valid=True)
        self._blocking = BlockingQueries(self.store, Consistency(fake_leader, lambda: True, LeaderWait(draw)), draw)

    def register(self, request: RegisterRequest) -> None:
        with self.store.begin(next(self._indexes)) as txn:
            registration.register(txn, request)

    def block(self, read: Callable[..., tuple[int, object]], name: str) -> asyncio.Task[object]:
        """Start a query that blocks until the next change. Its reply contains only the index."""
        options = QueryOptions(min_query_index=next(self._indexes))
        return asyncio.create_task(
            self._blocking.run(options, lambda watch: IndexedHealthChecks(index=read(self.store, watch, name)[0]))
        )

    async def lines(self, request: RegisterRequest) -> int:
        """Count the lines executed by a registration and everything that it triggers."""
        await asyncio.sleep(SETTLE_S)
        with Lines() as lines:
            self.register(request)
            await asyncio.sleep(SETTLE_S)
        return lines.count


def allocations() -> int:
    """Return the number of allocated memory blocks."""
    gc.collect()
    return sys.getallocatedblocks()


async def services(state: State, size: int) -> Costs:
    state.register(instance("first", "first"))
    before = allocations()
    for number in range(size):
        state.register(instance(f"n{number // SERVICES_PER_NODE}", f"s{number}"))
    costs = {"allocations for each": (allocations() - before) / size}
    costs["lines to register one"] = await state.lines(instance("n0", "new"))
    costs["lines to fail a check"] = await state.lines(instance("n0", "new", status="critical"))
    with Lines() as lines, state.store.begin(2 * size) as txn:
        registration.delete_node(txn, "n0")
    return costs | {"lines to remove a node": lines.count}


async def watchers(state: State, size: int) -> Costs:
    queries = (
        health.service_nodes,
        partial(health.service_nodes, connect=True),
        lambda *args: run_steps(health.service_checks(*args)),
    )
    for name, proxy in itertools.product(("web", "other"), (False, True)):
        state.register(instance("n0", name, proxy=proxy))
    before = allocations()
    tasks = [state.block(queries[number % len(queries)], "web") for number in range(size)]
    await asyncio.sleep(SETTLE_S)
    costs = {"allocations for each": (allocations() - before) / size}
    costs["lines to change another service"] = await state.lines(instance("n0", "other", port=81, status="critical"))
    waking = [await state.lines(instance("n0", "web", status="critical", proxy=proxy)) for proxy in (False, True)]
    assert all(task.result() for task in tasks)
    return costs | {"lines to wake each": sum(waking) / size}


async def feeds(state: State, size: int) -> Costs:
    with contextlib.ExitStack() as stack:
        for number in range(size):
            topic = Topic.SERVICE_HEALTH_CONNECT if number % 2 else Topic.SERVICE_HEALTH
            _, reader = stack.enter_context(state.feeds.read(topic, f"s{size - number}", MANAGE_ALL))
        lines = await state.lines(instance("n0", "s1", proxy=topic is Topic.SERVICE_HEALTH_CONNECT))
        assert reader.take()
    return {"lines to change one": lines}


async def instances(state: State, size: int) -> Costs:
    for number in range(size):
        state.register(instance(f"n{number}", "web"))
    with state.feeds.read(Topic.SERVICE_HEALTH, "web", MANAGE_ALL) as (_, reader):
        return {
            "lines to fail a check": await state.lines(instance("n0", "web", status="critical")),
            "bytes of that event": len(b"".join(reader.take())),
            "lines to add one": await state.lines(instance("new", "web")),
        }


CAUSES: dict[str, tuple[Callable[[State, int], Awaitable[Costs]], int]] = {
    "services": (services, 10_000),
    "blocked queries": (watchers, 6_000),
    "subscribed services": (feeds, 1_600),
    "instances of a subscribed service": (instances, 500),
}
"""Maps each growing quantity to its cost function and base size. Ten times that size is within a server's limits."""


def growths(cause: str, size: int) -> Iterator[Growth]:
    """Measure the costs for one entry of CAUSES at both sizes."""

    def costs(count: int) -> Costs:
        with World(seed=1, shuffle=False) as world:
            return world.run(CAUSES[cause][0](State(), count))

    costs(SERVICES_PER_NODE)  # codecs are built at their first use
    small, large = costs(size), costs(size * FACTOR)
    return (Growth(f"{cause}: {name}", size, small[name], large[name]) for name in small)
