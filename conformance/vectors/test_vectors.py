"""Every recorded vector of gossip, RPC, raft and the legacy RPC, in both directions."""

from collections import Counter

import pytest

from conformance.vectors import check_gossip, check_ipc, check_raft, check_rpc, check_serf, check_swim
from conformance.vectors.case import DEFAULT_FOLDER, Case, Mismatch, assert_same

AREAS = {
    "gossip": (check_gossip, check_serf, check_swim),
    "rpc": (check_rpc,),
    "raft": (check_raft,),
    "ipc": (check_ipc,),
}
CASES = [
    (area, case)
    for area, sources in AREAS.items()
    for source in sources
    for case in source.cases(DEFAULT_FOLDER / area)
]


@pytest.mark.parametrize("case", [pytest.param(case, id=f"{area} {case.name}") for area, case in CASES])
def test_output_matches_recorded_vectors(case):
    if not isinstance(case, Case):
        pytest.skip(f"there is no code for {case.message}")
    case.check()


def test_every_area_has_vectors():
    counts = Counter(area for area, case in CASES if isinstance(case, Case))
    assert counts >= Counter(gossip=570, rpc=650, raft=1400, ipc=1)


def test_mismatch_report_summarizes_both_values():
    with pytest.raises(Mismatch, match=r"text: ours is .* recorded is 62"):
        assert_same(b"a" * 1000, b"b", "text")
