"""A user's restore while everything goes wrong: the old state or the new one, on all servers, whenever who crashes."""

import pytest

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.raft import messages, snapshotting
from pyconsul_agent.sim.raft.harness import FaultRates, Simulation
from pyconsul_agent.sim.raft.invariants import InvariantViolation

ROUGH = FaultRates(
    latency_s=0.02, crashes=1.5, partitions=1.0, changes=0.2, snapshots=1.0, suspicions=1.0, restores=3.0
)


def run(seed, *, voters=5):
    simulation = Simulation(seed, size=5, voters=voters, fault_rates=ROUGH)
    simulation.chaos(3.0)
    simulation.settle(2.5)
    return simulation


def broken_within(seeds, first=0):
    for seed in range(first, first + seeds):
        try:
            run(seed, voters=3 + 2 * (seed % 2))
        except InvariantViolation, AssertionError:
            return True
    return False


@pytest.mark.heavy_variants
@pytest.mark.parametrize("voters", [3, 5])
def test_servers_converge_despite_crashes_during_restore(voters):
    restores = sum(run(seed, voters=voters).restores for seed in range(12))
    assert restores > 10


def test_checker_detects_forgotten_uncommitted_restore(monkeypatch):
    original = snapshotting.load
    monkeypatch.setattr(snapshotting, "load", lambda s, initial: original(s, replace(initial, unproven=False)))
    assert broken_within(60)


@pytest.mark.heavy
def test_checker_detects_missing_unproven_flag(monkeypatch):
    original = messages.install_snapshot
    monkeypatch.setattr(messages, "install_snapshot", lambda s, meta: replace(original(s, meta), unproven=False))
    assert broken_within(1000, first=240)  # about one seed in 140 shows it
