"""One scenario for pyconsul and Consul: servers stop, leave, crash and pause under `applications`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from conformance.differences.applications import (
    CHANGING_PATHS,
    DATACENTER,
    Api,
    Applications,
    Failed,
    Observations,
    Outcome,
    now,
    publish,
)
from conformance.differences.busy_applications import BusyApplications
from pyconsul_agent.env.base import Net
from tests.support.waiting import eventually

SERVERS = ("server1", "server2", "server3")
STEADY_SERVER, CLIENT, REMOTE_SERVER = "server1", "client1", "remote1"
"""The agents that stay up. The applications use them."""
FAULTS = ("stops", "leaves", "crashes", "pauses")
EVENTS = (
    *(f"{role} {fault}" for fault in FAULTS for role in ("follower", "leader")),
    "leadership moves",
    "agents reload",
    "snapshot is restored",
)
"""The restore comes last, because the registers are not checked after it."""
IDLE_S = 135.0
"""Longer than a pool keeps an idle connection."""
CALM_S = 9.0
"""Longer than `rpc_hold_timeout`."""
DOWN_S = 12.0
"""Longer than the longest election timeout."""
CHANGE_AFTER_S = 2.0
BURST_S = 0.3
RECOVERY_S = 120.0


def configuration(name: str, addresses: Mapping[str, str]) -> dict[str, Any]:
    """Return an agent's configuration. All timeouts are the defaults."""
    lan_addresses = [addresses[server] for server in SERVERS]
    common = {"datacenter": DATACENTER, "retry_interval": "1s", "disable_update_check": True}
    if name.startswith("client"):
        return common | {"retry_join": lan_addresses}
    common |= {"server": True, "ports": {"dns": 8600, "grpc_tls": -1}, "retry_interval_wan": "1s"}
    if name == REMOTE_SERVER:
        return common | {"datacenter": "dc2", "bootstrap": True, "retry_join_wan": lan_addresses}
    return common | {"bootstrap_expect": len(SERVERS), "retry_join": lan_addresses, "rejoin_after_leave": True}


@dataclass(frozen=True)
class Site:
    """How the applications reach each agent, by its node name."""

    net: Net
    addresses: Mapping[str, str]
    token: str = ""


class Machines(Protocol):
    """Controls the agents' processes, by node name."""

    site: Site

    async def start(self, name: str) -> None: ...

    async def stop(self, name: str) -> None:
        """Send SIGTERM, and wait for the exit. The address is then silent until `start`."""

    async def leave(self, name: str) -> None:
        """Leave the cluster, and wait for the exit. The address is then silent until `start`."""

    async def crash(self, name: str) -> None: ...
    def pause(self, name: str) -> None: ...
    def resume(self, name: str) -> None: ...


