"""An oracle that tests what a cluster claims about its health, and the faults that seeds draw for it.

`Oracle` knows no fault. It reads what an operator reads, and then tries what the operator would rely on:

* If an agent has had no finding for 30 s, a write commits through every agent.
* Writes continue after as many voters stop as the failure tolerance allows.
* No acknowledged write is lost.
"""

import asyncio
import base64
import json
import math

from pyconsul_agent.aio.tasks import run_all
from pyconsul_agent.sim.http_client import NoAnswer
from pyconsul_agent.structs.raft import Suffrage
from tests.support.acl_cluster import API

QUIET_S = 30.0
"""A fault becomes a finding within this time."""
POLL_S = 5.0
WRITE_S = 10.0
FAILOVER_S = 60.0
RECOVERY_S = 240.0
"""`packet-loss` takes two minutes to go, and a server's disk may have been slow until just now."""
SERVER_PORT = 8300
SETTINGS = {
    "log_level": "INFO",
    "ports": {"dns": -1, "serf_wan": -1},
    "gossip_lan": {"gossip_interval": "1s", "probe_interval": "2s"},
    "autopilot": {"last_contact_threshold": "2s"},
}
HEARTBEAT_S = 0.4
"""With `SETTINGS`, for `raft.replication`: idle packets are most of the cost of a run."""


class FalseClaim(AssertionError):
    """The cluster has reported something that is not true."""


