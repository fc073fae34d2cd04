"""`count_rows` knows a scalar field by its type, however its annotation is written."""

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.slices import HoldsRows, count_rows


class Reply(Record, HoldsRows):
    index: int
    is_stale: bool
    name: str
    age: Duration
    rows: tuple[str, ...]


def test_scalar_fields_are_not_rows():
    assert count_rows(Reply(7, False, "web", Duration(1), ("a", "b", "c"))) == 1 + 3
