"""Queries: requests that are gossiped to all nodes, with responses sent back directly (docs/internals/gossip.md 11).

This module detects duplicates, applies filters, serves internal queries, passes the others to the application, and
collects the responses to this node's own queries.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import MutableRecord, Record, field
from pyconsul_agent.serf import keys
from pyconsul_agent.serf.clock import LamportClock
from pyconsul_agent.serf.config import (
    EVENT_SLOTS,
    EVENTS_PER_SLOT_MAX,
    PENDING_QUERIES_MAX,
    QUERY_BYTES_MAX,
    QUERY_RESPONSE_BYTES_MAX,
)
from pyconsul_agent.serf.effects import (
    KeyringChanged,
    QueryAnswered,
    QueryFinished,
    QueryReceived,
    SendUserMessage,
    SerfEffect,
)
from pyconsul_agent.serf.table import MemberTable
from pyconsul_agent.structs.member import Member, MemberStatus
from pyconsul_agent.swim.effects import LogLevel, log_line
from pyconsul_agent.swim.keyring import Keyring
from pyconsul_agent.wire.go.regexp import BadRegexp, compile_regexp
from pyconsul_agent.wire.gossip import address_bytes, address_text
from pyconsul_agent.wire.serf import (
    QUERY_FLAG_ACK,
    QUERY_FLAG_NO_BROADCAST,
    ConflictResponse,
    Filter,
    KeyResponse,
    NodeFilter,
    Query,
    QueryResponse,
    Relay,
    RelayAddress,
    TagFilter,
    decode_filter,
    encode,
    encode_conflict,
    encode_filter,
)

RELAY_PROTOCOL_MIN = 5
INTERNAL_PREFIX = "_serf_"
PING_QUERY = INTERNAL_PREFIX + "ping"
CONFLICT_QUERY = INTERNAL_PREFIX + "conflict"

OPEN_QUERIES_MAX = 256
"""The maximum number of queries awaiting a response from the application. Upstream serf has no such limit."""
RESPONSES_MAX = 1 << 17
"""The maximum number of acks and responses counted for one of this node's queries. Upstream serf has no such limit."""
RELAYS_MAX = 5
"""The maximum number of relayed copies of a response. Serf accepts any number up to 255 from any sender."""


class UnusableExpression(ValueError):
    """A filter expression is invalid, too large or too expensive to evaluate."""


def tag_matches(expression: str, value: str) -> bool:
    """Return whether the expression matches anywhere in `value`. Raises UnusableExpression."""
    try:
        return compile_regexp(expression).matches(value)
    except BadRegexp as error:
        raise UnusableExpression(str(error)) from error


def passes_filters(query: Query, name: str, tags: Mapping[str, str]) -> bool:
    """Return whether this node passes every filter.

    Raises DecodeError or UnusableExpression, which count as no match.
    """
    for data in query.filters or ():
        item = decode_filter(data)
        if isinstance(item, NodeFilter):
            if name not in item.names:
                return False
        elif isinstance(item, TagFilter) and not tag_matches(item.expression, tags.get(item.tag, "")):
            return False
    return True


class _Slot(MutableRecord):
    ltime: int
    ids: list[int]


class OpenQuery(Record):
    """A received query that accepts one response until `deadline` (in monotonic seconds)."""

    query: Query
    deadline: float


class QueryBuffer:
    """Tracks the queries already seen, and the queries that the application can still respond to."""

    def __init__(self) -> None:
        self.clock = LamportClock()
        self.min_time = 0
        self._recent_queries: dict[int, _Slot] = {}
        self._open: dict[tuple[int, int], OpenQuery] = {}

    def receive(self, query: Query) -> bool:
        """Record a query, and return True if it is new."""
        self.clock.witness(query.ltime)
        now = self.clock.time
        if query.ltime < self.min_time or (now > EVENT_SLOTS and query.ltime < now - EVENT_SLOTS):
            return False
        index = query.ltime % EVENT_SLOTS
        slot = self._recent_queries.get(index)
        if slot is None or slot.ltime != query.ltime:
            self._recent_queries[index] = _Slot(query.ltime, [query.id])
            return True
        if query.id in slot.ids or len(slot.ids) >= EVENTS_PER_SLOT_MAX:
            return False
        slot.ids.append(query.id)
        return True

    def open(self, query: Query, now: float) -> bool:
        """Hold `query` for the application's response. Return False if too many are already waiting."""
        for key in [key for key, item in self._open.items() if item.deadline <= now]:
            del self._open[key]
        if len(self._open) >= OPEN_QUERIES_MAX:
            return False
        self._open[query.ltime, query.id] = OpenQuery(query, now + query.timeout / 1e9)
        return True

    def close(self, ltime: int, id: int, now: float) -> Query | None:
        """Remove and return an open query, or None if it is unknown, has a response, or has expired."""
        item = self._open.pop((ltime, id), None)
        return item.query if item is not None and now < item.deadline else None


