"""Under two drawn faults at once, "all is well" and the failure tolerance are true, and no write is lost."""

import asyncio

import pytest

from pyconsul_agent.ops.monitoring.findings import progress_rules, rules
from pyconsul_agent.raft import replication
from pyconsul_agent.runtime.raft.status import RaftStatus
from pyconsul_agent.server.evidence import commits
from pyconsul_agent.server.evidence.links import LinkProbe
from pyconsul_agent.server.leader import server_health
from tests.sim.enrollment_support import simulate
from tests.sim.oracle_support import (
    HEARTBEAT_S,
    QUIET_S,
    RECOVERY_S,
    SERVER_PORT,
    FalseClaim,
    Faults,
    start_cluster,
)
from tests.support.tiers import seed_params

pytestmark = pytest.mark.heavy


@pytest.fixture(autouse=True)
def few_heartbeats(monkeypatch):
    monkeypatch.setattr(replication, "HEARTBEAT_S", HEARTBEAT_S)


@pytest.mark.parametrize("seed", [1, *seed_params([2, 3, 4, 407922744, 407922752, 794965148], long=200)])
def test_reported_health_matches_actual_health(seed):
    async def scenario(site):
        draw = site.world.draw("layout")
        is_enrolled, servers, is_busy = draw.random() < 0.5, draw.choice((3, 3, 3, 5)), draw.random() < 0.5
        oracle = await start_cluster(site, is_enrolled=is_enrolled, servers=servers, has_founder=draw.random() < 0.6)
        oracle.note(f"{servers} servers, enrolled: {is_enrolled}, busy: {is_busy}")
        faults = Faults(site, oracle, is_enrolled)
        writers = [asyncio.create_task(oracle.keep_writing())] if is_busy else []
        try:
            await faults.inject_two()
            await oracle.watch(QUIET_S)
            await oracle.test_failure_tolerance(leader_first=draw.random() < 0.6)
        finally:
            for writer in writers:
                writer.cancel()
            await asyncio.gather(*writers, return_exceptions=True)
        oracle.note("repair")
        faults.repair()
        if not faults.outsiders:  # those need an operator
            assert await oracle.watch(RECOVERY_S), "the findings outlast their faults"
        await oracle.test_nothing_is_lost()

    simulate(scenario, seed)


# --- The faults of 0.3.0, planted again. Each returns the faults that it hides. --------------------------------------


def followers_of(site):
    return [node for node in site.cluster.servers if not node.is_leader]


def no_rule_for_commits_or_disks(monkeypatch):
    disabled_rules = (progress_rules.commit_faults, progress_rules.disk_write_faults)
    monkeypatch.setattr(rules, "RULES", tuple(rule for rule in rules.RULES if rule not in disabled_rules))
    monkeypatch.setattr(server_health, "_next_expected_entry", lambda *_: None)
    return 1, lambda site, faults: faults.hung_disk(site.cluster.leader)


def index_of_the_log_in_memory(monkeypatch):
    monkeypatch.setattr(RaftStatus, "durable_index", RaftStatus.last_index)
    return 3, lambda site, faults: faults.hung_disk(followers_of(site)[0])


def no_commit_while_idle(monkeypatch):
    monkeypatch.setattr(commits, "IDLE_S", float("inf"))
    return 3, lambda site, faults: faults.hung_disk(followers_of(site)[0])


def links_not_checked(monkeypatch):
    monkeypatch.setattr(LinkProbe, "links", lambda probe: {peer.id: "" for peer in probe._peers()})

    def block(site, faults):
        first, other = (node.host for node in followers_of(site))
        site.world.network.block_port(first, other, SERVER_PORT)
        site.world.network.block_port(other, first, SERVER_PORT)

    return 3, block


@pytest.mark.parametrize(
    "plant", [no_rule_for_commits_or_disks, index_of_the_log_in_memory, no_commit_while_idle, links_not_checked]
)
@pytest.mark.parametrize("is_planted", [True, False])
def test_oracle_detects_injected_fault(plant, is_planted):
    async def scenario(site):
        oracle = await start_cluster(site, is_enrolled=False, servers=servers, disable_coordinates=True)
        faults = Faults(site, oracle, is_enrolled=False)
        await asyncio.sleep(5)  # until the agents have registered
        inject(site, faults)
        try:
            await oracle.watch(QUIET_S)
            await oracle.test_failure_tolerance(leader_first=True)
        except FalseClaim as claim:
            false_claims.append(claim)
        faults.repair()

    false_claims = []
    with pytest.MonkeyPatch.context() as monkeypatch:
        servers, inject = plant(monkeypatch)
        if not is_planted:
            monkeypatch.undo()
        simulate(scenario)
    assert bool(false_claims) == is_planted, false_claims


def test_oracle_detects_lost_write():
    async def scenario(site):
        oracle = await start_cluster(site, is_enrolled=False, servers=1)
        (server,) = site.cluster.servers
        server.kill()
        server.host.disk.wipe()
        server.start()
        with pytest.raises(FalseClaim, match="acknowledged writes are lost"):
            await oracle.test_nothing_is_lost()

    simulate(scenario)


def test_wiped_founder_rejects_writes_after_finding_original_servers():
    async def scenario(site):
        oracle = await start_cluster(site, is_enrolled=False, has_founder=True)
        founder, follower, _ = site.cluster.servers
        faults = Faults(site, oracle, is_enrolled=False)
        faults.undialable(follower)
        assert await oracle.write(founder)  # the follower lacks it, so it cannot be elected either
        faults.wiped_disk(founder)
        await site.cluster.until("it meets the others", lambda: founder.running and founder.raft.foreign_servers(), 10)
        assert not await oracle.write(founder)
        await asyncio.sleep(5)
        assert founder.raft.is_stray and site.cluster.leader is None

    simulate(scenario)
