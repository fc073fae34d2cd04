"""Short forms of what gossip/test_long_runs.py proves at length, and seeds that found faults."""

import pytest

from pyconsul_agent.serf.config import INTENTS_MAX
from pyconsul_agent.structs.member import MemberStatus
from tests.support.gossip import measure as pool_measure
from tests.support.gossip.day import PoolDay
from tests.support.gossip.faults import run_faults
from tests.support.gossip.fuzz import FuzzReport, GossipFuzzer
from tests.support.gossip.pool import PoolWorld, lan_without_compression
from tests.support.tiers import seed_params


@pytest.mark.heavy
def test_join_and_death_reach_100_members_in_time():
    measurement = pool_measure.convergence(1, 100)
    assert measurement.join_rounds <= pool_measure.JOIN_ROUNDS_MAX
    assert (
        measurement.failure_least_s
        <= measurement.first_failed_s
        <= measurement.last_failed_s
        <= measurement.failure_bound_s
    )
    assert measurement.false_failures == 0


@pytest.mark.gate
def test_member_cpu_use_is_bounded_in_large_pool():
    assert pool_measure.cpu_percent_at_rest(1, 60, 5.0) <= pool_measure.CPU_PERCENT_MAX


@pytest.mark.gate
def test_member_memory_use_is_bounded():
    assert pool_measure.bytes_per_member(200) <= pool_measure.MEMBER_BYTES_MAX


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [1])
def test_detection_is_accurate_with_loss_and_slow_member(seed):
    day = PoolDay(seed, agents=8)
    report = day.run(0.5)
    assert report.stalls > 25
    assert report.stalled_failed > 0
    assert len(report.detection_s) >= 2
    assert report.heal_s
    assert not report.broken(), report.text()


@pytest.mark.heavy_variants
@pytest.mark.parametrize("seed", [*range(1, 7), *seed_params([*range(7, 21), 794965717], pytest.mark.long, long=0)])
def test_live_members_converge_after_mixed_faults(seed):
    outcome = run_faults(seed)
    assert not outcome.failure, "\n".join(outcome.done)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(23, id="23: one missed a refutation and its accusation was ignored as old"),
        pytest.param(8, id="8: restarted after a leave, the only contact died, the snapshot was not looked at again"),
        pytest.param(180, id="180: its leave was repeated by chance to everybody but the one who could deny it"),
        pytest.param(29, id="29: restarted during a cut, knew nobody beyond it any more"),
    ],
)
def test_regression_seeds_pass(seed):
    outcome = run_faults(seed)
    assert not outcome.failure, "\n".join(outcome.done)
    assert not outcome.is_split


@pytest.mark.gate
def test_same_seed_gives_same_run():
    first, second = run_faults(5), run_faults(5)
    assert first.done == second.done
    assert first.calm_s == second.calm_s


def pool(count, seed=1, **options):
    world = PoolWorld(seed, swim=lan_without_compression(), **options)
    return world, world.form([f"n{number}" for number in range(count)])


def member_status(observer, subject):
    member = observer.serf.member(subject.name)
    return None if member is None else member.status


@pytest.mark.heavy
def test_resumed_member_declares_no_false_failures():
    world, agents = pool(8, loss=0.05)
    stalled_agent = agents[0]
    events = []
    world.on_event = lambda observer, event: events.append(event) if observer is stalled_agent else None
    for _ in range(20):
        world.run(10)
        world.stall(stalled_agent, 20)
        world.run(20)
    world.run(20)
    assert [event.member.name for event in events if event.kind.value == "Failed"] == []
    assert not world.disagreements()


@pytest.mark.gate
def test_stalled_member_fails_and_recovers():
    world, agents = pool(8)
    world.run(5)
    world.stall(agents[3], 30)
    world.run(29)
    assert member_status(agents[0], agents[3]) is MemberStatus.FAILED
    world.run(1)
    assert world.seconds_until(lambda: not world.disagreements(), 5.0) is not None


@pytest.mark.heavy
def test_members_converge_quickly_after_long_partition():
    world, agents = pool(10)
    world.island = {agent.name: 1 for agent in agents[:3]}
    world.run(240)
    assert member_status(agents[0], agents[5]) is member_status(agents[5], agents[0]) is MemberStatus.FAILED
    world.island = {}
    assert world.seconds_until(lambda: not world.disagreements(), 10.0) is not None


@pytest.mark.parametrize("seed", range(3))
def test_moved_member_is_alive_everywhere_within_3s(seed):
    world, agents = pool(4, seed)
    world.run(5)
    world.kill(agents[2])
    world.restart(agents[2], move=True)
    assert world.seconds_until(lambda: not world.disagreements(), 3.0) is not None


@pytest.mark.parametrize("seed", range(3))
def test_pool_heals_after_any_number_of_moves(seed):
    for move_count in (1, 2, 3):
        world, agents = pool(4, seed)
        world.run(5)
        for agent in agents[:move_count]:
            world.kill(agent)
        world.run(2)
        for agent in agents[:move_count]:
            world.restart(agent, move=True)
        assert world.seconds_until(lambda world=world: not world.disagreements(), 10.0) is not None, move_count


@pytest.mark.parametrize("seed", range(5))
def test_killed_member_is_detected_in_4_to_8s(seed):
    world, agents = pool(4, seed)
    world.run(7 + seed / 3)
    world.kill(agents[1])
    survivors = [agent for agent in agents if agent is not agents[1]]
    elapsed_s = world.seconds_until(
        lambda: all(member_status(agent, agents[1]) is MemberStatus.FAILED for agent in survivors), 10.0
    )
    assert elapsed_s is not None
    assert 4.0 <= elapsed_s <= 8.0


@pytest.mark.heavy
def test_fuzzed_input_raises_only_decode_errors():
    report = FuzzReport()
    GossipFuzzer(7).run(15_000, report)
    assert report.inputs == 15_000
    assert 0 < report.refused < report.inputs
    assert report.escapes == []
    assert report.queued_most <= INTENTS_MAX


def test_fuzzer_detects_unexpected_exception():
    fuzzer, report = GossipFuzzer(1), FuzzReport()
    fuzzer.packet = lambda: 1 // 0
    fuzzer.run(50, report)
    assert report.escapes
    assert "ZeroDivisionError" in report.escapes[0]
