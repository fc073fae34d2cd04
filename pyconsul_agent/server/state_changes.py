"""Lets a server's background tasks sleep until the state changes."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from pyconsul_agent.aio.timeouts import timeout_at
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet


async def wait_for_change(store: Store, *tables: str, deadline: float | None = None) -> None:
    """Wait until a commit or a restore changes one of these tables, or the loop's clock reaches `deadline`.

    Do not await anything between reading the tables and this call, or a change in that time is missed.
    """
    watch = WatchSet()
    for table in tables:
        watch.table(table)
    changed = asyncio.Event()
    token = store.watchers.register_task(watch, changed.set)
    try:
        with suppress(TimeoutError):
            async with timeout_at(deadline):
                await changed.wait()
    finally:
        store.watchers.unregister(token)
