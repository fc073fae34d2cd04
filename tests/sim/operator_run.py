"""A seeded operator kills, replaces and removes servers, saves and restores, and gives some commands up.

* A command that reported success has taken effect.
* One that was refused, or given up before it started, never takes effect.
* No leave and no restore costs the cluster its quorum.

The cluster's data is one number, which every write raises. The run uses only HTTP and signals.
"""

import asyncio
import gzip
import re
from collections import Counter
from unittest.mock import patch

from pyconsul_agent.sim.env import SimBlocking
from pyconsul_agent.sim.http_client import NoAnswer
from pyconsul_agent.sim.world import World
from tests.sim.cluster_support import Example

STEPS = 12
RECOVERY_S = 45
"""The time in which a cluster with a quorum must accept a write."""
PAUSES_S = (0, 0.3, 2, 8, 25)
COMMANDS = ("kill", "kill", "revive", "replace", "replace", "leave", "save", "save", "rescue", "restore", "restore")
AUTOPILOTS = ({}, {}, {"min_quorum": 3}, {"cleanup_dead_servers": False})


class Share:
    """The directory of the backups. While `delay_s` has not passed, each job on it waits."""

    def __init__(self):
        self.delay_s = 0.0

    def mounted(self):
        make_worker = SimBlocking.worker

        def worker(blocking, name, **options):
            inner = make_worker(blocking, name, **options)

            async def delayed(function):
                waited_s = 0.0
                while waited_s < self.delay_s:
                    await asyncio.sleep(0.1)
                    waited_s += 0.1
                return await inner(function)

            return delayed if name == "backups" else inner

        return patch.object(SimBlocking, "worker", worker)


