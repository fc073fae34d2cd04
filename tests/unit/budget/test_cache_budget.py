"""Caches share one budget, and their sizes cover what they really allocate."""

import pytest

from pyconsul_agent.budget.cache_budget import MIB, CacheBudget
from pyconsul_agent.budget.read_cache import ReadCache
from pyconsul_agent.env.memory import AgentMemory
from pyconsul_agent.interfaces.http.server.rendered_lists import RenderedLists
from pyconsul_agent.interfaces.http.server.shared_json import SharedJSON
from pyconsul_agent.runtime.rpc.decoded_replies import ReplyDecoder
from pyconsul_agent.server.reads.encoded_replies import EncodedReplies
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.methods import HEALTH_CHECKS_IN_STATE, HEALTH_SERVICE_NODES, KVS_LIST
from pyconsul_agent.structs.slices import run_steps
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.sliced import decoded_bytes
from tests.support.allocations import allocations, check, instance, key


async def test_largest_cache_gives_way_and_pinned_memory_counts():
    budget = CacheBudget(10 * MIB)
    quiet = ReadCache(budget)
    flooded = ReadCache(budget)
    quiet.put("a", "a", MIB)
    for number in range(50):
        flooded.put(number, "b", MIB)
    assert (len(quiet), len(flooded)) == (1, 8)
    budget.pin(5 * MIB)
    assert (len(quiet), len(flooded)) == (1, 3)
    quiet.clear()
    flooded.clear()


@pytest.mark.heavy
@pytest.mark.parametrize("kind", [ReplyDecoder, EncodedReplies, RenderedLists, SharedJSON])
@pytest.mark.parametrize(
    ("method", "field", "make_row", "count"),
    [
        (KVS_LIST, "entries", key, 2400),
        (HEALTH_CHECKS_IN_STATE, "health_checks", check, 900),
        (HEALTH_SERVICE_NODES, "nodes", instance, 300),
    ],
    ids=["keys", "checks", "instances"],
)
async def test_cached_size_covers_real_allocations(kind, method, field, make_row, count):
    data = msgpack.encode(method.reply(**{field: tuple(map(make_row, range(1000, 1000 + count)))}))
    memory = AgentMemory()
    cache = kind(memory if kind is ReplyDecoder else memory.caches)

    async def read():
        reply = msgpack.decode(method.reply, data)
        rows = getattr(reply, field)
        if kind is ReplyDecoder:
            await cache.decode(method, method.request(), data)
        elif kind is EncodedReplies:
            run_steps(cache.encode(method, method.request(), reply))
        elif kind is RenderedLists:
            list(cache.pieces("list", rows, None))
        else:
            cache.render("list", rows[:1000], len(rows[:1000]), False, None)

    await read()
    await read()
    cache.clear()
    with allocations() as allocated_bytes:
        await read()
        ratio = (memory.caches.bytes_max - memory.caches.free_bytes) / allocated_bytes()
    cache.clear()
    assert ratio >= 1


@pytest.mark.parametrize(("count", "value_bytes"), [(5000, 2), (5000, 100), (1000, 1000), (4, 400_000)])
def test_estimate_of_decoded_keys_is_close_to_their_allocations(count, value_bytes):
    entries = tuple(
        DirEntry(key=b"app/%d" % index, value=b"x" * value_bytes, create_index=index, modify_index=index)
        for index in range(1000, 1000 + count)
    )
    data = msgpack.encode(KVS_LIST.reply(entries=entries))
    msgpack.decode(KVS_LIST.reply, data)
    with allocations() as allocated_bytes:
        reply = msgpack.decode(KVS_LIST.reply, data)
        ratio = decoded_bytes(KVS_LIST.reply, data) / allocated_bytes()
    assert reply.entries == entries
    assert 0.99 < ratio < 1.3
