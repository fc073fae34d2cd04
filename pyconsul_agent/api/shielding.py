"""Shields requests from cancellation, and repeats idempotent ones whose answer was lost."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar

from pyconsul_agent.api.caller import BlockingCaller, Caller
from pyconsul_agent.api.calls import Call
from pyconsul_agent.api.errors import NoAnswer, RequestTimeout
from pyconsul_agent.api.log import LOG

T = TypeVar("T")

IN_FLIGHT_S = 2.0
"""So long a cancelled caller waits for the answer to a write. What undoes the write must not overtake it."""


async def shielded(caller: Caller, work: Coroutine[Any, Any, T], patience_s: float | None = None) -> T:
    """Run `work` to its end. A cancellation meanwhile, single or repeated, is raised afterwards.

    With `patience_s` the work is cancelled too when it has not ended so long after the caller was. Without, it must
    bound itself.
    """
    if isinstance(caller, BlockingCaller):
        return await work
    import asyncio  # blocking programs do without it

    loop = asyncio.get_running_loop()
    task = loop.create_task(work)
    cancellation, timer = None, None
    while not task.done():
        try:
            with nullcontext() if cancellation is None else _outside_of_anyio_scopes():
                await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
            if timer is None and patience_s is not None:
                timer = loop.call_later(patience_s, task.cancel)
    if cancellation is None:
        return task.result()
    if timer is not None:
        timer.cancel()
    if not task.cancelled() and task.exception() is not None:
        LOG.info("a request of a cancelled task has failed: %r", task.exception())
    raise cancellation


def despite_interrupt(give_back: Callable[[float], object], limit_s: float) -> None:
    """Call `give_back` with its time-out. If Ctrl-C or another signal's exception cuts it short, call it once more.

    A blocking request cannot be shielded, so `give_back` must do no harm when it runs twice.
    """
    try:
        give_back(limit_s)
    except BaseException:
        give_back(IN_FLIGHT_S)
        raise


def _outside_of_anyio_scopes() -> AbstractContextManager[object]:
    """A cancelled scope of anyio cancels again in each turn of the loop, which would spin for as long as we wait."""
    anyio = sys.modules.get("anyio")
    scope: AbstractContextManager[object] = nullcontext() if anyio is None else anyio.CancelScope(shield=True)
    return scope


async def perform_idempotent(caller: Caller, call: Call[T]) -> T:
    """Perform a call that does no harm when it is applied twice, and once more if its connection breaks."""
    try:
        return await caller.perform(call)
    except RequestTimeout:
        raise
    except NoAnswer:
        return await caller.perform(call)
