"""Assembles a DNS reply from its records: header, OPT record, truncation, packing.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.resolve import AnswerRecords, RecordContext, service_answer
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.slices import Steps, run_steps
from pyconsul_agent.wire.dns import (
    AA,
    CD,
    NOERROR,
    NOTIMP,
    NXDOMAIN,
    OPCODE_MASK,
    QR,
    RA,
    RD,
    REFUSED,
    SERVFAIL,
    TC,
    Message,
    Query,
    Record,
    opt_record,
    pack,
    pack_reply,
)
from pyconsul_agent.wire.dns_trim import trim_tcp_in_steps, trim_udp_in_steps, untrimmed_bytes_max

COPIED_FLAGS = RD | CD
ANSWER_BYTES_MIN = 16
"""The size of a compressed A record."""
_UNSCOPED_RCODES = frozenset({NXDOMAIN, SERVFAIL, REFUSED, NOTIMP})


class Outcome:
    """The sections and rcode of a reply, and whether it depends on the client's subnet.

    `is_fixed` means that the same catalog and configuration always produce this reply, apart from the time in an SOA
    record. `made_of` holds the instances if only their order varies between replies.
    """

    __slots__ = ("additional", "answers", "authority", "is_fixed", "made_of", "rcode", "uses_subnet")

    def __init__(self, rcode: int = NOERROR, records: AnswerRecords | None = None) -> None:
        self.answers = records.answers if records else []
        self.additional = records.additional if records else []
        self.rcode = rcode
        self.authority: list[Record] = []
        self.uses_subnet = False
        self.is_fixed = False
        self.made_of: Instances | None = None

    @property
    def soa_numbers(self) -> bytes | None:
        """Return the SOA's numeric fields, starting with the serial (a timestamp), or None if there is no SOA."""
        numeric_fields = self.authority[0].data[-1] if self.authority else None
        return numeric_fields if isinstance(numeric_fields, bytes) else None


class Instances:
    """The healthy instances from which a service reply is built, in catalog order. All have numeric addresses."""

    __slots__ = ("context", "needed_count", "rows")

    def __init__(self, rows: Sequence[CheckServiceNode], context: RecordContext, needed_count: int = 0) -> None:
        """Store the instances.

        If `needed_count` is nonzero, every instance yields a distinct answer, and `needed_count` instances fill the
        reply.
        """
        self.needed_count = needed_count
        self.rows = rows
        self.context = context

    def reply(self, query: Query, row_indexes: Sequence[int]) -> bytes:
        """Build the UDP reply from the instances at the indexes `row_indexes`. Raises CannotPack."""
        rows = [self.rows[index] for index in row_indexes]
        return pack_udp_outcome(query, NOERROR, service_answer(rows, self.context, {}), (), self.context.config)


def pack_outcome(query: Query, outcome: Outcome, config: DNSConfig, *, tcp: bool, may_trim: bool) -> bytes:
    """Pack an outcome into a reply that fits its transport. Raises CannotPack."""
    return run_steps(pack_outcome_in_steps(query, outcome, config, tcp=tcp, may_trim=may_trim))


def pack_outcome_in_steps(
    query: Query, outcome: Outcome, config: DNSConfig, *, tcp: bool, may_trim: bool
) -> Steps[bytes]:
    """Pack an outcome like `pack_outcome`, but pause after each large batch of records."""
    flags = authoritative_flags(config) | _copied_flags(query) | outcome.rcode
    message = Message(query.id, flags, _question(query), outcome.answers, outcome.authority, outcome.additional)
    if query.edns is not None:
        scope = 0
        if outcome.uses_subnet and query.edns.ecs is not None and outcome.rcode not in _UNSCOPED_RCODES:
            scope = query.edns.ecs[1]
        message.additional = [*message.additional, opt_record(query.edns, scope=scope)]
    compress = not config.disable_compression
    if may_trim:
        if tcp:
            is_truncated = yield from trim_tcp_in_steps(message, compress=compress)
        else:
            is_truncated = yield from trim_udp_in_steps(
                message, query.edns, answer_limit=config.udp_answer_limit, compress=compress
            )
        if is_truncated and config.enable_truncate:
            message.flags |= TC
    return pack(message, compress=compress)


def pack_udp_outcome(
    query: Query, rcode: int, records: AnswerRecords, authority: Sequence[Record], config: DNSConfig
) -> bytes:
    """Pack a UDP reply like `pack_outcome`, with a shortcut for ordinary queries that need no truncation.

    Raises CannotPack.
    """
    count = len(records.answers)
    bytes_max = untrimmed_bytes_max(count, query.edns, config.udp_answer_limit)
    if query.question and count * ANSWER_BYTES_MIN < bytes_max and not config.disable_compression:
        additional = records.additional if query.edns is None else [*records.additional, opt_record(query.edns)]
        reply = pack_reply(
            query, authoritative_flags(config) | _copied_flags(query) | rcode, records.answers, authority, additional
        )
        if len(reply) <= bytes_max:
            return reply
    outcome = Outcome(rcode, records)
    outcome.authority = list(authority)
    return pack_outcome(query, outcome, config, tcp=False, may_trim=True)


def refused_reply(query: Query) -> bytes:
    """Build a REFUSED reply, as for a name outside all zones when no recursors are configured."""
    return pack(Message(query.id, QR | _copied_flags(query) | REFUSED, _question(query), additional=opt_section(query)))


def servfail_reply(query: Query) -> bytes:
    """Build a SERVFAIL reply as a recursive server would: not authoritative, recursion available."""
    flags = QR | RA | _copied_flags(query) | SERVFAIL
    return pack(Message(query.id, flags, _question(query), additional=opt_section(query)))


def opt_section(query: Query) -> list[Record]:
    """Return the OPT record that RFC 6891 requires in every response to a query with one.

    compat: Consul leaves it out of refusals. systemd-resolved then stops using EDNS, and gets three records at most.
    """
    return [] if query.edns is None else [opt_record(query.edns)]


def authoritative_flags(config: DNSConfig) -> int:
    """Return the flags set on every reply from the agent's own zones."""
    return QR | AA | (RA if config.recursors else 0)


def _copied_flags(query: Query) -> int:
    """Return the query flags that are copied into the reply."""
    opcode = query.flags & OPCODE_MASK
    return opcode if opcode else query.flags & COPIED_FLAGS


def _question(query: Query) -> tuple[str, int, int] | None:
    return None if query.name is None else (query.name, query.type, query.cls)
