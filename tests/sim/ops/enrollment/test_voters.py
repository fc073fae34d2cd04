"""An enrolled cluster keeps the vote of a dead third server."""

import asyncio

import pytest

from tests.sim.enrollment_support import simulate


@pytest.mark.heavy
def test_returning_server_forms_quorum_with_survivor():
    async def scenario(site):
        first, second, third, _ = await site.whole()
        third.kill()
        await asyncio.sleep(40)
        assert await site.voters() == ["n1", "n2", "n3"]
        second.kill()
        third.start()
        await site.serving(first, third, within_s=20)

    simulate(scenario)
