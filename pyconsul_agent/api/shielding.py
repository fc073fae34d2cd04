"""Shields requests from cancellation, and retries idempotent requests whose response was lost."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from typing import Any
lazy import asyncio

from pyconsul_agent.api.caller import BlockingCaller, Caller
from pyconsul_agent.api.calls import Call
from pyconsul_agent.api.errors import NoAnswer, RequestTimeout
from pyconsul_agent.api.log import LOG

IN_FLIGHT_S = 2.0
"""How long a cancelled task waits for an in-flight write, so that the request that undoes it cannot arrive first."""


async def shielded[T](caller: Caller, work: Coroutine[Any, Any, T], patience_s: float | None = None) -> T:
    """Run `work` to completion, deferring any cancellation of the calling task until it has finished.

    With `patience_s`, the work is cancelled too if it is still running that long after the caller was cancelled.
    Otherwise the work must enforce its own timeout.
    """
    if isinstance(caller, BlockingCaller):
        return await work
    loop = asyncio.get_running_loop()
    task = loop.create_task(work)
    cancellation = None
    timer = None
    while not task.done():
        try:
            with nullcontext() if cancellation is None else _anyio_shield():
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
        LOG.info("a request failed after its task was cancelled: %r", task.exception())
    raise cancellation


def retry_if_interrupted(give_back: Callable[[float], object], limit_s: float) -> None:
    """Call `give_back` with a timeout, and call it once more if Ctrl-C or another signal interrupts it.

    A blocking request cannot be shielded, so `give_back` must be idempotent.
    """
    try:
        give_back(limit_s)
    except BaseException:
        give_back(IN_FLIGHT_S)
        raise


def _anyio_shield() -> AbstractContextManager[object]:
    """Return a shield against anyio cancel scopes.

    A cancelled scope cancels again on every event loop iteration, which would turn the wait into a busy loop.
    """
    anyio = sys.modules.get("anyio")
    scope: AbstractContextManager[object] = nullcontext() if anyio is None else anyio.CancelScope(shield=True)
    return scope


async def perform_idempotent[T](caller: Caller, call: Call[T]) -> T:
    """Perform an idempotent call, retrying once if its connection breaks."""
    try:
        return await caller.perform(call)
    except RequestTimeout:
        raise
    except NoAnswer:
        return await caller.perform(call)
