"""What a `ReadCache` keeps."""

import asyncio

from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.budget.read_cache import ENTRY_OVERHEAD_BYTES, IDLE_S, ReadCache
from pyconsul_agent.sim.world import World


async def test_least_recently_used_entries_are_evicted_by_size():
    cache = ReadCache(CacheBudget(10 * ENTRY_OVERHEAD_BYTES))
    for key in "abcd":
        cache.put(key, key, ENTRY_OVERHEAD_BYTES)
    cache.get("a")
    cache.put("large", "large", 4 * ENTRY_OVERHEAD_BYTES)
    assert [cache.get(key) for key in "abcd"] == ["a", None, None, "d"]
    assert cache.size == 9 * ENTRY_OVERHEAD_BYTES
    cache.clear()


async def test_oversized_value_evicts_only_previous_value_of_its_key():
    cache = ReadCache(CacheBudget(10 * ENTRY_OVERHEAD_BYTES))
    for key, size in (("a", 0), ("b", 0), ("a", 5 * ENTRY_OVERHEAD_BYTES)):
        cache.put(key, key, size)
    assert (cache.get("a"), cache.get("b"), cache.size) == (None, "b", ENTRY_OVERHEAD_BYTES)
    cache.clear()


async def test_only_recently_repeated_keys_are_admitted():
    cache = ReadCache(CacheBudget(10 * ENTRY_OVERHEAD_BYTES))
    assert not any(cache.admits(number) for number in range(100))
    assert cache.admits(99) and not cache.admits(0)


async def test_restarted_request_does_not_count_toward_cache_admission():
    cache = ReadCache(CacheBudget(10 * ENTRY_OVERHEAD_BYTES), may_restart=True)
    assert [cache.admits(key) for key in "aabbba"] == [False, False, False, False, True, True]


def test_idle_entries_expire():
    async def scenario():
        cache = ReadCache(CacheBudget(10 * ENTRY_OVERHEAD_BYTES))
        for key in ("used", "idle"):
            cache.put(key, key, 0)
        for _ in range(5):
            await asyncio.sleep(IDLE_S / 2)
            assert cache.get("used")
        assert len(cache) == 1
        await asyncio.sleep(2 * IDLE_S)
        assert cache.size == 0

    with World(seed=1) as world:
        world.run(scenario())


def test_request_is_remembered_for_a_minute_but_not_for_five():
    async def scenario():
        cache = ReadCache(CacheBudget())
        for key, pause_s, is_admitted in (("a", 60, True), ("b", 300, False), ("c", 300, False)):
            cache.admits(key)
            await asyncio.sleep(pause_s)
            assert cache.admits(key) == is_admitted

    with World(seed=1) as world:
        world.run(scenario())
