"""The time-outs of HTTP connections: how long a client may keep the server waiting."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod

from pyconsul_agent.env.deadlines import Deadlines, outside_clock
from pyconsul_agent.record import Record

NEVER = float("inf")


class Timeouts(Record):
    """None of them limits a handler, so a blocking query waits as long as it asks to."""

    head_s: float = 10.0
    """For the whole head of a request."""
    body_s: float = 60.0
    """From one part of a body to the next."""
    write_s: float = 60.0
    """Until the client takes more of its answer."""
    idle_s: float = 120.0
    """Between requests."""


class TimedProtocol(asyncio.Protocol, ABC):
    """A connection with one deadline, by the client's clock. It is filed lazily: most deadlines are only put off."""

    __slots__ = ("_deadline", "_deadlines", "_filed", "_instant", "_loop", "_now")

    def __init__(self, deadlines: Deadlines) -> None:
        self._deadlines = deadlines
        self._loop = asyncio.get_running_loop()
        self._now = outside_clock(self._loop)
        self._deadline = NEVER
        self._filed = NEVER
        """The deadline that `deadlines` knows of, at `instant`; it may be earlier than the real one."""
        self._instant = 0

    @abstractmethod
    def _timed_out(self) -> None:
        """What was expected has not come."""

    def late(self) -> None:
        """The filed deadline has come; it need not be the real one."""
        self._instant, self._filed = 0, NEVER
        if self._now() >= self._deadline:
            self._timed_out()
        elif self._deadline != NEVER:
            self._file()

    def _expect(self, timeout_s: float) -> None:
        """Something must come within `timeout_s`."""
        self._deadline = self._now() + timeout_s
        if self._filed > self._deadline:
            self._file()

    def _file(self) -> None:
        if self._instant:
            self._deadlines.remove(self, self._instant)
        ahead_s = self._loop.time() - self._now()
        self._instant = self._deadlines.add(self, self._deadline + ahead_s)
        self._filed = self._deadline

    def _stop_timer(self) -> None:
        self._deadline = NEVER

    def _cancel_deadline(self) -> None:
        self._deadline = NEVER
        if self._instant:
            self._deadlines.remove(self, self._instant)
            self._instant = 0
