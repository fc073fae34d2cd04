"""A large scan does no work that grows with the table before its first pause."""

from pyconsul_agent.state.table import SCAN_SLICE_ROWS, Table
from pyconsul_agent.structs.slices import run_steps
from tests.support.allocations import allocations


def test_large_scan_pauses_before_it_lists_the_keys():
    table = Table("numbers")
    numbers = list(range(SCAN_SLICE_ROWS + 1))
    table.put_all([b"%05d" % number for number in numbers], numbers)
    steps = table.scan_in_steps()
    with allocations() as allocated_bytes:
        next(steps)
        assert allocated_bytes() < len(numbers)
    assert run_steps(steps) == numbers
    assert list(table.scan_in_steps(b"0000")) == [], "a small scan of a large table never pauses"
