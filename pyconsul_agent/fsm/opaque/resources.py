"""Consul's generic resources, each written by compare-and-set (docs/internals/raft.md#peerings-and-resources)."""

from __future__ import annotations

from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.fsm.opaque.rows import MessageTable
from pyconsul_agent.state.keys import exact_key
from pyconsul_agent.state.store import Txn
from pyconsul_agent.state.table import join
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.wire.raw_message import RawMessage

# Fields of a command.
OPERATION = 1
WRITE_REQUEST = 2
DELETE_REQUEST = 3

# Operations.
WRITE = 1
DELETE = 2

# Fields of a resource.
ID = 1
VERSION = 3

# Fields of a resource's ID.
UID = 1
NAME = 2
TYPE = 3
TENANCY = 4


def _key(holder: RawMessage) -> bytes:
    """Build a key from the group, kind, partition, peer, namespace and name of a resource or a delete request."""
    identity = holder.message(ID).only(UID, NAME, TYPE, TENANCY)
    if TYPE not in identity.numbers:
        raise DecodeError("the resource has no type")
    kind = identity.message(TYPE).only(1, 2, 3)
    tenancy = identity.message(TENANCY).only(1, 2, 3)
    parts = kind.text(1), kind.text(3), tenancy.text(1), tenancy.text(3), tenancy.text(2), identity.text(NAME)
    return join(*map(exact_key, parts))


RESOURCES = MessageTable(CommandType.RESOURCE, "resources", _key)


def apply(txn: Txn, command: RawMessage) -> None:
    """Write or delete a resource. Raises RPCError if the comparison fails."""
    operation = command.only(OPERATION, WRITE_REQUEST, DELETE_REQUEST).integer(OPERATION)
    if operation == WRITE:
        row = command.message(WRITE_REQUEST).only(1).message(1)
        _check_version(txn, row, row.text(VERSION))
        RESOURCES.put(txn, row.replace({VERSION: str(txn.index)}))
    elif operation == DELETE:
        request = command.message(DELETE_REQUEST).only(ID, 2)
        _check_version(txn, request, request.text(2))
        RESOURCES.delete(txn, _key(request))
    else:
        raise DecodeError(f"unknown resource operation {operation}")


def _check_version(txn: Txn, holder: RawMessage, version: str) -> None:
    old_resource = RESOURCES.get(txn, _key(holder))
    if old_resource and old_resource.message(ID).text(UID) != holder.message(ID).text(UID):
        raise RPCError("the resource's UID does not match")
    if version != (old_resource.text(VERSION) if old_resource else ""):
        raise RPCError("the resource's version does not match")
