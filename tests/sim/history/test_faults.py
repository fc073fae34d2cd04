"""I17 under faults: seeds of `tests.support.journal_run`."""

import pytest

from tests.support import journal_run


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [2, 3, 5, 8])  # one of each ending
def test_reader_stays_in_sync_or_gets_410_under_faults(seed):
    counts = journal_run.run_seed(seed)
    assert counts["changes"] > 50
    assert counts["gone"] >= counts["restores"]
    assert counts["values"] > 0 and counts["forgotten"] > 0 and counts[journal_run.ending_for_seed(seed)] == 1
