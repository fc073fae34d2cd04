r"""Parses and encodes DNS messages, compressing names as Go's DNS library does.

Names are text in presentation form with a final dot: octets outside printable ASCII are `\DDD` and special characters
have a backslash before them, so that names are compared with catalog names in the same way as in Consul. The writer
also accepts raw text (catalog names) and sends it as UTF-8. This module does not interpret records.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import lru_cache
from struct import Struct
from struct import error as StructError
from typing import NamedTuple

from pyconsul_agent.errors import ConsulError, DecodeError
from pyconsul_agent.primitives import patterns
from pyconsul_agent.primitives.record import MutableRecord, field
from pyconsul_agent.primitives.record import Record as BaseRecord

A = 1
NS = 2
CNAME = 5
SOA = 6
PTR = 12
MX = 15
TXT = 16
AAAA = 28
SRV = 33
OPT = 41
DS = 43
AXFR = 252
ANY = 255
IN = 1

NOERROR = 0
FORMERR = 1
SERVFAIL = 2
NXDOMAIN = 3
NOTIMP = 4
REFUSED = 5

QR = 0x8000
AA = 0x0400
TC = 0x0200
RD = 0x0100
RA = 0x0080
Z = 0x0040
AD = 0x0020
CD = 0x0010
OPCODE_MASK = 0x7800
OPCODE_NOTIFY = 0x2000

HEADER_BYTES = 12
DEFAULT_UDP_BYTES = 512
LABEL_BYTES_MAX = 63
NAME_BYTES_MAX = 255
STRING_BYTES_MAX = 255
POINTERS_MAX = 126
LABEL_CACHE_SIZE = 4096
POINTER_LIMIT = 1 << 14
"""The offset below which a name can be the target of a compression pointer, which has 14 bits."""

ECS_OPTION = 8

_HEADER_STRUCT = Struct("!6H")
_QUESTION_STRUCT = Struct("!2H")
_RECORD_HEADER = Struct("!HHIH")
_UINT16 = Struct("!H")
_OPTION_HEADER = Struct("!HH")

# Types whose names may be compressed when written: those of RFC 1035.
_COMPRESSIBLE_TYPES = frozenset({NS, 3, 4, CNAME, SOA, 7, 8, 9, PTR, 14, MX})

# type -> parts: a number of octets, "name" or "string". Types not named here are opaque.
_RDATA_LAYOUTS: dict[int, tuple[int | str, ...]] = {
    A: (4,),
    AAAA: (16,),
    NS: ("name",),
    CNAME: ("name",),
    PTR: ("name",),
    SOA: ("name", "name", 20),
    MX: (2, "name"),
    SRV: (6, "name"),
    3: ("name",),
    4: ("name",),
    7: ("name",),
    8: ("name",),
    9: ("name",),
    14: ("name", "name"),
    17: ("name", "name"),
    18: (2, "name"),
    21: (2, "name"),
    26: (2, "name", "name"),
    35: (4, "string", "string", "string", "name"),
    36: (2, "name"),
    39: ("name",),
}
_TEXT_RECORD_TYPES = frozenset({TXT, 99})

_PLAIN_LABEL = patterns.pattern(rb"[A-Za-z0-9_\-]+")
_OCTET_TEXT = tuple(
    f"\\{chr(octet)}" if chr(octet) in ".\\\"'@;() " else chr(octet) if 33 <= octet < 127 else f"\\{octet:03d}"
    for octet in range(256)
)
SIMPLE_HEADER_PATTERN = rb"..[\x00-\x07].\0\x01\0\0\0\0\0[\0\x01]"
"""A pattern for a typical query header: opcode QUERY, one question and at most one additional record."""
_SIMPLE_QUERY_PATTERN = patterns.pattern(
    SIMPLE_HEADER_PATTERN
    + rb"(.([\x01-\x2c\w-]{1,253}\0)....)"  # the question; its name without the first length
    + rb"(?:\0\0\x29(..)....(..)(.*))?",  # OPT: UDP size, length of the options, the options
    re.DOTALL,
)
_SIMPLE_LABEL_BYTES_MAX = 0x2C
"""The largest label length whose byte cannot be mistaken for a letter, digit, hyphen or underscore."""
_LENGTHS_TO_DOTS = b"." * (_SIMPLE_LABEL_BYTES_MAX + 1) + bytes(range(_SIMPLE_LABEL_BYTES_MAX + 1, 256))
_QUESTION_POINTER = _UINT16.pack(0xC000 | HEADER_BYTES)


class CannotPack(ConsulError):
    """Raised when a reply cannot be encoded, in which case no reply is sent.

    The causes are an empty label, a label over 63 octets, or a text string over 255 octets.
    """


class Record(NamedTuple):
    """A resource record. `data` is a sequence of parts, with raw octets as bytes and domain names as strings."""

    name: str
    type: int
    ttl: int
    data: tuple[bytes | str, ...]
    cls: int = IN


class Edns(MutableRecord):
    """The relevant fields of a query's OPT record. `ecs` is (family, source length, address octets)."""

    udp_size: int
    ecs: tuple[int, int, bytes] | None = None


