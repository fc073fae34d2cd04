"""A client agent's cache through an outage of all servers."""

import asyncio
import json

import pytest

from tests.support.example_cluster import example


@pytest.mark.heavy_variants
@pytest.mark.parametrize("path", ["/v1/health/service/web?cached", "/v1/catalog/service/web?cached"])
def test_cache_refreshes_soon_after_outage(path):
    async def scenario(site):
        cluster = site.site.cluster

        async def instances():
            return len(json.loads((await (await site.line(site.client)).get(path)).body))

        await asyncio.sleep(1)  # any server may answer
        assert await instances() == 2
        for node in cluster.servers:
            node.kill()
        await asyncio.sleep(200)
        assert await instances() == 2
        for node in cluster.servers:
            node.start()
        await cluster.ready()
        await cluster.until("the client knows a server", lambda: site.client.agent.delegate._router.servers, 60)
        await site.register(3)
        await asyncio.sleep(5)
        assert await instances() == 3

    example(scenario)
