"""Fewer faults, the same failure."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.sim import __main__ as simulate
from pyconsul_agent.sim import run
from pyconsul_agent.sim.raft import harness as raft_harness
from pyconsul_agent.sim.shrink import ATTEMPTS_MAX, minimal_failing_subset


@given(st.integers(1, 40), st.sets(st.integers(0, 39), max_size=4))
def test_shrinking_keeps_only_required_faults(count, needed):
    needed = {position for position in needed if position < count}
    attempts = []

    def fails(subset):
        attempts.append(subset)
        return needed <= set(subset)

    assert set(minimal_failing_subset(count, fails)) == needed or len(attempts) >= ATTEMPTS_MAX


def test_fault_independent_failure_shrinks_to_empty_set():
    assert minimal_failing_subset(30, lambda subset: True) == ()


def test_shrinking_is_bounded():
    attempts = []

    def fails(subset):
        attempts.append(subset)
        return len(subset) >= 299

    minimal_failing_subset(300, fails)
    assert len(attempts) <= ATTEMPTS_MAX + 300


class Broken(run.SeedRun):
    """A cluster that cannot bear one kind of fault."""

    async def _run_scenario(self):
        if any(fault.kind == "kill" for fault in self.run_plan.plan):
            raise run.Violation("killed")


@pytest.fixture
def broken(monkeypatch):
    monkeypatch.setattr(run, "SeedRun", Broken)
    profile = run.PROFILES["default"]
    return next(seed for seed in range(1, 50) if run.run_seed(seed, profile).failure)


def test_command_shrinks_seed_and_prints_replay_line(broken, capsys):
    assert simulate.main(["--seed", str(broken), "--shrink", "-q"]) == 1
    stdout = capsys.readouterr().out
    assert "Violation: killed" in stdout
    replay = next(line for line in stdout.splitlines() if line.startswith("replay:"))
    position = int(replay.partition("--faults ")[2].split()[0])
    assert run.run_seed(broken, run.PROFILES["default"], only=(position,)).run_plan.plan[0].kind == "kill"
    assert simulate.main(["--seed", str(broken), "--faults", "", "-q"]) == 0


def test_command_runs_for_requested_hours(monkeypatch, capsys):
    monkeypatch.setattr(run, "SeedRun", Broken)
    simulate.main(["--seed", "1", "--hours", "0", "--seeds", "2", "-q"])
    assert "simulated hours" in capsys.readouterr().out


def test_raft_profile_reports_failing_seeds(monkeypatch, capsys):
    assert simulate.main(["--profile", "raft", "--seed", "1"]) == 0
    assert capsys.readouterr().out.startswith("1 passed, 0 failed: ")
    real_run_seed = raft_harness.run_seed

    def run_seed(seed):
        if seed == 2:
            raise AssertionError("lost")
        return real_run_seed(1)

    monkeypatch.setattr(raft_harness, "run_seed", run_seed)
    assert simulate.main(["--profile", "raft", "--seed", "1", "--seeds", "2"]) == 1
    failure_line, closing = capsys.readouterr().out.splitlines()
    assert failure_line.startswith("seed 2: FAILED AssertionError: lost") and closing.startswith("1 passed, 1 failed: ")


@pytest.mark.parametrize("option", [["--shrink"], ["--faults", ""], ["--history", "h"]])
def test_raft_profile_rejects_unused_options(option, capsys):
    with pytest.raises(SystemExit):
        simulate.main(["--profile", "raft", *option])
    assert "does not support --shrink" in capsys.readouterr().err
