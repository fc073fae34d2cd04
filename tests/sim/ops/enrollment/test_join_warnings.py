"""What an agent logs when the only address in its `-retry-join` no longer responds."""

import asyncio

import pytest

from tests.sim.enrollment_support import simulate
from tests.sim.takeover_support import QUIET


async def join_warnings_in_a_minute(site):
    await asyncio.sleep(20)
    log_start = len(site.log)
    await asyncio.sleep(60)
    return [line for line in site.log[log_start:] if "Join cluster failed" in line or "couldn't join" in line]


@pytest.mark.heavy
def test_dead_join_address_is_a_warning_only_without_a_cluster():
    async def scenario(site):
        first, second, third, client = await site.whole(**QUIET)
        first.kill()
        for node in (second, client):
            node.kill()
            node.start()
        await site.serving(second, third, client)
        assert await join_warnings_in_a_minute(site) == []
        assert sum("Already in a cluster" in line for line in site.log) == 2

        second.kill()
        third.kill()
        assert await join_warnings_in_a_minute(site) != []

    simulate(scenario)
