"""The wrappers of a datagram, outermost first: label, encryption (see `gossip_crypto`), CRC, compression, compound.

| wrapper  | layout |
|----------|--------|
| label    | `f4`, length u8 (1..255), label, rest |
| CRC      | `0c`, CRC-32 IEEE u32 big endian of the rest, rest; only outermost |
| compress | `09`, msgpack map {Algo 0, Buf}; inside is one message or a compound |
| compound | `07`, count u8, count x length u16 big endian, parts; never inside a compound |

pyconsul adds its own limits: a message may be nested in at most one compress wrapper and one compound, and a datagram
may decompress to at most 64 KiB. Protocol: docs/internals/gossip.md, sections 1.2 to 1.4.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import MutableRecord, Record, field
from pyconsul_agent.structs.base import wire
from pyconsul_agent.wire.gossip import MessageType, convert_checked, unpack_first
from pyconsul_agent.wire.lzw import compress, decompress
from pyconsul_agent.wire.msgpack import encode

COMPOUND_PARTS_MAX = 255
COMPOUND_PART_OVERHEAD = 2
COMPOUND_HEADER_OVERHEAD = 2
CRC_OVERHEAD = 5
LABEL_BYTES_MAX = 255
PACKET_OUTPUT_MAX = 64 * 1024
STREAM_OUTPUT_MAX = 40 * 1024 * 1024
COMPRESSION_RATIO_MAX = 256
"""The maximum compression ratio for output over `PACKET_OUTPUT_MAX`, to guard against decompression bombs.

Real node lists and tags have ratios of 2 to 30.
"""


class Compressed(Record):
    """The body of a compressed message. The only supported algorithm is 0 (LZW)."""

    algorithm: int = wire("Algo", 0, bits=8)
    buffer: bytes = wire("Buf", b"")


class PacketParts(MutableRecord):
    """The contents of a datagram: the complete messages in order, and the parts that could not be read."""

    messages: list[bytes] = field(default_factory=list)
    truncated: int = 0
    errors: list[str] = field(default_factory=list)


# --- building -------------------------------------------------------------------------------------------------


def pack_compounds(parts: Sequence[bytes]) -> list[bytes]:
    """Pack the parts into compound messages of at most 255 parts each."""
    return [
        _pack_compound(parts[start : start + COMPOUND_PARTS_MAX]) for start in range(0, len(parts), COMPOUND_PARTS_MAX)
    ]


def _pack_compound(parts: Sequence[bytes]) -> bytes:
    lengths = struct.pack(f">{len(parts)}H", *map(len, parts))
    return b"".join((b"\x07", bytes((len(parts),)), lengths, *parts))


def compress_message(message: bytes) -> bytes:
    """Wrap `message` in a compress message, even if that makes it longer."""
    return b"\x09" + encode(Compressed(0, compress(message)))


def add_crc(message: bytes) -> bytes:
    """Prefix `message` with its CRC."""
    return b"\x0c" + zlib.crc32(message).to_bytes(4, "big") + message


def label_header(label: bytes) -> bytes:
    """Return the header that precedes each packet, or that a stream's opener sends once. Empty without a label."""
    if not label:
        return b""
    if len(label) > LABEL_BYTES_MAX:
        raise ValueError(f"a label must be at most {LABEL_BYTES_MAX} bytes")
    return bytes((MessageType.HAS_LABEL, len(label))) + label


# --- opening --------------------------------------------------------------------------------------------------


def split_label(data: bytes) -> tuple[bytes, bytes]:
    """Split a packet into (label or empty bytes, rest). Raises DecodeError for an empty or truncated label."""
    if not data or data[0] != MessageType.HAS_LABEL:
        return b"", data
    if len(data) < 2 or data[1] == 0 or len(data) < 2 + data[1]:
        raise DecodeError("truncated label header")
    end = 2 + data[1]
    return data[2:end], data[end:]


