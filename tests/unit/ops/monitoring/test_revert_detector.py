"""Which sequences of leader positions prove that committed entries were lost."""

import pytest

from pyconsul_agent.ops.monitoring.findings.revert_detector import REVERT_SHOWN_S, RevertDetector
from pyconsul_agent.structs.observations import LeaderPosition


def position(term, term_start, commit_index, *, log_id="a", recovery=0):
    return LeaderPosition(log_id=log_id, recovery=recovery, term=term, term_start=term_start, commit_index=commit_index)


def detector_after(*positions):
    """Return a detector that saw index 100 committed in term 5, and then these positions."""
    detector = RevertDetector()
    for reported in (position(5, 80, 100), *positions):
        detector.observe(reported, 0.0)
    return detector


HARMLESS = {
    "idle leader": [position(5, 80, 100)],
    "more commits": [position(5, 80, 120)],
    "election": [position(6, 101, 101)],
    "replaced leader": [position(4, 60, 78), position(4, 60, 79), position(4, 60, 79)],
    "replaced leaders between current ones": [
        position(4, 60, 78),
        position(4, 60, 79),
        position(6, 101, 101),
        position(5, 80, 100),
    ],
    "new cluster": [position(2, 2, 10, log_id="b")],
    "recovery": [position(6, 90, 95, recovery=1)],
}
REVERTS = {
    "memory was reverted too": [position(5, 80, 99)],
    "term was repeated": [position(5, 50, 200)],
    "later term overwrites an entry": [position(6, 100, 200)],
    "earlier term keeps committing": [position(4, 60, 61), position(4, 60, 62), position(4, 60, 63)],
}


@pytest.mark.parametrize("case", HARMLESS)
def test_valid_raft_positions_are_not_reported_as_revert(case):
    assert detector_after(*HARMLESS[case]).lost_index(0.0) == 0


@pytest.mark.parametrize("case", REVERTS)
def test_revert_names_the_highest_lost_index(case):
    assert detector_after(*REVERTS[case]).lost_index(0.0) == 100


def test_revert_report_expires_despite_new_positions():
    detector = detector_after(position(6, 50, 50))
    detector.observe(position(7, 60, 70), REVERT_SHOWN_S - 1)
    assert detector.lost_index(REVERT_SHOWN_S - 1) == 100
    assert detector.lost_index(REVERT_SHOWN_S) == 0
