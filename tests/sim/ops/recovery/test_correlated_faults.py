"""Faults strike one, two or all servers at once, and a supervisor restarts them.

Afterwards the cluster either heals, or `cluster recover` brings it back and loses no more than its plan said.
"""

import asyncio
import copy
import itertools
import os

import pytest

from pyconsul_agent.errors import ConfigError
from pyconsul_agent.ops.cluster.enrollment.machine.identity_store import load_machine_key
from pyconsul_agent.ops.cluster.recovery import plan as planning
from pyconsul_agent.ops.cluster.recovery.operation import RecoveryFailed, RecoveryOperation
from pyconsul_agent.ops.cluster.recovery.states import ClusterState
from pyconsul_agent.raft import lost_writes
from pyconsul_agent.runtime.raft import recovery
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.containers import IMAGE_SETTINGS
from pyconsul_agent.sim.env import make_env
from tests.sim.enrollment_support import simulate
from tests.sim.takeover_support import QUIET, authority, restore, wait_until_leader
from tests.support.tiers import seed_params

FAULTS = ("damage", "damage_everything", "revert", "lose", "power_cut", "fill_disk")
DRAWS = list(itertools.product(FAULTS, (1, 2, 3)))
HEAL_S = 20
FULL_S = 12
WRITES = 6


