"""A simulated cluster of three servers and two clients with ACLs, TLS and a gossip key, for testing diagnostics."""

import asyncio
import base64
import functools
import io
import re
import time

from pyconsul_agent.api.transport import Reply
from pyconsul_agent.cli import http_api
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.commands.troubleshoot import diagnose_agent, print_outcome
from pyconsul_agent.sim.certificates import TLS_DIRECTORY, TLS_FILES, TLS_SETTINGS
from pyconsul_agent.sim.cluster import DATA_DIR, Cluster
from pyconsul_agent.sim.env import WALL_START_NS, make_env
from pyconsul_agent.sim.world import World
from tests.support.acl_cluster import API, ROOT, USER_ADDRESS
from tests.support.certificates import DAY, SERVER, Authority

KEY = base64.b64encode(b"k" * 32).decode()
YEAR = (-365 * DAY, 365 * DAY)
ADDRESSES = {"s1": "10.0.0.11", "s2": "10.0.0.12", "s3": "10.0.0.13", "c1": "10.0.0.21", "c2": "10.0.0.22"}
GAUGE = re.compile(r'^consul_agent_findings\{kind="(.+)",severity="(.+)"\} (\d+)$', re.MULTILINE)


@functools.cache
def authority():
    """Return the cluster's certificate authority."""
    return Authority()


class NotPrefetched(Exception):
    """The command needs a response that has not been fetched yet."""


class PrefetchedAPI(http_api.API):
    """An HTTP client that serves prefetched responses, because the command cannot wait in virtual time."""

    def __init__(self):
        super().__init__(None, {})
        self.answers = {}

    def reply(self, call):
        target = self.target(call)
        if target not in self.answers:
            raise NotPrefetched(target)
        return self.answers[target]


class SecuredCluster:
    """The cluster. `secrets` has each agent's token, and `recovery` reads the recovery token in its data directory."""

    def __init__(self, world, names, flags):
        flags = {"ports": {"dns": -1, "serf_wan": -1}} | flags
        self.world = world
        self.log = []
        self.cluster = Cluster(world, verbose=self.log.append)
        self.nodes = self.cluster.nodes
        self.right_offset_s = time.time() - WALL_START_NS / 1e9  # OpenSSL validates against the real clock
        self._net = make_env(world, world.host(USER_ADDRESS)).net
        self.secrets = {name: f"00000000-0000-4000-8000-0000000000{ADDRESSES[name][-2:]}" for name in names}
        for name in names:
            tokens = {"initial_management": ROOT, "agent": self.secrets[name]}
            node = self.cluster.add(
                name, ADDRESSES[name], **({"server": True, "bootstrap_expect": 3} if name[0] == "s" else {}),
                retry_join=[ADDRESSES[server_name] for server_name in ("s1", "s2", "s3") if server_name != name],
                retry_interval="3s",
                encrypt=KEY, acl={"enabled": True, "default_policy": "deny", "tokens": tokens}, log_level="INFO",
                connect={"enabled": True},
                telemetry={"prometheus_retention_time": "1h", "disable_hostname": True}, **TLS_SETTINGS, **flags,
            )  # fmt: skip
            node.host.wall_offset_s = self.right_offset_s
            self.certify(name)

    async def start(self):
        """Start the cluster and wait until no agent has a finding."""
        self.cluster.start(interval_s=0.1)
        await self.cluster.until("all run", lambda: all(node.running for node in self.nodes.values()), 30)
        leader = await self.cluster.ready()
        for name in self.nodes:
            await self.create_token(name, at=leader.name)
        await self.until_well()

    async def create_token(self, name, *, at):
        """Create a node's agent token."""
        body = {"SecretID": self.secrets[name], "NodeIdentities": [{"NodeName": name, "Datacenter": "dc1"}]}
        await self.api(at).ok("PUT /v1/acl/token", body)

    def api(self, name):
        """Return a client for an agent's HTTP API."""
        return API(self._net, self.nodes[name])

    def files(self, name):
        """Return a machine's file system."""
        return make_env(self.world, self.nodes[name].host).files

    def certify(self, name, *, signer=None, trusted=None, valid=YEAR, subject=""):
        """Write the TLS files to a machine."""
        subject = subject or (SERVER if self.nodes[name].is_server else "client.dc1.consul")
        pair = (signer or authority()).sign(subject, valid=valid)
        files = self.files(name)
        files.make_dirs(TLS_DIRECTORY)
        for path, text in zip(TLS_FILES.values(), (trusted or authority().pem, *pair), strict=True):
            files.write_atomic(path, text.encode())

    async def restart(self, name):
        """Stop an agent without leaving, if it is running, and start it again."""
        node = self.nodes[name]
        await node.stop()
        node.start()
        await self.cluster.until(f"{name} runs", lambda: node.running, 30)

    def recovery(self, name):
        """Return the secret in an agent's `recovery.token`."""
        return self.files(name).read(f"{DATA_DIR}/recovery.token").decode().strip()

    async def findings(self, name):
        """Fetch an agent's findings over HTTP, using the recovery token."""
        return (await self.api(name).ok("GET /v1/status/diagnosis", token=self.recovery(name)))["Findings"]

    async def gauges(self, name):
        """Return the findings gauge's values by kind and severity."""
        _, text = await self.api(name).said("GET /v1/agent/metrics?format=prometheus", token=self.recovery(name))
        return {(kind, severity): int(count) for kind, severity, count in GAUGE.findall(text)}

    async def troubleshoot(self, name):
        """Run `troubleshoot` on a machine, and return its exit code and output."""
        prefetched = PrefetchedAPI()
        while True:
            try:
                outcome = diagnose_agent([prefetched], lambda address, port: "")
                break
            except NotPrefetched as unasked:
                answer = await self.api(name).ask(f"GET {unasked}", token=self.recovery(name))
                prefetched.answers[str(unasked)] = Reply(answer.status, 0, answer.body)
        text = io.StringIO()
        return print_outcome(Context(text, text, io.BytesIO(), {}, make_env=dict), outcome), text.getvalue()

    async def until_well(self, within_s=60.0):
        """Wait until no agent has a finding."""
        deadline = self.world.loop.time() + within_s
        while findings := [finding for name in self.nodes for finding in await self.findings(name)]:
            assert self.world.loop.time() < deadline, findings
            await asyncio.sleep(3)


def simulate(scenario, names=tuple(ADDRESSES), **flags):
    """Run `scenario(SecuredCluster)` on a healthy cluster, in virtual time."""

    async def whole(site):
        await site.start()
        await scenario(site)
        await site.cluster.stop()
        assert site.cluster.bug_log_lines == []

    with World(seed=1, steps_max=10_000_000, time_max_s=10_000) as world:
        world.run(whole(SecuredCluster(world, names, flags)))