class Operator:
    def __init__(self, run, share, rng):
        self.run = run
        self.share = share
        self.rng = rng
        self.outcomes = Counter()
        self.written = 0
        self.expected = 0
        self.archives = {}
        """The saved archives, by the number in them."""
        self.gone = set()

    def living(self):
        return [node for node in self.run.cluster.servers if node.running and node not in self.gone]

    def dead(self):
        return [node for node in self.run.cluster.servers if not node.process.running and node not in self.gone]

    def any_agent(self):
        return self.rng.choice([*(node.name for node in self.living()), "client1"])

    async def until_ok(self, method, path, body=b""):
        deadline = self.run.world.loop.time() + RECOVERY_S
        while (answer := await self.run.ask(self.living()[0].name, method, path, body, 60)).status != 200:
            assert self.run.world.loop.time() < deadline, f"no quorum: {answer.body}\n{self.run.cluster.describe()}"
            await asyncio.sleep(0.5)
        return answer.body

    async def check_and_write(self):
        if self.written:
            assert await self.until_ok("GET", "/v1/kv/number?raw&consistent") == b"number-%d." % self.expected
        self.expected = self.written = self.written + 1
        await self.until_ok("PUT", "/v1/kv/number", b"number-%d." % self.written)

    async def voter_addresses(self):
        await self.until_ok("GET", "/v1/kv/number?consistent")
        servers = (await self.run.json(self.living()[0].name, "/v1/operator/raft/configuration"))["Servers"]
        return {server["Address"].partition(":")[0] for server in servers if server["Voter"]}

    async def kill(self):
        """Kill a server that the quorum can do without, and often remove another one next."""
        if any(not node.raft.has_caught_up for node in self.living()):
            return
        await asyncio.sleep(15)  # a new server becomes a voter
        voters = await self.voter_addresses()
        victim = self.rng.choice(self.living())
        if 2 * sum(node.ip in voters for node in self.living() if node is not victim) > len(voters):
            victim.kill(power_loss=self.rng.random() < 0.5)
            self.outcomes["kill"] += 1
            if self.rng.random() < 0.7:
                await asyncio.sleep(self.rng.choice(PAUSES_S))
                await self.leave()

    async def revive(self):
        for node in self.dead()[:1]:
            await self.start(node)

    async def start(self, node):
        node.flags |= {"retry_join": [other.ip for other in self.run.cluster.servers], "rejoin_after_leave": True}
        node.start()
        await self.run.cluster.until("it runs", lambda: node.running, 30)

    async def replace(self):
        if len(self.living()) < 5:
            number = len(self.run.cluster.servers) + 1
            flags = {key: self.run.nodes["server1"].flags[key] for key in ("performance", "autopilot")}
            await self.start(self.run.cluster.add(f"server{number}", f"10.0.1.{number}", server=True, **flags))
            self.gone.update(self.dead()[:1])
            self.outcomes["replacement"] += 1
            await asyncio.sleep(20)

    async def leave(self):
        if len(self.living()) < 2:
            return
        node = self.rng.choice(self.living())
        if self.rng.random() < 0.5:
            has_left = (await self.run.ask(node.name, "PUT", "/v1/agent/leave", timeout_s=60)).status == 200
            await asyncio.sleep(10)
            assert node.process.running != has_left
        elif not (has_left := await node.leave()):  # a signal stops it anyway
            await self.start(node)
        self.outcomes["leave" if has_left else "refused leave"] += 1
        if has_left:
            self.gone.add(node)
            assert node.ip not in await self.voter_addresses()

    async def save(self, node=None):
        """Save a snapshot. With `node`, it is a stale one of a server that has applied the last write."""
        query = "" if node is None else "?stale"
        answer = await self.run.ask(node or self.any_agent(), "GET", f"/v1/snapshot{query}", timeout_s=60)
        self.outcomes["save" if answer.status == 200 else "refused save"] += 1
        if answer.status == 200:
            (number,) = map(int, re.findall(rb"number-(\d+)\.", gzip.decompress(answer.body)))
            assert number == self.expected, f"the snapshot has {number} instead of {self.expected}"
            self.archives[number] = answer.body

    async def rescue(self):
        """All servers stop. One of them, which may have been restarted, is asked for its data."""
        servers = self.living()
        if len(await self.voter_addresses()) < 2:
            return
        survivor = self.rng.choice(servers)
        value = b"number-%d." % self.expected
        while (await self.run.ask(survivor.name, "GET", "/v1/kv/number?raw&stale")).body != value:
            await asyncio.sleep(1)
        await asyncio.sleep(2)  # it may have forwarded that read
        is_restarted = self.rng.random() < 0.7
        for node in servers:
            if node is not survivor or is_restarted:
                node.kill()
        if is_restarted:
            await self.start(survivor)
        await asyncio.sleep(self.rng.choice(PAUSES_S))
        await self.save(survivor.name)
        assert is_restarted or self.expected in self.archives
        for node in servers:
            if not node.process.running:
                await self.start(node)
        await asyncio.sleep(15)

    async def restore(self):
        if not self.archives:
            await self.save()
            return
        number = self.rng.choice(sorted(self.archives))
        self.share.delay_s, patience_s = self.rng.choice([(0, 300), (3, 300), (1e9, 300), (1e9, 5), (3, 2)])
        try:
            answer = await self.run.ask(self.any_agent(), "PUT", "/v1/snapshot", self.archives[number], patience_s)
        except NoAnswer:
            assert patience_s < 300, "the restore hangs"
            self.outcomes["abandoned restore"] += 1
            await self.check_and_write()
        else:
            self.outcomes["restore" if answer.status == 200 else "refused restore"] += 1
            self.expected = number if answer.status == 200 else self.expected
        self.share.delay_s = 0
        await asyncio.sleep(self.rng.choice(PAUSES_S) + 3)


def run_seed(seed):
    """Run one seed, and return how often each command had each outcome. Raises AssertionError."""
    share = Share()

    async def scenario(world):
        rng = world.draw("operator")
        timing = {"raft_multiplier": rng.choice((1, 5))}
        run = Example(world, servers=rng.choice((3, 3, 5)), autopilot=rng.choice(AUTOPILOTS), performance=timing)
        operator = Operator(await run.up(), share, rng)
        for _ in range(STEPS):
            await operator.check_and_write()
            await getattr(operator, rng.choice(COMMANDS))()
        await operator.check_and_write()
        await run.down()
        return operator.outcomes

    with share.mounted(), World(seed) as world:
        return world.run(scenario(world))
