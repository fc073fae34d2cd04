"""Two simulated clusters that can be peered, and a peer that sends whatever a test gives it."""

import json
from contextlib import asynccontextmanager

from pyconsul_agent.server.peering.dialer import exchange_secret, open_peer_stream
from pyconsul_agent.sim.http_client import NoAnswer
from pyconsul_agent.structs.peering import Peering
from pyconsul_agent.wire import peering as wire
from pyconsul_agent.wire.grpc import encode_message
from pyconsul_agent.wire.protobuf import bytes_field
from pyconsul_agent.wire.subscribe import INSTANCE
from tests.sim import enrollment_support
from tests.sim.oracle_support import SETTINGS
from tests.support.acl_cluster import API
from tests.support.waiting import eventually


class PeerSite:
    """One cluster. Both have the same names for their datacenter and their nodes, so that a mix-up shows."""

    def __init__(self, lab, name, number):
        self.lab, self.name, self.number, self.nodes = lab, name, number, []

    def add(self, **flags):
        ordinal = len(self.nodes) + 1
        flags = {**SETTINGS, "disable_coordinates": True, "performance": {"raft_multiplier": 1}, **flags}
        flags |= {"node_name": f"n{ordinal}", "retry_join": [f"10.{self.number}.0.1"], "retry_interval": "1s"}
        node = self.lab.cluster.add(f"{self.name}{ordinal}", f"10.{self.number}.0.{ordinal}", **flags)
        self.nodes.append(node)
        node.start()
        return node

    @property
    def leader(self):
        leaders = [node for node in self.nodes if node.is_server and node.is_leader and node.server._leader.ready]
        return max(leaders, key=lambda node: node.raft.term, default=None)

    async def wait_for_leader(self):
        await self.lab.cluster.until(f"{self.name} has a leader", lambda: self.leader, 60)
        return self.leader

    def api(self, node=None):
        return API(self.lab.env.net, node or self.leader or self.nodes[0])

    async def said(self, line, body=None, *, at=None, token=""):
        return await self.api(at).said(line, body, token=token)

    async def ok(self, line, body=None, *, at=None):
        return await self.api(at).ok(line, body, token="")

    async def attempt(self, line, body=None):
        """Make a request that a fault may keep from succeeding."""
        try:
            return await self.api().ask(line, body, token="", timeout_s=10)
        except NoAnswer:
            return None

    async def register(self, service, node="host", status="passing", **fields):
        await self.ok("PUT /v1/catalog/register", registration(service, node, status, **fields))

    async def export(self, peer, *services):
        await self.ok("PUT /v1/config", exports_entry(peer, services))

    async def token_for(self, peer):
        token = (await self.ok("POST /v1/peering/token", {"PeerName": peer}))["PeeringToken"]
        self.lab.secrets |= {token, wire.decode_token(token).establishment_secret}
        return token

    async def state(self, peer):
        """Return the state and its cause."""
        status, text = await self.said(f"GET /v1/peering/{peer}")
        peering = json.loads(text) if status == 200 else {"State": "none", "StreamStatus": {}}
        return peering["State"], peering["StreamStatus"].get("Cause", "")

    async def findings(self):
        return {
            finding["Kind"]: finding["Summary"] for finding in (await self.ok("GET /v1/status/diagnosis"))["Findings"]
        }

    def listening(self):
        """Return the names of the servers that accept peers."""
        servers = [node for node in self.nodes if node.is_server and node.running]
        return [node.name for node in servers if node.server.peering._service.port._port.addresses]

    def imports(self, node=None):
        """Return the imported instances, as `parse_instances` gives them."""
        tables = (node or self.leader).server.machine.store.tables
        return summarize_instances(
            tables.imported_nodes.scan(), tables.imported_services.scan(), tables.imported_checks.scan()
        )

    def exports(self):
        """Return the instances that its entry exports, worked out without the product's code for that."""
        tables = self.leader.server.machine.store.tables
        entry = tables.config_entries.get(b"exported-services\0default")
        names = {service.name for service in entry.services or ()} if entry else set()
        rows = [
            row for row in tables.services.scan() if names & {"*", row.service.service} and row.service.id != "consul"
        ]
        nodes = [node for node in tables.nodes.scan() if any(row.node == node.node for row in rows)]
        return summarize_instances(nodes, rows, tables.checks.scan())


