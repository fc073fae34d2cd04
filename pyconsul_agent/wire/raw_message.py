"""A protobuf message without a schema: fields are read or replaced by number, and all others are preserved."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire.protobuf import BYTES, FIXED64, VARINT, bytes_field, number_field, parse_fields, varint


class RawMessage:
    """An immutable message whose missing fields read as zero values. The constructor and getters raise DecodeError."""

    def __init__(self, data: bytes = b"") -> None:
        self.data = data
        self._fields = parse_fields(data)
        self.numbers = frozenset(number for number, _, _ in self._fields)

    def only(self, *known_numbers: int) -> RawMessage:
        """Return this message. Raises DecodeError if it has fields other than `known_numbers`."""
        if unknown_numbers := self.numbers.difference(known_numbers):
            raise DecodeError(f"unknown protobuf field {min(unknown_numbers)}")
        return self

    def _field_values(self, number: int, wire_type: int) -> list[Any]:
        if any(field_number == number and kind != wire_type for field_number, kind, _ in self._fields):
            raise DecodeError(f"protobuf field {number} does not have wire type {wire_type}")
        return [value for field_number, _, value in self._fields if field_number == number]

    def integer(self, number: int) -> int:
        """Return a varint field."""
        return int([0, *self._field_values(number, VARINT)][-1])

    def texts(self, number: int) -> list[str]:
        """Return a repeated string field."""
        return [item.decode("utf-8", "surrogateescape") for item in self._field_values(number, BYTES)]

    def text(self, number: int) -> str:
        """Return a string field."""
        return ["", *self.texts(number)][-1]

    def message(self, number: int) -> RawMessage:
        """Return a nested message field."""
        return RawMessage(b"".join(self._field_values(number, BYTES)))

    def replace(self, changes: Mapping[int, int | str | list[str] | RawMessage | None]) -> RawMessage:
        """Return a copy with these fields set, sorted by number. None or a zero value removes a field."""
        parts = [
            (number, _encode_field(number, kind, value))
            for number, kind, value in self._fields
            if number not in changes
        ]
        for number, value in changes.items():
            if not value:
                continue
            if isinstance(value, RawMessage):
                parts.append((number, bytes_field(number, value.data)))
            elif isinstance(value, int):
                parts.append((number, number_field(number, value)))
            else:
                texts = [value] if isinstance(value, str) else value
                parts += [(number, bytes_field(number, text.encode("utf-8", "surrogateescape"))) for text in texts]
        return RawMessage(b"".join(data for _, data in sorted(parts, key=lambda part: part[0])))


def _encode_field(number: int, kind: int, value: Any) -> bytes:
    if kind == BYTES:
        return bytes_field(number, value)
    if kind == VARINT:
        return number_field(number, value)
    return varint(number << 3 | kind) + int(value).to_bytes(8 if kind == FIXED64 else 4, "little")
