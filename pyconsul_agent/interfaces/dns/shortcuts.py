"""Serves UDP queries for a service or a node through the fast path in `agent.read_shortcuts`.

A server reads its own rows. If the catalog is on another agent, each query makes an RPC, and as long as the RPC reply
is unchanged, the answer is assembled as in `reply_cache`. Answers from new rows are built by `node_addresses` or
`direct`. Errors, stale replies, host names and service mesh names go through the handlers in `lookup`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from pyconsul_agent.agent.read_shortcuts import SUSPENDING, NotPlain, PlainRead, Reads
from pyconsul_agent.bounded import BoundedCache
from pyconsul_agent.env.base import Address, Clock
from pyconsul_agent.env.log import Log
from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.dns import plan as plans
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.direct import Answer, DirectAnswers, Rows
from pyconsul_agent.interfaces.dns.finish import Instances, Outcome, finish
from pyconsul_agent.interfaces.dns.lookup import Lookups
from pyconsul_agent.interfaces.dns.node_addresses import AddressQuestion, NodeAddresses
from pyconsul_agent.interfaces.dns.reply_cache import (
    BYTES_MAX,
    QUESTION_BYTES_MAX,
    FixedReply,
    PreparedReplies,
    Reply,
    prepare,
    source_of,
)
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import NodeServices
from pyconsul_agent.structs.methods import CATALOG_NODE_SERVICES
from pyconsul_agent.structs.requests import IndexedCheckServiceNodes, IndexedNodeServices
from pyconsul_agent.telemetry.net_meters import STALE_S, DNSMeter
from pyconsul_agent.wire.catalog_reads import (
    Options,
    decode_instances_reply,
    decode_node_reply,
    node_call,
    split_node_call,
)
from pyconsul_agent.wire.dns import NXDOMAIN, CannotPack, Query, Record, parse_query, parse_usual_query
from pyconsul_agent.wire.read_shortcuts import KeptReply

QUESTIONS_MAX = 1024
REPLY_BYTES_MAX = 512 * 1024
"""The largest RPC reply handled here. Larger ones go to the general path, which decodes them in slices."""
DECODED_FACTOR = 3
"""The approximate ratio of the memory used by decoded rows to the size of the encoded reply."""

Send = Callable[[bytes], None]
CallOutcome = bytes | RPCError | None
Lookup = plans.NodeLookup | plans.ServiceLookup


class _NoRecursion:
    async def addresses(self, host: str, record_type: int) -> Sequence[Record]:
        raise NotPlain


class _Question:
    """A remembered question. `source` is derived from the RPC reply `kept`, and `reply` builds DNS replies from it."""

    __slots__ = ("body", "bytes", "is_direct", "is_plain", "kept", "method", "plan", "query", "reply", "source")

    def __init__(self, query: Query, plan: Lookup, is_direct: bool) -> None:
        self.query = query
        self.plan = plan
        self.is_direct = is_direct
        self.method, self.body = "", b""
        self.is_plain = True
        self.kept: KeptReply | None = None
        self.source: Instances | FixedReply | None = None
        self.reply: Reply | None = None
        self.bytes = 0


class DNSShortcuts:
    """The fast path for UDP queries.

    `general` answers a datagram in a task, and `prepared` caches replies built from this server's own catalog.
    """

    def __init__(
        self,
        reads: Reads,
        rows: Rows | None,
        config: DNSConfig,
        clock: Clock,
        draw: random.Random,
        log: Log,
        meter: DNSMeter,
        prepared: PreparedReplies | None,
        general: Callable[[bytes, Address, Send], None],
    ) -> None:
        self._reads = reads
        self._rows = rows
        self._clock = clock
        self._draw = draw
        self._meter = meter
        self._prepared = prepared
        self._general = general
        self._lookups = Lookups(SUSPENDING, config, clock, draw, _NoRecursion(), log, stale=meter.stale)
        self._questions: dict[bytes, _Question] = {}
        self._asked_once = BoundedCache[bytes, None](QUESTIONS_MAX)
        self._bytes = 0
        self.in_work = 0
        self.use(config)

    def use(self, config: DNSConfig) -> None:
        """Switch to a new configuration."""
        self._config = self._lookups.config = config
        self._direct = DirectAnswers(config, self._clock, self._draw)
        self._addresses = NodeAddresses(config)
        self._node_options: Options | None = None
        self._fresh_max = duration(min(config.max_stale_s, STALE_S))
        self._forget()

    def take_unparsed(self, data: bytes, from_: Address, send: Send) -> bool:
        """Forward a repeated query or a query for a node's address without parsing it.

        Return True if it was forwarded.
        """
        question = self._questions.get(data[2:])
        if question is None:
            return self._forward_address(data, from_, send)
        if not question.is_plain or not self._reads.forwards(self._config.allow_stale):
            return False
        self._forward(question, data, from_, send)
        return True

    def take(self, query: Query, data: bytes, from_: Address, send: Send) -> bool:
        """Answer or forward a query. Return False if the fast path cannot handle it."""
        config, began = self._config, self._clock.monotonic()
        if query.name is None or config.use_cache or len(data) > QUESTION_BYTES_MAX or data[2:] in self._questions:
            return False
        plan = self._direct.plan(query.name.lower(), query.type)
        try:
            if isinstance(plan, Lookup) and self._reads.forwards(config.allow_stale):
                self._forward(self._remembered(data, query, plan), data, from_, send)
                return True
            stamp = None if self._prepared is None else self._prepared.stamp(by_distance=plans.is_by_distance(plan))
            answer = self._answer_here(query, plan)
        except (NotPlain, CannotPack):
            return False
        if answer is None:
            return False
        reply, source = answer
        if self._prepared is not None and stamp is not None and source is not None:
            self._prepared.put(data, stamp, query, source)
        self._meter.answered(self._clock.monotonic() - began, reverse=False)
        send(reply)
        return True

    # --- the address of a node, asked for the first time ----------------------------------------------------------

    def own_address(self, data: bytes) -> bytes | None:
        """Return the reply from this server's catalog, provided that `prepared` may cache it."""
        asked, rows, prepared = self._addresses.question(data), self._rows, self._prepared
        if asked is None or rows is None or prepared is None:
            return None
        began = self._clock.monotonic()
        node = rows.named(asked[0], self._config.token)
        if node is None or not prepared.is_current() or (body := self._addresses.reply(data, asked, node)) is None:
            return None
        prepared.put_whole(data, body)
        rows.count_read()
        self._meter.answered(self._clock.monotonic() - began, reverse=False)
        return data[:2] + body

    def _forward_address(self, data: bytes, from_: Address, send: Send) -> bool:
        """Forward a query for a node's address, remembering only its bytes until it is repeated."""
        if self._node_options is None or (key := data[2:]) in self._asked_once:
            return False
        asked = self._addresses.question(data)
        if asked is None or not self._reads.forwards(self._config.allow_stale):
            return False
        self._asked_once.put(key, None)
        answered = partial(self._address_answered, asked, data, from_, send, self._clock.monotonic())
        call = node_call(self._node_options, asked[0])
        self._reads.forward(CATALOG_NODE_SERVICES.name, call, self._config.allow_stale, answered)
        self.in_work += 1
        return True

    def _address_answered(
        self, asked: AddressQuestion, data: bytes, from_: Address, send: Send, began: float, outcome: CallOutcome
    ) -> None:
        found = decode_node_reply(outcome) if isinstance(outcome, bytes) else None
        node = found[0] if found is not None and found[1] <= self._fresh_max else None
        if node is not None and (body := self._addresses.reply(data, asked, node)) is not None:
            self.in_work -= 1
            self._meter.answered(self._clock.monotonic() - began, reverse=False)
            send(data[:2] + body)
            return
        query = parse_usual_query(data) or parse_query(data)
        plan = plans.NodeLookup(asked[0].decode(), self._config.datacenter)
        assert isinstance(query, Query), "the query's format was already validated"
        question = _Question(query, plan, is_direct=True)
        self._answered(question, data, from_, send, began, outcome)
        self._bytes = max(0, self._bytes - question.bytes)  # the question is not cached

    # --- at this agent --------------------------------------------------------------------------------------------

    def _answer_here(self, query: Query, plan: plans.Plan) -> Answer | None:
        """Answer a query from this agent's own data if possible. Raises NotPlain or CannotPack."""
        config, direct, rows = self._config, self._direct, self._rows
        if not isinstance(plan, Lookup):
            return direct.negative(query, NXDOMAIN) if isinstance(plan, plans.Absent) else None
        if rows is None or not direct.covers(plan, query.type) or self._reads.last_contact() > self._fresh_max:
            read = self._read(query, plan)
            reply = self._reads.answer(read.method, read.request)
            return None if reply is None else self._by_handler(query, read, reply)
        if isinstance(plan, plans.NodeLookup):
            if (nodes := rows.node(plan.node, config.token, config.allow_stale)) is None:
                return None
            if (answer := direct.node(query, nodes[0] if nodes else None)) is not None:
                return answer
            reply = IndexedNodeServices(node_services=NodeServices(node=nodes[0]))
        else:
            if (instances := rows.instances(plan.service, plan.tag, config.token, config.allow_stale)) is None:
                return None
            if (answer := direct.service(query, plan.service, instances)) is not None:
                return answer
            reply = IndexedCheckServiceNodes(nodes=tuple(instances))
        return self._by_handler(query, self._read(query, plan), reply)  # a host name must be resolved

    # --- by the handlers of the general path ----------------------------------------------------------------------

    def _read(self, query: Query, plan: Lookup) -> PlainRead[Outcome]:
        """Return the read that the general path would make for this query. Raises NotPlain."""
        return PlainRead(partial(self._lookups.answer, query, plan, ""), self._reads.datacenter)

    def _by_handler(self, query: Query, read: PlainRead[Outcome], reply: Any) -> Answer | None:
        """Build the answer with the general path's handler, or return None if `reply` is too old.

        Raises NotPlain or CannotPack.
        """
        if getattr(reply, "last_contact", 0) > duration(self._config.max_stale_s):
            return None
        outcome = read.result(reply)
        packed = finish(query, outcome, self._config, tcp=False, may_trim=True)
        return packed, source_of(outcome, packed)

    # --- forwarded ------------------------------------------------------------------------------------------------

    def _remembered(self, data: bytes, query: Query, plan: Lookup) -> _Question:
        """Create and remember a question together with its RPC call. Raises NotPlain."""
        question = _Question(query, plan, self._direct.covers(plan, query.type))
        if question.is_direct and isinstance(plan, plans.NodeLookup) and self._node_options is not None:
            question.method = CATALOG_NODE_SERVICES.name
            question.body = node_call(self._node_options, plan.node.encode())
        else:
            read = self._read(query, plan)
            question.method, question.body = read.method.name, read.encoded()
            if isinstance(plan, plans.NodeLookup) and (parts := split_node_call(question.body)) is not None:
                self._node_options = parts[0]  # calls for other nodes differ in nothing but the name
        if len(self._questions) >= QUESTIONS_MAX:
            self._forget()
        self._questions[data[2:]] = question
        return question

    def _forward(self, question: _Question, data: bytes, from_: Address, send: Send) -> None:
        answered = partial(self._answered, question, data, from_, send, self._clock.monotonic())
        self._reads.forward(question.method, question.body, self._config.allow_stale, answered)
        self.in_work += 1

    def _answered(
        self, question: _Question, data: bytes, from_: Address, send: Send, began: float, outcome: CallOutcome
    ) -> None:
        self.in_work -= 1
        answer = self._repeated(question, outcome) if isinstance(outcome, bytes) else None
        if answer is None and outcome is not None:
            answer = self._resolve(question, outcome)
            self._grown(question, (1 + DECODED_FACTOR) * len(question.kept or b"") - question.bytes)
        if answer is None:
            self._general(data, from_, send)
            return
        self._meter.answered(self._clock.monotonic() - began, reverse=False)
        send(data[:2] + answer)

    def _repeated(self, question: _Question, data: bytes) -> bytes | None:
        """Return the DNS reply without its ID, if the RPC reply is unchanged and fresh."""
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

    def _resolve(self, question: _Question, outcome: bytes | RPCError) -> bytes | None:
        """Return the DNS reply without its ID, or None if more lookups are needed or the general path must report an
        error.
        """
        question.source = question.reply = None
        if isinstance(outcome, bytes) and len(outcome) > REPLY_BYTES_MAX:
            question.is_plain = False
            return None
        try:
            answer = self._directly(question, outcome) if question.is_direct and isinstance(outcome, bytes) else None
            if answer is None:
                read = self._read(question.query, question.plan)
                reply, question.kept = read.decoded(outcome)
                answer = self._by_handler(question.query, read, reply)
        except (NotPlain, CannotPack):
            # A nearest lookup only needs failover until a local instance is healthy again.
            question.is_plain = plans.is_by_distance(question.plan)
            return None
        if answer is None:
            return None
        packed, question.source = answer
        return packed[2:]

    def _directly(self, question: _Question, data: bytes) -> Answer | None:
        """Build the answer directly from an RPC reply, or return None if that is unusual or stale.

        Raises CannotPack.
        """
        if isinstance(question.plan, plans.NodeLookup):
            found = decode_node_reply(data)
            if found is None or found[1] > self._fresh_max:
                return None
            question.kept = KeptReply(data, found[1])
            answer = self._direct.node(question.query, found[0])
        else:
            listed = decode_instances_reply(data)
            if listed is None or listed[1] > self._fresh_max:
                return None
            question.kept = KeptReply(data, listed[1])
            answer = self._direct.service(question.query, question.plan.service, listed[0])
        question.is_direct = answer is not None  # if a host name prevented this, it probably will again
        return answer

    def _grown(self, question: _Question, size: int) -> None:
        question.bytes += size
        self._bytes += size
        if self._bytes > BYTES_MAX:
            self._forget()

    def _forget(self) -> None:
        self._questions.clear()
        self._bytes = 0