class Query(BaseRecord):
    """A valid DNS query. `name` is None for a message that ended after its header."""

    id: int
    flags: int
    name: str | None
    type: int
    cls: int
    edns: Edns | None = None
    question: bytes = b""
    """The raw question section, if the query was parsed on the shortcut."""


class Message(MutableRecord):
    """A complete DNS message. `question` is (name, type, class)."""

    id: int
    flags: int
    question: tuple[str, int, int] | None = None
    answers: list[Record] = field(default_factory=list)
    authority: list[Record] = field(default_factory=list)
    additional: list[Record] = field(default_factory=list)

    @property
    def rcode(self) -> int:
        return self.flags & 15


# --- reading ----------------------------------------------------------------------------------------------------


def parse_query(data: bytes) -> Query | bytes | None:
    """Parse a query. Return the query, an encoded rejection to send, or None if it must be dropped silently."""
    if len(data) < HEADER_BYTES:
        return None
    id_, flags, question_count, answer_count, authority, additional_count = _HEADER_STRUCT.unpack_from(data)
    if flags & QR:
        return None
    if flags & OPCODE_MASK not in (0, OPCODE_NOTIFY):
        return _rejection(data, id_, _rejection_flags(flags, NOTIMP))
    formerr_flags = _rejection_flags(flags & ~OPCODE_MASK, FORMERR)
    if question_count != 1 or answer_count > 1 or authority > 1 or additional_count > 2:
        return _rejection(data, id_, formerr_flags)
    if len(data) == HEADER_BYTES:
        return Query(id_, flags, None, 0, 0)
    try:
        name, type_, cls, offset = _read_question(data, HEADER_BYTES)
    except DecodeError:
        return _HEADER_STRUCT.pack(id_, formerr_flags, 0, 0, 0, 0)
    if not (answer_count or authority or additional_count):
        return Query(id_, flags, name, type_, cls)
    try:
        _, offset = _read_records(data, offset, answer_count + authority)
        records, _ = _read_records(data, offset, additional_count)
        edns = _parse_edns(records)
    except DecodeError:
        return pack(Message(id_, formerr_flags, (name, type_, cls)))
    return Query(id_, flags, name, type_, cls, edns)


def parse_simple_query(data: bytes) -> Query | None:
    """Parse a query on the shortcut: one question with a plain name, and at most an OPT record. Else return None."""
    match = _SIMPLE_QUERY_PATTERN.fullmatch(data)
    if match is None:
        return None
    question, labels, udp_size, size, options = match.groups()
    name = labels.translate(_LENGTHS_TO_DOTS).decode()
    offset = 0
    count = 0
    end = len(name)
    while offset < end and 0 < question[offset] <= _SIMPLE_LABEL_BYTES_MAX:
        offset += question[offset] + 1
        count += 1
    if offset != end or name.count(".") != count:
        return None
    edns = None
    if udp_size is not None:
        if not data[11] or size[0] << 8 | size[1] != len(options):
            return None
        try:
            edns = Edns(udp_size[0] << 8 | udp_size[1], _find_client_subnet(options) if options else None)
        except DecodeError:
            return None
    type_, cls = _QUESTION_STRUCT.unpack_from(question, end + 1)
    return Query(data[0] << 8 | data[1], data[2] << 8 | data[3], name, type_, cls, edns, question)


def _rejection(data: bytes, id_: int, flags: int) -> bytes:
    """Return a response without a question to an unsupported message. It has an OPT record if the message has one."""
    _, _, question_count, answer_count, authority, additional_count = _HEADER_STRUCT.unpack_from(data)
    offset = HEADER_BYTES
    try:
        for _ in range(question_count if additional_count else 0):
            *_, offset = _read_question(data, offset)
        edns = None
        if additional_count:
            edns = _parse_edns(_read_records(data, offset, answer_count + authority + additional_count)[0])
    except DecodeError:
        edns = None
    return pack(Message(id_, flags, additional=[] if edns is None else [opt_record(edns)]))


