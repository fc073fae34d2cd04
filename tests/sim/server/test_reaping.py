"""A dead node goes from members and catalog when its rule says so, and stays away."""

import asyncio
from unittest.mock import patch

import pytest

from pyconsul_agent.agent.services.antientropy import AntiEntropy
from pyconsul_agent.sim.world import World
from tests.sim.cluster_support import Example
from tests.sim.single import send

AFTER_S = 180.0


@pytest.mark.heavy
@pytest.mark.parametrize("rule", ["reconnect_timeout", "advertise_reconnect_timeout"])
def test_dead_client_is_reaped_within_minutes(rule):
    """By the servers' own patience, or by what the client itself has asked for."""

    async def scenario(world):
        example = await Example(world, **{rule: "3m"}).up()
        servers = [node for node in example.nodes.values() if node.is_server]

        def known():
            return [node.name for node in servers if "client1" in node.statuses()]

        example.nodes["client1"].kill()
        await asyncio.sleep(AFTER_S - 30)
        assert len(known()) == 3
        assert "client1" in {row["Node"] for row in await example.json("server1", "/v1/catalog/nodes")}
        await example.cluster.until("client1 is forgotten", lambda: not known(), 90)
        await asyncio.sleep(AFTER_S)
        assert known() == []
        assert "client1" not in {row["Node"] for row in await example.json("server1", "/v1/catalog/nodes")}
        await example.cluster.stop()

    with World(seed=5) as world:
        world.run(scenario(world))


@pytest.mark.parametrize("seed", range(3))
def test_orphaned_service_is_removed_right_after_restart(seed):
    """A server that has only just started would show an empty catalog to a stale read."""

    async def scenario(world):
        example = await Example(world, servers=1).up()
        server = example.nodes["server1"]
        await asyncio.sleep(10)
        row = {"Node": "server1", "Address": server.ip, "SkipNodeUpdate": True, "Service": {"Service": "old"}}
        assert await send(example, "/v1/catalog/register", row) == (200, "true")
        example.nodes["client1"].kill()
        server.kill()
        with patch.object(AntiEntropy, "on_server_joined"):  # its second sync may come too early as well
            server.start()
            await asyncio.sleep(10)
        assert await example.json("server1", "/v1/catalog/service/old") == []
        await example.cluster.stop()

    with World(seed=seed) as world:
        world.run(scenario(world))
