"""Runs one seeded test of the change journal, with writers, readers on every agent, faults, restores and compaction.

This is separate from `sim.run`, whose checkers do not allow restores to undo writes. Each run finishes with one of the
`ENDINGS`, which either changes the meaning of earlier indexes or makes a server build its journal from the whole log.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import errno
import json
import random
from collections import Counter
from datetime import datetime
from typing import Any

from pyconsul_agent.aio.tasks import run_until_first_done
from pyconsul_agent.server.history.journal import WRITE_AFTER_S
from pyconsul_agent.server.history.lifecycle import FOLDER
from pyconsul_agent.sim.cluster import DATA_DIR, HTTP_PORT, Cluster, ConditionNotMet, Node
from pyconsul_agent.sim.disk import SimFiles
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.faults import FaultDriver, FaultOptions, schedule
from pyconsul_agent.sim.history import Violation
from pyconsul_agent.sim.http_client import HTTPResponse, NoAnswer, request
from pyconsul_agent.sim.world import World
from tests.support.checkers.changes import Replica, Row, States, check_forgotten, check_refused

FOLLOWED_KINDS = "kind=kv&kind=node&kind=service&kind=check"
"""The kinds of row that a reader with an index receives. Restore and forget rows are not state changes."""
FAULTS = (("kill", 4), ("power", 4), ("power_all", 2), ("stop", 1), ("isolate", 3), ("halves", 2), ("wall", 1))
SPAN_S = 15.0
CATCH_UP_S = 120.0
WRITES_MAX = 2000
"""The most writes to spend on passing an old index. An index that jumped in a restore stays ahead of the new log."""
STATUSES = ("passing", "warning", "critical")
ENDINGS = ("backup", "new cluster", "recovery", "new server")
SECRET = "a/0"
"""The key that is forgotten now and then."""
JOURNAL = f"{DATA_DIR}/{FOLDER}"


def ending_for_seed(seed: int) -> str:
    """Return a seed's ending. Consecutive seeds cycle through `ENDINGS`."""
    return ENDINGS[seed % len(ENDINGS)]


