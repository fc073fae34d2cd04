"""Frees the keys of a state that a restore has replaced, a slice at a time.

Without this, dropping the last reference to the table frees all rows at once, which blocks the event loop for
about a microsecond per key.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable

from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.state.table import SCAN_SLICE_ROWS, Table
from pyconsul_agent.structs.kv import DirEntry

POLL_INTERVAL_S = 0.05
POLLS_MAX = 100
"""After this many polls, the reader that still holds the table is left to free the rows."""


def free_in_slices(table: Table[DirEntry], tasks: TaskOwner) -> None:
    """Keep the rows alive until the table has gone, and then drop them. The table stays whole for its readers."""
    if len(table) > SCAN_SLICE_ROWS:
        tasks.start(_free(weakref.ref(table), list(table.rows.values())), "replaced keys")


async def _free(table: Callable[[], object], rows: list[DirEntry]) -> None:
    for _ in range(POLLS_MAX):
        if table() is None:
            break
        await sleep(POLL_INTERVAL_S)
    while rows:
        del rows[-SCAN_SLICE_ROWS:]
        await sleep(0)
