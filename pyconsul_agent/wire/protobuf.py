"""A table-driven Protocol Buffers (proto3) codec. A `Message` lists a struct's fields and their encodings.

Only the features that Consul's gRPC needs are implemented. Fields are written in order of their numbers, zero values
are left out unless a field says otherwise, maps are sorted by key; unknown fields are skipped. Nil and empty lists and
maps cannot be told apart: both are read as nil.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.structs.base import NANOSECONDS_PER_SECOND, Duration

VARINT = 0
FIXED64 = 1
BYTES = 2
FIXED32 = 5
VARINT_BYTES_MAX = 10
ELEMENTS_MAX = 200_000
"""The maximum fields per message, including nested ones. Each may become an object larger than its encoding."""
DEPTH_MAX = 32
"""The maximum nesting of messages. Only a free-form `Struct` can be deeply nested."""

_UINT64_MASK = (1 << 64) - 1


# --- bytes ----------------------------------------------------------------------------------------------------


def varint(value: int) -> bytes:
    """Encode a varint. Negative numbers take 10 bytes, as usual in proto3."""
    value &= _UINT64_MASK
    if value < 0x80:
        return bytes((value,))
    buffer = bytearray()
    while value >= 0x80:
        buffer.append(value & 0x7F | 0x80)
        value >>= 7
    buffer.append(value)
    return bytes(buffer)


def number_field(number: int, value: int) -> bytes:
    """Encode a varint field, including its key."""
    return varint(number << 3 | VARINT) + varint(value)


def bytes_field(number: int, data: bytes) -> bytes:
    """Encode a length-delimited field, including its key."""
    return varint(number << 3 | BYTES) + varint(len(data)) + data


class ElementBudget:
    """The number of elements that one `decode` call may still create."""

    __slots__ = ("elements",)

    def __init__(self) -> None:
        self.elements = ELEMENTS_MAX

    def decode_into(self, depth: int) -> None:
        self.elements -= 1
        if self.elements < 0:
            raise DecodeError("too many protobuf fields")
        if depth > DEPTH_MAX:
            raise DecodeError("protobuf messages are nested too deeply")


def read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the unsigned number at `offset`, and the offset after it. Raises DecodeError."""
    value = 0
    for length in range(VARINT_BYTES_MAX):
        if offset >= len(data):
            raise DecodeError("protobuf number is truncated", offset=offset)
        byte = data[offset]
        offset += 1
        value |= (byte & 0x7F) << (7 * length)
        if byte < 0x80:
            if value > _UINT64_MASK:
                break
            return value, offset
    raise DecodeError("protobuf number is too long", offset=offset)


def _fields(data: bytes, budget: ElementBudget, depth: int) -> Iterator[tuple[int, int, Any]]:
    """Yield (number, wire type, value) for each field.

    Values are bytes if length-delimited, or else 64-bit integers.
    """
    offset = 0
    while offset < len(data):
        budget.decode_into(depth)
        key, offset = read_varint(data, offset)
        number = key >> 3
        kind = key & 7
        if not 0 < number < 1 << 29:
            raise DecodeError(f"invalid protobuf field number {number}", offset=offset)
        value: Any
        if kind == VARINT:
            value, offset = read_varint(data, offset)
        elif kind == BYTES:
            length, offset = read_varint(data, offset)
            if length > len(data) - offset:
                raise DecodeError("protobuf field is truncated", offset=offset)
            value, offset = data[offset : offset + length], offset + length
        elif kind in (FIXED64, FIXED32):
            width = 8 if kind == FIXED64 else 4
            if width > len(data) - offset:
                raise DecodeError("protobuf field is truncated", offset=offset)
            value, offset = int.from_bytes(data[offset : offset + width], "little"), offset + width
        else:
            raise DecodeError(f"unsupported protobuf wire type {kind}", offset=offset)
        yield number, kind, value


def parse_fields(data: bytes) -> list[tuple[int, int, Any]]:
    """Return (number, wire type, value) for each field of a message, without a schema. Raises DecodeError."""
    return list(_fields(data, ElementBudget(), 0))


# --- fields ---------------------------------------------------------------------------------------------------


class Field:
    """The encoding of one struct attribute.

    `decode_into` adds decoded values to `target`, the constructor's arguments.
    """

    wire_type = BYTES

    def __init__(self, number: int, name: str) -> None:
        self.number = number
        self.name = name

    def write(self, value: Any) -> bytes:
        """Encode the field with its key. Return empty bytes if it is omitted."""
        raise NotImplementedError

    def encode_from(self, source: Any) -> bytes:
        """Encode this field's attribute of `source`."""
        return self.write(getattr(source, self.name))

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        """Decode one occurrence of the field and add it to `target`."""
        raise NotImplementedError


class Text(Field):
    """A string field."""

    def write(self, value: Any) -> bytes:
        return bytes_field(self.number, value.encode("utf-8", "surrogateescape")) if value else b""

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        target[self.name] = value.decode("utf-8", "surrogateescape")


