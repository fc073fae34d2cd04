"""The keys of a replaced state are freed in slices, and only after their readers have finished."""

import asyncio
from collections import Counter

from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.server.replaced_keys import POLL_INTERVAL_S, free_in_slices
from pyconsul_agent.state.table import SCAN_SLICE_ROWS, Table
from tests.support.loops import run_sim

COUNT = 2 * SCAN_SLICE_ROWS + 5


def test_rows_outlive_their_table_and_go_a_slice_at_a_time():
    freed = []  # the iteration of the event loop in which each row was freed
    iterations = [0]

    def count_iteration():
        iterations[0] += 1

    class Row:
        def __del__(self):
            freed.append(iterations[0])
            asyncio.get_running_loop().call_soon(count_iteration)

    async def scenario(world):
        tasks, table = TaskOwner(None), Table("kvs", size_of=None)
        table.fill({b"%d" % number: Row() for number in range(COUNT)}, 0)
        free_in_slices(table, tasks)
        await asyncio.sleep(20.5 * POLL_INTERVAL_S)
        assert len(table) == COUNT
        del table
        assert not freed
        await asyncio.sleep(POLL_INTERVAL_S)
        assert len(freed) == COUNT
        assert sorted(Counter(freed).values()) == [5, SCAN_SLICE_ROWS, SCAN_SLICE_ROWS]

    run_sim(1, scenario)
