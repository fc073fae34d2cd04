"""The small form of `scripts/bench scale`."""

import pytest

from scripts.lib.scaling.fanout import SEEN_WITHIN_S, fan_out
from scripts.lib.scaling.growth import CAUSES, growths


@pytest.mark.parametrize("cause", CAUSES)
def test_operation_cost_is_constant_at_tenfold_size(cause):
    # So few allocations drown in what other tests have left in the interpreter.
    costs = [cost for cost in growths(cause, 30) if "allocations" not in cost.what]
    assert costs
    assert [cost for cost in costs if not cost.holds] == []


@pytest.mark.gate
@pytest.mark.parametrize("streaming", [True, False])
def test_service_change_reaches_50_agents_within_1s(streaming):
    assert 0 < fan_out(50, streaming=streaming).virtual_s <= SEEN_WITHIN_S
