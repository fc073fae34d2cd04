"""Summarizes a cluster's nodes, services and keys for the report of a failed test."""

from __future__ import annotations

from pyconsul_agent.api.calls import ReadOptions
from pyconsul_agent.api.client import Client
from pyconsul_agent.api.endpoints.health import worst_status
from pyconsul_agent.errors import ConsulError

LINES_MAX = 50
READ_TIMEOUT_S = 5.0


async def catalog(client: Client) -> list[str]:
    """Return lines that list the nodes, service instances and keys, or the error that prevented reading them."""
    options: ReadOptions = {"stale": True, "timeout": READ_TIMEOUT_S}  # stale reads work without a leader
    lines = []
    try:
        checks = [check for check in await client.health.checks(**options) if not check.service_id]
        for node in await client.catalog.nodes(**options):
            status = worst_status(check.status for check in checks if check.node == node.name)
            lines.append(f"node     {node.name} {node.address} {status}")
        for name in await client.catalog.services(**options):
            lines += [
                f"service  {name} {instance.id} {instance.address}:{instance.port} {instance.status}"
                for instance in await client.instances(name, passing=False, **options)
            ]
        lines += [f"key      {key}" for key in await client.kv.keys(**options)]
    except ConsulError as error:
        lines.append(str(error))
    return lines if len(lines) <= LINES_MAX else [*lines[:LINES_MAX], f"and {len(lines) - LINES_MAX} more"]
