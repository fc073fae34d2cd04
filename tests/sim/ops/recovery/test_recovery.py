"""Recovery from a lost quorum: every subset of five servers, started in every order, keeps what its members held."""

import asyncio
import copy
import functools
import itertools

import pytest

from pyconsul_agent.errors import RaftError, StorageError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.raft.memory_storage import MemoryRaftStorage
from pyconsul_agent.runtime.raft.recovery import recover
from pyconsul_agent.sim.world import World
from pyconsul_agent.structs.raft import Configuration, Suffrage
from tests.support.raft_cluster import Cluster, ListMachine, Recorder, configuration, raft_config, server, until

NUMBERS = (1, 2, 3, 4, 5)
SUBSETS = [subset for size in NUMBERS for subset in itertools.combinations(NUMBERS, size)]
ELECTION_S = 3.0
"""More than a majority needs to elect one of its own."""


async def run_inline(work):
    return work()


def in_world(scenario, seed=1):
    with World(seed) as world:
        return world.run(scenario(world))


@functools.cache
def divergent_disks():
    """The disks of five stopped servers, and the acknowledged writes that each holds.

    A former leader has the longest log, of entries that were never committed. One server is far behind, one has only a
    snapshot, and the last writes are on a bare majority.
    """

    async def scenario(world):
        cluster = Cluster(world, 5, config=raft_config(trailing_logs=0))
        former = await cluster.boot()
        acknowledged, writes_by_server = [], {}

        async def write(word):
            await cluster.write(word)
            acknowledged.append(b"\x07" + word)
            await cluster.level()
            writes_by_server.update({member.number: list(acknowledged) for member in cluster.alive()})

        await write(b"first")
        world.network.partition([[former.process.host]])
        never = [former.do(lambda node: node.apply(7, b"never")) for _ in range(20)]
        assert all(isinstance(outcome, RaftError) for outcome in await asyncio.gather(*never, return_exceptions=True))
        former.kill()
        await write(b"second")
        world.network.heal()  # any earlier, and the entries that are still in flight could be committed
        leader = await cluster.leader()
        lagging, compacted, _ = (member for member in cluster.alive() if member is not leader)
        lagging.kill()
        await write(b"third")
        await compacted.do(lambda node: node.take_snapshot())
        await until(lambda: not compacted.disk.log)
        for member in cluster.alive():
            member.kill()
        return {number: cluster[number].disk for number in NUMBERS}, writes_by_server

    return in_world(scenario)


@pytest.fixture(autouse=True)
def ruins_are_made():
    """They have a world of their own, which cannot run inside a test's."""
    divergent_disks()


async def request(member, wanted):
    await recover(
        MemoryRaftStorage(member.disk, blocking=run_inline), ListMachine(), wanted, blocking=run_inline, log=Recorder()
    )


def stopped_cluster(world):
    cluster = Cluster(world, 5)
    for number, disk in copy.deepcopy(divergent_disks()[0]).items():
        cluster[number].kill()
        cluster[number].disk = disk
    return cluster


async def start_without_a_leader(cluster, numbers):
    for number in numbers:
        cluster[number].process.start()
        await asyncio.sleep(ELECTION_S)
        assert not any(is_leader for member in cluster.members.values() for is_leader, _ in member.events)


async def assert_nothing_is_lost(cluster, survivors):
    await cluster.write(b"after")
    await until(lambda: len(cluster.alive()) == len(survivors))
    await cluster.level()
    items = [item for item in cluster[survivors[0]].machine.items if item != b"\x07never"]
    assert items == [*max((divergent_disks()[1][number] for number in survivors), key=len), b"\x07after"]
    for member in cluster.alive():
        assert member.node.configuration()[0] == configuration(*survivors)


def test_recovery_fixture_has_divergent_logs():
    disks, writes_by_server = divergent_disks()
    assert sorted(map(len, writes_by_server.values())) == [1, 2, 3, 3, 3]
    assert len(writes_by_server[max(disks, key=lambda number: len(disks[number].log))]) == 1
    assert any(not disk.log for disk in disks.values())


@pytest.mark.parametrize(
    "survivors",
    [pytest.param(subset, marks=[pytest.mark.heavy] if len(subset) > 3 else []) for subset in SUBSETS],
    ids=lambda subset: "".join(map(str, subset)),
)
def test_survivors_keep_acknowledged_writes_in_any_start_order(survivors):
    async def scenario(order, world):
        cluster = stopped_cluster(world)
        for number in survivors:
            await request(cluster[number], configuration(*survivors))
        await start_without_a_leader(cluster, order[:-1])
        cluster[order[-1]].process.start()
        await assert_nothing_is_lost(cluster, survivors)

    for seed, order in enumerate(itertools.permutations(survivors)):
        in_world(functools.partial(scenario, order), seed)


def servers_by_progress():
    """The former leader, the one that is behind, and one with every write."""
    writes_by_server = divergent_disks()[1]
    return tuple(sorted(NUMBERS, key=lambda number: len(writes_by_server[number]))[:3])


def test_survivors_stay_in_recovery_across_restarts_without_raising_term():
    survivors = former, lagging, best = servers_by_progress()

    async def scenario(world):
        cluster = stopped_cluster(world)
        for number in survivors:
            await request(cluster[number], configuration(*survivors))
        for _ in range(2):
            await start_without_a_leader(cluster, (former, lagging))
            await asyncio.sleep(30)
            for number in (former, lagging):
                assert cluster[number].node.recovering
                assert cluster[number].disk.hard_state.term <= divergent_disks()[0][lagging].hard_state.term
                cluster[number].kill()
        for number in survivors:
            cluster[number].process.start()
        await assert_nothing_is_lost(cluster, survivors)
        cluster[best].kill()
        await cluster.write(b"a majority is enough from now on")

    in_world(scenario)


def test_repeated_recovery_proceeds_without_absent_survivor():
    """The former leader must still give up its longer log, although it has recovered from it twice."""
    former, lagging, best = servers_by_progress()

    async def scenario(world):
        cluster = stopped_cluster(world)
        for number in (former, lagging):
            await request(cluster[number], configuration(former, lagging, best))
        await start_without_a_leader(cluster, (former, lagging))
        for number in (former, lagging):
            cluster[number].kill()
            await request(cluster[number], configuration(former, lagging))
            cluster[number].process.start()
        await assert_nothing_is_lost(cluster, (former, lagging))
        assert b"\x07never" not in cluster[former].machine.items

    in_world(scenario)


def test_nonvoter_takes_part_in_recovery():
    former, lagging, best = servers_by_progress()
    new_configuration = Configuration(servers=(server(former), server(lagging), server(best, Suffrage.NONVOTER)))

    async def scenario(world):
        cluster = stopped_cluster(world)
        for number in (former, lagging, best):
            await request(cluster[number], new_configuration)
        await start_without_a_leader(cluster, (former, lagging, best))
        assert cluster[best].id in cluster[lagging].node.refusals

    in_world(scenario)


@pytest.mark.parametrize("operations", [1, 2])
def test_interrupted_recovery_is_repeatable(operations):
    former, lagging, _ = servers_by_progress()

    async def scenario(world):
        cluster = stopped_cluster(world)
        cluster[former].disk = replace(cluster[former].disk, fail_in=operations)
        with pytest.raises(StorageError):
            await request(cluster[former], configuration(former, lagging))
        cluster[former].disk.repair()
        for number in (former, lagging):
            await request(cluster[number], configuration(former, lagging))
            cluster[number].process.start()
        await assert_nothing_is_lost(cluster, (former, lagging))

    in_world(scenario)
