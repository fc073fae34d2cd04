"""UDP questions for a service or a node as plain reads (`agent.plain_reads`).

Where the catalog is another agent's, each question is a call; while the replies are the same, the answer is put
together as `prepared` does it.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from pyconsul_agent.agent.plain_reads import SUSPENDING, NotPlain, PlainRead, Reads
from pyconsul_agent.env.base import Address, Clock
from pyconsul_agent.env.log import Log
from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.dns import plan as plans
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.finish import Instances, Outcome, finish
from pyconsul_agent.interfaces.dns.lookup import Lookups
from pyconsul_agent.interfaces.dns.prepared import (
    BYTES_MAX,
    QUESTION_BYTES_MAX,
    Fixed,
    PreparedReplies,
    Reply,
    prepare,
    source_of,
)
from pyconsul_agent.structs.base import duration
from pyconsul_agent.telemetry.net_meters import STALE_S, DNSMeter
from pyconsul_agent.wire.dns import CannotPack, Query, Record
from pyconsul_agent.wire.plain_reads import KeptReply

QUESTIONS_MAX = 1024
DECODED_FACTOR = 3
"""About how much more memory than a reply its decoded rows take."""

Send = Callable[[bytes], None]


class _NoRecursion:
    async def addresses(self, host: str) -> Sequence[Record]:
        raise NotPlain


class _Question:
    """`source` is what was made of the reply `kept`, and `reply` puts answers together of it."""

    __slots__ = ("bytes", "is_plain", "kept", "query", "read", "reply", "source")

    def __init__(self, query: Query, read: PlainRead[Outcome]) -> None:
        self.query = query
        self.read = read
        self.is_plain = True
        self.kept: KeptReply | None = None
        self.source: Instances | Fixed | None = None
        self.reply: Reply | None = None
        self.bytes = 0


class PlainQuestions:
    """`general` answers a datagram in a task; `prepared` keeps what was answered from this server's own catalog."""

    def __init__(
        self,
        reads: Reads,
        config: DNSConfig,
        clock: Clock,
        draw: random.Random,
        log: Log,
        meter: DNSMeter,
        prepared: PreparedReplies | None,
        general: Callable[[bytes, Address, Send], None],
    ) -> None:
        self._reads = reads
        self._clock = clock
        self._draw = draw
        self._meter = meter
        self._prepared = prepared
        self._general = general
        self._lookups = Lookups(SUSPENDING, config, clock, draw, _NoRecursion(), log, stale=meter.stale)
        self._questions: dict[bytes, _Question] = {}
        self._bytes = 0
        self.in_work = 0
        self.use(config)

    def use(self, config: DNSConfig) -> None:
        """Answer by another configuration."""
        self._lookups.config = config
        self._fresh_max = duration(min(config.max_stale_s, STALE_S))
        self._forget()

    def take_known(self, data: bytes, from_: Address, send: Send) -> bool:
        """Forward a question that came before, if it is one."""
        question = self._questions.get(data[2:])
        return question is not None and question.is_plain and self._forward(question, data, from_, send)

    def take(self, query: Query, data: bytes, from_: Address, send: Send) -> bool:
        """Answer or forward a question; False if it is no plain read."""
        config, began = self._lookups.config, self._clock.monotonic()
        if query.name is None or config.use_cache or len(data) > QUESTION_BYTES_MAX or data[2:] in self._questions:
            return False
        plan = plans.plan(query.name.lower(), query.type, config)
        if not isinstance(plan, plans.ServiceLookup | plans.NodeLookup):
            return False
        try:
            read = PlainRead(partial(self._lookups.answer, query, plan, ""), self._reads.datacenter)
        except NotPlain:
            return False
        question = _Question(query, read)
        if self._forward(question, data, from_, send):
            self._remember(data, question)
            return True
        stamp = None if self._prepared is None else self._prepared.stamp()
        reply = self._reads.answer(read.method, read.request)
        answer = None if reply is None else self._resolve(question, reply)
        if answer is None:
            return False
        if self._prepared is not None and stamp is not None and question.source is not None:
            self._prepared.put(data, stamp, query, question.source)
        self._meter.answered(self._clock.monotonic() - began, reverse=False)
        send(data[:2] + answer)
        return True

    def _forward(self, question: _Question, data: bytes, from_: Address, send: Send) -> bool:
        answered = partial(self._answered, question, data, from_, send, self._clock.monotonic())
        is_sent = question.read.forward(self._reads, answered)
        self.in_work += is_sent
        return is_sent

    def _answered(
        self,
        question: _Question,
        data: bytes,
        from_: Address,
        send: Send,
        began: float,
        outcome: bytes | RPCError | None,
    ) -> None:
        self.in_work -= 1
        answer = self._repeated(question, outcome) if isinstance(outcome, bytes) else None
        if answer is None and outcome is not None:
            reply, question.kept = question.read.decoded(outcome)
            answer = self._resolve(question, reply)
            self._grown(question, (1 + DECODED_FACTOR) * len(question.kept or b"") - question.bytes)
        if answer is None:
            self._general(data, from_, send)
            return
        self._meter.answered(self._clock.monotonic() - began, reverse=False)
        send(data[:2] + answer)

    def _repeated(self, question: _Question, data: bytes) -> bytes | None:
        """The answer after its id, if the reply is the last one and fresh."""
        if question.kept is None or question.source is None:
            return None
        last_contact = question.kept.last_contact_of(data)
        if last_contact is None or last_contact > self._fresh_max:
            return None
        try:
            if question.reply is None:
                grown = partial(self._grown, question)
                question.reply = prepare(question.source, question.query, self._draw, self._clock, grown)
            return question.reply()
        except CannotPack:
            return None

    def _resolve(self, question: _Question, reply: Any) -> bytes | None:
        """The answer after its id; None if it takes further look-ups, or the general path has a failure to report."""
        question.source = question.reply = None
        config = self._lookups.config
        if getattr(reply, "last_contact", 0) > duration(config.max_stale_s):
            return None
        try:
            outcome = question.read.result(reply)
            answer = finish(question.query, outcome, config, tcp=False, may_trim=True)
        except (NotPlain, CannotPack):
            question.is_plain = False
            return None
        question.source = source_of(outcome, answer)
        return answer[2:]

    def _remember(self, data: bytes, question: _Question) -> None:
        if len(self._questions) >= QUESTIONS_MAX:
            self._forget()
        self._questions[data[2:]] = question

    def _grown(self, question: _Question, size: int) -> None:
        question.bytes += size
        self._bytes += size
        if self._bytes > BYTES_MAX:
            self._forget()

    def _forget(self) -> None:
        self._questions.clear()
        self._bytes = 0
