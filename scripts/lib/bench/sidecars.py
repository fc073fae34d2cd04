"""Measure how fast an endpoint change reaches all sidecars over xDS, and their agent's memory use.

scripts/bench sidecars [--sidecars 100] [--changes 20] [--against REV]

A client agent serves one sidecar per service, each with the upstream `db`. The sidecars are xDS streams in this
process, which subscribe and acknowledge as Envoy does. A change is timed from just before it is written to the server
until the last stream receives it. Consul must be 1.10 or later (`CONSUL=PATH`).
"""

from __future__ import annotations

import asyncio
import json
import statistics
import time

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, StreamEnded

from pyconsul_agent.wire import grpc, xds
from pyconsul_agent.wire.protobuf import Message, RepeatedNested, Text, bytes_field, number_field
from scripts.lib.bench.frame import Make, Server, count, fleet, makes, parser, private_mib

GRPC_PORT = 8502
PATIENCE_S = 120.0
PAUSE_S = 0.5
ENVOY = bytes_field(6, b"envoy") + bytes_field(8, bytes_field(1, number_field(1, 1) + number_field(2, 26)))
RESOURCE = Message(lambda name, body: (name, body), Text(3, "name"), Text(2, "body"))
RESPONSE = Message(dict, RepeatedNested(2, "resources", RESOURCE), Text(4, "kind"), Text(5, "nonce"))


class Sidecar(asyncio.Protocol):
    """A simulated sidecar. `endpoints` is the latest `db` resource as text, and `changed_at` is its arrival time."""

    def __init__(self, proxy_id: str) -> None:
        self._node = bytes_field(1, bytes_field(1, proxy_id.encode()) + ENVOY)
        self._h2 = H2Connection(H2Configuration(header_encoding="ascii"))
        self._cutter = grpc.MessageSplitter()
        self._is_subscribed = False
        self.endpoints, self.changed_at, self.has_listeners, self.has_ended = "", 0.0, False, False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self._h2.initiate_connection()
        head = {":method": "POST", ":scheme": "http", ":path": xds.PATH, ":authority": "agent"}
        self._h2.send_headers(1, [*head.items(), ("content-type", "application/grpc"), ("te", "trailers")])
        self._send(xds.CLUSTERS)
        transport.write(self._h2.data_to_send())

    def _send(self, kind: str, fields: bytes = b"") -> None:
        self._h2.send_data(1, grpc.encode_message(self._node + bytes_field(2, kind.encode()) + fields))

    def data_received(self, data: bytes) -> None:
        for event in self._h2.receive_data(data):
            self.has_ended |= isinstance(event, StreamEnded)
            if isinstance(event, DataReceived):
                self._h2.acknowledge_received_data(event.flow_controlled_length, 1)
                for response in map(RESPONSE.decode, self._cutter.feed(event.data)):
                    self._take(response["kind"], dict(response.get("resources", ())))
                    self._send(response["kind"], bytes_field(6, response["nonce"].encode()))
        self.transport.write(self._h2.data_to_send())

    def _take(self, kind: str, resources: dict[str, str]) -> None:
        self.has_listeners |= kind == xds.LISTENERS
        for name in (name for name in resources if name.startswith("db.")):
            if kind == xds.ENDPOINTS:
                self.endpoints, self.changed_at = resources[name], time.perf_counter()
            elif not self._is_subscribed:
                self._is_subscribed = True
                self._send(xds.ENDPOINTS, bytes_field(3, name.encode()))
                self._send(xds.LISTENERS)


async def change(server: Server, sidecars: list[Sidecar], number: int) -> float:
    """Change the address of `db`, and return the seconds until the last sidecar receives it."""
    address = f"10.{100 + number // 100}.0.{100 + number % 100}"
    service = {"Service": "db", "Address": address, "Port": 5432, "Connect": {"Native": True}}
    body = json.dumps({"Node": "db", "Address": "10.0.0.1", "Service": service}).encode()
    started_at = time.perf_counter()
    await asyncio.to_thread(server.put, "/v1/catalog/register", body)
    while not all(address in sidecar.endpoints and sidecar.has_listeners for sidecar in sidecars):
        if time.perf_counter() - started_at > PATIENCE_S or any(sidecar.has_ended for sidecar in sidecars):
            raise RuntimeError(f"{sum(address in sidecar.endpoints for sidecar in sidecars)} sidecars got the change")
        await asyncio.sleep(0.02)
    return max(sidecar.changed_at for sidecar in sidecars) - started_at


async def follow(server: Server, client: Server, number: int, changes: int) -> list[tuple[str, float]]:
    """Connect the sidecars, apply the changes and return one implementation's results."""
    sidecars = []
    for name in (f"app-{index}" for index in range(number)):
        proxy = {"Upstreams": [{"DestinationName": "db", "LocalBindPort": 5432}]}
        sidecar = {"Port": 21000, "Proxy": proxy, "Check": {"TTL": "1h", "Status": "passing"}}
        service = {"Name": name, "Port": 80, "Connect": {"SidecarService": sidecar}}
        client.put("/v1/agent/service/register", json.dumps(service).encode())
        sidecars.append(Sidecar(f"{name}-sidecar-proxy"))
    for protocol in sidecars:
        await asyncio.get_running_loop().create_connection(
            lambda protocol=protocol: protocol, client.address, GRPC_PORT
        )
    await change(server, sidecars, 0)
    delays, used_s = [], client.cpu_s()
    for change_number in range(1, changes + 1):
        await asyncio.sleep(PAUSE_S)
        delays.append(await change(server, sidecars, change_number))
    rows = [
        ("last notified, p50 ms", statistics.median(delays) * 1000),
        ("last notified, max ms", max(delays) * 1000),
        ("agent CPU ms each", (client.cpu_s() - used_s) / changes * 1000),
        ("agent private MiB", private_mib(client)),
    ]
    for protocol in sidecars:
        protocol.transport.abort()
    return rows


def main(arguments: list[str]) -> int:
    """Measure each implementation."""
    options = parser(__doc__, rounds=1, seconds=0)
    options.add_argument("--sidecars", type=count, default=100)
    options.add_argument("--changes", type=count, default=20)
    args = options.parse_args(arguments)
    with makes(args) as builds, fleet(args) as agents:

        def measure(make: Make) -> list[tuple[str, float]]:
            (server,) = agents.cluster(make, extra=["-hcl=connect { enabled = true }"])
            client = agents.client(make, [server], extra=[f"-grpc-port={GRPC_PORT}", "-hcl=connect { enabled = true }"])
            rows = asyncio.run(follow(server, client, args.sidecars, args.changes))
            agents.stop(client)
            agents.stop(server)
            return rows

        for make in builds:
            for name, value in measure(make):
                print(f"sidecars {make.label:<8} {name:<20} {value:10.1f}", flush=True)
    return 0