class Scenario:
    """Runs the applications, and causes events. Writes are `pause_s` apart, and `burst_pause_s` as an event starts."""

    def __init__(self, site: Site, *, pause_s: float, burst_pause_s: float, late_after_s: float = 1.0) -> None:
        self._site = site
        self._pause_s, self._burst_pause_s = pause_s, burst_pause_s
        self._seen = Observations(late_after_s=late_after_s, write_pause_s=pause_s)
        self._version = 1
        self._application_count = 0
        self.api = self._api_at(STEADY_SERVER)

    def _api_at(self, name: str) -> Api:
        site = self._site
        return Api(site.net, site.addresses[name], token=site.token, is_remote=name == REMOTE_SERVER)

    @contextlib.asynccontextmanager
    async def running(
        self,
        agents: tuple[str, ...],
        idle_s: float = IDLE_S,
        client_node: str = CLIENT,
        busy_agents: tuple[str, ...] = (),
    ) -> AsyncIterator[None]:
        """Run the applications at these agents. They only wait for `idle_s`, and then also write.

        `busy_applications` run at `busy_agents`, which may be down at times. They need ACLs.
        """
        await self.wait_until_healthy()
        await self.api.call("PUT", "/v1/catalog/register", {"Node": "external", "Address": "192.0.2.99"})
        await publish(self.api, "quiet", 1)
        await publish(self.api, "watched", 1)
        for name in SERVERS:
            # A stale watcher may start at any server, so each must have applied the data.
            await self._until(lambda name=name: self._api_at(name).json("GET", "/v1/kv/watched/key?raw&stale"), name)
        for name in agents:
            await self._until(lambda name=name: self._api_at(name).json("GET", f"/v1/health/node/{client_node}"), name)
        self._application_count = len(agents)
        async with asyncio.TaskGroup() as group:
            tasks = []
            for name in agents:
                node = name if name == STEADY_SERVER else client_node
                loops = Applications(name, self._api_at(name), node, self._seen).loops()
                tasks += [group.create_task(loop) for loop in loops]
            for name in busy_agents:
                loops = BusyApplications(name, self._api_at(name), self._api_at(CLIENT), self._seen).loops()
                tasks += [group.create_task(loop) for loop in loops]
            await asyncio.sleep(idle_s)
            self._seen.is_writing.set()
            try:
                yield
            finally:
                for task in tasks:
                    task.cancel()

    async def cause(self, event: str, machines: Machines) -> Outcome:
        """Cause one of `EVENTS`, and return what the applications noticed until the cluster was healthy again."""
        role, _, fault = event.partition(" ")
        name = await self._choose_server(role) if fault in FAULTS else ""
        return await self.observe(lambda: self._act(event, machines, name))

    async def observe(self, act: Callable[[], Awaitable[None]]) -> Outcome:
        """Run `act` after a calm period, and return what the applications noticed since the previous event."""
        await asyncio.sleep(CALM_S)
        self._seen.write_pause_s = self._burst_pause_s
        await asyncio.sleep(self._pause_s + BURST_S)
        await asyncio.gather(act(), self._end_burst(), self._change_and_wait())
        await self.wait_until_healthy()
        await self._change_and_wait()
        outcome, self._seen.outcome = self._seen.outcome, Outcome()
        return outcome

    async def _act(self, event: str, machines: Machines, name: str) -> None:
        match event.split():
            case [_, "pauses"]:
                machines.pause(name)
                await asyncio.sleep(DOWN_S)
                machines.resume(name)
                self._seen.last_pause = asyncio.get_running_loop().time(), self._seen.outcome
            case [_, "stops" | "leaves" | "crashes" as fault]:
                self._seen.stopping_agent = name
                await {"stops": machines.stop, "leaves": machines.leave, "crashes": machines.crash}[fault](name)
                await asyncio.sleep(DOWN_S)
                self._seen.stopping_agent = ""
                await machines.start(name)
            case ["leadership", "moves"]:
                await self.api.call("POST", "/v1/operator/raft/transfer-leader")
            case ["agents", "reload"]:
                for agent in (*SERVERS, CLIENT):
                    await self._api_at(agent).call("PUT", "/v1/agent/reload")
            case _:
                archive = (await self.api.call("GET", "/v1/snapshot")).body
                self._seen.is_rewound = True
                await self.api.call("PUT", "/v1/snapshot", archive)

    async def _end_burst(self) -> None:
        await asyncio.sleep(CHANGE_AFTER_S)
        self._seen.write_pause_s = self._pause_s

    async def _change_and_wait(self) -> None:
        """Change the watched data, and measure how long the last watcher takes to receive it."""
        await asyncio.sleep(CHANGE_AFTER_S)
        self._version += 1
        version = self._version

        async def is_published() -> bool:
            await publish(self.api, "watched", version)
            return True

        await self._until(is_published, "a change")
        changed_at = now()
        seen_versions = self._seen.seen_versions
        assert len(seen_versions) == self._application_count * len(CHANGING_PATHS)
        while waiting := [watcher for watcher, (seen, _) in seen_versions.items() if seen != version]:
            if now() - changed_at > RECOVERY_S:
                self._seen.outcome.wrong_results += [f"{watcher}: missed a change" for watcher in waiting]
                return
            await asyncio.sleep(0.2)
        outcome = self._seen.outcome
        outcome.slowest_change_s = max(outcome.slowest_change_s, *(at - changed_at for _, at in seen_versions.values()))

    async def _choose_server(self, role: str) -> str:
        """Return a server with this role. If the steady server leads, it first passes that on."""
        while (leader := await self._leader()) == STEADY_SERVER:
            await self.api.call("POST", "/v1/operator/raft/transfer-leader")
            await asyncio.sleep(CALM_S)
            await self.wait_until_healthy()
            self._seen.outcome = Outcome()
        return leader if role == "leader" else next(name for name in SERVERS if name not in (leader, STEADY_SERVER))

    async def _leader(self) -> str:
        servers = (await self.api.json("GET", "/v1/operator/raft/configuration"))["Servers"]
        return next(server["Node"] for server in servers if server["Leader"])

    async def wait_until_healthy(self) -> None:
        async def is_healthy() -> bool:
            for name in SERVERS:
                await self._api_at(name).call("GET", "/v1/catalog/nodes")
            health = await self.api.json("GET", "/v1/operator/autopilot/health")
            return bool(health["FailureTolerance"] == 1)

        await self._until(is_healthy, "a healthy cluster")

    async def _until(self, look: Callable[[], Awaitable[object]], what: str) -> None:
        async def holds() -> object:
            try:
                return await look()
            except Failed:
                return False

        await eventually(holds, timeout_s=RECOVERY_S, every_s=0.5, what=what)


def table(outcomes: Mapping[str, Mapping[str, Outcome]]) -> str:
    """Format the outcomes of each program, by event, as a Markdown table."""
    lines = [
        "| event | agent | read errors | write errors | lost locks | late | wrong | slowest request | slowest change |",
        "|---|---|---|---|---|---|---|---|---|",
    ]
    for event in next(iter(outcomes.values())):
        for program, by_event in outcomes.items():
            seen = by_event[event]
            lists = (seen.read_errors, seen.write_errors, seen.lost_locks, seen.late_responses, seen.wrong_results)
            counts = " | ".join(str(len(faults)) for faults in lists)
            times = f"{seen.slowest_request_s:.1f} s | {seen.slowest_change_s:.1f} s"
            lines.append(f"| {event} | {program} | {counts} | {times} |")
    return "\n".join(lines)
