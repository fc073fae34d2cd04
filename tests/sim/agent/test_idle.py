"""An idle agent's timers rarely wake it up."""

import asyncio
from collections import defaultdict
from unittest.mock import patch

import pytest

from pyconsul_agent.sim.owner import CURRENT_OWNER
from tests.sim.enrollment_support import simulate

SETTLE_S = 70
MEASURED_S = 30


async def wakeups_per_second():
    """Count the moments at which each agent's timers fire. Timers in the same millisecond share a wake-up."""
    loop = asyncio.get_running_loop()
    call_at = loop.call_at
    moments = defaultdict(set)

    def note_and_run(callback, *arguments):
        if owner := CURRENT_OWNER.get(None):
            moments[owner.name.partition("#")[0]].add(round(loop.time(), 3))
        callback(*arguments)

    def noting_call_at(when, *call, context=None):
        return call_at(when, note_and_run, *call, context=context)

    with patch.object(loop, "call_at", noting_call_at):
        await asyncio.sleep(MEASURED_S)
    return {name: len(times) / MEASURED_S for name, times in moments.items()}


@pytest.mark.heavy
def test_idle_enrolled_cluster_with_a_receiver_rarely_wakes_up():
    async def scenario(site):
        *servers, client = await site.whole(notifications=[{"url": "http://10.0.0.200/"}])
        await asyncio.sleep(SETTLE_S)
        rates = await wakeups_per_second()
        # The leader also sends eight rounds of heartbeats. Each simulated disk access counts as up to two timers.
        for server in servers:
            assert rates[server.name] <= (18 if server is site.cluster.leader else 8)
        assert rates[client.name] <= 4

    simulate(scenario)