def _rejection_flags(flags: int, rcode: int) -> int:
    """Convert a request's flags to those of a rejection with `rcode`."""
    return (flags | QR) & ~(AA | Z | 15) | rcode


def parse_message(data: bytes) -> Message:
    """Parse a message with at most one question, such as a recursor's reply. Raises DecodeError."""
    if len(data) < HEADER_BYTES:
        raise DecodeError("short DNS header")
    id_, flags, question_count, answer_count, authority, additional_count = _HEADER_STRUCT.unpack_from(data)
    if question_count > 1:
        raise DecodeError("several questions")
    message = Message(id_, flags)
    offset = HEADER_BYTES
    if question_count and offset < len(data):
        name, type_, cls, offset = _read_question(data, offset)
        message.question = (name, type_, cls)
    message.answers, offset = _read_records(data, offset, answer_count)
    message.authority, offset = _read_records(data, offset, authority)
    message.additional, offset = _read_records(data, offset, additional_count)
    return message


def _read_question(data: bytes, offset: int) -> tuple[str, int, int, int]:
    """Return (name, type, class, next offset). A type or class missing at the end of the message reads as 0."""
    name, offset = read_name(data, offset)
    remaining_bytes = len(data) - offset
    if remaining_bytes >= 4:
        type_, cls = _QUESTION_STRUCT.unpack_from(data, offset)
        return name, type_, cls, offset + 4
    if remaining_bytes == 0:
        return name, 0, 0, offset
    if remaining_bytes == 1:
        raise DecodeError("truncated DNS question", offset=offset)
    return name, _UINT16.unpack_from(data, offset)[0], 0, len(data)


def read_name(data: bytes, offset: int) -> tuple[str, int]:
    """Return (name, next offset). Pointers must point before the name that they continue. Raises DecodeError."""
    labels: list[str] = []
    end: int | None = None
    octet_count = 1
    pointer_count = 0
    lowest_offset = offset
    size = len(data)
    while True:
        if offset >= size:
            raise DecodeError("truncated DNS name", offset=offset)
        length = data[offset]
        if length == 0:
            break
        if length <= LABEL_BYTES_MAX:
            label = data[offset + 1 : offset + 1 + length]
            octet_count += length + 1
            if len(label) < length or octet_count > NAME_BYTES_MAX:
                raise DecodeError("DNS name is truncated or too long", offset=offset)
            if label.isalnum() or _PLAIN_LABEL.fullmatch(label):
                labels.append(label.decode("ascii"))
            else:
                labels.append("".join([_OCTET_TEXT[octet] for octet in label]))
            offset += length + 1
            continue
        if length < 0xC0 or offset + 1 >= size:
            raise DecodeError("bad label", offset=offset)
        target = (length & 0x3F) << 8 | data[offset + 1]
        pointer_count += 1
        if target >= lowest_offset or pointer_count > POINTERS_MAX:
            raise DecodeError("DNS compression pointer does not point backward", offset=offset)
        if end is None:
            end = offset + 2
        offset = lowest_offset = target
    return ".".join(labels) + ".", offset + 1 if end is None else end


def _read_records(data: bytes, offset: int, count: int) -> tuple[list[Record], int]:
    """Read up to `count` records. A message may end early, but not inside a record."""
    records: list[Record] = []
    while len(records) < count and offset < len(data):
        name, offset = read_name(data, offset)
        try:
            type_, cls, ttl, size = _RECORD_HEADER.unpack_from(data, offset)
        except StructError:
            raise DecodeError("truncated DNS record", offset=offset) from None
        offset += _RECORD_HEADER.size
        if offset + size > len(data):
            raise DecodeError("truncated DNS record", offset=offset)
        records.append(Record(name, type_, ttl, _read_rdata(data, offset, size, type_), cls))
        offset += size
    return records, offset


def _read_rdata(data: bytes, offset: int, size: int, type_: int) -> tuple[bytes | str, ...]:
    """Split a record's data into parts. Empty data is allowed for every type."""
    end = offset + size
    layout = _RDATA_LAYOUTS.get(type_)
    if size == 0:
        return ()
    if layout is None:
        if type_ in _TEXT_RECORD_TYPES:
            _check_strings(data, offset, end)
        return (data[offset:end],)
    parts: list[bytes | str] = []
    for part in layout:
        if part == "name":
            name, offset = read_name(data, offset)
            parts.append(name)
            continue
        length = part if isinstance(part, int) else 1 + (data[offset] if offset < end else 0)
        parts.append(data[offset : offset + length])
        offset += length
    if offset != end:
        raise DecodeError("DNS record data has the wrong size", offset=offset)
    return tuple(parts)


