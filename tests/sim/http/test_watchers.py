"""I13 for every blocking route: once writes pause, each watcher holds what a fresh read gives."""

import re
from pathlib import Path

import pytest

from tests.support.watching import paths
from tests.support.watching.run import watch_seed
from tests.support.watching.wakeups import reads_without_test

ROUTES = Path(__file__).parents[3] / "docs" / "reference" / "http.md"


def test_watcher_tests_cover_every_blocking_route():
    patterns = re.findall(r"^\| `GET (\S+)` .*\| yes \|$", ROUTES.read_text(), re.MULTILINE)
    watched_paths = [path.partition("?")[0] for path in paths.ALL_PATHS]

    def is_watched(pattern):
        if not pattern.endswith("…"):
            return pattern in watched_paths
        return any(path.startswith(pattern[:-1]) and path not in patterns for path in watched_paths)

    assert len(patterns) > 50
    unwatched_patterns = [pattern for pattern in patterns if not is_watched(pattern)]
    assert unwatched_patterns == [], "add a path for each of these routes to tests/support/watching/paths.py"


def test_every_path_that_stays_empty_names_a_test_that_it_wakes():
    assert reads_without_test(paths.ALWAYS_EMPTY) == []


def test_a_missing_or_unrelated_test_does_not_count():
    for test_id in (f"{paths.PEERING_TESTS}::test_missing", f"{paths.PEERING_TESTS}::test_exports_wake"):
        assert reads_without_test({"/v1/peerings": test_id}) == ["/v1/peerings"]


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [1, 26, 47])
def test_watchers_converge_to_fresh_read(seed):
    changes = watch_seed(seed)
    assert changes[paths.CONTENDED] > 100
    assert sum(map(bool, changes.values())) > 25