def summarize_instances(nodes, rows, checks):
    """Return the addresses of the nodes, and each instance's name, port and worst status."""

    def worst(row):
        statuses = {
            check.status for check in checks if check.node == row.node and check.service_id in ("", row.service.id)
        }
        return next((status for status in ("critical", "warning") if status in statuses), "passing")

    instances = {(row.node, row.service.id): (row.service.service, row.service.port, worst(row)) for row in rows}
    return {node.node: node.address for node in nodes}, instances


def registration(service, node="host", status="passing", *, service_id="", port=80, address="192.0.2.1", node_id=""):
    service_id = service_id or service
    check = {"CheckID": f"of-{service_id}", "Name": "c", "ServiceID": service_id, "Status": status, "Output": "private"}
    instance = {"ID": service_id, "Service": service, "Port": port}
    return {"Node": node, "ID": node_id, "Address": address, "Service": instance, "Check": check}


def exports_entry(peer, services):
    rows = [{"Name": name, "Consumers": [{"Peer": peer}]} for name in services]
    return {"Kind": "exported-services", "Name": "default", "Services": rows}


async def peer(acceptor, dialer):
    token = await acceptor.token_for(dialer.name)
    await dialer.ok("POST /v1/peering/establish?await-imports", {"PeerName": acceptor.name, "PeeringToken": token})
    return token


def simulate(scenario, *, servers=1, seed=1, **flags):
    """Run `scenario(east, west)`. No agent may log a defect or a secret."""

    async def whole(lab):
        sites = PeerSite(lab, "east", 1), PeerSite(lab, "west", 2)
        for site in sites:
            for _ in range(servers):
                site.add(server=True, bootstrap_expect=servers, **flags)
        for site in sites:
            await site.wait_for_leader()
        await scenario(*sites)

    enrollment_support.simulate(whole, seed=seed)


class Stranger:
    """A dialer with a valid token, which keeps no rule of the protocol."""

    def __init__(self, site, token):
        token = wire.decode_token(token)
        self.address, self._secret, self._stream_secret = token.server_addresses[0], token.establishment_secret, ""
        self.peering = Peering(peer_id=token.peer_id, peer_ca_pems=token.ca, peer_server_name=token.server_name)
        self.env, self.log = site.lab.env, site.leader.server._core.log

    @asynccontextmanager
    async def stream(self, secret=None):
        if not self._stream_secret:
            self._stream_secret = await exchange_secret(self.env, self.log, self.peering, self.address, self._secret)
        opening = open_peer_stream(
            self.env,
            self.log,
            self.peering,
            self.address,
            self._stream_secret if secret is None else secret,
            datacenter="far",
        )
        async with opening as (call, _):
            yield call


def response(type_url, payload, name=""):
    resource = wire.ProtobufAny(type_url=type_url, value=payload)
    message = wire.Response(nonce="1", type_url=type_url, resource_id=name, resource=resource, operation=wire.UPSERT)
    return encode_message(wire.STREAM_MESSAGE.encode(wire.StreamMessage(response=message)))


def service_response(name, *instances):
    return response(
        wire.SERVICE_TYPE_URL, b"".join(bytes_field(1, INSTANCE.encode(instance)) for instance in instances), name
    )


async def until(site, what, look, wanted, within_s=30):
    """Wait until the coroutine function `look` returns `wanted`."""
    actual = None

    async def matches():
        nonlocal actual
        actual = await look()
        return actual == wanted

    await eventually(
        matches, f"{what} at {site.name}", timeout_s=within_s, every_s=0.5, detail=lambda: f"{actual!r}, not {wanted!r}"
    )