class Oracle:
    """`members` are the machines that hold the cluster's data or belong to it; only their claims count."""

    def __init__(self, site, members, token):
        self.members = list(members)
        self.acknowledged = []
        self._site = site
        self._token = token
        self._draw = site.world.draw("oracle")
        self._now = site.world.loop.time
        self._writes = 0

    def note(self, text):
        """Print a line for the report of a failure."""
        print(f"{self._now():9.3f} {text}")

    async def get(self, node, path, *, statuses=(200,)):
        """Return the JSON of a response, or None if there is no such response."""
        try:
            response = await API(self._site.env.net, node).ask(f"GET {path}", token=self._token, timeout_s=WRITE_S)
        except NoAnswer:
            return None
        return json.loads(response.body) if response.status in statuses else None

    async def write(self, node):
        """Write a new key through an agent. Return whether the write was acknowledged."""
        self._writes += 1
        key = f"oracle/{self._writes}"
        try:
            api = API(self._site.env.net, node)
            response = await api.ask(f"PUT /v1/kv/{key}", key, token=self._token, timeout_s=WRITE_S)
        except NoAnswer:
            return False
        if response.status == 200:
            self.acknowledged.append(key)
        return response.status == 200

    async def keep_writing(self):
        """Write through random members until cancelled."""
        while True:
            await self.write(self._draw.choice(self.members))
            await asyncio.sleep(self._draw.uniform(0.5, 3))

    async def findings(self, node):
        """Return an agent's findings, or None if it does not respond."""
        diagnosis = await self.get(node, "/v1/status/diagnosis")
        return diagnosis and diagnosis["Findings"]

    async def watch(self, at_least_s):
        """Poll the members, and test the first claim that all is well. Return whether there was one.

        It gives up after `at_least_s`, as soon as no member is on its way to such a claim.
        """
        deadline, quiet_since, latest = self._now() + at_least_s, {}, {}

        async def poll(node):
            latest[node] = await self.findings(node)
            if latest[node] == []:
                quiet_since.setdefault(node, self._now())
            else:
                quiet_since.pop(node, None)

        while self._now() < deadline or (quiet_since and self._now() < deadline + QUIET_S + POLL_S):
            await run_all([asyncio.sleep(POLL_S), *(poll(node) for node in self.members)])
            for node, since in quiet_since.items():
                if self._now() - since >= QUIET_S and await self.findings(node) == []:
                    await self._test_all_is_well(node)
                    return True
        self.note(
            f"findings: {sorted({(f['Kind'], f['Node']) for findings in latest.values() for f in findings or ()})}"
        )
        return False

    async def _test_all_is_well(self, witness):
        self.note(f"all is well at {witness}")
        alive = {member["Addr"] for member in await self.get(witness, "/v1/agent/members") if member["Status"] == 1}
        for node in self._site.cluster.nodes.values():
            if node.ip in alive and not await self.write(node):
                raise FalseClaim(f"all is well at {witness}, but a write through {node} fails")
        await self.test_nothing_is_lost([node for node in self.members if node.ip in alive])

    async def test_failure_tolerance(self, *, leader_first):
        """Stop as many voters as the cluster says it can lose, and require a write. Return the stopped machines."""
        health = None
        for node in self.members:
            health = health or await self.get(node, "/v1/operator/autopilot/health", statuses=(200, 429))
        if not health or not health["FailureTolerance"]:
            self.note("no failure tolerance")
            return []
        voters = [server for server in health["Servers"] if server["Voter"]]
        self._draw.shuffle(voters)
        voters.sort(key=lambda voter: not (leader_first and voter["Leader"]))
        addresses = {voter["Address"].partition(":")[0] for voter in voters[: health["FailureTolerance"]]}
        victims = [node for node in self._site.cluster.nodes.values() if node.ip in addresses]
        self.note(f"failure tolerance {health['FailureTolerance']}: stopping {victims}")
        for node in victims:
            node.kill(power_loss=True)
        survivors, deadline = [node for node in self.members if node not in victims], self._now() + FAILOVER_S
        while not await self.write(self._draw.choice(survivors)):
            if self._now() > deadline:
                raise FalseClaim(f"the failure tolerance was {len(victims)}, but no write commits without {victims}")
            await asyncio.sleep(1)
        return victims

    async def test_nothing_is_lost(self, nodes=None):
        """Require every acknowledged write in a consistent read at these members, by default at all."""
        expected, deadline = set(self.acknowledged), self._now() + RECOVERY_S
        for node in nodes or self.members:
            while (rows := await self._all_keys(node)) is None:
                assert self._now() < deadline, f"{node} serves no read\n{self._site.cluster.describe()}"
                await asyncio.sleep(2)
            if lost_keys := expected - {
                row["Key"] for row in rows if base64.b64decode(row["Value"]).decode() == row["Key"]
            }:
                raise FalseClaim(f"acknowledged writes are lost at {node}: {sorted(lost_keys)}")

    async def _all_keys(self, node):
        try:
            api = API(self._site.env.net, node)
            response = await api.ask("GET /v1/kv/oracle/?recurse&consistent", token=self._token, timeout_s=WRITE_S)
        except NoAnswer:
            return None
        if response.status == 404:
            return []
        return json.loads(response.body) if response.status == 200 else None