class Blob(Field):
    """A bytes field."""

    def write(self, value: Any) -> bytes:
        return bytes_field(self.number, value) if value else b""

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        target[self.name] = value


class RepeatedText(Field):
    """A repeated string field, represented as a tuple or None."""

    def write(self, value: Any) -> bytes:
        return b"".join(bytes_field(self.number, item.encode("utf-8", "surrogateescape")) for item in value or ())

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        target.setdefault(self.name, []).append(value.decode("utf-8", "surrogateescape"))


class Unsigned(Field):
    """A uint32, uint64 or enum field."""

    wire_type = VARINT

    def write(self, value: Any) -> bytes:
        return number_field(self.number, value) if value else b""

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        target[self.name] = value


class RepeatedUnsigned(Unsigned):
    """A repeated, unpacked unsigned integer field, represented as a tuple or None."""

    def write(self, value: Any) -> bytes:
        return b"".join(number_field(self.number, item) for item in value or ())

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        target.setdefault(self.name, []).append(value)


class Signed(Unsigned):
    """An int32 field. As in all implementations, only the low 32 bits are used when decoding."""

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        value &= 0xFFFFFFFF
        target[self.name] = value - (1 << 32) if value >= 1 << 31 else value


class Signed64(Unsigned):
    """An int64 field."""

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        target[self.name] = value - (1 << 64) if value >= 1 << 63 else value


class Flag(Unsigned):
    """A bool field."""

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        target[self.name] = value != 0


class Nested(Field):
    """A nested message field. An empty message is written, but None is omitted."""

    def __init__(self, number: int, name: str, message: Message[Any]) -> None:
        super().__init__(number, name)
        self._message = message

    def write(self, value: Any) -> bytes:
        return b"" if value is None else bytes_field(self.number, self._message.encode(value))

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        # compat: protobuf merges a message field that occurs twice. Consul never writes one twice, so the last one wins
        # here.
        target[self.name] = self._message.read(value, budget, depth + 1)


class RepeatedNested(Nested):
    """A repeated message field, represented as a tuple or None."""

    def write(self, value: Any) -> bytes:
        return b"".join(bytes_field(self.number, self._message.encode(item)) for item in value or ())

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        target.setdefault(self.name, []).append(self._message.read(value, budget, depth + 1))


class Inline(Field):
    """A nested message, such as `RaftIndex`, whose fields are attributes of the enclosing struct.

    If it has no fields, an empty message is written.
    """

    def __init__(self, number: int, *inner_fields: Field) -> None:
        super().__init__(number, "")
        self._inner = inner_fields
        self._fields_by_number = {field.number: field for field in inner_fields}

    def encode_from(self, source: Any) -> bytes:
        return bytes_field(self.number, b"".join(field.encode_from(source) for field in self._inner))

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        for number, kind, inner_value in _fields(value, budget, depth + 1):
            field = self._fields_by_number.get(number)
            if field is not None and field.wire_type == kind:
                field.decode_into(target, inner_value, budget, depth + 1)


class MapOf(Field):
    """A `map<string, X>` field, represented as a dict or None.

    `inner_field` writes and reads one value as field 2; `zero_value` is its zero value.
    """

    def __init__(self, number: int, name: str, inner_field: Field, zero_value: Any) -> None:
        super().__init__(number, name)
        self._inner_field = inner_field
        self._zero_value = zero_value

    def write(self, value: Any) -> bytes:
        entries = []
        for key in sorted(value or ()):
            name = bytes_field(1, key.encode("utf-8", "surrogateescape"))
            # Go always writes both fields of a map entry, even if they are empty.
            item = self._inner_field.write(value[key]) or bytes_field(2, b"")
            entries.append(bytes_field(self.number, name + item))
        return b"".join(entries)

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        entry: dict[str, Any] = {}
        for number, kind, inner_value in _fields(value, budget, depth + 1):
            if kind == BYTES and number == 1:
                entry["key"] = inner_value.decode("utf-8", "surrogateescape")
            elif kind == BYTES and number == 2:
                entry.pop(self._inner_field.name, None)
                self._inner_field.decode_into(entry, inner_value, budget, depth + 1)
        item = entry.get(self._inner_field.name, self._zero_value)
        target.setdefault(self.name, {})[entry.get("key", "")] = tuple(item) if isinstance(item, list) else item


