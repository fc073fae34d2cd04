"""Exchanges diagnostic findings with other members: one datagram each way, under the gossip key.

They go only to members whose tag names a release, so Consul and our earlier releases never see one. Nothing is
broadcast or stored, and neither a leader nor the servers' TLS is needed (docs/internals/gossip.md#reports).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise

from pyconsul_agent.bounded import BoundedCache
from pyconsul_agent.env.base import Clock
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.timeouts import timeout
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.record import Record, replace
from pyconsul_agent.structs.member import Member
from pyconsul_agent.structs.observations import Report, ReportedFault
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.gossip import Address

REPORT_TYPE = b"\xf0"
"""In the place of serf's message type, far from those that serf has."""
REPORT_BYTES_MAX = 1200
ANSWER_S = 1.0
"""How long answers are waited for."""
ROUND_TRIP_S_MAX = 4.0
"""A later answer tells too little of the other's clock."""
QUESTIONS_KEPT = 24
"""Of so many questions to each member it is remembered whether they were answered."""


class ReceivedReport(Record):
    """An answer, and by how much its sender's clock was ahead of this one."""

    report: Report
    clock_ahead_s: float


class Reports:
    """Asks and answers for one pool. `heard` has the last answer of each member that was asked last."""

    def __init__(
        self,
        name: str,
        clock: Clock,
        log: Log,
        *,
        member: Callable[[str], Member | None],
        send: Callable[[Address, bytes], None],
    ) -> None:
        self._name = name
        self._clock = clock
        self._log = log
        self._member = member
        self._send = send
        self._own: Report | None = None
        self._own_expires = -math.inf
        self._asked: dict[str, BoundedCache[float, bool]] = {}
        """By member and stamp, whether the last questions were answered."""
        self._awaited: set[str] = set()
        self._complete = asyncio.Event()
        self._probes: dict[asyncio.Event, tuple[str, float]] = {}
        """The member and stamp that each running `responds` waits for."""
        self.heard: dict[str, ReceivedReport] = {}
        self.on_orders: Callable[[], None] | None = None
        """Is called when a member announces orders for this agent."""

    def announce_orders(self, member: Member) -> None:
        """Ask a member to fetch its orders from the leader."""
        packet = REPORT_TYPE + msgpack.encode(Report(sender=self._name, has_orders=True))
        self._send((member.address, member.port), packet)

    def publish(
        self,
        faults: Sequence[ReportedFault],
        *,
        leads: bool,
        acls: str = "",
        certificate_ends: int = 0,
        valid_s: float = math.inf,
    ) -> None:
        """Set the response for the next `valid_s`. The last faults are left out if a packet cannot hold all.

        An agent that stops examining itself then falls silent, instead of repeating that it was healthy.
        """
        self._own_expires = self._clock.monotonic() + valid_s
        own = Report(
            sender=self._name,
            is_answer=True,
            leads=leads,
            acls=acls,
            faults=tuple(faults),
            wall_ns=self._clock.wall_ns(),
            certificate_ends=certificate_ends,
            has_probes=True,
        )
        while own.faults and len(msgpack.encode(own)) >= REPORT_BYTES_MAX:
            own = replace(own, faults=own.faults[:-1], omitted=own.omitted + 1)
        self._own = own

    async def ask(self, members: Sequence[Member]) -> None:
        """Return when all have answered, or after `ANSWER_S`."""
        stamp = self._clock.monotonic()
        self._asked = {member.name: self._asked.get(member.name) or BoundedCache(QUESTIONS_KEPT) for member in members}
        for answered in self._asked.values():
            answered.put(stamp, False)
        self._awaited = set(self._asked)
        self.heard = {name: heard for name, heard in self.heard.items() if name in self._asked}
        if not members:
            return
        self._complete.clear()
        question = REPORT_TYPE + msgpack.encode(Report(sender=self._name, stamp=stamp))
        for member in members:
            self._send((member.address, member.port), question)
        with suppress(TimeoutError):  # who stays silent is missing in `heard`, or grows old there
            async with timeout(ANSWER_S):
                await self._complete.wait()

    async def responds(self, member: Member) -> bool:
        """Return whether one member responds within `ANSWER_S`. It may run at the same time as `ask`."""
        stamp, responded = self._clock.monotonic(), asyncio.Event()
        self._probes[responded] = member.name, stamp
        try:
            question = REPORT_TYPE + msgpack.encode(Report(sender=self._name, stamp=stamp))
            self._send((member.address, member.port), question)
            with suppress(TimeoutError):
                async with timeout(ANSWER_S):
                    await responded.wait()
        finally:
            del self._probes[responded]
        return responded.is_set()

    def certificate_ends(self) -> dict[str, int]:
        """The ends of the certificates in this agent's report and in the last answers, by member."""
        reports = [self._own, *(each.report for each in self.heard.values())]
        return {each.sender: each.certificate_ends for each in reports if each and each.certificate_ends}

    def lapses(self, name: str) -> int:
        """How often a member has answered again after it had not, among the last questions."""
        answers = self._asked[name].values() if name in self._asked else ()
        return sum(now and not before for before, now in pairwise(answers))

    def receive(self, data: bytes) -> None:
        """A message that begins with `REPORT_TYPE`."""
        try:
            if len(data) > REPORT_BYTES_MAX:
                raise DecodeError("it is too long")
            report = msgpack.decode(Report, data[len(REPORT_TYPE) :])
        except DecodeError as error:
            self._log.debug("report ignored", error=error.reason)
            return
        if report.has_orders:
            if self.on_orders is not None:
                self.on_orders()
        elif report.is_answer:
            self._take(report)
        elif self._own is None or self._clock.monotonic() >= self._own_expires:
            return
        elif (asker := self._member(report.sender)) is not None:
            # To the member's own address: a forged source must not direct answers at a stranger.
            answer = replace(self._own, stamp=report.stamp, wall_ns=self._clock.wall_ns())
            self._send((asker.address, asker.port), REPORT_TYPE + msgpack.encode(answer))

    def _take(self, report: Report) -> None:
        for responded, awaited in self._probes.items():
            if awaited == (report.sender, report.stamp):
                responded.set()
        round_trip_s = self._clock.monotonic() - report.stamp
        if report.sender not in self._asked or not 0 <= round_trip_s <= ROUND_TRIP_S_MAX:
            return
        self.heard[report.sender] = ReceivedReport(
            report, (report.wall_ns - self._clock.wall_ns()) / 1e9 + round_trip_s / 2
        )
        if report.stamp in (answered := self._asked[report.sender]):
            answered[report.stamp] = True
        self._awaited.discard(report.sender)
        if not self._awaited:
            self._complete.set()
