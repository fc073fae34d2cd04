"""What an enrolled cluster tells its operators while leaders change and machines come and go."""

import asyncio
import json

from tests.sim.enrollment_support import ROUTES, remove, simulate


def test_a_leader_that_is_still_applying_its_log_tells_no_earlier_state():
    async def scenario(site):
        *servers, client = await site.whole()
        admin, told = site.admin, set()
        client.kill()
        begun = await remove(site, client.name)
        for server in servers:
            server.kill()
        for server in servers:
            server.start()

        async def ask(server):
            await site.cluster.until("it runs", lambda: server.running, 30)
            for _ in range(20):
                status, text = await site.said(f"GET {ROUTES}machines", at=server, token=admin)
                if status == 200:
                    told.add(json.loads(text)["Generation"])

        await asyncio.gather(*map(ask, servers))
        assert min(told) >= begun["Generation"]

    simulate(scenario)
