"""Encodes `KVS.Apply` requests that differ only in key and value, without building structs.

The result is always the bytes that `wire.msgpack` would produce.
"""

from __future__ import annotations

from typing import NamedTuple

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.requests import KVSRequest
from pyconsul_agent.wire import msgpack

TRUE, FALSE = b"\xc3", b"\xc2"
"""The encoded responses of `KVS.Apply`."""

_KEY, _VALUE = b"\xa3Key", b"\xa5Value"
_EMPTY_STRING, _NIL = b"\xa0", b"\xc0"


class WriteTemplate(NamedTuple):
    """An encoded request with placeholders for its key and its value."""

    before_key: bytes
    before_value: bytes
    after_value: bytes


def template_of(request: KVSRequest) -> WriteTemplate | None:
    """Return the template of a request, or None if another field contains bytes that look like a placeholder."""
    blank_request = msgpack.encode(replace(request, dir_ent=replace(request.dir_ent, key=b"", value=None)))
    if blank_request.count(_KEY + _EMPTY_STRING) != 1 or blank_request.count(_VALUE + _NIL) != 1:
        return None
    before_key, _, rest = blank_request.partition(_KEY + _EMPTY_STRING)
    before_value, _, after_value = rest.partition(_VALUE + _NIL)
    return WriteTemplate(before_key + _KEY, before_value + _VALUE, after_value)


def encode_write(template: WriteTemplate, key: bytes, value: bytes) -> bytes:
    """Fill in a key and a value, each shorter than 64 KiB. An empty value is nil."""
    before_key, before_value, after_value = template
    value_header = _string_header(value) if value else _NIL
    return b"".join((before_key, _string_header(key), key, before_value, value_header, value, after_value))


def _string_header(text: bytes) -> bytes:
    size = len(text)
    return (0xA0 + size).to_bytes(1) if size < 32 else (0xDA0000 + size).to_bytes(3)
