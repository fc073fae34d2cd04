"""Where the shortcut of reads could break linearizability; tests/support/mutations.py plants each fault."""

import asyncio
import json
from unittest.mock import patch

import pytest

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.sim.history import Operation
from tests.support.checkers import register
from tests.support.example_cluster import PLACES, example

EVERYWHERE = pytest.mark.parametrize("place", PLACES)
READ_PATHS = pytest.mark.parametrize("path", ["/v1/kv/r", "/v1/kv/r?recurse"])


class Register:
    """The history of the key `r`, for the checker."""

    def __init__(self, site):
        self.site, self.operations = site, []

    async def _note(self, work, **fields):
        await asyncio.sleep(0.001)  # what begins at the very end of another counts as concurrent
        now = self.site.site.env.clock.monotonic
        operation = Operation(number=len(self.operations), worker=0, node="", key="r", begin=now(), **fields)
        self.operations.append(operation)
        answer = await work
        operation.end, operation.outcome = now(), "ok" if answer.status == 200 else "info"
        return operation, answer

    async def write(self, node, number, line="", body=None):
        """The flags stand for the value, and for the index too, which a restore would take back."""
        work = self.site.at(node).ask(line or f"PUT /v1/kv/r?flags={number}", body)
        assert (await self._note(work, f="put", value=str(number)))[1].status == 200

    async def read(self, line, path):
        operation, answer = await self._note(line.get(path), f="get", mode="default")
        if answer.status == 200:
            operation.index = json.loads(answer.body)[0]["Flags"]
            operation.read = str(operation.index)


@pytest.mark.heavy_variants
@EVERYWHERE
@READ_PATHS
def test_restore_invalidates_cached_replies(place, path):
    async def scenario(site):
        history, line = Register(site), await site.line(site.place(place))
        await site.api.ok("PUT /v1/kv/r?flags=3")
        archive = (await site.api.ask("GET /v1/snapshot")).body
        await history.write(site.leader, 2)
        await line.warm(path)
        await history.write(site.leader, 3, "PUT /v1/snapshot", archive)
        for _ in range(3):
            await history.read(line, path)
        register.check(history.operations)
        assert history.operations[-1].read == "3"

    example(scenario)


@pytest.mark.gate
@READ_PATHS
def test_read_does_not_join_already_sent_rpc(path):
    async def scenario(site):
        history, node = Register(site), site.place("client before leader")
        first, second = await site.line(node), await site.line(node)
        await history.write(site.leader, 1)
        await first.warm(path)
        slow = {"latency_s": 0.2, "latency_s_max": 0.2, "latency_sigma": 0}
        site.site.world.network.set_link(site.leader.ip, node.ip, one_way=True, **slow)
        early_read = asyncio.create_task(history.read(first, path))
        await asyncio.sleep(0.02)
        await history.write(site.leader, 2)
        assert not early_read.done()
        await asyncio.gather(early_read, history.read(second, path))
        register.check(history.operations)
        assert [operation.read for operation in history.operations if operation.f == "get"] == ["1", "2"]

    example(scenario)


@pytest.mark.gate
@READ_PATHS
def test_leader_serves_no_reads_after_lease_expires(path):
    async def scenario(site):
        history, line, old = Register(site), await site.line(site.leader), site.leader
        followers = [node for node in site.site.cluster.servers if node is not old]
        await history.write(old, 1)
        await line.warm(path)
        core = old.raft._raft._s
        with patch.object(core, "config", replace(core.config, leader_lease_timeout_s=60)):  # slow to step down
            for other in followers:
                site.site.world.network.cut(old.ip, other.ip)
            await site.site.cluster.until("a new leader", lambda: any(node.is_leader for node in followers), 10)
            await history.write(next(node for node in followers if node.is_leader), 2)
            late_read = asyncio.create_task(history.read(line, path))
            await asyncio.sleep(0.1)
            assert old.is_leader
        site.site.cluster.heal()
        await late_read
        register.check(history.operations)

    example(scenario)
