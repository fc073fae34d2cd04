"""Fast codecs for the catalog RPCs that DNS uses, which build only the struct fields that DNS needs.

Each function returns the same bytes or values as `wire.msgpack`, or None if it cannot handle the input.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.structs.catalog import Node, NodeService
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck
from pyconsul_agent.structs.requests import IndexedNodeServices
from pyconsul_agent.wire import msgpack

Options = tuple[bytes, bytes]
"""The encoded request bytes before and after the `Node` field."""

_NODE = b"\xa4Node"
_OF_SERVICE = (b"Address", b"Port", b"Service", b"TaggedAddresses", b"Weights")
_UNUSUAL = (DecodeError, UnicodeDecodeError, TypeError, KeyError, AttributeError)


def split_node_call(body: bytes) -> tuple[Options, bytes] | None:
    """Split a `Catalog.NodeServices` request into its options and its node name."""
    before, _, rest = body.partition(_NODE)
    if not rest:
        return None
    if 0xA0 <= rest[0] < 0xC0:
        begin, end = 1, 1 + rest[0] - 0xA0
    elif rest[0] == 0xDA:
        begin, end = 3, 3 + int.from_bytes(rest[1:3], "big")
    else:
        return None
    return ((before, rest[end:]), rest[begin:end]) if end <= len(rest) else None


def node_call(options: Options, name: bytes) -> bytes:
    """Build a request from its options and a node name shorter than 64 KiB.

    This is the inverse of `split_node_call`.
    """
    size = len(name)
    if size < 32:
        return b"%b\xa4Node%c%b%b" % (options[0], 0xA0 + size, name, options[1])
    return b"%b\xa4Node\xda%b%b%b" % (options[0], size.to_bytes(2, "big"), name, options[1])


@cache
def _empty_reply() -> dict[str, Any]:
    return msgpack.plain_fields(IndexedNodeServices(known_leader=True))


def encode_node_reply(index: int, node: Node | None, services: Sequence[NodeService], last_contact: int) -> bytes:
    """Encode a `Catalog.NodeServices` reply with `KnownLeader` set."""
    reply = _empty_reply().copy()
    reply["Index"], reply["LastContact"] = index, last_contact
    if node is not None:
        reply["NodeServices"] = {"Node": node, "Services": {service.id: service for service in services}}
    return msgpack.encode(reply)


def decode_node_reply(data: bytes) -> tuple[Node | None, int] | None:
    """Return the node (only the fields that DNS records need) and `LastContact`, or None for an unusual reply."""
    try:
        reply = msgpack.unpack(data)
        found, last_contact = reply[b"NodeServices"], reply[b"LastContact"]
        if type(last_contact) is not int:
            return None
        if found is None:
            return None, last_contact
        return _node(found[b"Node"]), last_contact
    except _UNUSUAL:
        return None


def decode_instances_reply(data: bytes) -> tuple[list[CheckServiceNode], int] | None:
    """Decode the rows of a `Health.ServiceNodes` reply, in the same way as `decode_node_reply`."""
    try:
        reply = msgpack.unpack(data)
        rows, last_contact = [_instance(row) for row in reply[b"Nodes"] or ()], reply[b"LastContact"]
    except _UNUSUAL:
        return None
    return (rows, last_contact) if type(last_contact) is int else None


def _node(row: Any) -> Node:
    tagged, meta = _texts(row[b"TaggedAddresses"]), _texts(row[b"Meta"])
    return Node(node=row[b"Node"].decode(), address=row[b"Address"].decode(), tagged_addresses=tagged, meta=meta)


def _instance(row: Any) -> CheckServiceNode:
    fields = row[b"Service"]
    service = msgpack.build(NodeService, {name: fields.get(name) for name in _OF_SERVICE})
    checks = [_check(check) for check in row[b"Checks"] or ()]
    return CheckServiceNode(node=_node(row[b"Node"]), service=service, checks=tuple(checks))


def _check(row: Any) -> HealthCheck:
    return HealthCheck(
        check_id=row[b"CheckID"].decode(), status=row[b"Status"].decode(), service_name=row[b"ServiceName"].decode()
    )


def _texts(pairs: dict[bytes, bytes] | None) -> dict[str, str] | None:
    return None if pairs is None else {key.decode(): value.decode() for key, value in pairs.items()}
