"""Simulated agents with ACLs enabled, and a machine that queries them over HTTP and DNS."""

import asyncio
import json

from pyconsul_agent.sim.cluster import HTTP_PORT, Cluster
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.http_client import request
from pyconsul_agent.sim.world import World
from pyconsul_agent.wire import dns
from tests.support.acl import MANAGEMENT

ROOT = MANAGEMENT
"""The secret of the management token."""
DNS_PORT = 8600
USER_ADDRESS = "10.0.0.200"


def rule(kind, name, level):
    """Return the text of one policy rule."""
    return f'{kind} "{name}" {{ policy = "{level}" }}\n'


class API:
    """A client for one agent's HTTP and DNS interfaces."""

    def __init__(self, net, node):
        self._net = net
        self.node = node
        self._policies = 0

    async def ask(self, line, body=None, *, token=ROOT, timeout_s=60.0):
        """Send `METHOD path` and return the response. A body that is not text is sent as JSON."""
        method, path = line.split(" ", 1)
        text = body if isinstance(body, str | bytes) else "" if body is None else json.dumps(body)
        data = text if isinstance(text, bytes) else text.encode()
        address = (self.node.ip, HTTP_PORT)
        return await request(self._net, address, method, path, data, timeout_s=timeout_s, token=token)

    async def said(self, line, body=None, *, token=ROOT):
        """Send a request and return the response's status and text."""
        answer = await self.ask(line, body, token=token)
        return answer.status, answer.body.decode().removeprefix("rpc error making call: ")

    async def ok(self, line, body=None, *, token=ROOT):
        """Send a request that must succeed, and return its JSON response."""
        status, text = await self.said(line, body, token=token)
        assert status == 200, (line, status, text)
        return json.loads(text or "null")

    async def token(self, rules, **fields):
        """Create a token with its own policy, and return its secret."""
        self._policies += 1
        policy = await self.ok("PUT /v1/acl/policy", {"Name": f"{self.node.name}-{self._policies}", "Rules": rules})
        return (await self.ok("PUT /v1/acl/token", {"Policies": [{"ID": policy["ID"]}], **fields}))["SecretID"]

    async def change(self, secret, rules):
        """Replace the rules of a token that `token` created."""
        (link,) = (await self.ok("GET /v1/acl/token/self", token=secret))["Policies"]
        await self.ok(f"PUT /v1/acl/policy/{link['ID']}", {**link, "Rules": rules})

    async def revoke(self, secret):
        """Delete a token."""
        token = await self.ok("GET /v1/acl/token/self", token=secret)
        await self.ok(f"DELETE /v1/acl/token/{token['AccessorID']}")

    async def resolve(self, packet):
        """Send a DNS query to the agent and return the reply."""
        replies = asyncio.Queue()
        socket = await self._net.datagrams(lambda data, _: replies.put_nowait(data), "0.0.0.0", 0)
        try:
            socket.send(packet, (self.node.ip, DNS_PORT))
            async with asyncio.timeout(20):
                return dns.parse_message(await replies.get())
        finally:
            socket.close()


class ACLCluster:
    """Starts simulated agents on demand. `env` belongs to the user's machine, and `log` collects all agents' lines."""

    def __init__(self, world):
        self.world = world
        self.log = []
        self.cluster = Cluster(world, verbose=self.log.append)
        self.env = make_env(world, world.host(USER_ADDRESS))

    async def agent(self, name, *, acl=None, tokens=None, ports=None, **flags):
        """Start an agent with default-deny ACLs, and let it run for a few seconds."""
        agent_tokens = {"initial_management": ROOT, "agent": ROOT, **(tokens or {})}
        node = self.cluster.add(
            name, f"10.0.0.{11 + len(self.cluster.nodes)}", primary_datacenter="dc1",
            ports={"dns": DNS_PORT, **(ports or {})},
            acl={"enabled": True, "default_policy": "deny", "tokens": agent_tokens, **(acl or {})},
            performance={"raft_multiplier": 1}, **flags,
        )  # fmt: skip
        node.start()
        await self.cluster.until(f"{name} runs", lambda: node.running, 30)
        await asyncio.sleep(5)
        return API(self.env.net, node)

    async def server(self, name="server", **flags):
        """Start a server that is the only one in its datacenter."""
        return await self.agent(name, server=True, bootstrap=True, **flags)

    async def client(self, server, **flags):
        """Start a client agent that joins the server."""
        return await self.agent("client", retry_join=[server.node.ip], **flags)


def simulate(scenario):
    """Run `scenario(ACLCluster)` in virtual time and return its result.

    Fails if an agent logs an internal error or the management secret.
    """

    async def whole(site):
        result = await scenario(site)
        await site.cluster.stop()
        assert site.cluster.bug_log_lines == []
        assert [line for line in site.log if ROOT in line or "Request failed" in line] == []
        return result

    with World(seed=1) as world:
        return world.run(whole(ACLCluster(world)))


def denial(reply):
    """Return a status and text without the details that follow `Permission denied`."""
    status, text = reply
    return status, text.partition(":")[0] if text.startswith("Permission denied") else text
