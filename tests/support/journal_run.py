"""One seed of the journal of changes: writers of every kind, readers at every agent, faults, restores and compaction.

    python -m tests.support.journal_run FIRST [LAST]

Restores take writes back, which the checkers of `sim.run` forbid; so this is a run of its own.
"""

from __future__ import annotations

import asyncio
import base64
import errno
import json
import random
import sys
from collections import Counter
from typing import Any

from pyconsul_agent.env.tasks import together
from pyconsul_agent.server.history.keeping import FOLDER
from pyconsul_agent.sim.cluster import DATA_DIR, HTTP_PORT, Cluster, Node, Unmet
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.faults import FaultDriver, FaultOptions, schedule
from pyconsul_agent.sim.history import Violation
from pyconsul_agent.sim.http_client import Answer, NoAnswer, request
from pyconsul_agent.sim.world import World
from tests.support.checkers.changes import Replica, States

FAULTS = (("kill", 4), ("power", 4), ("power_all", 2), ("stop", 1), ("isolate", 3), ("halves", 2), ("wall", 1))
SPAN_S = 15.0
CATCH_UP_S = 120.0
STATUSES = ("passing", "warning", "critical")


class JournalRun:
    """The scenario of a seed. `counts` says how many changes were read and how often a reader was told 410."""

    def __init__(self, world: World) -> None:
        self.counts: Counter[str] = Counter()
        self._world = world
        self._rng = rng = world.draw("journal")
        self._net = make_env(world, world.host("10.0.0.200")).net
        self._cluster = Cluster(world)
        self._cluster.add_example(
            performance={"raft_multiplier": 1}, raft_snapshot_interval="1s",
            raft_snapshot_threshold=rng.choice((16384, 15, 40)), raft_trailing_logs=rng.choice((10240, 5)),
            history={"kv_prefixes": [""], "max_bytes": rng.choice((65536, 2**24)), "max_age": rng.choice(("8s", "1h"))},
        )  # fmt: skip
        self._states = States()
        self._cluster.probes.applied.append(
            lambda node, entry, _: self._states.applied(entry.index, node.server.machine.store)
        )
        self._replicas: dict[int, Replica] = {}
        self._writes = True

    async def scenario(self) -> None:
        """Raises Violation, Unmet or SimError."""
        self._cluster.start(between_s=0.1)
        await self._cluster.ready()
        readers = [self._read(number, prefix) for number, prefix in enumerate(("", "", "a/"))]
        await together(self._faults_and_calm(), *readers, self._write_on())
        for node in self._cluster.servers:
            await self._audit(node)
        if self._cluster.complaints:
            raise Violation(f"an agent logged a defect: {self._cluster.complaints[0]}")
        await self._cluster.stop()

    async def _ask(self, method: str, path: str, body: Any = b"", node: Node | None = None) -> Answer:
        """At any agent; status 0 without an answer."""
        node = node or self._rng.choice(list(self._cluster.nodes.values()))
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        try:
            return await request(self._net, (node.ip, HTTP_PORT), method, path, data, timeout_s=4.0)
        except NoAnswer:
            return Answer(0, {}, b"")

    # --- faults -------------------------------------------------------------------------------------------------------

    async def _faults_and_calm(self) -> None:
        cluster, options = self._cluster, FaultOptions(span_s=SPAN_S, count=5, longest_s=4.0, kinds=FAULTS)
        driver = FaultDriver(cluster, schedule(options, cluster, self._rng))
        await asyncio.gather(driver.run(), self._restore(), self._fail_disks())
        cluster.heal()
        await cluster.ready(CATCH_UP_S)
        await asyncio.sleep(2.0)
        self._writes = False
        await cluster.until("readers and servers are at the end", self._all_caught_up, CATCH_UP_S)

    def _all_caught_up(self) -> bool:
        if not all(node.running for node in self._cluster.servers):
            return False
        positions = [node.raft.applied_index for node in self._cluster.servers]
        return len(self._replicas) == 3 and len({*positions, *(each.index for each in self._replicas.values())}) == 1

    async def _restore(self) -> None:
        if self._rng.random() < 0.5:
            await asyncio.sleep(self._rng.uniform(0, SPAN_S / 2))
            while (archive := await self._ask("GET", "/v1/snapshot")).status != 200:
                await asyncio.sleep(0.5)
            await asyncio.sleep(self._rng.uniform(1, SPAN_S / 2))
            while (await self._ask("PUT", "/v1/snapshot", archive.body)).status != 200:
                await asyncio.sleep(0.5)
            self.counts["restores"] += 1

    async def _fail_disks(self) -> None:
        """Only the journal's files."""
        for _ in range(self._rng.randrange(4)):
            await asyncio.sleep(self._rng.uniform(0, SPAN_S / 3))
            operation = self._rng.choice(("write", "fsync", "remove"))
            disk = self._rng.choice(self._cluster.servers).host.disk
            disk.fail(operation, errno.EIO, prefix=f"{DATA_DIR}/{FOLDER}", count=self._rng.randint(1, 3))

    # --- writers and readers ------------------------------------------------------------------------------------------

    async def _write_on(self) -> None:
        rng = random.Random(self._rng.random())
        while True:
            await asyncio.sleep(rng.uniform(0.02, 0.15))
            if self._writes:
                await self._write(rng)

    async def _write(self, rng: random.Random) -> None:
        key, value = f"{rng.choice('ab')}/{rng.randrange(3)}", b"%d" % rng.randrange(9) * rng.choice((1, 600))
        node, instance, what = f"ext{rng.randrange(2)}", f"i{rng.randrange(2)}", rng.randrange(12)
        if what < 3:
            await self._ask("PUT", f"/v1/kv/{key}?flags={what // 2}", value)
        elif what == 3:
            await self._ask("DELETE", rng.choice((f"/v1/kv/{key}", f"/v1/kv/{key[:2]}?recurse")))
        elif what == 4:
            verbs = [(rng.choice(("set", "set", "delete", "delete-tree")), f"a/{rng.randrange(3)}") for _ in range(4)]
            verbs += [("check-not-exists", key)] * rng.randrange(2)
            text = base64.b64encode(value).decode()
            await self._ask("PUT", "/v1/txn", [{"KV": {"Verb": v, "Key": k, "Value": text}} for v, k in verbs])
        elif what < 9:
            check = {"CheckID": f"c-{instance}", "ServiceID": instance, "Status": rng.choice(STATUSES), "Output": key}
            service = {"ID": instance, "Service": rng.choice(("web", "web", "db"))}
            body = {"Node": node, "Address": "10.9.0.1", "Service": service, "Check": check}
            await self._ask("PUT", "/v1/catalog/register", body)
        elif what == 9:
            await self._ask("PUT", "/v1/catalog/deregister", {"Node": node, "ServiceID": rng.choice(("", instance))})
        else:  # a lock that ends with its check or its node
            session = {"Node": node, "Checks": [f"c-{instance}"], "NodeChecks": [], "LockDelay": "1ms"}
            made = await self._ask(
                "PUT", "/v1/session/create", {**session, "Behavior": rng.choice(("release", "delete"))}
            )
            if made.status == 200:
                self.counts["sessions"] += 1
                await self._ask("PUT", f"/v1/kv/{key}?acquire={json.loads(made.body)['ID']}", value)

    async def _begin(self, index: int, prefix: str = "") -> Replica:
        """As a reader that reads the state anew, at `index` or later."""
        while (first := self._states.first_from(index)) is None:
            await self._ask("PUT", "/v1/kv/b/0", b"%f" % self._rng.random())
            await asyncio.sleep(0.1)
        return Replica(self._states, first, prefix)

    async def _read(self, number: int, prefix: str) -> None:
        replica = self._replicas[number] = await self._begin(0, prefix)
        while True:
            how = f"{self._rng.choice(('', '&stale'))}&limit={self._rng.choice((1, 3, 100))}&prefix={prefix}"
            answer = await self._ask("GET", f"/v1/changes?values&wait=2s&index={replica.index}{how}")
            if answer.status == 410:
                self.counts["gone"] += 1
                told = json.loads(answer.body)
                if "future" in told["Reason"]:
                    raise Violation(f"I17 an index that a server gave is not in the future: {told}")
                replica = self._replicas[number] = await self._begin(told["Index"], prefix)
            elif answer.status == 200:
                replica.take(page := json.loads(answer.body))
                self.counts["changes"] += len(page["Changes"])
            await asyncio.sleep(self._rng.choice((0.05, 0.2, 0.2, 3.0 if number == 1 and self._writes else 0.1)))

    async def _audit(self, node: Node) -> None:
        """All that one server's journal vouches for."""
        whole = await self._ask("GET", "/v1/changes?stale&values&limit=10000", node=node)
        if whole.status != 200:
            raise Unmet(f"the journal of {node.name} cannot be read: {whole}")
        page = json.loads(whole.body)
        first = self._states.first_from(page["Since"]["Index"])
        if first is not None and first <= page["Index"]:
            rows = [row for row in page["Changes"] if row["Index"] > first]
            Replica(self._states, first).take({**page, "Changes": rows})
            self.counts["audited"] += len(rows)


def run_seed(seed: int) -> Counter[str]:
    """The counts of a seed. Raises Violation, Unmet or SimError."""
    with World(seed) as world:
        run = JournalRun(world)
        world.run(run.scenario())
        return run.counts


if __name__ == "__main__":
    for each in range(int(sys.argv[1]), int(sys.argv[-1]) + 1):
        sys.stdout.write(f"seed {each}: ")
        sys.stdout.flush()
        sys.stdout.write(f"ok {dict(sorted(run_seed(each).items()))}\n")
