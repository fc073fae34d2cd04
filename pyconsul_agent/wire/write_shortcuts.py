"""Commands of the log that set one key, written without building structs.

All of it gives the bytes that `wire.msgpack` would give, or None.
"""

from __future__ import annotations

from pyconsul_agent.record import replace
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.requests import KVSRequest
from pyconsul_agent.wire import msgpack

_BETWEEN = b"\xa9LockIndex\x00\xabModifyIndex\x00\xa7Session\xa0\xa5Value"
"""Between the key and the value."""
_NIL = b"\xc0"


def around_set(request: KVSRequest) -> tuple[bytes, bytes] | None:
    """What stands before the key and after the value in the command of an unconditional write."""
    empty = replace(request, dir_ent=replace(request.dir_ent, key=b"", value=None))
    parts = msgpack.encode(empty).split(b"\xa0" + _BETWEEN + _NIL)
    return (bytes((CommandType.KVS,)) + parts[0], parts[1]) if request.op == "set" and len(parts) == 2 else None


def set_command(around: tuple[bytes, bytes], key: bytes, value: bytes) -> bytes:
    """For keys and values below 64 KiB. An empty value is nil."""
    return b"".join((around[0], _length(key), key, _BETWEEN, _length(value) if value else _NIL, value, around[1]))


def _length(text: bytes) -> bytes:
    size = len(text)
    return (0xA0 + size).to_bytes(1) if size < 32 else (0xDA0000 + size).to_bytes(3)
