"""What test_cluster.py shares with other tests."""

import asyncio
import json

from pyconsul_agent.sim.checkers import leftovers
from pyconsul_agent.sim.cluster import HTTP_PORT, Cluster
from pyconsul_agent.sim.history import AppliedLog
from pyconsul_agent.sim.http_client import request
from pyconsul_agent.sim.workload import Workload, WorkloadOptions
from pyconsul_agent.sim.world import World

FAST = {"performance": {"raft_multiplier": 1}}


class Example:
    """The cluster, started, with somebody who can ask it things."""

    def __init__(self, world, **flags):
        self.world = world
        self.cluster = Cluster(world)
        self.cluster.add_example_nodes(**{**FAST, **flags})
        self.nodes = self.cluster.nodes
        self.load = Workload(self.cluster, AppliedLog(), WorkloadOptions(), world.draw("workload"))

    async def up(self):
        self.cluster.start()
        await self.cluster.ready()
        await self.cluster.until("all up", lambda: all(node.running for node in self.nodes.values()), 10)
        await self.alive()
        return self

    async def alive(self, *names, within_s=30):
        """All these (by default all) see each other alive."""
        nodes = [self.nodes[name] for name in names or self.nodes]
        await self.cluster.until(
            "all alive",
            lambda: all(
                node.running and node.statuses().get(other.name) == "alive" for node in nodes for other in nodes
            ),
            within_s,
        )

    async def ask(self, node, method, path, body=b"", timeout_s=10.0):
        await self.load._ready.wait()
        address = (self.nodes[node].ip, HTTP_PORT)
        return await self.load.process.call(
            lambda: request(self.load._env.net, address, method, path, body, timeout_s=timeout_s)
        )

    async def json(self, node, path):
        answer = await self.ask(node, "GET", path)
        assert answer.status == 200, answer
        return json.loads(answer.body)

    async def put(self, node, key, value):
        answer = await self.ask(node, "PUT", f"/v1/kv/{key}", value.encode())
        assert (answer.status, answer.body.strip()) == (200, b"true"), answer

    async def get(self, node, key, query=""):
        answer = await self.ask(node, "GET", f"/v1/kv/{key}?raw{query}")
        if b"failed to get conn" in answer.body:  # as Consul: whoever meets the dead server first is told, once
            answer = await self.ask(node, "GET", f"/v1/kv/{key}?raw{query}")
        return answer.body.decode() if answer.status == 200 else answer

    async def offer(self, node, service, port):
        """Register a service at an agent."""
        body = json.dumps({"Name": service, "Port": port}).encode()
        assert (await self.ask(node, "PUT", "/v1/agent/service/register", body)).status == 200

    async def session(self, node, **options):
        """Make a session at an agent; its ID."""
        answer = await self.ask(node, "PUT", "/v1/session/create", json.dumps(options).encode())
        assert answer.status == 200, answer.body
        return json.loads(answer.body)["ID"]

    async def registered(self, node, service, port=80, *, named="", within_s=15):
        """The catalog has this service of the present life of an agent, and of nobody else."""
        deadline = self.world.loop.time() + within_s
        while True:
            rows = await self.json("server1", f"/v1/catalog/service/{service}")
            actual = [(row["Node"], row["ID"], row["ServicePort"]) for row in rows]
            if node.running and actual == [(named or node.name, node.agent.node_id, port)]:
                return
            assert self.world.loop.time() < deadline, rows
            await asyncio.sleep(0.2)

    def replace(self, node):
        """The next start of a stopped agent is that of a new container: its disk is empty."""
        node.host.disk = type(node.host.disk)(self.world.draw(f"another disk of {node.name}"))

    def follower(self):
        return next(node for node in self.cluster.servers if node.running and not node.is_leader)

    async def equal(self, *names):
        servers = [self.nodes[name] for name in names] or self.cluster.servers
        await self.cluster.until("equal", lambda: len({node.raft.applied_index for node in servers}) == 1, 30)
        assert len({node.server.machine.state_digest() for node in servers}) == 1

    async def down(self):
        assert self.cluster.bug_log_lines == []
        await self.load.close()
        await self.cluster.stop()


async def another_leader(run, old):
    """Who leads instead of `old`, once it serves."""
    candidates = [node for node in run.cluster.servers if node is not old]
    await run.cluster.until("another leader", lambda: any(node.is_leader for node in candidates), 20)
    new = next(node for node in candidates if node.is_leader)
    await run.cluster.until("it is ready", lambda: new.server._leader.ready, 10)
    return new


def run_example(scenario, seed=1, **flags):
    """Run `scenario(example)` with everything up, stop in order, and find nothing left."""

    async def whole(world):
        run = await Example(world, **flags).up()
        await scenario(run)
        await run.down()
        await asyncio.sleep(5)

    with World(seed) as world:
        world.run(whole(world))
        leftovers.check(world)