class _OwnQuery(MutableRecord):
    """A query sent by this node. `seen` holds (node, is_ack) for each reply so far."""

    ltime: int
    deadline: float
    seen: set[tuple[str, bool]] = field(default_factory=set)


class QueryHandler:
    """Serves internal queries, passes the others to the application, and relays responses, all through effects."""

    def __init__(self, name: str, table: MemberTable, rng: random.Random, emit: Callable[[SerfEffect], None]) -> None:
        self._name = name
        self._table = table
        self._rng = rng
        self._emit = emit
        self._query_buffer = QueryBuffer()
        self._own_queries: dict[int, _OwnQuery] = {}
        self.keyring: Keyring | None = None
        """The keyring that key queries operate on."""
        self.answers_key_queries = True

    @property
    def clock(self) -> LamportClock:
        """The Lamport clock for queries."""
        return self._query_buffer.clock

    def ignore_before(self, ltime: int) -> None:
        """Ignore all queries with a Lamport time before `ltime`."""
        self._query_buffer.min_time = ltime

    def receive(self, query: Query, tags: Mapping[str, str], now: float) -> bool:
        """Handle `query` if it is new. Return True if it must be rebroadcast."""
        if not self._query_buffer.receive(query):
            return False
        try:
            is_targeted = passes_filters(query, self._name, tags)
        except (DecodeError, UnusableExpression) as error:
            self._warn("query filter cannot be used", query=query.name, error=str(error))
            is_targeted = False
        if is_targeted:
            self._process(query, now)
        return not query.flags & QUERY_FLAG_NO_BROADCAST

    def _process(self, query: Query, now: float) -> None:
        if query.flags & QUERY_FLAG_ACK:
            ack = QueryResponse(ltime=query.ltime, id=query.id, from_=self._name, flags=QUERY_FLAG_ACK)
            self._send(query, encode(ack))
        if not query.name.startswith(INTERNAL_PREFIX):
            if self._query_buffer.open(query, now):
                self._emit(QueryReceived(query.ltime, query.id, query.name, query.payload or b"", query.source_node))
        elif query.name == CONFLICT_QUERY:
            self._answer_conflict(query)
        elif query.name in keys.KEY_QUERIES:
            self._answer_key_query(query)
        elif query.name != PING_QUERY:
            self._warn("unhandled internal query", query=query.name)

    def respond(self, ltime: int, id: int, payload: bytes, now: float) -> bool:
        """Send the application's response.

        Return False if the query is no longer open. Raises ValueError if it is too long.
        """
        query = self._query_buffer.close(ltime, id, now)
        if query is None:
            return False
        self._respond(query, payload)
        return True

    def _answer_conflict(self, query: Query) -> None:
        """Respond with our record for the name in the payload. The name's owner does not respond."""
        name = (query.payload or b"").decode("utf-8", "surrogateescape")
        if name == self._name:
            return
        record = self._table.records.get(name)
        payload = encode_conflict(None if record is None else _conflict_response(record.member))
        try:
            self._respond(query, payload)
        except ValueError as error:
            self._warn("failed to respond to a conflict query", error=str(error))

    def _answer_key_query(self, query: Query) -> None:
        if not self.answers_key_queries:
            self._respond(query, encode(KeyResponse(message=keys.MANAGED_KEYS_ERROR)))
            return
        response, keyring = keys.execute_key_query(query.name, query.payload or b"", self.keyring)
        if keyring is not None and keyring is not self.keyring:
            self.keyring = keyring
            self._emit(KeyringChanged(keyring))
        overhead = (
            len(encode(QueryResponse(ltime=query.ltime, id=query.id, from_=self._name, payload=bytes(256)))) - 256
        )
        self._respond(query, keys.encode_truncated(response, QUERY_RESPONSE_BYTES_MAX - overhead))

    # --- asking -------------------------------------------------------------------------------------------------

    def ask(
        self,
        name: str,
        payload: bytes,
        source_member: Member,
        now: float,
        *,
        timeout_s: float,
        ack: bool,
        relay_factor: int,
        filters: Sequence[Filter] = (),
    ) -> tuple[Query, bytes]:
        """Create and encode a query, which the caller must deliver locally and broadcast. Raises ValueError."""
        if len(self._own_queries) >= PENDING_QUERIES_MAX:
            raise ValueError("too many queries are running")
        query = Query(
            ltime=self.clock.time,
            id=self._rng.getrandbits(31),
            address=address_bytes(source_member.address),
            port=source_member.port,
            source_node=self._name,
            filters=tuple(map(encode_filter, filters)) or None,
            flags=QUERY_FLAG_ACK if ack else 0,
            relay_factor=relay_factor,
            timeout=round(timeout_s * 1e9),
            name=name,
            payload=payload,
        )
        data = encode(query)
        if len(data) > QUERY_BYTES_MAX:
            raise ValueError(f"query exceeds limit of {QUERY_BYTES_MAX} bytes")
        self._own_queries[query.id] = _OwnQuery(query.ltime, now + timeout_s)
        return query, data

    def handle_response(self, response: QueryResponse) -> None:
        """Handle a response or an ack, ignoring duplicates from the same node."""
        own_query = self._own_queries.get(response.id)
        if own_query is None or own_query.ltime != response.ltime:
            self._emit(log_line(LogLevel.DEBUG, "response to an unknown query", id=response.id, sender=response.from_))
            return
        is_ack = bool(response.flags & QUERY_FLAG_ACK)
        key = (response.from_, is_ack)
        if key in own_query.seen or len(own_query.seen) >= RESPONSES_MAX:
            return
        own_query.seen.add(key)
        self._emit(QueryAnswered(response.id, response.from_, None if is_ack else response.payload or b""))

    def next_deadline(self) -> float | None:
        """Return when the first of this node's queries expires."""
        if not self._own_queries:
            return None
        return min((query.deadline for query in self._own_queries.values()), default=None)

    def expire(self, now: float) -> None:
        """Finish the queries that have reached their deadline."""
        for number in [number for number, query in self._own_queries.items() if query.deadline <= now]:
            self.forget(number)
            self._emit(QueryFinished(number))

    def forget(self, id: int) -> None:
        """Stop accepting responses to a query."""
        self._own_queries.pop(id, None)

    # --- sending ------------------------------------------------------------------------------------------------

    def _respond(self, query: Query, payload: bytes) -> None:
        data = encode(QueryResponse(ltime=query.ltime, id=query.id, from_=self._name, payload=payload))
        if len(data) > QUERY_RESPONSE_BYTES_MAX:
            raise ValueError(f"response exceeds limit of {QUERY_RESPONSE_BYTES_MAX} bytes")
        self._send(query, data)

    def _send(self, query: Query, data: bytes) -> None:
        try:
            destination = (address_text(query.address or b""), query.port)
        except DecodeError as error:
            self._warn("query has no reply address", query=query.name, error=error.reason)
            return
        self._emit(SendUserMessage(destination, data))
        self._relay(query, data)

    def _relay(self, query: Query, data: bytes) -> None:
        """Send copies of a response through other members, for pools without full connectivity."""
        count = min(query.relay_factor, RELAYS_MAX)
        if count == 0 or len(self._table.records) < count + 1:
            return
        destination = RelayAddress(ip=query.address, port=query.port)
        relay_message = encode(Relay(destination=destination, destination_name=query.source_node, inner=data))
        if len(relay_message) > QUERY_RESPONSE_BYTES_MAX:
            self._warn("relayed response is too long", query=query.name)
            return
        candidates = [
            record.member
            for name, record in sorted(self._table.records.items())
            if name != self._name
            and record.status is MemberStatus.ALIVE
            and record.member.protocol_max >= RELAY_PROTOCOL_MIN
        ]
        for member in self._rng.sample(candidates, min(count, len(candidates))):
            self._emit(SendUserMessage((member.address, member.port), relay_message))

    def forward(self, message: Relay) -> None:
        """Forward a relayed message, but only if it is a query response, so that relays cannot send
        arbitrary traffic.
        """
        relayed_message = message.inner
        if not 0 < len(relayed_message) <= QUERY_RESPONSE_BYTES_MAX or relayed_message[0] != QueryResponse.TYPE:
            self._warn("ignored a relay message that is not a query response")
            return
        try:
            destination = (address_text(message.destination.ip or b""), message.destination.port)
        except DecodeError as error:
            self._warn("relay message has no usable address", error=error.reason)
            return
        self._emit(SendUserMessage(destination, relayed_message))

    def _warn(self, message: str, **pairs: object) -> None:
        self._emit(log_line(LogLevel.WARN, message, **pairs))


def _conflict_response(member: Member) -> ConflictResponse:
    return ConflictResponse(
        name=member.name,
        address=address_bytes(member.address),
        port=member.port,
        tags=member.tags,
        status=int(member.status),
        protocol_min=member.protocol_min,
        protocol_max=member.protocol_max,
        protocol_current=member.protocol_current,
        delegate_min=member.delegate_min,
        delegate_max=member.delegate_max,
        delegate_current=member.delegate_current,
    )
