"""A pool of RPC connections on one simulated machine, and a server on another."""

import asyncio
from contextlib import suppress
from unittest.mock import Mock

from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.liveness import CLIENT_SILENCE
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.sim.cluster import Cluster
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.world import World
from pyconsul_agent.structs.methods import STATUS_PING, Empty
from pyconsul_agent.wire import msgpack

SERVER = ServerAddress("server", "10.0.0.1", 8300)
ADDRESS = "10.0.0.1:8300"
CALLER = "10.0.0.2"


class Bench:
    """A pool on one machine, and a server on another."""

    def __init__(self, world, silence_limits):
        self.network = world.network
        self.now = world.loop.time
        self.cluster = Cluster(world)
        self.server = self.cluster.add(SERVER.name, SERVER.host, server=True, bootstrap=True)
        env = make_env(world, world.host(CALLER))
        self.clock = env.clock
        self.pool = RPCPool(ServerDialer(env.net), env.clock, Mock(), silence_limits=silence_limits)
        self.dead_servers = []
        self.pool.on_connection_dead = self.dead_servers.append

    def _start(self, method, **fields):
        return asyncio.create_task(self.pool.call_raw(SERVER, method, msgpack.encode({"Datacenter": "dc1", **fields})))

    def write(self, value=b"small"):
        return self._start("KVS.Apply", Op="set", DirEnt={"Key": "key", "Value": value})

    def read(self):
        return self._start("KVS.Get", Key="key")

    async def probe(self, timeout_s=0.1):
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.pool.probe(SERVER, STATUS_PING, Empty())


def simulate(scenario, silence_limits=CLIENT_SILENCE):
    async def whole(bench):
        bench.cluster.start()
        await bench.cluster.ready()
        await bench.write()
        await scenario(bench)
        await bench.pool.close()
        await bench.cluster.stop()

    with World(1) as world:
        world.run(whole(Bench(world, silence_limits)))
