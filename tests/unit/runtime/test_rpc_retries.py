"""The time limits of a call that is retried."""

import asyncio

import pytest

from pyconsul_agent.runtime.rpc.retries import Retries
from pyconsul_agent.sim.world import World
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.requests import DCSpecificRequest, wait_s_of


@pytest.mark.parametrize(("elapsed_s", "rest_s"), [(0.0, 20.0), (0.9, 19.1), (5.0, 15.0), (25.0, 0.0)])
def test_retry_waits_only_for_the_rest_of_the_wait(elapsed_s, rest_s):
    async def retry():
        request = DCSpecificRequest(min_query_index=7, max_query_time=duration(20.0))
        retries = Retries(request, asyncio.get_running_loop().time())
        await asyncio.sleep(elapsed_s)
        return retries.next_request()

    with World(1) as world:
        assert wait_s_of(world.run(retry())) == pytest.approx(rest_s, abs=0.01)


def test_retry_of_a_cache_refresh_does_not_block():
    async def retry():
        request = DCSpecificRequest(min_query_index=7, max_query_time=duration(20.0), must_revalidate=True)
        return Retries(request, asyncio.get_running_loop().time()).next_request()

    with World(1) as world:
        assert world.run(retry()).min_query_index == 0
