"""The holder of a lock learns of a partition before its rival gets the lock. `-m long -s` prints the times."""

import pytest

from conformance.differences.outage_machines import SimulatedMachines
from conformance.differences.partitions import PARTITIONS, cut_off
from pyconsul_agent.lock_deadlines import LockDeadlines
from pyconsul_agent.sim.world import World

DEADLINES = LockDeadlines()
RAFT_NOTICES_WITHIN_S = DEADLINES.leader_silence_s + DEADLINES.hold_timeout_s + 1


def simulate(seed, agent_count):
    async def whole(machines):
        takeovers = {partition: await cut_off(machines, partition) for partition in PARTITIONS}
        await machines.cluster.stop()
        assert machines.cluster.bug_log_lines == []
        return takeovers

    with World(seed) as world:
        return world.run(whole(SimulatedMachines(world, agent_count, has_remote_server=False)))


@pytest.mark.parametrize(
    ("agent_count", "seed_count"),
    [
        pytest.param(4, 1, marks=pytest.mark.gate),
        *(pytest.param(agent_count, 20, marks=pytest.mark.long) for agent_count in (4, 12, 50)),
    ],
)
def test_holder_stops_before_its_rival_starts(agent_count, seed_count):
    runs = {seed: simulate(seed, agent_count) for seed in range(1, seed_count + 1)}
    for partition in PARTITIONS:
        columns = zip(*(run[partition] for run in runs.values()), strict=True)
        ranges = " | ".join(f"{min(column):.1f} to {max(column):.1f}" for column in columns)
        print(f"| {agent_count} | {partition} | {ranges} |")
    for seed, run in runs.items():
        for partition, takeover in run.items():
            assert 0 < takeover.holder_stops_s <= DEADLINES.holder_stops_s, (seed, partition)
            assert takeover.rival_starts_s >= DEADLINES.rival_starts_s > DEADLINES.holder_stops_s, (seed, partition)
        assert run["follower"].holder_stops_s < RAFT_NOTICES_WITHIN_S, seed
