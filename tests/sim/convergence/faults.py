"""The faults of a round. Each one ends automatically, and several run at the same time."""

import asyncio
import itertools

from pyconsul_agent.ops.cluster.recovery.operation import RecoveryOperation
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.env import make_env
from tests.sim import takeover_support
from tests.sim.convergence.readers import BOUND_S, Poll, PythonWatch, Watch
from tests.sim.convergence.writes import DEFAULT, NARROW

SERVER_PORT = 8300
FAST_BYTES_PER_S = 1e9


class Faults:
    def __init__(self, judge, writer):
        self._judge = judge
        self._lab = judge.lab
        self._pick = judge.lab.pick
        self._network = judge.lab.world.network
        self._writer = writer
        self._archives = []
        self._numbers = itertools.count(1)

    def ordinary(self):
        """Return the faults that may be combined. Those that are listed more than once are more likely."""
        restarts = [self.restart, self.restart, self.restart_servers, self.transfer_leadership, self.pause]
        network = [self.cut, self.cut, self.firewall, self.reset_connections, self.break_download]
        return [self.restore, self.restore, self.restore, *restarts, *network, self.compact_log, self.strand_client]

    def final(self):
        """Return the faults that suit this cluster, and run alone in its last round."""
        endings = {"enrolled": [self.recover, self.rebuild], "acl": [self.allow_by_default]}
        return endings.get(self._lab.layout, [])

    def _span_s(self):
        return self._pick(0.3, 2, 2, 8, 8, 25, 80)

    def _any_client(self):
        return self._pick(self._lab.clients[0], *self._lab.clients)

    # --- the state ------------------------------------------------------------------------------------------------

    async def save(self):
        response = await self._lab.ask(None, "GET /v1/snapshot")
        if response.status == 200:
            self._archives.append(response.body)

    async def restore(self):
        number = self._lab.draw.randrange(len(self._archives))
        await self.save()  # so that a later restore can go forward again
        self._judge.is_restoring = True
        response = await self._lab.ask(None, "PUT /v1/snapshot", self._archives[number])
        self._lab.note(f"restore of snapshot {number}: {response.status}")

    async def compact_log(self):
        """A follower misses entries that the leader then compacts."""

        async def compact():
            await self._writer.write(8, 0.03)
            await self.save()

        await asyncio.gather(self.cut(self._pick(*self._lab.followers), self._lab.servers), compact())

    async def allow_by_default(self):
        """The servers restart one at a time with another `default_policy`, which changes results but no index."""
        lab = self._lab
        for node in lab.servers:
            lab.note(f"restart {node} with default_policy=allow")
            await node.stop()
            node.flags["acl"] = node.flags["acl"] | {"default_policy": "allow"}
            node.start()
            await lab.calm()
        # A watcher that restarts before its agent's cache has converged gets the old rows again, at the same index.
        loop = asyncio.get_running_loop()
        loop.call_later(BOUND_S - 1, self._restart_watchers, lambda reader: reader.token == NARROW)

    # --- processes ------------------------------------------------------------------------------------------------

    async def restart(self, node=None):
        node = node or self._pick(*self._lab.agents, *self._lab.servers)
        how = self._pick("stop", "stop", "kill", "power loss")
        down_s = self._pick(0.3, 2, 2, 12)
        if not node.is_active:
            return
        self._lab.note(f"{how} at {node} for {down_s} s")
        if how == "stop":
            await node.stop()
        else:
            node.kill(power_loss=how == "power loss")
        await asyncio.sleep(down_s)
        if not node.process.running:
            node.start()

    async def restart_servers(self):
        for node in self._lab.draw.sample(self._lab.servers, len(self._lab.servers)):
            await self.restart(node)
            await asyncio.sleep(4)

    async def transfer_leadership(self):
        self._lab.note("transfer of leadership")
        await self._lab.ask(self._pick(*self._lab.agents), "POST /v1/operator/raft/transfer-leader")

    async def pause(self):
        node = self._pick(*self._lab.agents)
        span_s = self._span_s()
        if not node.is_active:
            return
        self._lab.note(f"pause {node} for {span_s} s")
        node.process.pause()
        await asyncio.sleep(span_s)
        if node.process.paused:
            node.process.resume()

    # --- the network ----------------------------------------------------------------------------------------------

    async def cut(self, node=None, others=None):
        lab = self._lab
        node = node or self._pick(*lab.agents)
        others = [other for other in others or self._pick(lab.agents, lab.servers) if other is not node]
        span_s = self._span_s()
        lab.note(f"cut {node} from {others} for {span_s} s")
        for other in others:
            self._network.cut(node.host, other.host)
        await asyncio.sleep(span_s)
        for other in others:
            self._network.uncut(node.host, other.host)

    async def firewall(self, client=None, servers=(), span_s=0):
        """A firewall drops a client's calls to some servers, while gossip continues."""
        client = client or self._any_client()
        servers = servers or self._lab.draw.sample(self._lab.servers, self._pick(1, 2, 3))
        span_s = span_s or self._span_s()
        self._lab.note(f"block {client} from {servers} for {span_s} s")
        for server in servers:
            self._network.block_port(client.host, server.host, SERVER_PORT)
        await asyncio.sleep(span_s)
        for server in servers:
            self._network.unblock_port(client.host, server.host, SERVER_PORT)

    async def reset_connections(self):
        """A firewall resets a client's connections, a few times in a row."""
        client = self._any_client()
        self._lab.note(f"reset the connections of {client}")
        self._network.slow_down(client.host, bytes_per_s=self._pick(5e4, 1e7), queue_s=2)
        for _ in range(self._pick(1, 2, 3, 6)):
            await self._lab.ask(None, *self._writer.large_instance())
            self._reset(client)
            await self._writer.write(2, 0.02)
            await asyncio.sleep(self._lab.draw.uniform(0, 1.2))
        self._network.slow_down(client.host, bytes_per_s=FAST_BYTES_PER_S, queue_s=2)

    async def break_download(self):
        """A client's first snapshot of a service breaks off, and an instance that it has received is removed."""
        lab, client = self._lab, self._lab.clients[0]
        lab.note(f"break a download at {client}")
        for number in range(16):
            await lab.ask(None, *self._writer.large_instance(number, is_present=True))
        self._network.slow_down(client.host, bytes_per_s=2e4, queue_s=2)
        new_query = f"/v1/health/service/big?filter=Service.Port%21%3D{next(self._numbers)}"
        reader = Poll(self._judge, client, new_query, "cached")
        self._judge.add(reader)
        first_read = asyncio.ensure_future(reader.get())
        await asyncio.sleep(lab.draw.uniform(0.8, 1.6))
        await lab.ask(None, *self._writer.large_instance(0, is_present=False))
        self._reset(client)
        self._network.slow_down(client.host, bytes_per_s=FAST_BYTES_PER_S, queue_s=2)
        await first_read

    def _reset(self, client):
        for server in self._lab.servers:
            self._network.reset_connections(client.host, server.host, SERVER_PORT)

    async def strand_client(self):
        """A follower is cut off from the other servers, and a client moves to it."""
        follower = self._pick(*self._lab.followers)
        others = [node for node in self._lab.servers if node is not follower]

        async def move():
            await self._writer.write(5, 0.1)
            await self.firewall(self._lab.clients[0], others, 3)

        await asyncio.gather(self.cut(follower, others), move())

    # --- lost servers ---------------------------------------------------------------------------------------------

    async def recover(self):
        """Two servers are lost, and `cluster recover` continues from a follower that lacks the last writes."""
        survivor = self._pick(*self._lab.followers)
        lost_servers = [node for node in self._lab.servers if node is not survivor]
        for node in lost_servers:
            self._network.cut(survivor.host, node.host)
        await self._writer.write(8, 0.1)
        await self._lose(lost_servers)
        await self._take_over(survivor, begins_recovery=True)
        self._restart_watchers(lambda reader: isinstance(reader, Watch) and not self._is_cached(reader))

    async def rebuild(self):
        """All servers are lost, and a new one starts with `-init -restore`."""
        site = self._lab.site
        await self._lose(list(self._lab.servers))
        server = site.add(acl={"tokens": {"default": DEFAULT}})
        self._lab.servers.append(server)
        takeover_support.restore(site, server, self._pick(*self._archives))
        await takeover_support.wait_until_leader(site, server)
        await self._take_over(server, begins_recovery=False)

    async def _lose(self, servers):
        self._lab.note(f"lose {servers}")
        self._judge.is_restoring = True
        for node in servers:
            node.kill(power_loss=True)
            self._lab.servers.remove(node)
        self._judge.remove([reader for reader in self._judge.readers if reader.agent in servers])
        await asyncio.sleep(self._pick(20, 90))

    async def _take_over(self, server, *, begins_recovery):
        operation = RecoveryOperation(make_env(self._lab.world, server.host), DATA_DIR, f"{server.ip}:{SERVER_PORT}")
        plan = await operation.survey()
        if begins_recovery:
            await operation.begin(plan)
        await operation.confirm(plan)
        await operation.wait_for_machines(plan, 60)
        self._lab.note(f"takeover by {server}")

    @staticmethod
    def _is_cached(reader):
        return reader.mode == "cached"

    def _restart_watchers(self, is_affected):
        """Do what docs/internals/reliability.md asks of the operator where no index shows a change."""
        for reader in self._judge.readers:
            if isinstance(reader, Watch | PythonWatch) and is_affected(reader):
                reader.start()
