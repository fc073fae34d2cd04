"""What applications that never retry notice of a server's outage: beside Consul 1.16.4, and in virtual time."""

import asyncio
import operator
import os
import random
from contextlib import closing
from functools import partial

import pytest

from conformance.differences.agents import CONSUL_VARIABLE
from conformance.differences.applications import Api
from conformance.differences.heartbeats import TTL_S, reporting_instances
from conformance.differences.outage_machines import EnrolledMachines, RealMachines, SimulatedMachines
from conformance.differences.outages import CLIENT, EVENTS, REMOTE_SERVER, SERVERS, STEADY_SERVER, Scenario, table
from pyconsul_agent.sim.world import World
from scripts.lib.host.speed import SLOWNESS
from tests.support.addresses import claimed_net, worker_ip
from tests.support.processes import OURS
from tests.support.programs import Missing
from tests.support.simulated_certificates import seeded_keys, simulated_dates
from tests.support.slow_replay import slow_replay
from tests.support.tiers import seed_params
from tests.support.waiting import eventually

AGENTS = (STEADY_SERVER, CLIENT, REMOTE_SERVER)
UNPLANNED = ("crashes", "pauses")
ELECTION_S = 12.0
"""The longest election timeout with the default `raft_multiplier`, and the time to abort calls to the old leader."""
START_S = 1.0
LATER_S = 3.0
"""How much later than the others some agents stop or return, when all restart together."""


def assert_as_promised(event, outcome):
    """Planned work is not noticed. A crash may fail each writer's write in flight, and a pause also delays."""
    assert outcome.write_count > 0
    assert outcome.lost_locks + outcome.wrong_results == [], event
    assert outcome.read_errors == [], event
    assert len(outcome.write_errors) <= (len(AGENTS) if event.endswith(UNPLANNED) else 0), event
    assert outcome.late_responses == [] or event.endswith("pauses"), event


def simulate(seed, events, agent_count):
    async def whole(machines):
        scenario = Scenario(machines.site, pause_s=1.0, burst_pause_s=0.05)
        async with scenario.running(AGENTS):
            outcomes = {event: await scenario.cause(event, machines) for event in events}
        await machines.cluster.stop()
        assert machines.cluster.bug_log_lines == []
        return outcomes

    with World(seed) as world:
        return world.run(whole(SimulatedMachines(world, agent_count)))


@pytest.mark.parametrize("seed", seed_params([1, 221749772], pytest.mark.heavy, long=10))
def test_applications_notice_only_what_is_promised(seed):
    assert_all_as_promised(seed, 4)


@pytest.mark.long
@pytest.mark.parametrize("agent_count", [12, 50])
def test_applications_in_larger_clusters_notice_only_what_is_promised(agent_count):
    assert_all_as_promised(1, agent_count)


def assert_all_as_promised(seed, agent_count):
    for event, outcome in simulate(seed, EVENTS, agent_count).items():
        assert_as_promised(event, outcome)
        slowest_s = max(outcome.slowest_request_s, outcome.slowest_change_s)
        assert slowest_s < (ELECTION_S + 1 if event.endswith("pauses") else 1.0), event


@pytest.mark.parametrize("seed", seed_params([1], pytest.mark.heavy, long=5))
def test_rolling_restarts_are_not_noticed_in_either_datacenter(seed):
    async def restart(machines, name):
        await machines.stop(name)
        await machines.start(name)

    async def whole(machines):
        scenario = Scenario(machines.site, pause_s=1.0, burst_pause_s=0.05)
        async with scenario.running((CLIENT, REMOTE_SERVER), idle_s=1):
            for name in SERVERS * 2:
                outcome = await scenario.observe(partial(restart, machines, name))
                assert_as_promised(f"{name} restarts", outcome)
        await machines.cluster.stop()

    with World(seed) as world:
        world.run(whole(SimulatedMachines(world)))


def simulate_enrolled(seed, steady_agents, cause_events, afterwards=None):
    """Run all applications on the recommended cluster. Their own writes make its log take seconds to replay.

    `afterwards` runs when these applications have stopped, because they need a quorum and an agent that stays up.
    """

    async def whole(machines):
        await machines.enroll()
        scenario = Scenario(machines.site, pause_s=1.0, burst_pause_s=0.05)
        async with scenario.running(steady_agents, idle_s=1, busy_agents=(*SERVERS, CLIENT)):
            await cause_events(scenario, machines)
        if afterwards is not None:
            await afterwards(scenario, machines)
        await machines.cluster.stop()
        assert machines.cluster.bug_log_lines == []

    with World(seed) as world, seeded_keys(world), simulated_dates(), slow_replay(0.2):
        world.run(whole(EnrolledMachines(world)))


