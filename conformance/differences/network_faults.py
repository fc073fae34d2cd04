"""Faults of one machine's network for `outages`, in virtual time: a router that forgets, and a slow line."""

from __future__ import annotations

import asyncio
import math

from conformance.differences.applications import Api
from conformance.differences.outage_machines import SimulatedMachines
from conformance.differences.outages import CLIENT, DOWN_S, SERVERS, STEADY_SERVER
from conformance.differences.partitions import SERVER_PORT

LINE_BYTES_PER_S = 250_000
"""2 Mbit/s."""
QUEUE_S = 1.0
LARGE_VALUE = bytes(500_000)
LARGE_PATHS = [f"/v1/kv/large/{number}" for number in range(12)]
TRANSFER_S = len(LARGE_PATHS) * len(LARGE_VALUE) / LINE_BYTES_PER_S
"""How long the large values occupy the line."""


async def forget_connections(machines: SimulatedMachines, name: str) -> None:
    """Silently drop an agent's connections to the servers forever. New ones work."""
    for server in SERVERS:
        machines.cluster.world.network.stall_connections(name, server, SERVER_PORT)
    await asyncio.sleep(DOWN_S)


async def transfer_on_slow_line(machines: SimulatedMachines, method: str) -> None:
    """Read (GET) or write (PUT) all large values at once at the client, behind a slow line.

    Raises Failed if a request fails, or takes so long that its data must have been sent again.
    """
    site = machines.site
    network = machines.cluster.world.network
    for path in LARGE_PATHS:
        await Api(site.net, site.addresses[STEADY_SERVER]).call("PUT", path, LARGE_VALUE)
    local_api = Api(network.host(CLIENT), site.addresses[CLIENT])
    body = LARGE_VALUE if method == "PUT" else b""
    network.slow_down(CLIENT, bytes_per_s=LINE_BYTES_PER_S, queue_s=QUEUE_S)
    await asyncio.gather(*(local_api.call(method, path, body, 1.1 * TRANSFER_S) for path in LARGE_PATHS))
    network.slow_down(CLIENT, bytes_per_s=math.inf, queue_s=0)
