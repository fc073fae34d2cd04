"""Where bodies are compressed, and what is kept of them."""

import asyncio
import gzip
import random

import pytest

from pyconsul_agent.aio.pacing import ROWS_PER_WAKE, WAKES_PER_ITERATION, WakeQueue
from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.budget.short_lived_cache import TTL_S, ShortLivedCache
from pyconsul_agent.interfaces.http.server.compression import ON_LOOP_BYTES_MAX, Compressor, GzipPieces
from tests.support.loops import run_sim

LARGE = random.Random(1).randbytes(ON_LOOP_BYTES_MAX + 1)


class Worker:
    """Takes a second for each job."""

    def __init__(self):
        self.jobs = 0

    async def __call__(self, work):
        self.jobs += 1
        await asyncio.sleep(1)
        return work()


@pytest.mark.parametrize(("size", "jobs"), [(ON_LOOP_BYTES_MAX, 0), (ON_LOOP_BYTES_MAX + 1, 1)])
def test_only_large_bodies_use_worker_with_one_job_for_identical_bodies(size, jobs):
    async def scenario(world):
        compressor = Compressor(worker := Worker(), CacheBudget())
        compressed = await asyncio.gather(*(compressor.packed(bytes(size)) for _ in range(10)))
        assert ([gzip.decompress(body) for body in compressed], worker.jobs) == ([bytes(size)] * 10, jobs)

    run_sim(1, scenario)


def test_waiters_get_result_after_first_is_cancelled():
    async def scenario(world):
        compressor = Compressor(worker := Worker(), CacheBudget())
        first, *waiters = (asyncio.create_task(compressor.packed(LARGE)) for _ in range(4))
        await asyncio.sleep(0.5)
        first.cancel()
        assert [gzip.decompress(body) for body in await asyncio.gather(*waiters)] == [LARGE] * 3
        assert worker.jobs == 2

    run_sim(1, scenario)


@pytest.mark.parametrize("pieces", [[], [b""], [b"[", LARGE, b"", LARGE, b"]"]], ids=["none", "empty", "several"])
def test_separately_compressed_chunks_form_one_gzip_stream(pieces):
    async def scenario(world):
        packer = GzipPieces(Compressor(Worker(), CacheBudget()))
        compressed = [await packer.pack(chunk) for chunk in pieces]
        assert gzip.decompress(b"".join(compressed) + packer.finish()) == b"".join(pieces)

    run_sim(1, scenario)


def test_cache_is_bounded_by_size_and_age():
    async def scenario(world):
        recent = ShortLivedCache(CacheBudget(80))
        for key in "abca":
            recent.put(key, key.upper(), 4)
        assert ([recent.get(key) for key in "abc"], recent.size) == (["A", None, "C"], 8)
        await asyncio.sleep(2 * TTL_S)
        assert (recent.get("a"), recent.size) == (None, 0)

    run_sim(1, scenario)


def test_large_responses_wake_fewer_watchers_per_iteration():
    async def scenario(world):
        queue, woken = WakeQueue(), []
        for _ in range(WAKES_PER_ITERATION):
            queue.wake(lambda: woken.append(None), rows=7 * ROWS_PER_WAKE)
        assert len(woken) == WAKES_PER_ITERATION // 8
        await asyncio.sleep(1)
        assert len(woken) == WAKES_PER_ITERATION

    run_sim(1, scenario)
