"""The cluster of one seed, and the requests that readers, writers and faults send to it."""

import asyncio
import json

from pyconsul_agent.sim.cluster import HTTP_PORT, ConditionNotMet
from pyconsul_agent.sim.http_client import HTTPResponse, NoAnswer, request
from tests.sim.enrollment_support import Site
from tests.support.acl_cluster import DNS_PORT, ROOT

LAYOUTS = ("enrolled", "plain", "acl", "wan", "acl", "peered")
"""`wan` has a second datacenter, whose server also reads. `peered` imports services from another cluster."""
GRPC_PORT = 8502
PEER = "far"
NO_RESPONSE = HTTPResponse(0, {}, b"")


class Lab:
    """Three servers and two clients. The first client caches DNS, and the second one may have streaming disabled."""

    def __init__(self, world):
        self.world = world
        self.site = Site(world)
        self.cluster = self.site.cluster
        self.draw = world.draw("convergence")
        self.layout = LAYOUTS[world.seed % len(LAYOUTS)]
        self.has_acls = self.layout in ("acl", "enrolled")
        self.management_secret = ROOT
        self.servers = []
        self.clients = []
        self.outsider = None
        """The server of the second datacenter, or of the peer."""
        self.events = []
        """What has happened since the last comparison, for the report of a failure."""

    @property
    def agents(self):
        return [*self.servers, *self.clients]

    @property
    def leader(self):
        leaders = [node for node in self.servers if node.is_leader]
        return max(leaders, key=lambda node: node.raft.term, default=None)

    @property
    def followers(self):
        return [node for node in self.servers if not node.is_leader]

    def now(self):
        return self.world.loop.time()

    def pick(self, *choices):
        return self.draw.choice(choices)

    def note(self, text):
        self.events.append(f"{self.now():.1f} {text}")

    def secret(self, token):
        """Return the secret to send for a token. ROOT stands for the cluster's management token."""
        if not self.has_acls:
            return ""
        return self.management_secret if token == ROOT else token

    async def ask(self, agent, line, body=None, *, token=ROOT, timeout_s=30):
        """Send `METHOD path` on the agent's shortcut. Without an agent, ask the leader, or else any server."""
        agent = agent or self.leader or self.servers[0]
        method, path = line.split(" ")
        if not isinstance(body, bytes):
            body = b"" if body is None else json.dumps(body).encode()
        options = {"timeout_s": timeout_s, "token": self.secret(token), "keep_alive": True}
        try:
            return await request(self.site.env.net, (agent.ip, HTTP_PORT), method, path, body, **options)
        except NoAnswer:
            return NO_RESPONSE

    async def ok(self, line, body=None, *, at=None):
        response = await self.ask(at, line, body)
        assert response.status == 200, (line, response)
        return json.loads(response.body or "null")

    async def start(self):
        # Few trailing entries make a lagging follower install a snapshot.
        common = {"ports": {"dns": DNS_PORT, "grpc": GRPC_PORT}, "raft_trailing_logs": 4, "log_level": "INFO"}
        client_flags = (
            {"dns_config": {"use_cache": True, "cache_max_age": "2s"}},
            {"use_streaming_backend": self.pick(True, False)},
        )
        if self.layout == "enrolled":
            await self._enroll(common, client_flags)
        else:
            self._configure(common, client_flags)
        await self.calm()
        await asyncio.sleep(15)  # autopilot promotes the servers that have joined

    async def _enroll(self, common, client_flags):
        site = self.site
        site.flags = common
        self.servers.append(await site.found())
        for _ in range(2):
            self.servers.append(await site.join(await site.token("server")))
        for flags in client_flags:
            self.clients.append(await site.join(await site.token(), **flags))
        self.management_secret = site.admin

    def _configure(self, common, client_flags):
        add = self.cluster.add
        common = common | {"connect": {"enabled": True}, "performance": {"raft_multiplier": self.pick(1, 5)}}
        if self.has_acls:
            tokens = {"initial_management": ROOT, "agent": ROOT}
            common["acl"] = {"enabled": True, "default_policy": "deny", "tokens": tokens}
        seeds = ["10.0.0.1", "10.0.0.2"]
        member = common | {"retry_join": seeds, "retry_interval": "3s"}
        for number in (1, 2, 3):
            self.servers.append(add(f"n{number}", f"10.0.0.{number}", server=True, bootstrap_expect=3, **member))
        for number, flags in enumerate(client_flags, 4):
            self.clients.append(add(f"n{number}", f"10.0.0.{number}", **member, **flags))
        outsider = common | {"server": True, "bootstrap": True}
        if self.layout == "wan":
            outsider |= {"datacenter": "dc2", "primary_datacenter": "dc1", "retry_join_wan": seeds}
        if self.layout in ("wan", "peered"):
            self.outsider = add("outsider", "10.0.0.9", **outsider)
        self.cluster.start(interval_s=0.1)

    async def calm(self):
        """Wait until every agent runs, sees the others, and reaches a leader whose followers have caught up."""
        for _ in range(60):
            await self.cluster.until("the cluster is calm", self._is_calm, 240)
            reads = [self.ask(node, "GET /v1/kv/none?consistent") for node in self.agents]
            if self.layout == "wan":
                reads.append(self.ask(self.outsider, "GET /v1/kv/none?consistent&dc=dc1"))
            responses = await asyncio.gather(*reads)
            if all(response.status == 404 for response in responses):
                return
            await asyncio.sleep(1)
        raise ConditionNotMet(f"not every agent reaches the leader: {responses}")

    def _is_calm(self):
        leader = self.leader
        if leader is None or not leader.server._leader.ready or not all(node.running for node in self.agents):
            return False
        if any(node.raft.applied_index != leader.raft.applied_index for node in self.servers):
            return False
        return all(node.statuses().get(other.name) == "alive" for node in self.agents for other in self.agents)