class DurationField(Field):
    """A google.protobuf.Duration field, represented as integer nanoseconds. It is written even if it is zero."""

    def write(self, value: Any) -> bytes:
        sign = -1 if value < 0 else 1
        whole_seconds, nanoseconds = divmod(abs(value), NANOSECONDS_PER_SECOND)
        parts = (number_field(1, sign * whole_seconds) if whole_seconds else b"") + (
            number_field(2, sign * nanoseconds) if nanoseconds else b""
        )
        return bytes_field(self.number, parts)

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        parts = {1: 0, 2: 0}
        for number, kind, inner_value in _fields(value, budget, depth + 1):
            if kind == VARINT and number in parts:
                parts[number] = inner_value - (1 << 64) if inner_value >= 1 << 63 else inner_value
        total = parts[1] * NANOSECONDS_PER_SECOND + parts[2]
        if not -(1 << 63) <= total < 1 << 63:
            raise DecodeError("duration out of range")
        target[self.name] = Duration(total)


# --- messages -------------------------------------------------------------------------------------------------


class Message[StructT]:
    """The mapping between a struct and a protobuf message."""

    def __init__(self, struct_type: Callable[..., StructT], *fields: Field) -> None:
        self._struct_type = struct_type
        self._fields = tuple(sorted(fields, key=lambda field: field.number))
        self._fields_by_number = {field.number: field for field in fields}

    def encode(self, value: StructT) -> bytes:
        """Encode the message without a length prefix."""
        return b"".join([field.encode_from(value) for field in self._fields])

    def decode(self, data: bytes) -> StructT:
        """Decode a message. Raises DecodeError."""
        return self.read(data, ElementBudget(), 0)

    def read(self, data: bytes, budget: ElementBudget, depth: int) -> StructT:
        """Decode a nested message, sharing the budget of the enclosing one."""
        values: dict[str, Any] = {}
        for number, kind, value in _fields(data, budget, depth):
            field = self._fields_by_number.get(number)
            if field is None:
                continue
            if field.wire_type != kind:
                raise DecodeError(f"protobuf field {number} has unexpected wire type {kind}")
            field.decode_into(values, value, budget, depth)
        return self._struct_type(
            **{key: tuple(item) if isinstance(item, list) else item for key, item in values.items()}
        )


class FreeForm(Field):
    """A google.protobuf.Struct field, which is a map of JSON values.

    Numbers are decoded as floats, and bytes are encoded as strings.
    """

    def write(self, value: Any) -> bytes:
        return b"" if value is None else bytes_field(self.number, _write_struct(value, 0))

    def decode_into(self, target: dict[str, Any], value: Any, budget: ElementBudget, depth: int) -> None:
        target[self.name] = _read_struct(value, budget, depth + 1)


def _text_bytes(value: Any) -> bytes:
    return bytes(value) if isinstance(value, (bytes, bytearray)) else str(value).encode("utf-8", "surrogateescape")


def _write_struct(value: Mapping[Any, Any], depth: int) -> bytes:
    pairs = sorted((_text_bytes(key), item) for key, item in value.items())
    return b"".join(
        bytes_field(1, bytes_field(1, key) + bytes_field(2, _write_value(item, depth + 1))) for key, item in pairs
    )


def _write_value(value: Any, depth: int) -> bytes:
    if value is None or depth > DEPTH_MAX:
        return number_field(1, 0)
    if isinstance(value, bool):
        return number_field(4, value)
    if isinstance(value, (int, float)):
        return varint(2 << 3 | FIXED64) + _pack_double(float(value))
    if isinstance(value, Mapping):
        return bytes_field(5, _write_struct(value, depth))
    if isinstance(value, (list, tuple)):
        return bytes_field(6, b"".join(bytes_field(1, _write_value(item, depth + 1)) for item in value))
    return bytes_field(3, _text_bytes(value))


def _pack_double(value: float) -> bytes:
    return struct.pack("<d", value)


def _read_struct(data: bytes, budget: ElementBudget, depth: int) -> dict[str, Any]:
    members: dict[str, Any] = {}
    for number, kind, entry in _fields(data, budget, depth):
        if (number, kind) != (1, BYTES):
            continue
        key = ""
        item = None
        for inner_number, inner_kind, inner_value in _fields(entry, budget, depth + 1):
            if (inner_number, inner_kind) == (1, BYTES):
                key = inner_value.decode("utf-8", "surrogateescape")
            elif (inner_number, inner_kind) == (2, BYTES):
                item = _read_value(inner_value, budget, depth + 2)
        members[key] = item
    return members


def _read_value(data: bytes, budget: ElementBudget, depth: int) -> Any:
    result: Any = None
    for number, kind, value in _fields(data, budget, depth):
        match number, kind:
            case 2, 1:
                result = struct.unpack("<d", value.to_bytes(8, "little"))[0]
            case 3, 2:
                result = value.decode("utf-8", "surrogateescape")
            case 4, 0:
                result = value != 0
            case 5, 2:
                result = _read_struct(value, budget, depth + 1)
            case 6, 2:
                items = _fields(value, budget, depth + 1)
                result = [
                    _read_value(item, budget, depth + 2)
                    for item_number, item_kind, item in items
                    if (item_number, item_kind) == (1, BYTES)
                ]
            case _:
                result = None
    return result
