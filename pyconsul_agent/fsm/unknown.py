"""Handles unknown parts of commands and snapshot records from newer servers.

They are already committed, so they cannot be rejected. Each is either kept, or recorded by name as lost. See
docs/reference/mixed-clusters.md#unknown-data.
"""

from __future__ import annotations

from pyconsul_agent.errors import RPCError
from pyconsul_agent.state import dropped_data
from pyconsul_agent.state.store import Txn
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.wire.unknown_fields import decode_noting_unknown


class NotApplied(RPCError):
    """Raised when a command is skipped entirely. The message describes what was skipped."""


def decode_noting_losses[T](txn: Txn, request_type: type[T], body: bytes) -> T:
    """Decode a command, and note the fields that are lost. Raises DecodeError and NotApplied."""
    request, lost_fields = decode_noting_unknown(request_type, body, lost_only=True)
    for name in lost_fields:
        if name.endswith(".PeerName"):  # without it, the command would change a local row of the same name
            raise NotApplied(f"commands with {name}")
        dropped_data.record_loss(txn, f"field {name}")
    return request


def type_name(kind: int) -> str:
    """Return an operator-readable name for a command or record type."""
    return f"type {kind} ({CommandType(kind).name.lower().replace('_', ' ')})"
