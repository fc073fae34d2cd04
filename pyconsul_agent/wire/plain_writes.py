"""Commands of the log that set one key, written and read without building structs.

All of it gives the bytes and values that `wire.msgpack` would give, or None.
"""

from __future__ import annotations

import re
from dataclasses import replace

from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.requests import KVSRequest
from pyconsul_agent.wire import msgpack

_BETWEEN = b"\xa9LockIndex\x00\xabModifyIndex\x00\xa7Session\xa0\xa5Value"
"""Between the key and the value."""
_NIL = b"\xc0"
_LENGTH = rb"([\xa0-\xbf]|\xda..)"
_SHORT_TEXT = b"|".join(b"%c.{%d}" % (0xA0 + size, size) for size in range(32))
_SET = re.compile(
    rb"%c\x84\xaaDatacenter(?:%b)\xa6DirEnt\x87\xabCreateIndex\x00\xa5Flags\x00\xa3Key%b([^\xa9]*+)%b(?:\xc0|%b(.*))"
    rb"\xa2Op\xa3set\xa5Token(?:\xa0|\xda\x00\x24.{36})" % (CommandType.KVS, _SHORT_TEXT, _LENGTH, _BETWEEN, _LENGTH),
    re.DOTALL,
)
"""No flags; a UUID for a token, or none. The two lengths are still to be checked."""
_COMMAND_BYTES_MAX = 0xFFFF


def around_set(request: KVSRequest) -> tuple[bytes, bytes] | None:
    """What stands before the key and after the value in the command of an unconditional write."""
    empty = replace(request, dir_ent=replace(request.dir_ent, key=b"", value=None))
    parts = msgpack.encode(empty).split(b"\xa0" + _BETWEEN + _NIL)
    return (bytes((CommandType.KVS,)) + parts[0], parts[1]) if request.op == "set" and len(parts) == 2 else None


def set_command(around: tuple[bytes, bytes], key: bytes, value: bytes) -> bytes:
    """For keys and values below 64 KiB. An empty value is nil."""
    return b"".join((around[0], _length(key), key, _BETWEEN, _length(value) if value else _NIL, value, around[1]))


def split_set(command: bytes) -> tuple[bytes, bytes | None] | None:
    """Key and value, if this is the usual form of a command that sets nothing else."""
    found = _SET.fullmatch(command) if len(command) <= _COMMAND_BYTES_MAX else None
    if found is None:
        return None
    key_length, key, value_length, value = found.groups()
    return (key, value) if key_length == _length(key) and (value is None or value_length == _length(value)) else None


def _length(text: bytes) -> bytes:
    size = len(text)
    return (0xA0 + size).to_bytes(1) if size < 32 else (0xDA0000 + size).to_bytes(3)