class Faults:
    """What can happen to a cluster. `outsiders` are the machines that have lost its data, or never had it."""

    def __init__(self, site, oracle, is_enrolled):
        self.outsiders = []
        self._site = site
        self._cluster = site.cluster
        self._network = site.world.network
        self._oracle = oracle
        self._is_enrolled = is_enrolled
        self._draw = site.world.draw("faults")

    async def inject_two(self):
        """Inject two different faults. So at most one disk is wiped: two could hold the only copies of a write."""
        kinds = (
            self.hung_disk,
            self.slow_disk,
            self.blocked_port,
            self.undialable,
            self.cut_link,
            self.crash,
            self.restart,
            self.wiped_disk,
            self.stray_founder,
        )
        for fault in self._draw.sample(kinds, 2):
            needs_server = fault in (self.undialable, self.wiped_disk)
            node = self._draw.choice(
                [member for member in self._oracle.members if member.is_server or not needs_server]
            )
            self._oracle.note(f"{fault.__name__} {node} (the leader is {self._cluster.leader})")
            fault(node)
            await asyncio.sleep(self._draw.choice((0, 0.2, 3)))

    def _other_server(self, node):
        return self._draw.choice([server for server in self._cluster.servers if server is not node])

    def hung_disk(self, node):
        node.host.disk.sync_delay_s = math.inf

    def slow_disk(self, node):
        node.host.disk.sync_delay_s = self._draw.choice((0.3, 2.0))

    def blocked_port(self, node):
        target, include_established = self._other_server(node), self._draw.random() < 0.5
        self._oracle.note(f"  to {target}, established connections too: {include_established}")
        self._network.block_port(node.host, target.host, SERVER_PORT, include_established=include_established)

    def undialable(self, node):
        for other in self._cluster.nodes.values():
            if other is not node:
                self._network.block_port(other.host, node.host, SERVER_PORT)

    def cut_link(self, node):
        target, one_way = self._other_server(node), self._draw.random() < 0.5
        self._oracle.note(f"  to {target}, one way: {one_way}")
        self._network.cut(node.host, target.host, one_way=one_way)

    def crash(self, node):
        node.kill(power_loss=self._draw.random() < 0.5)

    def restart(self, node):
        node.kill()
        node.start()

    def wiped_disk(self, node):
        """Restart a server with an empty disk and its old flags, which for the first server found a cluster."""
        node.kill()
        node.host.disk.wipe()
        node.start()
        self._oracle.members.remove(node)
        self.outsiders.append(node)

    def stray_founder(self, node):
        """Start a new machine that founds a cluster and joins this one, as with a copied configuration."""
        founding = {} if self._is_enrolled else {"bootstrap": True}
        stray = self._cluster.add("stray", "10.0.0.99", server=True, retry_join=[node.ip], **founding, **SETTINGS)
        stray.init = self._is_enrolled
        stray.start()
        self.outsiders.append(stray)

    def _is_additional_server(self, node):
        """Return whether this is the stray founder, and it has joined the cluster instead of founding its own.

        That happens if the leader reaches it before it has elected itself. The quorum may then depend on it.
        """
        if node.name != "stray" or not node.running:
            return False
        configuration, _ = node.raft.configuration()
        voters = {server.address for server in configuration.servers if server.suffrage == Suffrage.VOTER}
        return any(f"{member.ip}:{SERVER_PORT}" in voters for member in self._oracle.members)

    def repair(self):
        """Undo the disk and network faults, start the members that are down, and stop the outsiders."""
        self._network.heal()
        for node in self._cluster.nodes.values():
            node.host.disk.clear_faults()
        for node in self.outsiders:
            if not self._is_additional_server(node):
                node.kill()
        for node in self._oracle.members:
            if not node.process.running:
                node.start()


async def start_cluster(site, *, is_enrolled, servers=3, has_founder=False, **flags):
    """Start servers and one client, and return an oracle when all is well. `has_founder`: n1 has `bootstrap`."""
    if is_enrolled:
        site.flags = SETTINGS | flags
        await site.found()
        token = site.admin
        for role in [*["server"] * (servers - 1), "client"]:
            site.add(await site.token(role)).start()
    else:
        token, addresses = "", [f"10.0.0.{number}" for number in range(1, servers + 2)]
        for number, address in enumerate(addresses, 1):
            role = {"server": number <= servers}
            if number <= servers:
                role |= {"bootstrap": number == 1} if has_founder else {"bootstrap_expect": servers}
            joins = {"retry_join": [peer for peer in addresses[:servers] if peer != address], "retry_interval": "3s"}
            site.cluster.add(f"n{number}", address, **role, **joins, **SETTINGS, **flags)
        site.cluster.start(interval_s=0.1)
    oracle = Oracle(site, site.cluster.nodes.values(), token)
    deadline = site.world.loop.time() + 90
    while not await _is_complete(oracle, servers):
        assert site.world.loop.time() < deadline, site.cluster.describe()
        await asyncio.sleep(2)
    assert await oracle.write(oracle.members[-1])
    return oracle


async def _is_complete(oracle, servers):
    health = await oracle.get(oracle.members[-1], "/v1/operator/autopilot/health")
    if not health or health["FailureTolerance"] != (servers - 1) // 2:
        return False
    return [await oracle.findings(node) for node in oracle.members] == [[]] * len(oracle.members)
