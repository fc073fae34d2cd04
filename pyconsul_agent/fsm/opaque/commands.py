"""Dispatches peering and resource commands and snapshot records to their modules, by type."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.fsm.opaque import peering, resources
from pyconsul_agent.fsm.unknown import NotApplied, type_name
from pyconsul_agent.state.schema import OpaqueRecord
from pyconsul_agent.state.store import Txn
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.wire.msgpack import build
from pyconsul_agent.wire.raw_message import RawMessage

PROTOBUF_HANDLERS: dict[int, Callable[[Txn, RawMessage], None]] = {
    CommandType.PEERING_WRITE: peering.write,
    CommandType.PEERING_DELETE: peering.delete,
    CommandType.PEERING_TERMINATE: peering.terminate,
    CommandType.PEERING_TRUST_BUNDLE_WRITE: peering.write_bundle,
    CommandType.PEERING_TRUST_BUNDLE_DELETE: peering.delete_bundle,
    CommandType.PEERING_SECRETS_WRITE: peering.write_secrets,
    CommandType.RESOURCE: resources.apply,
}
TABLE_BY_KIND = {
    table.kind: table for table in (peering.PEERINGS, peering.BUNDLES, peering.SECRETS, resources.RESOURCES)
}


def apply(txn: Txn, kind: int, body: bytes) -> None:
    """Apply a command. Raises RPCError if Consul would reject it, and NotApplied if it is not understood."""
    txn.has_unknown_data = kind == CommandType.RESOURCE
    txn.store.on_peerings_changed()
    try:
        PROTOBUF_HANDLERS[kind](txn, RawMessage(body))
    except DecodeError as error:
        raise NotApplied(f"commands of {type_name(kind)}") from error


def parse_snapshot_record(kind: int, value: Any) -> tuple[bytes, OpaqueRecord]:
    """Return the key and the row for a snapshot record. Raises DecodeError if the key cannot be determined."""
    if kind not in TABLE_BY_KIND:
        raise DecodeError(f"no table is defined for {type_name(kind)}")
    return TABLE_BY_KIND[kind].record(RawMessage(build(bytes, value)))
