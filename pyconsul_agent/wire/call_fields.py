"""Extracts the token and datacenter from an encoded RPC request without decoding the rest of it."""

from __future__ import annotations

import msgpack

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire.msgpack import TEXT_ERROR_HANDLER

FIELDS_MAX = 256
"""The maximum number of fields accepted. No valid request has this many."""
_STRING_MARKERS = frozenset((*range(0xA0, 0xC0), 0xC4, 0xC5, 0xC6, 0xD9, 0xDA, 0xDB))


def token_and_datacenter(body: bytes) -> tuple[str, str]:
    """Return the request's token and datacenter, each empty if absent. Raises DecodeError."""
    try:
        values = _StringReader(body)
        if body[0] in _STRING_MARKERS:  # one raw string containing the kind and then the map (see `wire.config_entry`)
            values = _StringReader(values.raw())
            values.raw()
        count = values.unpacker.read_map_header()
        if count > FIELDS_MAX:
            raise DecodeError(f"a request can have at most {FIELDS_MAX} fields")
        fields = {b"Token": b"", b"Datacenter": b""}
        for _ in range(count):
            if (name := values.raw()) in fields:
                fields[name] = values.raw()
            else:
                values.unpacker.skip()
    except (ValueError, IndexError, msgpack.UnpackException) as error:
        raise DecodeError(f"malformed msgpack: {type(error).__name__}") from error
    return fields[b"Token"].decode("utf-8", TEXT_ERROR_HANDLER), fields[b"Datacenter"].decode(
        "utf-8", TEXT_ERROR_HANDLER
    )


class _StringReader:
    """A msgpack reader that returns strings and skips all other values."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.unpacker = msgpack.Unpacker(raw=True, max_buffer_size=max(1, len(data)))
        self.unpacker.feed(data)

    def raw(self) -> bytes:
        """Return the next value if it is a string. Otherwise skip it and return empty bytes."""
        if self._data[self.unpacker.tell()] in _STRING_MARKERS:
            return bytes(self.unpacker.unpack())
        self.unpacker.skip()
        return b""
