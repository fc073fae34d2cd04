"""An enrolled cluster with two clients, some services, and a receiver that records messages and heartbeats."""

import asyncio
import json
from unittest.mock import patch

from pyconsul_agent.env.base import serve_streams
from pyconsul_agent.ops.cluster.enrollment.server import service
from pyconsul_agent.raft import replication
from tests.sim.enrollment_support import simulate
from tests.sim.oracle_support import HEARTBEAT_S, SETTINGS
from tests.support.acl_cluster import API

RECEIVER_IP = "10.0.9.9"
URL = f"http://{RECEIVER_IP}/hook"
HEARTBEAT_INTERVAL_S = 20
TRUST_POLL_S = 1.0
"""Nothing is rotated here, so the servers need not look for a new trust record five times a second."""


class Office:
    """The servers n1 to n3, and the clients n4 and n5. `web` runs on both clients, and `db` only on n4."""

    def __init__(self, site):
        self.site = site
        self.now = site.world.loop.time
        self.messages = []
        self.heads = []
        """The time and the head of each POST, including refused ones."""
        self.heartbeats = []
        self.heartbeat_response = "200 OK"
        self.response = "200 OK"
        self.response_delay_s = 0
        self.refused_prefix = None
        """Messages about a service or node whose name starts with this get the response `refusal`."""
        self.refusal = "400 Bad Request"

    async def serve(self, reader, writer):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        response = "404 Not Found" if "/revoked" in head else self.response
        if head.startswith("GET"):
            response = self.heartbeat_response
            self.heartbeats.append(self.now())
        else:
            body = await reader.readexactly(int(head.lower().partition("content-length: ")[2].split()[0]))
            self.heads.append((self.now(), head))
            if self.response_delay_s:
                await asyncio.sleep(self.response_delay_s)
            if self.refused_prefix and json.loads(body)["Name"].startswith(self.refused_prefix):
                response = self.refusal
            if response == "200 OK" and (message := json.loads(body)) not in self.messages:
                self.messages.append(message)
        writer.write(f"HTTP/1.1 {response}\r\nContent-Length: 0\r\n\r\n".encode())
        writer.close()

    async def start_alone(self, receivers):
        """Start only one server, which is much cheaper."""
        heartbeat = {"url": f"http://{RECEIVER_IP}/ping", "interval": f"{HEARTBEAT_INTERVAL_S}s"}
        self.n1 = await self.site.found(heartbeat=heartbeat, notifications=[{"url": URL, **each} for each in receivers])
        await self.site.serving(self.n1)
        self.token = self.site.admin
        await asyncio.sleep(5)

    async def start(self, receiver):
        site = self.site
        heartbeat = {"url": f"http://{RECEIVER_IP}/ping", "interval": f"{HEARTBEAT_INTERVAL_S}s"}
        settings = {"disable_coordinates": True, **SETTINGS, "heartbeat": heartbeat}
        *self.servers, self.n4 = await site.whole(**settings, notifications=[{"url": URL, **receiver}])
        self.n5 = await site.join(await site.token("client"))
        self.machines = [*self.servers, self.n4, self.n5]
        self.token = site.admin
        for node, name in ((self.n4, "db"), (self.n4, "web"), (self.n5, "web")):
            await self.register(node, name)
        await asyncio.sleep(5)

    async def ok(self, node, line, body=None):
        return await API(self.site.env.net, node).ok(line, body, token=self.token)

    async def register(self, node, name, status="passing", service_id=None):
        service = {"Name": name, "ID": service_id or name, "Check": {"TTL": "10h", "Status": status}}
        await self.ok(node, "PUT /v1/agent/service/register", service)
        if status == "passing":  # only a reported status survives a restart of the agent
            await self.ok(node, f"PUT /v1/agent/check/pass/service:{service['ID']}")

    async def deregister(self, node, service_id):
        await self.ok(node, f"PUT /v1/agent/service/deregister/{service_id}")

    async def set(self, node, service_id, word):
        await self.ok(node, f"PUT /v1/agent/check/{word}/service:{service_id}?note=disk+full")

    async def problems(self, node=None):
        response = await self.ok(node or self.n5, "GET /v1/status/problems")
        return [(problem["Severity"], problem["Summary"]) for problem in response["Problems"]]

    def open_incidents(self):
        """Return the latest message of each incident that is not resolved."""
        latest = {message["Incident"]: message for message in self.messages}
        return [message for message in latest.values() if message["Status"] == "firing"]

    def sent(self):
        return [(message["Status"], message["Kind"], message["Name"]) for message in self.messages]

    async def until_sent(self, count, within_s=120):
        await self.site.cluster.until(f"{count} messages", lambda: len(self.messages) >= count, within_s)


def in_office(scenario, seed=1, **receiver):
    """Run `scenario(Office)` in virtual time, with these settings for the receiver."""
    _simulate(scenario, seed, lambda office: office.start(receiver))


def on_one_server(scenario, *receivers):
    """Like `in_office`, but with only the server `n1`, and with any number of receivers."""
    _simulate(scenario, 1, lambda office: office.start_alone(receivers))


def _simulate(scenario, seed, start):
    async def whole(site):
        office = Office(site)
        listener = await serve_streams(site.world.network.host(RECEIVER_IP), office.serve, RECEIVER_IP, 80)
        await start(office)
        try:
            await scenario(office)
        finally:
            for message in office.messages:
                print(message["Status"], message["Severity"], message["Summary"], message["Details"])
        await listener.close()

    with patch.object(replication, "HEARTBEAT_S", HEARTBEAT_S), patch.object(service, "POLL_INTERVAL_S", TRUST_POLL_S):
        simulate(whole, seed=seed)
