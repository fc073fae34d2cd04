"""Large reads finish in turn, and other work passes them."""

import asyncio

from pyconsul_agent.budget.large_reads import COMPUTING_MAX, LargeReads, Reader, reserve, run_in_turn
from tests.support.loops import run_sim


def test_small_requests_and_duties_pass_the_queue():
    reads = LargeReads()
    finished = []

    def work(name, slices):
        yield from [None] * slices
        finished.append(name)

    async def request(name, slices):
        with Reader(reads):
            await run_in_turn(work(name, slices))

    async def scenario(world):
        large = [request(number, 20) for number in range(10)]
        await asyncio.gather(*large, request("small", 0), run_in_turn(work("duty", 30)))

    run_sim(1, scenario)
    assert finished == ["small", *range(COMPUTING_MAX), "duty", *range(COMPUTING_MAX, 10)]


def test_reads_wait_for_memory_and_a_cancelled_one_returns_it():
    reads = LargeReads(100)

    async def request():
        with Reader(reads) as reader:
            async with reader.turn():
                reserve(60)
            await asyncio.sleep(1)

    async def scenario(world):
        first, *others = [asyncio.create_task(request()) for _ in range(6)]
        await asyncio.sleep(0.5)
        assert reads.free_bytes == 40
        first.cancel()
        await asyncio.gather(*others)
        assert reads.free_bytes == 100

    run_sim(1, scenario)
