"""The choice among servers that are quick, slow, silent or refusing."""

import asyncio

import pytest

from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.errors import DialError
from pyconsul_agent.runtime.rpc.shared_dials import SharedDials
from pyconsul_agent.sim.world import World
from tests.support.memory_net import Recorder

DIAL_S = {"quick": 0.1, "slow": 6, "slower": 8, "silent": 10, "refusing": 0.1}


@pytest.mark.parametrize(
    ("servers", "outcome", "took_s", "dial_count"),
    [
        ("quick silent", "quick", 0.1, 1),
        ("silent quick", "quick", 0.6, 2),
        ("silent refusing quick", "quick", 0.7, 3),
        ("slow", "slow", 6, 1),
        ("slow slower refusing", "slow", 6, 3),
        ("refusing quick", "error from refusing", 0.1, 1),
        ("silent refusing", "error from silent", 10, 2),
    ],
)
def test_callers_share_the_first_connection_that_opens(servers, outcome, took_s, dial_count):
    dialed = []

    async def dial(server):
        dialed.append(server)
        await asyncio.sleep(DIAL_S[server])
        if server in ("silent", "refusing"):
            raise DialError(f"error from {server}")
        return object()

    async def connect(dials):
        try:
            server, _ = await dials.connect(servers.split())
        except DialError as error:
            return str(error)
        return server

    async def scenario(world):
        tasks = TaskOwner(Recorder())
        dials = SharedDials(dial, lambda server: None, tasks)
        started_at = world.loop.time()
        assert await asyncio.gather(connect(dials), connect(dials)) == [outcome, outcome]
        assert world.loop.time() - started_at == pytest.approx(took_s, abs=0.01)
        assert len(dialed) == dial_count
        await tasks.close()

    with World(1) as world:
        world.run(scenario(world))
