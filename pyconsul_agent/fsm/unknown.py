"""Handles commands and snapshot records of later servers with unknown parts
(docs/reference/differences.md#unknown-data).

They are committed, so they cannot be refused to their sender: each is kept, or its loss is noted by name.
"""

from __future__ import annotations

from typing import TypeVar

from pyconsul_agent.errors import RPCError
from pyconsul_agent.state import dropped_data
from pyconsul_agent.state.store import Txn
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.wire.msgpack import unpack
from pyconsul_agent.wire.unknown_fields import build_noting_unknown

T = TypeVar("T")


class NotApplied(RPCError):
    """A command is passed over whole; the text names what it is about."""


def read(txn: Txn, form: type[T], body: bytes) -> T:
    """Decode a command, and note the fields that are lost. Raises DecodeError and NotApplied."""
    request, lost = build_noting_unknown(form, unpack(body), lost_only=True)
    for name in lost:
        if name.endswith(".PeerName"):  # without it, the command would change a local row of the same name
            raise NotApplied(f"commands with {name}")
        dropped_data.note(txn, f"field {name}")
    return request


def type_name(kind: int) -> str:
    """A type of commands or records, for operators."""
    return f"type {kind} ({CommandType(kind).name.lower().replace('_', ' ')})"
