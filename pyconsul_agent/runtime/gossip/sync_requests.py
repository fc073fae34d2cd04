"""Lets the leader ask an agent for a full anti-entropy sync, and learn when it is done.

The request is a report datagram, which the leader repeats until it has the response. Its stamp identifies it, so that
the repetitions cause only one sync, and so that the response to an earlier request does not count.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.env.base import Clock
from pyconsul_agent.structs.member import Member
from pyconsul_agent.structs.observations import Report

REPEAT_S = 0.25


class SyncRequests:
    """Both ends of the exchange. `send` sends a report to the member with that name, if it is known."""

    def __init__(self, name: str, clock: Clock, send: Callable[[str, Report], None]) -> None:
        self._name = name
        self._clock = clock
        self._send = send
        self._awaited: dict[asyncio.Event, tuple[str, float]] = {}
        self._started_request: Report | None = None
        self._finished_request: Report | None = None
        self.start_sync: Callable[[Callable[[], None]], None] | None = None
        """Starts this agent's sync, and calls its argument afterward."""

    async def ask(self, member: Member) -> None:
        """Wait until the member has finished a sync that it started after this call."""
        request = Report(sender=self._name, stamp=self._clock.monotonic(), is_sync=True)
        responded = asyncio.Event()
        self._awaited[responded] = member.name, request.stamp
        try:
            while not responded.is_set():
                self._send(member.name, request)
                with suppress(TimeoutError):
                    async with timeout(REPEAT_S):
                        await responded.wait()
        finally:
            del self._awaited[responded]

    def receive(self, report: Report) -> None:
        """Handle a request or a response."""
        if report.is_answer:
            for responded, key in self._awaited.items():
                if key == (report.sender, report.stamp):
                    responded.set()
        elif report == self._finished_request:
            self._respond(report)
        elif report != self._started_request and self.start_sync is not None:
            self._started_request = report
            self.start_sync(partial(self._respond, report))

    def _respond(self, request: Report) -> None:
        self._finished_request = request
        self._send(request.sender, Report(sender=self._name, stamp=request.stamp, is_sync=True, is_answer=True))
