"""A burst of work lets the event loop go round."""

import asyncio
from itertools import pairwise

from pyconsul_agent.aio.pacing import TURNS_PER_ITERATION, Pacer


async def test_burst_is_released_in_order_across_iterations():
    pacer, done, counts = Pacer(), [], [0]

    async def work(number):
        await pacer.wait_turn()
        done.append(number)

    burst = asyncio.gather(*map(work, range(100)))
    while not burst.done():
        await asyncio.sleep(0)
        counts.append(len(done))
    assert done == list(range(100))
    assert max(after - before for before, after in pairwise(counts)) <= TURNS_PER_ITERATION