@pytest.fixture(autouse=True)
def no_system_authorities(monkeypatch):
    """Spare each agent start from parsing the host's CA bundle, which no simulated peer uses."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    monkeypatch.setenv("SSL_CERT_DIR", os.devnull)


async def start_cluster(site, **flags):
    """Return three voters that have saved their first backups, and a client."""
    site.flags = QUIET | flags
    nodes = [await site.found()]
    nodes += [await site.join(await site.token(role)) for role in ("server", "server", "client")]
    await site.cluster.until("three backups", lambda: sum("backup saved" in line for line in site.log) >= 3, 30)
    assert await site.voters() == ["n1", "n2", "n3"]
    return nodes


def operation_on(site, server):
    return RecoveryOperation(make_env(site.world, server.host), DATA_DIR, f"{server.ip}:8300")


class Outage:
    """Three servers and a client. `written` maps each acknowledged key to its index."""

    def __init__(self, site, nodes):
        self.site, self.cluster, self.draw = site, site.cluster, site.world.draw("outage")
        self.servers, self.client = nodes[:3], nodes[3]
        self.written, self.images, self.lost = {}, {}, []
        self.archive, self.archived_index = b"", 0

    def disk(self, server):
        return server.host.disk.store["raft"]

    async def write(self):
        for _ in range(WRITES):
            key = f"data/{len(self.written)}"
            await self.site.ok(f"PUT /v1/kv/{key}", "1")
            self.written[key] = (await self.site.ok(f"GET /v1/kv/{key}"))[0]["ModifyIndex"]
        await asyncio.sleep(1)

    async def strike(self, fault, count):
        await self.write()
        if (fault, count) == ("lose", 3):
            self.archive, self.archived_index = await self.site.snapshot(), max(self.written.values())
        self.images = {server: copy.deepcopy(self.disk(server)) for server in self.servers}
        await self.write()
        for server in self.servers:
            server.kill(power_loss=True)
        await asyncio.sleep(1)
        for server in self.draw.sample(self.servers, count):
            getattr(self, fault)(server)

    def damage(self, server):
        disk = self.disk(server)
        disk.is_damaged, disk.damaged_from = True, self.draw.choice(list(self.written.values()))

    def damage_everything(self, server):
        self.disk(server).is_damaged = True

    def revert(self, server):
        server.host.disk.store["raft"] = self.images[server]

    def lose(self, server):
        self.lost.append(server)

    def power_cut(self, server):
        """Leave the disk as the power failure left it."""

    def fill_disk(self, server):
        """Fail the log after a few more operations, so that the server keeps exiting until `free_disks`."""
        self.disk(server).fail_in = self.draw.randrange(4)

    def free_disks(self):
        for server in self.servers:
            self.disk(server).repair()

    @property
    def survivors(self):
        return [server for server in self.servers if server not in self.lost]

    def has_healed(self):
        """Return whether there is a leader, and every surviving server has caught up with it."""
        leader = self.cluster.leader
        return leader is not None and all(
            server.running and server.raft.has_caught_up and server.raft.last_term == leader.raft.term
            for server in self.survivors
        )

    async def supervise(self, seconds):
        """Restart stopped servers until the cluster has healed. They start in random order, some of them late."""
        for _ in range(seconds // 4):
            if self.has_healed():
                return
            stopped = [server for server in self.survivors if not server.process.running]
            for server in self.draw.sample(stopped, min(len(stopped), 2)):
                server.start()
            await asyncio.sleep(4)

    def operation(self):
        """Return `cluster recover` as it runs on a surviving server."""
        return operation_on(self.site, self.draw.choice(self.survivors))

    async def recover(self):
        """Run `cluster recover`, and return the index up to which its plan keeps the writes."""
        operation = self.operation()
        plan = await operation.survey()
        assert plan.state is ClusterState.RECOVERABLE, plan
        await operation.begin(plan)
        await self.complete(operation, plan)
        return plan.source.index

    async def restore(self):
        """Restore the archive on a new server, and run `cluster recover` there."""
        server = restore(self.site, self.site.add(), self.archive)
        await wait_until_leader(self.site, server)
        operation = operation_on(self.site, server)
        plan = await operation.survey()
        assert plan.state is ClusterState.UNCONFIRMED, plan
        await self.complete(operation, plan)

    async def complete(self, operation, plan):
        await operation.confirm(plan)
        absent = await operation.wait_for_machines(plan, 120)
        assert sorted(machine.name for machine in absent) == sorted(server.name for server in self.lost)
        assert (await operation.survey()).state is ClusterState.HAS_LEADER

    def readable_index(self):
        """Return the highest index that any surviving disk can still provide. Backups are not counted."""
        disks = map(self.disk, self.survivors)
        return max(disk.damaged_from - 1 if disk.is_damaged else max(disk.log) for disk in disks)

    async def missing_keys(self):
        await self.site.serving(self.client)
        status, text = await self.site.said("GET /v1/kv/data/?keys")
        assert status in (200, 404)
        return {key: index for key, index in self.written.items() if f'"{key}"' not in text}


def run(fault, count, seed):
    async def scenario(site):
        outage = Outage(site, await start_cluster(site))
        await outage.strike(fault, count)
        if not outage.survivors:
            await outage.restore()
            assert min((await outage.missing_keys()).values()) > outage.archived_index, "archived writes are lost"
            return
        readable = outage.readable_index()
        if fault == "fill_disk":
            await outage.supervise(FULL_S)
            outage.free_disks()
        await outage.supervise(HEAL_S)
        if site.cluster.leader is None:
            assert count > 1, "one faulty server stopped the cluster"
            assert fault not in ("power_cut", "fill_disk"), "servers with intact logs elected no leader"
            recovered_index = await outage.recover()
            assert recovered_index >= readable, "the plan discards the best copy"
            assert all(index > recovered_index for index in (await outage.missing_keys()).values()), (
                "more is lost than planned"
            )
        elif (missing := await outage.missing_keys()) and (fault, count) != ("revert", 3):
            assert (fault, count) == ("revert", 2), f"writes are lost: {missing}"
            copies = [saved_copy for server in outage.servers for saved_copy in outage.disk(server).set_aside.values()]
            assert any(max(missing.values()) in saved_copy.log for saved_copy in copies), "the only copy was erased"
        await site.cluster.until("all surviving servers have caught up", outage.has_healed, HEAL_S)
        site.cluster.bug_log_lines.clear()  # damage is logged as an error

    simulate(scenario, seed)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", seed_params([1, 2, 5], long=200))
def test_cluster_heals_or_recovers_as_planned(seed):
    run(*DRAWS[seed % len(DRAWS)], seed)


def prefer_the_shortest_log(patch):
    patch.setattr(planning, "_rank", lambda report, data: (not data.is_backup, -data.index))


def skip_the_replay(patch):
    continue_from = recovery._continue_from

    async def without_entries(log, *arguments):
        await continue_from(recovery.replace(log, entries=tuple), *arguments)

    patch.setattr(recovery, "_continue_from", without_entries)


def overlook_lost_writes(patch):
    patch.setattr(lost_writes, "should_reject_leader", lambda state, request: False)


@pytest.mark.long
@pytest.mark.parametrize(
    ("plant", "fault", "count", "caught"),
    [
        (prefer_the_shortest_log, "damage", 2, "discards the best copy"),
        (skip_the_replay, "damage", 3, "more is lost than planned"),
        (overlook_lost_writes, "revert", 2, "the only copy was erased"),
    ],
)
def test_checker_detects_injected_fault(plant, fault, count, caught, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=caught):
        for seed in range(1, 20):
            run(fault, count, seed)


@pytest.mark.heavy
def test_recovery_confirms_restore_when_client_cannot_reach_old_server():
    async def scenario(site):
        site.flags = QUIET
        old = await site.found()
        client = await site.join(await site.token())
        archive = await site.snapshot()
        site.world.network.cut(client.host, old.host)
        old.kill()
        await asyncio.sleep(20)
        new = restore(site, site.add(), archive)
        await wait_until_leader(site, new)
        await asyncio.sleep(30)
        assert authority(site, client) != authority(site, new)
        operation = operation_on(site, new)
        plan = await operation.survey()
        assert (plan.state, plan.server.is_authorized) == (ClusterState.UNCONFIRMED, True)
        await operation.confirm(plan)
        assert [machine.name for machine in await operation.wait_for_machines(plan, 60)] == [old.name]

    simulate(scenario)


@pytest.mark.heavy
def test_interrupted_recovery_resumes_and_reports_offline_client():
    async def scenario(site):
        server, *other_nodes = await start_cluster(site)
        for node in other_nodes:
            node.kill()
        await asyncio.sleep(20)
        operation = operation_on(site, server)
        await operation.begin(await operation.survey())
        await asyncio.sleep(15)

        operation = operation_on(site, server)
        plan = await operation.survey()
        assert plan.state is ClusterState.UNCONFIRMED
        await operation.confirm(plan)
        await asyncio.sleep(60)
        assert (await operation.survey()).state is ClusterState.HAS_LEADER
        findings = (await site.ok("GET /v1/status/diagnosis"))["Findings"]
        assert [finding["Node"] for finding in findings if finding["Kind"] == "client-not-returned"] == ["n4"]

    simulate(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("loses_power", [False, True])
def test_returned_client_reports_no_outage_when_recovery_completes(loses_power):
    async def scenario(site):
        server, *lost_servers, client = await start_cluster(site)

        async def critical_kinds():
            findings = (await site.ok("GET /v1/status/diagnosis", at=server))["Findings"]
            own_findings = [finding for finding in findings if finding["Node"] in (client.name, "")]
            return [finding["Kind"] for finding in own_findings if finding["Severity"] == "critical"]

        for node in lost_servers:
            node.kill(power_loss=loses_power)
        await asyncio.sleep(45)
        operation = operation_on(site, server)
        plan = await operation.survey()
        await operation.begin(plan)
        await operation.confirm(plan)
        absent_machines = await operation.wait_for_machines(plan, 60)
        assert client.name not in [machine.name for machine in absent_machines]
        await asyncio.sleep(0.3)  # the time that `troubleshoot` takes to start
        assert await critical_kinds() == []

    simulate(scenario)


@pytest.mark.heavy
def test_departed_servers_are_reported_and_rejoin_without_data_loss():
    async def scenario(site):
        last, *other_servers = servers = (await start_cluster(site, **IMAGE_SETTINGS))[:3]
        for server in other_servers:
            assert await server.leave()
        await asyncio.sleep(15)
        assert await site.voters() == [last.name]
        findings = (await site.ok("GET /v1/status/diagnosis"))["Findings"]
        assert {"server-missing", "no-failure-tolerance"} <= {finding["Kind"] for finding in findings}
        await site.ok("PUT /v1/kv/written-alone", "1")
        await last.leave()

        for server in other_servers:
            server.start()
        await asyncio.sleep(15)
        assert site.cluster.leader is None
        last.start()
        await site.serving(*servers)
        await asyncio.sleep(15)
        assert await site.voters() == [server.name for server in servers]
        assert await site.ok("GET /v1/kv/written-alone?raw") == 1

    simulate(scenario)


@pytest.mark.heavy
def test_recovery_requires_leaderless_cluster_and_server_key():
    async def scenario(site):
        server = await site.found(**QUIET)
        client = await site.join(await site.token())
        operation = operation_on(site, server)
        plan = await operation.survey()
        assert plan.state is ClusterState.HAS_LEADER
        with pytest.raises(RecoveryFailed, match="has a leader"):
            await operation.begin(plan)
        operation._enrollment_client._key = load_machine_key(site.files(client), DATA_DIR, make=False)
        with pytest.raises(RecoveryFailed, match="only an enrolled server's key"):
            await operation.begin(plan)

    simulate(scenario)


@pytest.mark.heavy
def test_recovery_on_client_advises_using_server():
    async def scenario(site):
        site.flags = QUIET
        await site.found()
        client = await site.join(await site.token("client"))
        with pytest.raises(ConfigError, match=r"run this command on a server\. If all servers are lost"):
            operation_on(site, client)

    simulate(scenario)