# With the second seed, the client subscribes at a follower just after it has read a change at the leader.
@pytest.mark.parametrize("seed", seed_params([1, 143746939], pytest.mark.heavy, long=20))
def test_restarts_of_an_enrolled_cluster_lose_nothing(seed):
    async def restart_servers(scenario, machines):
        for name in SERVERS:
            assert_as_promised(f"{name} restarts", await scenario.observe(partial(machines.restart, name)))

    async def restart(machines, name, is_signaled_late, starts_late):
        await asyncio.sleep(LATER_S if is_signaled_late else 0)
        await machines.restart(name, down_s=START_S + LATER_S if starts_late else START_S)

    async def restart_together(scenario, machines):
        names = (*SERVERS, CLIENT)
        choices = random.Random(seed)
        site = machines.site
        async with reporting_instances(site, names) as instances:
            rounds = [([], SERVERS), ([], [CLIENT]), (choices.sample(names, 2), choices.sample(names, 2))]
            for signaled_late, starting_late in rounds:
                restarts = [restart(machines, name, name in signaled_late, name in starting_late) for name in names]
                await asyncio.gather(*restarts)
                await asyncio.sleep(TTL_S)
                await scenario.wait_until_healthy()
                lost = [instance.name for instance in instances if not await instance.is_listed_with_its_lock()]
                assert lost == [], f"{signaled_late=}, {starting_late=}"
                # With a short log, the next leader is ready before the late agents are back.
                for name in SERVERS:
                    await Api(site.net, site.addresses[name], token=site.token).call("GET", "/v1/snapshot?stale")
            assert any(instance.missed_count for instance in instances)

    simulate_enrolled(seed, (CLIENT,), restart_servers, restart_together)


@pytest.mark.long
@pytest.mark.parametrize("event", EVENTS[:-1])
def test_applications_of_an_enrolled_cluster_notice_only_what_is_promised(event):
    async def cause(scenario, machines):
        assert_as_promised(event, await scenario.cause(event, machines))

    simulate_enrolled(1, (STEADY_SERVER, CLIENT), cause)


async def observe(program, subnet, directory):
    machines = RealMachines(program, subnet, directory)
    try:
        scenario = Scenario(machines.site, pause_s=0.25, burst_pause_s=0.01, late_after_s=SLOWNESS)
        async with scenario.running(AGENTS):
            return {event: await scenario.cause(event, machines) for event in EVENTS}
    finally:
        machines.close()


@pytest.mark.long
async def test_applications_see_no_more_errors_than_with_consul(tmp_path):
    if not (consul := os.environ.get(CONSUL_VARIABLE)):
        raise Missing(f"${CONSUL_VARIABLE} names no binary of Consul 1.16.4")
    with claimed_net(worker_ip("127.0.78")) as our_subnet, claimed_net(worker_ip("127.0.79")) as consul_subnet:
        ours, theirs = await asyncio.gather(
            observe(OURS, our_subnet, tmp_path / "pyconsul"), observe((consul,), consul_subnet, tmp_path / "consul")
        )
    print(table({"pyconsul": ours, "Consul": theirs}))
    for event in EVENTS:
        print(event, *ours[event].faults, sep="\n    ")
    # Which server an application uses is random, so one run of Consul may be spared. The promise is the fixed bound.
    for event in EVENTS:
        assert_as_promised(event, ours[event])
    for kind in ("read_errors", "write_errors", "lost_locks"):
        our_count, their_count = (sum(len(getattr(run[event], kind)) for event in EVENTS) for run in (ours, theirs))
        assert our_count <= their_count, kind


@pytest.mark.long
async def test_handovers_fail_no_busy_consistent_reader(tmp_path):
    read_counts = [0] * 12

    async def read(site, number):
        api = Api(site.net, site.addresses[(*SERVERS, CLIENT)[number % 4]])
        while True:
            await api.call("GET", "/v1/kv/lock?consistent")
            read_counts[number] += 1

    async def until_all_have_read():
        before = list(read_counts)
        await eventually(
            lambda: all(map(operator.gt, read_counts, before, strict=True)), what="a response for every reader"
        )

    with claimed_net(worker_ip("127.0.78")) as subnet, closing(RealMachines(OURS, subnet, tmp_path / "a")) as machines:
        scenario = Scenario(machines.site, pause_s=0, burst_pause_s=0)
        await scenario.wait_until_healthy()
        await scenario.api.call("PUT", "/v1/kv/lock", 1)
        async with asyncio.TaskGroup() as group:
            readers = [group.create_task(read(machines.site, number)) for number in range(len(read_counts))]
            for _ in range(200):
                await scenario.api.call("POST", "/v1/operator/raft/transfer-leader")
                await asyncio.sleep(0.1)
                await until_all_have_read()
            for reader in readers:
                reader.cancel()
    print(f"{sum(read_counts)} consistent reads")
