"""The timeouts of HTTP connections: how long a client may keep the server waiting."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod

from pyconsul_agent.aio.deadlines import Deadlines, caller_clock
from pyconsul_agent.primitives.record import Record

NEVER = float("inf")


class Timeouts(Record):
    """Timeouts for slow clients. They do not apply to handlers, so a blocking query can wait as long as requested."""

    head_s: float = 10.0
    """The time allowed for receiving the request line and all headers."""
    body_s: float = 60.0
    """The time allowed between two parts of a request body."""
    write_s: float = 60.0
    """The time allowed for the client to read more of its response."""
    idle_s: float = 120.0
    """The time that a connection may be idle between requests."""


class TimedProtocol(asyncio.Protocol, ABC):
    """A connection with a single deadline for the client's next action.

    Most deadlines are only ever postponed, so the shared timer is updated lazily.
    """

    __slots__ = ("_deadline", "_deadline_slot", "_deadlines", "_loop", "_now", "_registered_deadline")

    def __init__(self, deadlines: Deadlines) -> None:
        self._deadlines = deadlines
        self._loop = asyncio.get_running_loop()
        self._now = caller_clock(self._loop)
        self._deadline = NEVER
        self._registered_deadline = NEVER
        """The deadline that is registered with `deadlines`, at `instant`. It may be earlier than the real one."""
        self._deadline_slot = 0

    @abstractmethod
    def _on_timeout(self) -> None:
        """Called when the deadline has passed."""

    def on_deadline(self) -> None:
        """Called at the registered deadline. Time out, or register the real deadline if it was postponed."""
        self._deadline_slot = 0
        self._registered_deadline = NEVER
        if self._now() >= self._deadline:
            self._on_timeout()
        elif self._deadline != NEVER:
            self._register_deadline()

    def _set_deadline(self, timeout_s: float) -> None:
        """Set the deadline to `timeout_s` from now."""
        self._deadline = self._now() + timeout_s
        if self._registered_deadline > self._deadline:
            self._register_deadline()

    def _register_deadline(self) -> None:
        if self._deadline_slot:
            self._deadlines.remove(self, self._deadline_slot)
        ahead_s = self._loop.time() - self._now()
        self._deadline_slot = self._deadlines.add(self, self._deadline + ahead_s)
        self._registered_deadline = self._deadline

    def _stop_timer(self) -> None:
        self._deadline = NEVER

    def _cancel_deadline(self) -> None:
        self._deadline = NEVER
        if self._deadline_slot:
            self._deadlines.remove(self, self._deadline_slot)
            self._deadline_slot = 0
