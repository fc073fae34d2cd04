"""The mark of a Raft entry that is applied as Consul applies it (docs/internals/raft.md#marked-entries).

Releases up to 0.11.0 differ from Consul in two ways. They skip a chunk that starts like a log verifier's checkpoint,
and they ignore a registration that only changes a free-form 1 to true. An entry without the mark must always be applied
that way: otherwise a replay would bring back a lost write, and undo the later writes that relied on its absence. So the
correct rules hold only for marked entries. Consul and those releases ignore the mark.
"""

from __future__ import annotations

from pyconsul_agent.primitives.patterns import pattern
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.commands import IGNORE_UNKNOWN, CommandType
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.wire.raft import ChunkInfo, decode_chunk_info, encode_chunk_info

CHECKPOINT_TYPES = bytes((CommandType.LOG_VERIFIER, CommandType.LOG_VERIFIER | IGNORE_UNKNOWN))
"""The bytes with which the data of a checkpoint can start."""
_CHECKPOINT_MAGIC = 0xAFD1F9D60392A503.to_bytes(8, "little")
"""The start of a checkpoint's extensions. No valid protobuf message starts with it."""
_REGISTRATION_TYPES = bytes((CommandType.REGISTER, CommandType.TXN))
_CONFIG_MAP = pattern(rb"\xa6Config[\x81-\x8f\xde\xdf]")
_ARGUMENTS_MAP = pattern(rb"\xa9Arguments[\x81-\x8f\xde\xdf]")
"""A proxy's free-form fields with a map that is not empty. Other data may match too, and the mark does it no harm.

Two patterns that start with a literal are searched several times as fast as one with alternatives.
"""


def is_checkpoint(data: bytes, extensions: bytes | None) -> bool:
    """Return whether an entry is a checkpoint of Consul's log verifier, which changes no state."""
    return bool(data) and data[0] in CHECKPOINT_TYPES and (not extensions or extensions.startswith(_CHECKPOINT_MAGIC))


def needs_mark(data: bytes, extensions: bytes | None) -> bool:
    """Return whether the mark can change how a command's entry is applied."""
    if not data:
        return False
    if data[0] in _REGISTRATION_TYPES:
        return bool(_CONFIG_MAP.search(data) or _ARGUMENTS_MAP.search(data))
    return data[0] in CHECKPOINT_TYPES and not is_checkpoint(data, extensions)


def with_mark(extensions: bytes | None) -> bytes:
    """Return an entry's extensions with the mark. Raises DecodeError."""
    info = decode_chunk_info(extensions) if extensions else ChunkInfo(op_num=0, sequence_num=0, num_chunks=1)
    return encode_chunk_info(replace(info, is_marked=True))


def from_consul(entry: LogEntry) -> LogEntry:
    """Return an entry that Consul applies, in the form in which we apply it alike. Raises DecodeError."""
    if entry.type != EntryType.COMMAND or not needs_mark(entry.data or b"", entry.extensions):
        return entry
    return replace(entry, extensions=with_mark(entry.extensions))