class JournalRun:
    """One seed's scenario. `counts` records how many changes were read and how often a reader received 410."""

    def __init__(self, world: World, ending: str) -> None:
        self.counts: Counter[str] = Counter()
        self._world = world
        self._rng = rng = world.draw("journal")
        self._net = make_env(world, world.host("10.0.0.200")).net
        self._cluster = Cluster(world)
        self._ending = ending
        max_bytes, self._max_age_s = rng.choice((65536, 2**24)), rng.choice((8, 3600, 10**7))
        self._cluster.add_example_nodes(
            performance={"raft_multiplier": 1}, raft_snapshot_interval="1s",
            raft_snapshot_threshold=rng.choice((16384, 15, 40)), raft_trailing_logs=rng.choice((10240, 5)),
            history={"kv_prefixes": [""], "max_bytes": max_bytes, "max_age": f"{self._max_age_s}s"},
        )  # fmt: skip
        self._states = States()
        # The "wall" fault shifts clocks so far that changes appear older than all but the longest retention age.
        self._keeps_all = max_bytes > 65536 and self._max_age_s > 3600
        self._states.may_lack_values = self._may_lack_values
        self._failing: list[tuple[Node, object]] = []
        self._cluster.probes.applied.append(
            lambda node, entry, _: self._states.applied(entry.index, node.server.machine.store)
        )
        self._replicas: dict[int, Replica] = {}
        self._writes = True

    def _may_lack_values(self, row: Row) -> bool:
        """Return whether a row is allowed to lack its values.

        A server that is killed while its journal is unwritable starts a new journal, without values from the log.
        """
        was_killed = any(node.agent is not agent for node, agent in self._failing)
        return not self._keeps_all or was_killed or row["Key"] == SECRET

    async def scenario(self) -> None:
        """Run the scenario. Raises Violation, Unmet or SimError."""
        self._cluster.start(interval_s=0.1)
        await self._cluster.ready()
        # A server that crashes before its first journal write keeps values only from its restart onward.
        await asyncio.sleep(2 * WRITE_AFTER_S)
        readers = [self._read(number, prefix) for number, prefix in enumerate(("", "", "a/"))]
        await run_until_first_done(self._faults_and_calm(), *readers, self._write_on())
        for node in self._cluster.servers:
            await self._audit(node)
        self._cluster.probes.applied.clear()  # from here on an index may be used twice
        await (self._add_server() if self._ending == "new server" else self._change_history())
        self.counts[self._ending] += 1
        if self._cluster.bug_log_lines:
            raise Violation(f"an agent logged a defect: {self._cluster.bug_log_lines[0]}")
        await self._cluster.stop()

    async def _request(self, method: str, path: str, body: Any = b"", node: Node | None = None) -> HTTPResponse:
        """Send a request to `node` or a random agent. The status is 0 if there is no response."""
        node = node or self._rng.choice(list(self._cluster.nodes.values()))
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        try:
            return await request(self._net, (node.ip, HTTP_PORT), method, path, data, timeout_s=4.0)
        except NoAnswer:
            return HTTPResponse(0, {}, b"")

    # --- faults -------------------------------------------------------------------------------------------------------

    async def _faults_and_calm(self) -> None:
        cluster, options = self._cluster, FaultOptions(span_s=SPAN_S, count=5, longest_s=4.0, kinds=FAULTS)
        driver = FaultDriver(cluster, schedule(options, cluster, self._rng))
        await asyncio.gather(driver.run(), self._restore(), self._fail_disks(), self._remove_files(), self._forget())
        cluster.heal()
        for node in cluster.servers:
            node.host.disk.clear_faults()  # a fault injected for a rare operation may still be pending
        await cluster.ready(CATCH_UP_S)
        await asyncio.sleep(2.0)
        self._writes = False
        await cluster.until("readers and servers are at the end", self._all_caught_up, CATCH_UP_S)

    def _all_caught_up(self) -> bool:
        if not all(node.running for node in self._cluster.servers):
            return False
        positions = [node.raft.applied_index for node in self._cluster.servers]
        return (
            len(self._replicas) == 3 and len({*positions, *(replica.index for replica in self._replicas.values())}) == 1
        )

    async def _restore(self) -> None:
        if self._rng.random() < 0.5:
            await asyncio.sleep(self._rng.uniform(0, SPAN_S / 2))
            while (archive := await self._request("GET", "/v1/snapshot")).status != 200:
                await asyncio.sleep(0.5)
            await asyncio.sleep(self._rng.uniform(1, SPAN_S / 2))
            while (await self._request("PUT", "/v1/snapshot", archive.body)).status != 200:
                await asyncio.sleep(0.5)
            self.counts["restores"] += 1

    async def _fail_disks(self) -> None:
        """Inject disk faults that affect only the journal's files."""
        for _ in range(self._rng.randrange(4)):
            await asyncio.sleep(self._rng.uniform(0, SPAN_S / 3))
            operation = self._rng.choice(("write", "fsync", "remove"))
            node = self._rng.choice(self._cluster.servers)
            self._failing.append((node, node.agent))
            node.host.disk.fail(operation, errno.EIO, prefix=JOURNAL, count=self._rng.randint(1, 3))

    async def _remove_files(self) -> None:
        """Delete one or all of a journal's files, whether or not its server is running."""
        for _ in range(self._rng.randrange(3)):
            await asyncio.sleep(self._rng.uniform(0, SPAN_S / 2))
            disk = self._rng.choice(self._cluster.servers).host.disk
            names = disk.children(JOURNAL) if disk.has_dir(JOURNAL) else []
            for name in names if self._rng.random() < 0.5 else self._rng.sample(names, len(names[:1])):
                self._keeps_all &= name not in ("floors", "prefixes")
                with contextlib.suppress(OSError):  # a fault injected by `_fail_disks`
                    SimFiles(disk).remove(f"{JOURNAL}/{name}")
                    self.counts["removed"] += 1

    async def _forget(self) -> None:
        for _ in range(3):
            await asyncio.sleep(self._rng.uniform(0, SPAN_S / 3))
            await self._forget_once()

    async def _forget_once(self) -> bool:
        before = max((node.raft.applied_index for node in self._cluster.servers if node.running), default=0)
        restores = len(self._cluster.restored)
        answer = await self._request("PUT", f"/v1/changes/forget?key={SECRET}")
        if answer.status != 200 or json.loads(answer.body)["Pending"] or restores != len(self._cluster.restored):
            return False
        self._states.forgot(SECRET, before)
        self.counts["forgotten"] += 1
        return True

    # --- endings ------------------------------------------------------------------------------------------------------

    async def _surely(self, method: str, path: str, body: bytes = b"", node: Node | None = None) -> HTTPResponse:
        for _ in range(int(CATCH_UP_S)):
            if (answer := await self._request(method, path, body, node or self._cluster.leader)).status in (200, 410):
                return answer
            await asyncio.sleep(1.0)
        raise ConditionNotMet(f"{method} {path}: {answer}")

    async def _write_keys(self, name: str, count: int) -> None:
        for number in range(count):
            await self._surely("PUT", f"/v1/kv/{name}/{number}", b"v")

    async def _change_history(self) -> None:
        """Lose writes that a reader has seen, and grow the new log past the reader's index before it reads again."""
        cluster = self._cluster
        backup = (await self._surely("GET", "/v1/snapshot")).body
        survivor = next(node for node in cluster.servers if not node.is_leader)
        peers = [{"id": survivor.server._config.raft_server.id, "address": f"{survivor.ip}:8300"}]
        await survivor.stop()
        await self._write_keys("lost", 10)
        newest_page = json.loads((await self._surely("GET", "/v1/changes?newest&limit=1")).body)
        for node in cluster.nodes.values():
            node.kill()
        if self._ending == "recovery":
            SimFiles(survivor.host.disk).write_atomic(f"{DATA_DIR}/raft/peers.json", json.dumps(peers).encode())
            survivor.start()
        else:
            for node in cluster.nodes.values():
                node.host.disk.wipe()
                node.start()
        leader = await cluster.ready(CATCH_UP_S)
        if self._ending == "backup":
            await self._surely("PUT", "/v1/snapshot", backup)
        await self._write_keys("new", min(max(newest_page["Index"] - leader.raft.applied_index, 0), WRITES_MAX) + 5)
        position = f"/v1/changes?wait=1s&index={newest_page['Index']}"
        for node in (node for node in cluster.nodes.values() if node.running):
            for query in (
                f"&history={newest_page['History']}",
                f"&history={newest_page['History']}&stale",
                *[""] * (self._ending == "backup"),
            ):
                answer = await self._surely("GET", position + query, node=node)
                check_refused(answer.status, answer.body, f"after {self._ending}, {position}{query}")

    async def _add_server(self) -> None:
        """Add a server, which replays the log or receives a snapshot.

        It must recognize a reader's position, and have none of the values.
        """
        cluster = self._cluster
        await self._write_keys("before", 3)
        newest_page = json.loads((await self._surely("GET", "/v1/changes?newest&limit=1")).body)
        flags = {
            **cluster.servers[1].flags,
            "node_name": "server4",
            "bind_addr": "10.0.0.14",
            "client_addr": "10.0.0.14",
        }
        node = cluster.add("server4", "10.0.0.14", **flags)
        node.start()
        await cluster.until("server4 has caught up", lambda: node.running and node.raft.has_caught_up, CATCH_UP_S)
        await asyncio.sleep(5.0)
        page = json.loads(
            (await self._surely("GET", f"/v1/changes?stale&values&limit=10000&{FOLLOWED_KINDS}", node=node)).body
        )
        check_forgotten(page["Changes"], lambda row: row["Index"] <= newest_page["Index"])
        present = json.loads((await self._surely("GET", "/v1/changes?newest&limit=1")).body)
        if page["History"] != present["History"]:
            raise Violation(f"I17 a position means the same on every server: {page['History']}, {present['History']}")

    # --- writers and readers ------------------------------------------------------------------------------------------

    async def _write_on(self) -> None:
        rng = random.Random(self._rng.random())
        while True:
            await asyncio.sleep(rng.uniform(0.02, 0.15))
            if self._writes:
                await self._write(rng)

    async def _write(self, rng: random.Random) -> None:
        key, value = f"{rng.choice('ab')}/{rng.randrange(3)}", b"%d" % rng.randrange(9) * rng.choice((1, 600))
        node, instance, roll = f"ext{rng.randrange(2)}", f"i{rng.randrange(2)}", rng.randrange(12)
        if roll < 3:
            await self._request("PUT", f"/v1/kv/{key}?flags={roll // 2}", value)
        elif roll == 3:
            await self._request("DELETE", rng.choice((f"/v1/kv/{key}", f"/v1/kv/{key[:2]}?recurse")))
        elif roll == 4:
            verbs = [(rng.choice(("set", "set", "delete", "delete-tree")), f"a/{rng.randrange(3)}") for _ in range(4)]
            verbs += [("check-not-exists", key)] * rng.randrange(2)
            text = base64.b64encode(value).decode()
            await self._request("PUT", "/v1/txn", [{"KV": {"Verb": v, "Key": k, "Value": text}} for v, k in verbs])
        elif roll < 9:
            check = {"CheckID": f"c-{instance}", "ServiceID": instance, "Status": rng.choice(STATUSES), "Output": key}
            service = {"ID": instance, "Service": rng.choice(("web", "web", "db"))}
            body = {"Node": node, "Address": "10.9.0.1", "Service": service, "Check": check}
            await self._request("PUT", "/v1/catalog/register", body)
        elif roll == 9:
            await self._request(
                "PUT", "/v1/catalog/deregister", {"Node": node, "ServiceID": rng.choice(("", instance))}
            )
        else:  # a lock that ends with its check or its node
            session = {"Node": node, "Checks": [f"c-{instance}"], "NodeChecks": [], "LockDelay": "1ms"}
            response = await self._request(
                "PUT", "/v1/session/create", {**session, "Behavior": rng.choice(("release", "delete"))}
            )
            if response.status == 200:
                self.counts["sessions"] += 1
                await self._request("PUT", f"/v1/kv/{key}?acquire={json.loads(response.body)['ID']}", value)

    async def _begin(self, index: int, prefix: str = "") -> Replica:
        """Start a replica from a fresh read of the state, at `index` or later."""
        while (first := self._states.first_from(index)) is None:
            await self._request("PUT", "/v1/kv/b/0", b"%f" % self._rng.random())
            await asyncio.sleep(0.1)
        return Replica(self._states, first, prefix)

    async def _read(self, number: int, prefix: str) -> None:
        replica = self._replicas[number] = await self._begin(0, prefix)
        while True:
            query = f"{self._rng.choice(('', '&stale'))}&limit={self._rng.choice((1, 3, 100))}&prefix={prefix}"
            # The first reader acts like a client that predates this parameter.
            query += f"&history={replica.history}" if number else ""
            forgotten_indexes = self._states.forgotten()
            answer = await self._request("GET", f"/v1/changes?values&wait=2s&index={replica.index}{query}")
            if answer.status == 410:
                self.counts["gone"] += 1
                error_body = json.loads(answer.body)
                if "future" in error_body["Reason"]:
                    raise Violation(f"I17 an index that a server gave is not in the future: {error_body}")
                if "another history" in error_body["Reason"] and not self.counts["removed"] + len(
                    self._cluster.restored
                ):
                    raise Violation(f"I17 a position that a server gave is of its history: {error_body}")
                replica = self._replicas[number] = await self._begin(error_body["Index"], prefix)
            elif answer.status == 200:
                replica.take(page := json.loads(answer.body))
                self._check_values(page["Changes"], forgotten_indexes)
                self.counts["changes"] += len(page["Changes"])
            await asyncio.sleep(self._rng.choice((0.05, 0.2, 0.2, 3.0 if number == 1 and self._writes else 0.1)))

    def _check_values(self, rows: list[Row], forgotten_indexes: dict[str, int]) -> None:
        check_forgotten(rows, lambda row: row["Index"] <= forgotten_indexes.get(row["Key"], 0))
        self.counts["values"] += sum("Value" in row for row in rows)

    async def _audit(self, node: Node) -> None:
        """Check everything that one server's journal claims to cover."""
        if not await self._forget_once():
            raise ConditionNotMet("a calm cluster does not confirm that it forgets")
        oldest_s = make_env(self._world, node.host).clock.wall_ns() / 1e9 - self._max_age_s
        response = await self._request("GET", f"/v1/changes?stale&values&limit=10000&{FOLLOWED_KINDS}", node=node)
        if response.status != 200:
            raise ConditionNotMet(f"the journal of {node.name} cannot be read: {response}")
        page = json.loads(response.body)
        self._check_values(page["Changes"], self._states.forgotten())
        check_forgotten(page["Changes"], lambda row: datetime.fromisoformat(row["Time"]).timestamp() < oldest_s)
        first = self._states.first_from(page["Since"]["Index"])
        if first is not None and first <= page["Index"]:
            rows = [row for row in page["Changes"] if row["Index"] > first]
            Replica(self._states, first).take({**page, "Changes": rows})
            self.counts["audited"] += len(rows)


def run_seed(seed: int) -> Counter[str]:
    """Run one seed and return its counts. Raises Violation, Unmet or SimError."""
    with World(seed) as world:
        run = JournalRun(world, ending_for_seed(seed))
        world.run(run.scenario())
        return run.counts
