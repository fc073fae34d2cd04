"""Keeps a held write from starting after its sender has hung up.

A client gives up on a write that waits for a restart or a leader, and sends a newer value. When the wait ends, the two
writes resume in any order. If the abandoned one came second, it would undo a write that was acknowledged.

The HTTP server gives each write's job its sender, and every hold ends with `end_hold`. A write that was never held
still runs, because a client that closes only its sending side looks the same as one that has hung up.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.errors import WriteAbandoned
from pyconsul_agent.primitives.record import MutableRecord

HANG_UP_POLL_S = 0.05


class Sender(MutableRecord):
    """The client that waits for a write."""

    has_hung_up: Callable[[], bool]
    was_held: bool


def end_hold() -> None:
    """Record that this task's write, if it has one, was held. Raises WriteAbandoned if its sender has hung up."""
    if (sender := current_sender()) is not None:
        sender.was_held = True
    end_short_wait()


def end_short_wait() -> None:
    """Raise WriteAbandoned after a dial or a token lookup, but only if the write was held before that.

    The hold may have used up nearly all of the sender's timeout. It then gives up during the short wait, and its next
    write, which finds the connection open or the token cached, comes first.
    """
    sender = current_sender()
    if sender is not None and sender.was_held and sender.has_hung_up():
        raise WriteAbandoned


@asynccontextmanager
async def while_sender_waits() -> AsyncIterator[None]:
    """Interrupt a long wait with WriteAbandoned soon after the sender of this task's write has hung up."""
    sender = current_sender()
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def poll() -> None:
        nonlocal timer
        if sender is not None and sender.has_hung_up():
            limit.reschedule(loop.time())
        else:
            timer = loop.call_later(HANG_UP_POLL_S, poll)

    try:
        async with timeout(None) as limit:
            timer = loop.call_later(HANG_UP_POLL_S, poll)
            try:
                yield
            finally:
                timer.cancel()
    except TimeoutError:
        if limit.expired():
            raise WriteAbandoned from None
        raise


def set_sender(has_hung_up: Callable[[], bool]) -> None:
    """Give this task's write its sender."""
    task: Any = asyncio.current_task()
    task.sender = Sender(has_hung_up, was_held=False)


def current_sender() -> Sender | None:
    """Return the sender of this task's write, if it has one."""
    return getattr(asyncio.current_task(), "sender", None)
