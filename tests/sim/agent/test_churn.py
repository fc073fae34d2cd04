"""Names that come and go leave nothing behind in an enrolled server or client, except in bounded caches."""

import asyncio
import gc
import types
from collections import Counter, deque
from functools import partial

import pytest

from conformance.dns.replies import packet
from pyconsul_agent.agent.cache.table import CACHE_ENTRIES_MAX, CacheLimits
from pyconsul_agent.app import factories
from pyconsul_agent.env.gc_pause import pause_gc
from pyconsul_agent.primitives.bounded import BoundedCache
from tests.sim.enrollment_support import simulate
from tests.support.acl_cluster import API

NAME_COUNT = 20
"""For each agent."""
EXPIRY_S = 22 * 60
"""Longer than tombstones and abandoned subscriptions last."""
BOUNDED = {
    "ChangedNodes._recent_node_keys",
    "Instruments.recorder",
    "Journal._tail",
    "Journal._tail_sizes",
    "JournalFiles._indexes",
    "LockDelays._expires_at",
    "LogStream._backlog",
    "MemoryRaftStorage._disk",
    "RPCMeter._lookup_counters",
    "ReadCache._recent_hashes",
    "Recorder._points",
    "Registry._intervals",
    "Registry._series",
    "Series._buffered_values",
    "State.log",
}
"""The attributes that have limits of their own, which this churn does not reach. So has every `BoundedCache`."""
LONG_LIVED_TYPES = {
    "CacheEntry",
    "FetchSlot",
    "MuxStream",
    "PortProtocol",
    "Reader",
    "Timeout",
    "_Call",
    "_ServedStream",
}
"""These live long enough to be frozen (`env/daemon/heap.py`), after which only reference counts free them promptly."""


async def use_name(site, node, name):
    """Create a token, service, checks, node, session and key, then watch and resolve them, and remove them all."""
    api = API(site.env.net, node)
    token = await site.ok("PUT /v1/acl/token", {"ServiceIdentities": [{"ServiceName": name}]}, at=node)
    secret = token["SecretID"]
    checks = [{"TTL": "1m"}, {"TCP": "10.0.0.1:8500", "Interval": "1s", "Status": "passing"}]
    await api.ok("PUT /v1/agent/service/register", {"Name": name, "Tags": [name], "Checks": checks}, token=secret)
    await api.ok(f"PUT /v1/agent/check/pass/service:{name}:1", token=secret)
    await site.ok("PUT /v1/catalog/register", {"Node": name, "Address": "192.0.2.1"}, at=node)
    session = (await site.ok("PUT /v1/session/create", {"Name": name, "TTL": "30s"}, at=node))["ID"]
    await site.ok(f"PUT /v1/kv/{name}?acquire={session}", "1", at=node)
    for path, reader in (
        (f"catalog/service/{name}?cached", secret),
        (f"health/service/{name}?passing", secret),
        (f"health/service/{name}?passing", site.admin),
        (f"kv/{name}?raw", site.admin),
    ):
        await api.ok(f"GET /v1/{path}", token=reader)
        await api.ok(f"GET /v1/{path}&index=9999999&wait=20ms", token=reader)
    for kind in ("service", "node"):
        await api.resolve(packet({"name": f"{name}.{kind}.consul.", "type": "A"}))
    await site.ok(f"PUT /v1/session/destroy/{session}", at=node)
    await site.ok(f"DELETE /v1/kv/{name}", at=node)
    await site.ok("PUT /v1/catalog/deregister", {"Node": name}, at=node)
    await api.ok(f"PUT /v1/agent/service/deregister/{name}", token=secret)
    watcher = asyncio.create_task(api.ask(f"GET /v1/catalog/service/{name}?cached&index=9999999", token=secret))
    await asyncio.sleep(1)
    await site.ok(f"DELETE /v1/acl/token/{token['AccessorID']}", at=node)
    assert (await watcher).status == 403


def attributes_of(value):
    """Return the attributes of one of the agent's own objects, each with a name such as `Class.attribute`."""
    kind = type(value)
    if not kind.__module__.startswith("pyconsul_agent.") or kind.__module__.startswith("pyconsul_agent.sim"):
        return []
    slots = [name for base in kind.__mro__ for name in getattr(base, "__slots__", ())]
    names = [name for name in (*getattr(value, "__dict__", ()), *slots) if not name.startswith("__")]
    return [(f"{kind.__name__}.{name}", getattr(value, name, None)) for name in names]


def item_counts(agent):
    """Count the items in the unbounded collections that an agent can reach, by the attribute that holds them."""
    counts = Counter()
    seen_ids = set()
    pending = deque([("agent", agent)])
    while pending:
        name, value = pending.popleft()
        if id(value) in seen_ids or name in BOUNDED or isinstance(value, BoundedCache):
            continue
        seen_ids.add(id(value))
        if isinstance(value, dict | list | set | deque):
            counts[name] += len(value)
        if isinstance(value, dict | list | set | deque | tuple | types.MethodType | types.CellType):
            pending += [(name, item) for item in gc.get_referents(value)]
        elif isinstance(value, types.FunctionType):
            pending.append((name, value.__closure__))
        else:
            pending += attributes_of(value)
    return counts


def long_lived_counts():
    names = (type(value).__name__ for value in gc.get_objects())
    return Counter(name for name in names if name in LONG_LIVED_TYPES)


@pytest.mark.heavy
@pytest.mark.parametrize("cache_entries_max", [CACHE_ENTRIES_MAX, 2], ids=["entries expire", "entries are evicted"])
def test_no_object_is_left_behind_for_each_name(monkeypatch, cache_entries_max):
    monkeypatch.setattr(factories, "CacheLimits", partial(CacheLimits, entries_max=cache_entries_max))

    async def scenario(site):
        site.flags = {"ports": {"dns": 8600}, "log_level": "INFO"}
        nodes = [await site.found(), await site.join(await site.token())]

        def counts():
            return sum((item_counts(node.agent) for node in nodes), long_lived_counts())

        for node in nodes:
            await use_name(site, node, f"first-{node.name}")
        await asyncio.sleep(30)
        gc.collect()
        with pause_gc():
            before = counts()
            for number in range(NAME_COUNT):
                for node in nodes:
                    await use_name(site, node, f"name{number}-{node.name}")
            await asyncio.sleep(EXPIRY_S)
            growth = counts() - before
        assert {name: count for name, count in growth.items() if count >= NAME_COUNT * 3 / 4} == {}

    simulate(scenario)
