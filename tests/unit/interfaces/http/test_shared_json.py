"""A shared tree stays in memory while it is being sent, so its limit must count bytes as well as rows."""

import json

import pytest

from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.interfaces.http.server.shared_json import ROWS_MAX, SharedJSON
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.slices import count_rows


@pytest.mark.parametrize(("value_bytes", "is_shared"), [(100, True), (64 * 1024, False)])
def test_recursive_kv_json_is_shared_only_within_size_limit(value_bytes, is_shared):
    rows = [DirEntry(key=b"a", value=bytes(value_bytes))] * (ROWS_MAX + 1)
    stream = SharedJSON(CacheBudget()).render_tree("tree", rows, count_rows(rows), False, None)
    assert (stream is not None) == is_shared


async def test_response_that_outgrows_the_budget_is_complete_and_not_kept():
    budget = CacheBudget(2_000_000)
    rows = [f"{number:04000}" for number in range(1500)]
    body = b""
    async for chunk in SharedJSON(budget).render_tree("tree", rows, len(rows), False, None):
        body += chunk
        assert budget.pinned_bytes < 3_000_000
    assert json.loads(body) == rows
    assert budget.pinned_bytes == 0
