"""Servers that are asked for on the local network."""

import asyncio

import pytest

from pyconsul_agent.runtime.gossip.pool import GossipOptions, GossipPool
from pyconsul_agent.runtime.gossip.search import MULTICAST_GROUP, SearchOptions, ServerSearch
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.consul import AgentTags, LanRules, client_tags
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.world import World
from pyconsul_agent.wire import server_search
from tests.unit.runtime.gossip_support import Recorder

NONCE = bytes(server_search.NONCE_BYTES)


@pytest.mark.parametrize("advertised", ["10.0.0.1", "192.168.7.7"], ids=["its own", "its host's"])
def test_server_responds_with_advertised_address(advertised):
    """A container may advertise an address of its host, which it cannot bind."""
    answers = []

    async def scenario(world):
        env, log = make_env(world, world.host("10.0.0.1")), Recorder()
        tags = client_tags(AgentTags(datacenter="dc1", node_id="id-a", build="1.10.11:"))
        rules = LanRules("a", "id-a", "dc1")
        pool = GossipPool(
            env, log, GossipOptions(name="a", tags=tags, bind_host="10.0.0.1", veto=rules, serf=SerfConfig())
        )
        options = SearchOptions(
            own_id="id-a", datacenter="dc1", address=(advertised, 8301), is_server=True, on_network=True
        )
        search = ServerSearch(pool, env, log, options, lambda: True)
        await pool.start()
        await search.start()
        other = make_env(world, world.host("10.0.0.2"))
        voice = await other.net.datagrams(lambda data, from_: answers.append(data), "10.0.0.2", 0)
        voice.send(server_search.encode_query([b"id-a"], NONCE), MULTICAST_GROUP)
        await asyncio.sleep(1)
        voice.close()
        await search.stop()
        await pool.stop()

    with World(seed=4) as world:
        world.run(scenario(world))
    assert [server_search.verify_response(data, [b"id-a"], NONCE) for data in answers] == [(advertised, 8301)]


def test_stop_before_start_keeps_server_list():
    async def scenario(world):
        env, path = make_env(world, world.host("10.0.0.1")), "/data/serf/servers.json"
        env.files.make_dirs("/data/serf")
        env.files.write_atomic(path, b"as it was")
        options = SearchOptions(
            own_id="a", datacenter="dc1", address=("10.0.0.1", 8301), is_server=False, data_dir="/data"
        )
        await ServerSearch(None, env, Recorder(), options, lambda: True).stop()
        assert env.files.read(path, bytes_max=100) == b"as it was"

    with World(seed=4) as world:
        world.run(scenario(world))
