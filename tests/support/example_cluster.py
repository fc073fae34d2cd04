"""Three simulated servers and a client agent with a little data, queried over persistent connections."""

import asyncio

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.env.shortcuts import ENV_VAR
from pyconsul_agent.sim.certificates import enable_tls
from pyconsul_agent.sim.http_client import parse
from tests.support.acl_cluster import API, DNS_PORT, simulate

WARM = 5
"""The number of times to send a request so that the shortcut recognizes it."""
PLACES = ("leader", "follower", "client before leader", "client before follower")


class Line:
    """A persistent HTTP connection."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer

    def send(self, path, headers=""):
        self.writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\n{headers}\r\n".encode())

    async def answer(self):
        head = await self.reader.readuntil(b"\r\n\r\n")
        return parse(head + await self.reader.readexactly(int(head.partition(b"Content-Length:")[2].split()[0])))

    async def get(self, path, headers=""):
        self.send(path, headers)
        return await self.answer()

    async def warm(self, path, headers=""):
        return [await self.get(path, headers) for _ in range(WARM)][-1]


class Example:
    """Three servers and a client agent."""

    async def start(self, site, *, tls=False, **flags):
        self.site, cluster = site, site.cluster
        cluster.add_example_nodes(ports={"dns": DNS_PORT}, performance={"raft_multiplier": 1}, **flags)
        if tls:
            enable_tls(cluster)
        await self._run()
        await self.api.ok("PUT /v1/kv/a?flags=18446744073709551615", "1")
        for number in (1, 2):
            await self.register(number)
        return self

    def at(self, node):
        return API(self.site.env.net, node)

    async def register(self, number, status="passing", name="web", address=""):
        check = {"CheckID": name, "Status": status, "ServiceID": name}
        service = {"Service": name, "Port": 80, "Address": address}
        row = {"Node": f"n{number}", "Address": f"10.9.0.{number}", "Service": service, "Check": check}
        await self.api.ok("PUT /v1/catalog/register", row)

    def place(self, name):
        """Return the agent to query. A client agent is limited to one server, as each error would switch servers."""
        role, _, other_role = name.partition(" before ")
        if other_role:
            router = self.client.agent.delegate._router
            for server in router.servers:
                if server.name != getattr(self, other_role).name:
                    router.server_left(server.name)
        return getattr(self, role)

    async def line(self, node):
        return Line(*await open_stream(self.site.env.net, node.ip, 8500))

    async def restart(self, *, shortcuts):
        """Restart every agent on its data, with or without the shortcuts. The leader may change."""
        nodes = self.site.cluster.nodes.values()
        await asyncio.gather(*(node.stop() for node in nodes))
        for node in nodes:
            node.environ[ENV_VAR] = str(int(shortcuts))
        await self._run()

    async def _run(self):
        cluster = self.site.cluster
        cluster.start(interval_s=0.1)
        self.leader = await cluster.ready()
        await asyncio.sleep(5)
        self.follower = next(node for node in cluster.servers if node is not self.leader)
        self.client = cluster.nodes["client1"]
        self.api = self.at(self.leader)


def example(scenario, **flags):
    """Run `scenario(Example)` in virtual time."""

    async def whole(site):
        await scenario(await Example().start(site, **flags))

    simulate(whole)
