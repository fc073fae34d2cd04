"""Many short random runs of the raft core under crashes, partitions and slow disks, judged after every step."""

import pytest

from pyconsul_agent.raft import election, follower, replication
from pyconsul_agent.raft.config import RaftConfig
from pyconsul_agent.raft.state import State
from pyconsul_agent.raft.types import Reply
from pyconsul_agent.sim.raft.harness import FaultRates, Simulation, run_seed
from pyconsul_agent.sim.raft.invariants import InvariantViolation


@pytest.mark.heavy_variants
@pytest.mark.parametrize("block", range(8))
def test_invariants_hold_over_many_seeds(block):
    writes = sum(run_seed(seed).acknowledged_writes for seed in range(block * 25, block * 25 + 25))
    assert writes > 100


def test_same_seed_gives_the_same_run():
    first, second = run_seed(5), run_seed(5)
    assert (first.steps, first.checker.digests) == (second.steps, second.checker.digests)


CUT_AND_SUSPECT = FaultRates(
    loss=0.0, latency_s=0.002, sync_s=0.001, partitions=3.0, suspicions=20.0, writes=100.0, crashes=0.0, changes=0.0
)


def broken_within(seeds, **options):
    try:
        for seed in range(seeds):
            run_seed(seed, **options)
    except InvariantViolation:
        return True
    except AssertionError:
        return True  # the core's own invariant was faster
    return False


def test_checker_detects_ack_before_fsync(monkeypatch):
    def hasty(self, token, message, error="", *, wait=False):
        self._emit(Reply(token, message, error), False)

    monkeypatch.setattr(State, "reply", hasty)
    assert broken_within(5)


def test_checker_detects_commit_of_older_term(monkeypatch):
    original = replication.become_leader

    def careless(s, now):
        original(s, now)
        s.term_start = 0

    monkeypatch.setattr(replication, "become_leader", careless)
    assert broken_within(40)


@pytest.mark.heavy
def test_checker_detects_skipped_log_check(monkeypatch):
    monkeypatch.setattr(follower, "_has", lambda s, index, term: index <= s.log.last)
    assert broken_within(100)


@pytest.mark.gate
def test_checker_detects_broken_lease_promise(monkeypatch):
    monkeypatch.setattr(election, "has_recent_leader", lambda s, candidate, now: False)
    monkeypatch.setattr(election, "is_bound_by_lease", lambda s, candidate, now: False)
    original = election.on_peer_refused

    def credulous(s, server_id, now):
        s.lease_bound_until = float("-inf")
        original(s, server_id, now)

    monkeypatch.setattr(election, "on_peer_refused", credulous)
    assert broken_within(40, fault_rates=CUT_AND_SUSPECT)


@pytest.mark.heavy
def test_lease_is_safe_under_partitions_and_false_suspicion():
    assert not broken_within(10, fault_rates=CUT_AND_SUSPECT)


@pytest.mark.parametrize("seed", range(5))
def test_crashed_leader_is_replaced_within_a_second_at_default_timing(seed):
    fault_free = FaultRates(loss=0.0, latency_s=0.002, sync_s=0.004, crashes=0.0)
    simulation = Simulation(seed, size=3, fault_rates=fault_free, config=RaftConfig.scaled(5))
    simulation.run(1.0)  # P17: the first leader within 1.5 s
    leader = simulation.leader()
    assert leader is not None
    simulation.crash(leader)
    simulation.run(1.0)  # P5
    successor = simulation.leader()
    assert successor is not None and successor is not leader
    simulation.write(successor)
    simulation.pump(successor)
    simulation.run(0.1)
    assert simulation.acknowledged_writes == 1
