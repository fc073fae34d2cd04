"""An autoscaling group is replaced again and again with one token, through crashes and partitions, with no operator."""

import asyncio

import pytest

from pyconsul_agent.raft import replication
from pyconsul_agent.sim.cluster import DATA_DIR
from tests.sim.enrollment_support import simulate
from tests.sim.fleet_support import accepted_credentials, copy_credentials, list_machines, retirement_lines
from tests.sim.oracle_support import HEARTBEAT_S
from tests.sim.takeover_support import cut_off

RETIRE_AFTER_S = 20
ROUND_S_MAX = 120
LEAN = {
    "log_level": "INFO",
    "disable_coordinates": True,
    "ports": {"dns": -1},
    "autopilot": {"last_contact_threshold": "2s"},
}
FAULTS = ("none", "leader crashes", "leader is cut off", "client is cut off")


@pytest.fixture(autouse=True)
def cheap_packets(monkeypatch):
    """Send fewer Raft heartbeats. Gossip keeps its timing, on which retirement depends."""
    monkeypatch.setattr(replication, "HEARTBEAT_S", HEARTBEAT_S)


class Group:
    """Each name has two hosts, and its next machine starts on the other one with an empty disk."""

    def __init__(self, site, token, size):
        self.site = site
        self.draw = site.world.draw("fleet")
        joins = [server.ip for server in site.cluster.servers]
        self.running, self.spare = (
            [site.add(token, name=f"web{number}", retry_join=joins) for number in range(size)] for _ in range(2)
        )
        self.retired_disks = []

    async def start(self):
        for node in self.running:
            node.start()
        await self.settle()

    async def replace_all(self, fault):
        """End each machine and start its successor, while the fault lasts."""
        site, leader = self.site, self.site.cluster.leader
        disks = [copy_credentials(site, node) for node in self.running]
        self.retired_disks.append(self.draw.choice(disks))
        self.running, self.spare = self.spare, self.running
        replacing = asyncio.gather(*map(self._replace, self.spare, self.running, strict=True))
        await asyncio.sleep(self.draw.uniform(0, 3))
        if fault == "leader crashes":
            leader.kill(power_loss=True)
            await asyncio.sleep(self.draw.uniform(1, 5))
            leader.start()
        elif fault == "leader is cut off":
            await self._partition(leader, self.draw.uniform(2, 1.5 * RETIRE_AFTER_S))
        await replacing
        await self.settle()
        assert [node.exit_codes for node in self.running] == [[]] * len(self.running), "a living machine lost its name"
        assert not any([await accepted_credentials(site, disk) for disk in disks])
        if fault == "client is cut off":  # for so long that it is retired, and enrolls again
            await self._partition(self.draw.choice(self.running), 2 * RETIRE_AFTER_S)
            await self.settle()

    async def _replace(self, old, new):
        await asyncio.sleep(self.draw.uniform(0, 2))
        if self.draw.random() < 0.5:
            await old.leave()
        else:
            old.kill(power_loss=self.draw.random() < 0.5)
        self.site.world.power_on(new.host)
        if (files := self.site.files(new)).exists(DATA_DIR):
            files.remove_tree(DATA_DIR)
        new.exit_codes.clear()
        new.start()

    async def _partition(self, node, duration_s):
        cut_off(self.site, node)
        await asyncio.sleep(duration_s)
        self.site.world.network.heal()

    async def settle(self):
        """Wait until every machine is registered under its name by its own agent, with a token that works."""
        await self.site.cluster.until("the group serves", self._serves, ROUND_S_MAX)

    def _serves(self):
        leader = self.site.cluster.leader
        if leader is None or not all(node.running for node in (*self.running, *self.site.cluster.servers)):
            return False
        tables, statuses = leader.server._core.store.tables, leader.statuses()
        address_by_node = {node.node: node.address for node in tables.nodes.scan() if node.tagged_addresses}
        is_enrolled = leader.server._enrolling.is_enrolled
        return all(
            address_by_node.get(node.flags["node_name"]) == node.ip
            and statuses.get(node.flags["node_name"]) == "alive"
            and is_enrolled(node.agent._enrollment._identity_store.fingerprint)
            for node in self.running
        )


def size_of_state(site):
    """Return what must not grow, for each server."""
    sizes = {}
    for server in site.cluster.servers:
        tables = server.server._core.store.tables
        rows = [row.value for row in tables.system_metadata.scan() if row.key.startswith("pyconsul-enrollment/")]
        sizes[server.name] = {
            "rows": len(rows),
            "removed keys": len(site.grant(server)["Trust"]["Removed"] or ()),
            "trust": len(next(row for row in rows if '"GossipKeys"' in row)),
            "tokens": len(list(tables.acl_tokens.scan())),
            "nodes": len(list(tables.nodes.scan())),
            "checks": len(list(tables.checks.scan())),
            "members": len(server.statuses()),
            "roster": len(server.server._enrolling._roster.fingerprints()),
            "sightings": len(server.server._enrolling._presence._observations),
        }
    return sizes


def run_group(size, rounds, seed):
    async def scenario(site):
        site.flags = LEAN
        await site.found()
        for _ in range(2):
            await site.join(await site.token("server"))
        await asyncio.sleep(15)
        assert await site.voters() == ["n1", "n2", "n3"]
        group = Group(site, await site.token(RetireAfter=RETIRE_AFTER_S, TTL=86400), size)
        await asyncio.sleep(2)
        empty, admin, backup_key = size_of_state(site), site.admin, site.read(site.cluster.leader, "backup.key")
        await group.start()
        for number in range(rounds):
            await group.replace_all(FAULTS[(number + 1) % len(FAULTS)])
            assert len(await list_machines(site)) == 3 + size
        assert len(retirement_lines(site)) >= size * rounds - rounds
        for node in group.running:
            node.kill()
        await asyncio.sleep(RETIRE_AFTER_S + 40)
        assert size_of_state(site) == empty
        for server in site.cluster.servers:
            assert not any([await accepted_credentials(site, disk, server) for disk in group.retired_disks])
        assert (site.admin, site.read(site.cluster.leader, "backup.key")) == (admin, backup_key)

    simulate(scenario, seed)


@pytest.mark.heavy
def test_autoscaling_group_survives_replacement_under_each_fault():
    run_group(size=3, rounds=3, seed=1)


@pytest.mark.heavy
def test_servers_forget_departed_group_larger_than_cluster():
    run_group(size=12, rounds=0, seed=1)


@pytest.mark.long
def test_autoscaling_group_of_20_survives_100_replacements():
    run_group(size=20, rounds=100, seed=1)
