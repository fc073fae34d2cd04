"""Instances that report at two thirds of their TTL and hold a lock. They never repeat a heartbeat that has failed."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable

from conformance.differences.applications import Api, Failed, now
from conformance.differences.outages import Site

TTL_S = 60
"""Long enough that the grace of a restart alone does not cover a missed heartbeat."""
INTERVAL_S = TTL_S * 2 / 3
INSTANCES_PER_AGENT = 16
"""Their heartbeats are spread evenly, so an agent that is away for 3 s misses at least one."""


class Instance:
    """One instance with a narrow token. Its session ends if it is out of discovery for even a moment."""

    def __init__(self, api: Api, name: str) -> None:
        self._api = api
        self.name = name
        self.missed_count = 0

    async def register(self) -> None:
        service = {"Name": "beating", "ID": self.name, "Check": {"TTL": f"{TTL_S}s"}}
        await self._api.call("PUT", "/v1/agent/service/register", service)
        await self._report()
        checks = {"NodeChecks": ["serfHealth"], "ServiceChecks": [{"ID": f"service:{self.name}"}]}
        session = await self._api.json("PUT", "/v1/session/create", checks)
        assert await self._api.json("PUT", f"/v1/kv/beating/{self.name}?acquire={session['ID']}")

    async def _report(self) -> None:
        await self._api.call("PUT", f"/v1/agent/check/pass/service:{self.name}")

    async def keep_reporting(self, due_at: float) -> None:
        while True:
            await asyncio.sleep(due_at - now())
            due_at += INTERVAL_S
            try:
                await self._report()
            except Failed:
                self.missed_count += 1

    async def is_listed_with_its_lock(self) -> bool:
        rows = await self._api.json("GET", "/v1/health/service/beating?passing")
        (key,) = await self._api.json("GET", f"/v1/kv/beating/{self.name}")
        return "Session" in key and any(row["Service"]["ID"] == self.name for row in rows)


async def _create_token(api: Api, agent: str) -> str:
    rules = f'session "{agent}" {{ policy = "write" }}\nkey_prefix "beating/" {{ policy = "write" }}'
    policy = await api.json("PUT", "/v1/acl/policy", {"Name": f"beating-{agent}", "Rules": rules})
    rights = {"Policies": [{"ID": policy["ID"]}], "ServiceIdentities": [{"ServiceName": "beating"}]}
    token = await api.json("PUT", "/v1/acl/token", rights)
    return str(token["SecretID"])


@contextlib.asynccontextmanager
async def reporting_instances(site: Site, agents: Iterable[str]) -> AsyncIterator[list[Instance]]:
    """Run instances at these agents, which need ACLs."""
    instances = []
    tasks = []
    async with asyncio.TaskGroup() as group:
        for agent in agents:
            address = site.addresses[agent]
            token = await _create_token(Api(site.net, address, token=site.token), agent)
            for number in range(INSTANCES_PER_AGENT):
                instance = Instance(Api(site.net, address, token=token), f"{agent}-{number}")
                await instance.register()
                instances.append(instance)
                due_at = now() + INTERVAL_S * number / INSTANCES_PER_AGENT
                tasks.append(group.create_task(instance.keep_reporting(due_at)))
        await asyncio.sleep(INTERVAL_S)  # until then, the first report covers a missed heartbeat
        yield instances
        for task in tasks:
            task.cancel()
