"""A simulation's fault schedule, which is generated from the seed in advance so that it can be printed."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.runtime.raft.memory_storage import RaftDisk
from pyconsul_agent.sim.cluster import Cluster, Node
from pyconsul_agent.sim.disk import SimDisk

STOP_TIMEOUT_S = 10.0
"""How long `docker stop` waits before it kills."""
WALL_JUMPS_S = (-86_400.0, -3_600.0, 3_600.0, 86_400.0)


class Fault(Record, order=True):
    """A fault that affects `nodes` for `lasts_s` seconds, starting `at` seconds into the fault phase."""

    at: float
    kind: str
    nodes: tuple[str, ...]
    lasts_s: float
    magnitude: float = 0.0

    def __str__(self) -> str:
        magnitude_text = f" {self.magnitude:g}" if self.magnitude else ""
        return f"{self.at:6.2f} {self.kind}{magnitude_text} {','.join(self.nodes)} for {self.lasts_s:.2f} s"


FAULT_WEIGHTS: dict[str, int] = {
    "kill": 5,
    "power": 3,
    "stop": 2,
    "pause": 4,
    "isolate": 4,
    "halves": 3,
    "one_way": 4,
    "loss": 3,
    "slow": 2,
    "bytewise": 1,
    "power_all": 1,
    "bad_disk": 1,
    "wall": 1,
    "leave": 1,
}

CONTAINER_FAULT_WEIGHTS: dict[str, int] = {
    "leave": 6,
    "kill": 4,
    "power": 2,
    "stop": 1,
    "pause": 2,
    "isolate": 2,
    "all_leave": 2,
    "all_leave_at_once": 1,
    "all_stop": 1,
    "all_kill": 1,
    "replace": 2,
}
"""The fault weights for containers. The `all_` faults stop every node and restart them in a different order."""
LAST_SERVER_DELAY_S = 12.0
"""How much longer than the other nodes the last server to stop may stay down."""


class FaultOptions(Record, kw_only=True):
    """The number and duration of faults. `kinds` pairs each kind of fault with its weight."""

    span_s: float = 30.0
    count: int = 6
    longest_s: float = 12.0
    kinds: tuple[tuple[str, int], ...] = tuple(FAULT_WEIGHTS.items())

    @classmethod
    def draw(
        cls, rng: random.Random, *, span_s: tuple[float, float], weights: Mapping[str, int] = FAULT_WEIGHTS
    ) -> FaultOptions:
        """Choose random fault options. Some seeds use only a few kinds of fault."""
        names = sorted(rng.sample(sorted(weights), rng.randint(3, len(weights))))
        span = round(rng.uniform(*span_s), 1)
        return cls(
            span_s=span,
            count=max(1, round(span / rng.choice((3, 5, 8)))),
            longest_s=rng.choice((3.0, 8.0, 15.0)),
            kinds=tuple((name, weights[name]) for name in names),
        )


def schedule(options: FaultOptions, cluster: Cluster, rng: random.Random) -> list[Fault]:
    """Generate a list of faults, sorted by start time."""
    kinds = [name for name, _ in options.kinds]
    weights = [weight for _, weight in options.kinds]
    servers = [node.name for node in cluster.servers]
    all_nodes = list(cluster.nodes)
    faults = []
    for _ in range(options.count):
        kind = rng.choices(kinds, weights)[0]
        start_s = rng.uniform(0, options.span_s)
        duration_s = rng.uniform(0.05, options.longest_s)
        magnitude = 0.0
        if kind in ("halves", "one_way"):
            nodes = rng.sample(all_nodes, 2)
        elif kind in ("loss", "slow", "bytewise", "power_all"):
            nodes = []
            magnitude = round(rng.uniform(0.05, 0.4), 2) if kind == "loss" else round(rng.uniform(0.01, 0.1), 2)
        elif kind == "bad_disk":
            nodes = [rng.choice(servers)]
            magnitude = rng.randrange(20)
        elif kind == "wall":
            nodes = [rng.choice(all_nodes)]
            magnitude = rng.choice(WALL_JUMPS_S)
        elif kind.startswith("all_"):
            nodes = []
            magnitude = rng.randrange(1000)
        elif kind == "replace":
            nodes = [rng.choice([name for name in all_nodes if name not in servers])]
            magnitude = rng.randrange(1000)
        elif kind == "leave" and cluster.containers is None:
            nodes = [rng.choice([name for name in all_nodes if name != "server1"])]
        else:
            nodes = [rng.choice((*servers, *all_nodes))]
        faults.append(Fault(round(start_s, 3), kind, tuple(nodes), round(duration_s, 3), magnitude))
    return sorted(faults)


class FaultDriver:
    """Injects the faults in a schedule."""

    def __init__(self, cluster: Cluster, faults: list[Fault]) -> None:
        self._cluster = cluster
        self._faults = faults
        self._network = cluster.world.network
        self.nodes_allowed_to_exit: set[str] = set()
        """The nodes that are allowed to exit on their own because of an injected fault."""

    async def run(self) -> None:
        """Inject all faults, and return when the last one is over."""
        async with asyncio.TaskGroup() as group:
            for fault in self._faults:
                group.create_task(self._inject_fault(fault))

    async def _inject_fault(self, fault: Fault) -> None:
        await asyncio.sleep(fault.at)
        nodes = [self._cluster.nodes[name] for name in fault.nodes]
        await getattr(self, f"_{fault.kind}")(fault, *nodes)

    async def _kill(self, fault: Fault, node: Node) -> None:
        node.kill()
        await self._restart_after(node, fault.lasts_s)

    async def _power(self, fault: Fault, node: Node) -> None:
        node.kill(power_loss=True)
        await self._restart_after(node, fault.lasts_s)

    async def _power_all(self, fault: Fault) -> None:
        for node in self._cluster.nodes.values():
            node.kill(power_loss=True)
        await asyncio.sleep(fault.lasts_s)
        for node in self._cluster.nodes.values():
            if not node.process.running:
                node.start()

    async def _stop(self, fault: Fault, node: Node) -> None:
        if node.running:
            await node.stop()
        await self._restart_after(node, fault.lasts_s)

    async def _leave(self, fault: Fault, node: Node) -> None:
        if node.running:
            await (node.leave() if self._cluster.containers is None else self._leave_in_time(node))
        await self._restart_after(node, fault.lasts_s)

    async def _all_leave(self, fault: Fault) -> None:
        await self._all(fault, self._leave_in_time)

    async def _all_leave_at_once(self, fault: Fault) -> None:
        await self._all(fault, self._leave_in_time, at_once=True)

    async def _all_stop(self, fault: Fault) -> None:
        await self._all(fault, Node.stop)

    async def _all_kill(self, fault: Fault) -> None:
        async def kill(node: Node) -> None:
            node.kill()

        await self._all(fault, kill)

    async def _all(self, fault: Fault, end: Callable[[Node], Awaitable[object]], *, at_once: bool = False) -> None:
        """Stop all nodes and restart them in a different order.

        The last server to stop, which has the newest data, may be restarted late.
        """
        rng = random.Random(fault.magnitude)  # noqa: S311 - a simulation
        nodes = [node for node in self._cluster.nodes.values() if node.running]
        rng.shuffle(nodes)
        if at_once:
            await asyncio.gather(*(end(node) for node in nodes))
        else:
            for node in nodes:
                if node.running:
                    await end(node)
        await asyncio.sleep(fault.lasts_s)
        late_nodes = [node for node in nodes if node.is_server][-1:] if rng.random() < 0.3 else []
        nodes = [node for node in nodes if node not in late_nodes]
        rng.shuffle(nodes)
        for node in nodes:
            await self._restart_after(node, rng.uniform(0, 1))
        for node in late_nodes:
            await self._restart_after(node, LAST_SERVER_DELAY_S)

    async def _replace(self, fault: Fault, node: Node) -> None:
        """Replace a container with a new one that has the same name but an empty disk."""
        node.kill()
        node.host.disk = SimDisk(random.Random(fault.magnitude))  # noqa: S311 - a simulation
        await self._restart_after(node, fault.lasts_s)

    async def _leave_in_time(self, node: Node) -> None:
        """Ask a node to leave, and kill it after a timeout, as `docker stop` does."""
        with contextlib.suppress(TimeoutError):
            async with timeout(STOP_TIMEOUT_S):
                await node.leave()
        node.kill()

    async def _restart_after(self, node: Node, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        if not node.process.running:
            node.start()

    async def _pause(self, fault: Fault, node: Node) -> None:
        if node.process.running:
            node.process.pause()
            await asyncio.sleep(fault.lasts_s)
            node.process.resume()

    async def _isolate(self, fault: Fault, node: Node) -> None:
        self._cluster.isolate(node)
        await asyncio.sleep(fault.lasts_s)
        for other in self._cluster.nodes.values():
            if other is not node:
                self._network.uncut(node.host, other.host)

    async def _halves(self, fault: Fault, first: Node, other: Node) -> None:
        other_hosts = [node.host for node in self._cluster.nodes.values() if node not in (first, other)]
        self._network.partition([[first.host, other.host], other_hosts])
        await asyncio.sleep(fault.lasts_s)
        self._network.partition([])

    async def _one_way(self, fault: Fault, source: Node, other: Node) -> None:
        self._network.cut(source.host, other.host, one_way=True)
        await asyncio.sleep(fault.lasts_s)
        self._network.uncut(source.host, other.host)

    async def _loss(self, fault: Fault) -> None:
        await self._degrade_all_links(fault.lasts_s, {"loss": fault.magnitude, "duplicate": 0.05, "reorder": 0.1})

    async def _slow(self, fault: Fault) -> None:
        await self._degrade_all_links(fault.lasts_s, {"spike": fault.magnitude, "spike_s_max": 1.0})

    async def _bytewise(self, fault: Fault) -> None:
        await self._degrade_all_links(min(fault.lasts_s, 1.0), {"segment_bytes_max": 7})

    async def _degrade_all_links(self, duration_s: float, changes: dict[str, Any]) -> None:
        original_options = {name: getattr(self._network.link, name) for name in changes}
        hosts = [node.host for node in self._cluster.nodes.values()]
        pairs = [(a, b) for number, a in enumerate(hosts) for b in hosts[number + 1 :]]
        for a, b in pairs:
            self._network.set_link(a, b, **changes)
        await asyncio.sleep(duration_s)
        for a, b in pairs:
            self._network.set_link(a, b, **original_options)

    async def _bad_disk(self, fault: Fault, node: Node) -> None:
        disk = node.host.disk.store.get("raft")
        if not isinstance(disk, RaftDisk):
            return
        self.nodes_allowed_to_exit.add(node.name)
        disk.fail_in = int(fault.magnitude)
        await asyncio.sleep(fault.lasts_s)
        disk.repair()
        await self._restart_after(node, 0.5)

    async def _wall(self, fault: Fault, node: Node) -> None:
        node.host.wall_offset_s = fault.magnitude
        await asyncio.sleep(fault.lasts_s)
        node.host.wall_offset_s = 0.0