def _check_strings(data: bytes, offset: int, end: int) -> None:
    while offset < end:
        offset += 1 + data[offset]
    if offset != end:
        raise DecodeError("truncated DNS character-string", offset=end)


def _parse_edns(records: list[Record]) -> Edns | None:
    """Parse the last OPT record. Raises DecodeError if its options are malformed."""
    edns: Edns | None = None
    for record in records:
        if record.type != OPT:
            continue
        raw = record.data[0] if record.data else b""
        assert isinstance(raw, bytes), "OPT is opaque"
        edns = Edns(record.cls, _find_client_subnet(raw))
    return edns


def _find_client_subnet(raw: bytes) -> tuple[int, int, bytes] | None:
    """Return the client subnet option with its host bits cleared, or None."""
    subnet: tuple[int, int, bytes] | None = None
    offset = 0
    while offset < len(raw):
        if offset + 4 > len(raw):
            raise DecodeError("truncated EDNS option", offset=offset)
        option_code, size = _OPTION_HEADER.unpack_from(raw, offset)
        body = raw[offset + 4 : offset + 4 + size]
        if len(body) < size:
            raise DecodeError("truncated EDNS option", offset=offset)
        offset += 4 + size
        if option_code == ECS_OPTION:
            subnet = _parse_subnet(body)
    return subnet


def _parse_subnet(body: bytes) -> tuple[int, int, bytes]:
    if len(body) < 4:
        raise DecodeError("truncated EDNS client subnet")
    family = _UINT16.unpack_from(body)[0]
    source = body[2]
    scope = body[3]
    bits = {0: 0, 1: 32, 2: 128}.get(family)
    if bits is None or source > bits or scope > bits:
        raise DecodeError("bad client subnet")
    octet_count = (source + 7) // 8
    address = bytearray(body[4 : 4 + octet_count].ljust(octet_count, b"\0"))
    if source % 8:
        address[-1] &= 0xFF << (8 - source % 8) & 0xFF
    return family, source, bytes(address)


# --- writing ----------------------------------------------------------------------------------------------------


def opt_record(edns: Edns, *, scope: int = 0) -> Record:
    """Return the OPT record of a reply, which echoes only the query's UDP size and subnet."""
    data = b""
    if edns.ecs is not None:
        family, source, address = edns.ecs
        data = (
            _OPTION_HEADER.pack(ECS_OPTION, 4 + len(address)) + _UINT16.pack(family) + bytes((source, scope)) + address
        )
    return Record(".", OPT, 0, (data,) if data else (), edns.udp_size)


def txt_rdata(text: str) -> tuple[bytes]:
    """Encode text as the single character-string of a TXT record. Raises CannotPack above 255 octets."""
    raw = text.encode("utf-8", "surrogateescape")
    if len(raw) > STRING_BYTES_MAX:
        raise CannotPack("character-string over 255 octets")
    return (bytes((len(raw),)) + raw,)


def pack(message: Message, *, compress: bool = True) -> bytes:
    """Encode a message in wire format. Raises CannotPack."""
    packet = bytearray(
        _HEADER_STRUCT.pack(
            message.id,
            message.flags,
            0 if message.question is None else 1,
            len(message.answers),
            len(message.authority),
            len(message.additional),
        )
    )
    name_offsets: dict[str, int] | None = {} if compress else None
    if message.question is not None:
        name, type_, cls = message.question
        _write_name(packet, name, name_offsets, point=True)
        packet += _QUESTION_STRUCT.pack(type_, cls)
    for section in (message.answers, message.authority, message.additional):
        for name, type_, ttl, data, cls in section:
            _write_name(packet, name, name_offsets, point=True)
            _write_record_body(packet, type_, cls, ttl, data, name_offsets)
    return bytes(packet)


