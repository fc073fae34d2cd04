"""Whole clusters under drawn faults, judged by the checkers. Each run is a function of its seed.

See docs/internals/testing.md.
"""

from collections import Counter

import pytest

from pyconsul_agent.sim import __main__ as simulate
from tests.sim import operator_run
from tests.support import journal_run
from tests.support.tiers import fresh_seeds, seed_params
from tests.support.watching import paths
from tests.support.watching.run import outcome

HEAVY, LONG = pytest.mark.heavy, pytest.mark.long


@pytest.mark.parametrize("seed", [1, 2, *seed_params([3], HEAVY, long=0), *seed_params(range(4, 8), LONG, long=300)])
def test_example_cluster_keeps_invariants(seed):
    assert simulate.main(["--quiet", f"--seed={seed}"]) == 0


@pytest.mark.parametrize("seed", [*seed_params([1], HEAVY, long=0), *seed_params([2], LONG, long=100)])
def test_example_cluster_keeps_invariants_over_tls(seed):
    assert simulate.main(["--quiet", "--tls", f"--seed={seed}"]) == 0


@pytest.mark.parametrize("seed", seed_params([634631994, 634632013], LONG, long=300))
def test_journal_readers_receive_each_change_once(seed):
    assert journal_run.run_seed(seed).total()


@pytest.mark.parametrize(
    "seed", [*seed_params([1], pytest.mark.gate, long=0), *seed_params(range(2, 5), HEAVY, long=200)]
)
def test_operators_commands_do_what_they_report(seed):
    assert operator_run.run_seed(seed).total()


WATCHER_REGRESSIONS = [
    309970315,
    794965064,  # a new leader lacks the last commit before a restore
    794965069,  # a new leader lacks all KV commits before a restore
    794965113,  # a stale reader starts again on a follower that skipped a commit before a restore
    794965154,  # every comparison coincided with a periodic write of coordinates
    388263743,  # a subscription at a client hid the proxies of an unreadable service instead of denying them
]


@pytest.mark.parametrize(
    "seed", [*seed_params([2], HEAVY, long=0), *seed_params([*range(3, 8), *WATCHER_REGRESSIONS], LONG, long=150)]
)
def test_watchers_miss_no_change(seed):
    failure, changes = outcome(seed)
    assert not failure
    assert changes.total()


@pytest.mark.long
def test_seeds_exercise_every_watched_path():
    changes = Counter()
    for seed in fresh_seeds(200)[150:]:
        failure, seed_changes = outcome(seed)
        assert not failure
        changes += seed_changes
    assert [path for path in paths.ALL_PATHS if not changes[path] and path not in paths.ALWAYS_EMPTY] == []