def verify_and_strip_crc(data: bytes) -> bytes:
    """Verify and strip the CRC, if there is one. Raises DecodeError on a mismatch."""
    if not data or data[0] != MessageType.HAS_CRC:
        return data
    if len(data) < CRC_OVERHEAD:
        raise DecodeError("truncated CRC header")
    payload = data[CRC_OVERHEAD:]
    if zlib.crc32(payload) != int.from_bytes(data[1:CRC_OVERHEAD], "big"):
        raise DecodeError("packet CRC does not match")
    return payload


def decompress_message(data: bytes, output_max: int) -> bytes:
    """Decompress a compress message, given with its type byte. Raises DecodeError, including for empty output."""
    return decompress_buffer(unpack_first(data, 1), output_max)


def decompress_buffer(value: object, output_max: int) -> bytes:
    """Decompress an unpacked compress map, limited by `output_max` and the maximum ratio. Raises DecodeError."""
    compressed_message = convert_checked(Compressed, value)
    if compressed_message.algorithm != 0:
        raise DecodeError(f"unknown compression algorithm {compressed_message.algorithm}")
    plausible_bytes_max = max(PACKET_OUTPUT_MAX, COMPRESSION_RATIO_MAX * len(compressed_message.buffer))
    data = decompress(compressed_message.buffer, min(output_max, plausible_bytes_max))
    if not data:
        raise DecodeError("compressed message is empty")
    return data


def unpack_compound(data: bytes) -> tuple[list[bytes], int]:
    """Return (complete parts, number of truncated parts). Raises DecodeError if the length table is truncated."""
    if len(data) < 2:
        raise DecodeError("compound message has no part count")
    count = data[1]
    start = 2 + 2 * count
    if len(data) < start:
        raise DecodeError("compound message has truncated part lengths")
    parts = []
    for length in struct.unpack_from(f">{count}H", data, 2):
        end = start + length
        if end > len(data):
            break
        parts.append(data[start:end])
        start = end
    return parts, count - len(parts)


def open_packet_body(data: bytes) -> PacketParts:
    """Extract the messages from a decrypted datagram without its label. Raises DecodeError if nothing can be read.

    An error in one part of a compound discards only that part.
    """
    parts = PacketParts()
    _collect_messages(verify_and_strip_crc(data), parts, PACKET_OUTPUT_MAX, may_compress=True, may_compound=True)
    return parts


_WRAPPER_TYPES = frozenset({MessageType.COMPRESS, MessageType.COMPOUND, MessageType.HAS_CRC, MessageType.HAS_LABEL})


def _collect_messages(
    data: bytes, packet_parts: PacketParts, output_left: int, *, may_compress: bool, may_compound: bool
) -> int:
    """Collect the messages in `data`, and return the datagram's remaining decompression budget in bytes."""
    if not data:
        raise DecodeError("empty message")
    kind = data[0]
    if kind == MessageType.COMPRESS:
        if not may_compress:
            raise DecodeError("compressed twice")
        inner_message = decompress_message(data, output_left)
        return _collect_messages(
            inner_message, packet_parts, output_left - len(inner_message), may_compress=False, may_compound=may_compound
        )
    if kind == MessageType.COMPOUND:
        if not may_compound:
            raise DecodeError("compound messages cannot be nested")
        parts, truncated_count = unpack_compound(data)
        packet_parts.truncated += truncated_count
        for part in parts:
            if part and part[0] not in _WRAPPER_TYPES:
                packet_parts.messages.append(part)
                continue
            try:
                output_left = _collect_messages(
                    part, packet_parts, output_left, may_compress=may_compress, may_compound=False
                )
            except DecodeError as error:
                packet_parts.errors.append(str(error))
        return output_left
    if kind == MessageType.HAS_CRC or kind == MessageType.HAS_LABEL:
        raise DecodeError(f"message type {kind} is not allowed inside another message")
    packet_parts.messages.append(data)
    return output_left