def pack_reply(
    query: Query, flags: int, answers: Sequence[Record], authority: Sequence[Record], additional: Sequence[Record]
) -> bytes:
    """Encode a compressed reply to a shortcut query, copying its question section. Raises CannotPack."""
    packet = bytearray(
        _HEADER_STRUCT.pack(query.id, flags, 1, len(answers), len(authority), len(additional)) + query.question
    )
    name_offsets: dict[str, int] | None = None
    for name, type_, ttl, data, cls in (*answers, *authority, *additional):
        if name == query.name:
            packet += _QUESTION_POINTER
        elif name == ".":
            packet.append(0)
        elif name_offsets is not None and name in name_offsets:
            packet += _UINT16.pack(0xC000 | name_offsets[name])
        else:
            name_offsets = name_offsets or _compression_table(query)
            _write_name(packet, name, name_offsets, point=True)
        content = data[0] if data else b""
        if len(data) <= 1 and isinstance(content, bytes) and len(content) <= 0xFFFF:
            packet += _RECORD_HEADER.pack(type_, cls, ttl & 0xFFFFFFFF, len(content)) + content
        else:
            name_offsets = name_offsets or _compression_table(query)
            _write_record_body(packet, type_, cls, ttl, data, name_offsets)
    return bytes(packet)


def _compression_table(query: Query) -> dict[str, int]:
    """Return the compression table that `_write_name` would have built for a shortcut question."""
    name_offsets = {}
    name = query.name or "."
    offset = 0
    while length := query.question[offset]:
        name_offsets[name[offset:]] = HEADER_BYTES + offset
        offset += length + 1
    return name_offsets


def _write_record_body(
    out: bytearray, type_: int, cls: int, ttl: int, data: Sequence[bytes | str], name_offsets: dict[str, int] | None
) -> None:
    """Write the part of a record that follows its owner's name."""
    start = len(out) + _RECORD_HEADER.size
    out += _RECORD_HEADER.pack(type_, cls, ttl & 0xFFFFFFFF, 0)
    for part in data:
        if isinstance(part, bytes):
            out += part
        else:
            _write_name(out, part, name_offsets, point=type_ in _COMPRESSIBLE_TYPES)
    size = len(out) - start
    if size > 0xFFFF:
        raise CannotPack("DNS record exceeds 65535 octets")
    out[start - 2 : start] = _UINT16.pack(size)


def _write_name(out: bytearray, name: str, name_offsets: dict[str, int] | None, *, point: bool) -> None:
    """Write a domain name.

    If `name_offsets` is given, record each suffix in it. If `point` is set, replace the longest known suffix with a
    compression pointer.
    """
    if name == ".":
        out.append(0)
        return
    start_offset = len(out)
    rest = name if name.endswith(".") else f"{name}."
    while rest:
        if name_offsets is not None:
            offset = name_offsets.get(rest)
            if offset is None:
                if len(out) < POINTER_LIMIT:
                    name_offsets[rest] = len(out)
            elif point:
                out += _UINT16.pack(0xC000 | offset)
                return
            else:  # the shorter suffixes were recorded with this one
                out += _pack_labels(rest)
                break
        label, rest = _pack_first_label(rest)
        out += label
    out.append(0)
    if len(out) - start_offset > NAME_BYTES_MAX:
        raise CannotPack("DNS name exceeds 255 octets")


@lru_cache(maxsize=LABEL_CACHE_SIZE)
def _pack_labels(name: str) -> bytes:
    """Return all labels of a name with their lengths. Raises CannotPack."""
    buffer = b""
    while name:
        label, name = _pack_first_label(name)
        buffer += label
    return buffer


@lru_cache(maxsize=LABEL_CACHE_SIZE)
def _pack_first_label(name: str) -> tuple[bytes, str]:
    """Return the first label with its length, and the rest of the name. Raises CannotPack."""
    label, rest = _next_label(name)
    if not 0 < len(label) <= LABEL_BYTES_MAX:
        raise CannotPack(f"invalid DNS label length: {len(label)} octets")
    if len(name) > 4 * NAME_BYTES_MAX:  # even if every octet is escaped
        raise CannotPack("DNS name exceeds 255 octets")
    return b"%c%b" % (len(label), label), rest


def _next_label(rest: str) -> tuple[bytes, str]:
    """Return the octets of the first label, and the rest of the name after the dot."""
    label, _, remainder = rest.partition(".")
    if "\\" not in label:
        return label.encode("utf-8", "surrogateescape"), remainder
    label_bytes = bytearray()
    position = 0
    while position < len(rest) and rest[position] != ".":
        if rest[position] != "\\":
            label_bytes += rest[position].encode("utf-8", "surrogateescape")
            position += 1
        elif (
            rest[position + 1 : position + 4].isascii()
            and rest[position + 1 : position + 4].isdigit()
            and position + 4 <= len(rest)
        ):
            label_bytes.append(int(rest[position + 1 : position + 4]) & 0xFF)
            position += 4
        else:
            label_bytes += rest[position + 1 : position + 2].encode("utf-8", "surrogateescape")
            position += 2
    return bytes(label_bytes), rest[position + 1 :]
