"""Blocking queries that a server ends early, as Consul does with the old state when it restores a snapshot."""

import asyncio
import random

import pytest

from pyconsul_agent.runtime.rpc.shared_waits import SharedBlockingQueries
from pyconsul_agent.sim.world import World
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.methods import CATALOG_LIST_SERVICES
from pyconsul_agent.structs.requests import DCSpecificRequest, IndexedServices

OLD_INDEX, RESTORED_INDEX = 9, 5


@pytest.mark.parametrize(
    ("blocked_s", "must_revalidate", "expected_index"),
    [(3, False, RESTORED_INDEX), (10, False, OLD_INDEX), (3, True, OLD_INDEX)],
    ids=["early reply", "timeout", "a cache reads again itself"],
)
def test_only_an_early_reply_with_the_same_index_is_read_again(blocked_s, must_revalidate, expected_index):
    async def call(method, request):
        if not request.min_query_index:
            return IndexedServices(index=RESTORED_INDEX)
        await asyncio.sleep(blocked_s)
        return IndexedServices(index=OLD_INDEX)

    request = DCSpecificRequest(min_query_index=OLD_INDEX, max_query_time=duration(10), must_revalidate=must_revalidate)
    with World(1) as world:
        reply = world.run(SharedBlockingQueries(call, random.Random(1)).call(CATALOG_LIST_SERVICES, request))
    assert reply.index == expected_index
