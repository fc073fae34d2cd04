"""Simulated clusters that are founded with `-init` and joined with tokens.

Keys come from the seed, and server ports judge the dates of certificates by their machine's clock.
"""

import asyncio
import json

from pyconsul_agent.errors import DialRefused
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.http_client import NoAnswer
from pyconsul_agent.sim.world import World
from pyconsul_agent.tls.certificates import read_certificate
from pyconsul_agent.tls.contexts import AgentTLS, IssuedCertificate, TLSSettings, load_contexts
from pyconsul_agent.tls.pem import certificates as der_of
from pyconsul_agent.wire.netrpc import FirstByte
from tests.support.acl_cluster import API, ACLCluster
from tests.support.simulated_certificates import seeded_keys, simulated_dates

ROUTES = "/v1/operator/enrollment/"
YEAR_S = 365 * 86400


class Site(ACLCluster):
    """Its first machine is n1, at 10.0.0.1. `trust_secrets` collects what no log may show."""

    def __init__(self, world):
        super().__init__(world)
        self.offset_s = 0
        self.flags = {}
        self.secrets = set()

    def add(self, token=None, *, name=None, **flags):
        """A machine that is not started; the first has `-init`."""
        number = len(self.cluster.nodes) + 1
        joins = {"retry_join": ["10.0.0.1"]} if token else {}
        node = self.cluster.add(f"n{number}", f"10.0.0.{number}", **{**joins, **self.flags, **flags})
        node.flags |= {"node_name": name or node.name, "server": not token or "-server-" in token}
        node.init, node.join_token = not token, token
        node.host.wall_offset_s = self.offset_s
        return node

    async def found(self, **flags):
        node = self.add(**flags)
        node.start()
        await self.cluster.until("admin.token", lambda: self.files(node).exists(f"{DATA_DIR}/admin.token"), 30)
        return node

    async def token(self, role="client", **fields):
        reply = await self.ok(f"POST {ROUTES}tokens", {"Subject": role, "TTL": 3600, **fields})
        self.secrets.add(reply["Token"])
        return reply["Token"]

    async def join(self, token, **flags):
        node = self.add(token, **flags)
        node.start()
        await self.serving(node)
        return node

    async def whole(self, **flags):
        """Three voters and a client."""
        self.flags = flags
        nodes = [await self.found()]
        nodes += [await self.join(await self.token(role)) for role in ("server", "server", "client")]
        await asyncio.sleep(25)
        assert await self.voters() == ["n1", "n2", "n3"]
        return nodes

    async def refusal(self, node):
        """The one error with which a start ends."""
        before = len(self.log)
        node.start()
        await self.cluster.until("the start ends", lambda: not node.process.running, 60)
        (line,) = [line for line in self.log[before:] if f" {node.name} " in line and "[ERROR]" in line]
        return line

    async def serving(self, *nodes, within_s=60):
        """Wait until each sees a leader's cluster, takes a write, and is registered by its own token."""
        for node in nodes:
            for _ in range(within_s):
                await asyncio.sleep(1)
                try:
                    if node.running and self.cluster.leader and await self._serves(node):
                        break
                except NoAnswer as error:  # a server restarts in place when it joins a restored cluster
                    if not isinstance(error.__cause__, DialRefused):
                        raise
            else:
                raise AssertionError(f"{node} does not serve\n{self.cluster.describe()}\n{''.join(self.log[-30:])}")

    async def _serves(self, node):
        if (await self.said("PUT /v1/kv/up", "1", at=node))[0] != 200:
            return False
        status, text = await self.said(f"GET /v1/health/node/{node.flags['node_name']}", at=node)
        catalog_reply = await self.said(f"GET /v1/catalog/node/{node.flags['node_name']}", at=node)
        return status == 200 and '"passing"' in text and "lan_ipv4" in catalog_reply[1]

    @property
    def now(self):
        """Seconds since 1970 on the machines whose clock is right."""
        return int(self.env.clock.wall_ns() / 1e9 + self.offset_s)

    @property
    def admin(self):
        secret = self.read(self.cluster.leader, "admin.token").strip()
        self.secrets.add(secret)
        return secret

    async def said(self, line, body=None, *, at=None, token=None):
        api = API(self.env.net, at or self.cluster.leader)
        return await api.said(line, body, token=self.admin if token is None else token)

    async def ok(self, line, body=None, *, at=None):
        return await API(self.env.net, at or self.cluster.leader).ok(line, body, token=self.admin)

    async def settled(self, within_s=60):
        """Wait until no rotation is under way, and a moment for the files."""

        def has_ended():
            leader = self.cluster.leader
            return leader and leader.server._leader.ready and not leader.server._enrolling._rows.trust().stage

        await self.cluster.until("the rotation ends", has_ended, within_s)
        await asyncio.sleep(1)

    async def snapshot(self):
        return (await API(self.env.net, self.cluster.leader).ask("GET /v1/snapshot", token=self.admin)).body

    async def voters(self):
        servers = (await self.ok("GET /v1/operator/raft/configuration"))["Servers"]
        return sorted(server["Node"] for server in servers if server["Voter"])

    def files(self, node):
        return make_env(self.world, node.host).files

    def read(self, node, name):
        return self.files(node).read(f"{DATA_DIR}/{name}").decode()

    def grant(self, node):
        """As it is on the machine's disk."""
        return json.loads(self.read(node, "enrollment.json"))["Grant"]

    def is_current(self, node):
        """Whether the certificate in use has not ended by the machine's clock."""
        now = make_env(self.world, node.host).clock.wall_ns() / 1e9
        return now < read_certificate(node.agent._tls.now.rpc_certificate).ends

    def jump(self, seconds):
        """All clocks."""
        self.offset_s += seconds
        for node in self.cluster.nodes.values():
            node.host.wall_offset_s += seconds


def trust_secrets(site, node):
    trust = site.grant(node)["Trust"]
    return {"gossip": trust["GossipKeys"], "ca": [authority["Certificate"] for authority in trust["Authorities"]]}


async def rotate(site, subject):
    await site.ok(f"POST {ROUTES}rotation", {"Subject": subject})


async def remove(site, name, at=None):
    return await site.ok(f"DELETE {ROUTES}machines", {"Subject": name}, at=at)


async def connect(site, server, trust, certificate, key, protocol=FirstByte.CONSUL):
    """The streams of a connection to a server port with this certificate."""
    authorities = der_of("".join(authority.certificate for authority in trust.authorities))
    issued_certificate = IssuedCertificate(der_of(certificate), key, authorities, True)
    contexts = load_contexts(
        site.env.files, TLSSettings(verify_outgoing=True), TLSSettings(), issued_certificate=issued_certificate
    )
    dialer = ServerDialer(site.env.net, tls=AgentTLS(contexts), datacenter="dc1")
    return await dialer.open(protocol, server.ip, 8300)


async def is_cut(streams):
    try:
        async with asyncio.timeout(1):
            return await streams[0].read() == b""
    except TimeoutError:
        return False
    except OSError:
        return True


def simulate(scenario, seed=1):
    """Run `scenario(Site)` in virtual time. No agent may log a defect or a secret."""

    async def whole(site):
        await scenario(site)
        await site.cluster.stop()
        assert site.cluster.bug_log_lines == []
        forbidden = (*site.secrets, "PRIVATE KEY", "handler failed", "duty failed")
        forbidden_lines = [line for line in site.log if any(text in line for text in forbidden)]
        assert not forbidden_lines, forbidden_lines

    with World(seed=seed) as world, seeded_keys(world), simulated_dates():
        world.run(whole(Site(world)))
