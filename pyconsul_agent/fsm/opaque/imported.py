"""Nodes, services and checks that were imported from cluster peers.

Each row is its snapshot record, a registration with all the fields that came. Nothing serves them, but imported
services take virtual IPs from the same counter as local ones.
"""

from __future__ import annotations

from typing import Any

from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.opaque.rows import opaque_key
from pyconsul_agent.fsm.unknown import IMPORTED, NotApplied
from pyconsul_agent.state import node_index, registration, virtual_ip
from pyconsul_agent.state.registration import CHECKS, CRITICAL, NODES, SERVICES
from pyconsul_agent.state.store import OpaqueRecord, Tables, Txn, kind_index, raw, service_index
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.base import equal_but_for_indexes
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import DeregisterRequest, RegisterRequest, TxnRequest
from pyconsul_agent.structs.service_rules import meta_problem
from pyconsul_agent.wire.msgpack import build, decode, encode, pack, unpack

Fields = dict[bytes, Any]

SERVICE, CHECK = b"1", b"2"
"""Parts of keys. Consul restores a node before its services, and those before its checks."""
NOT_OF_NODE: Fields = {b"Service": None, b"Check": None, b"Checks": None, b"Token": b"", b"SkipNodeUpdate": False}
NOT_COMPARED: Fields = dict.fromkeys([b"CreateIndex", b"ModifyIndex", b"SocketPath", b"Locality"])
"""compat: Consul does not write an instance that differs in nothing else."""


def _peer(fields: Fields) -> str:
    return build(str, fields.get(b"PeerName"))


def _key(peer: str, *parts: bytes) -> bytes:
    return opaque_key(CommandType.REGISTER, fold(peer), *parts)


def record(fields: Fields) -> tuple[bytes, OpaqueRecord]:
    """A node, service or check as it is stored, with its key. Raises DecodeError."""
    row, peer = build(RegisterRequest, fields), _peer(fields)
    if row.service:
        place, aliases = [SERVICE, fold(row.service.id)], [_key(peer, SERVICE, fold(row.service.service))]
    elif row.check:
        place, aliases = [CHECK, fold(row.check.check_id)], []
    else:
        place, aliases = [], [_key(peer, fold(row.id))] if row.id else []
    stored = OpaqueRecord(CommandType.REGISTER, pack(fields), IMPORTED, tuple(aliases))
    return _key(peer, fold(row.node), *place), stored


def has_service(tables: Tables, peer: str, service: str) -> bool:
    """Whether an instance of this service, or of its sidecar, was imported from the peer."""
    names = (service, f"{service}-sidecar-proxy")
    return any(tables.opaque.first("alias", _key(peer, SERVICE, fold(name))) for name in names)


def register(txn: Txn, fields: Fields) -> None:
    """Apply a registration with a `PeerName`. Raises RPCError."""
    request, peer = build(RegisterRequest, fields), _peer(fields)
    service = fields.get(b"Service")
    checks = [each for each in (fields.get(b"Check"), *(fields.get(b"Checks") or ())) if each]
    if any(_peer(each) not in ("", peer) for each in (service or {}, *checks)):
        raise RPCError("a registration names several peers")
    node = _ImportedNode(txn, peer, request.node)
    node.put(request, fields | NOT_OF_NODE)
    if service:
        node.put_service(service | {b"PeerName": raw(peer)})
    for check in checks:
        node.put_check(check | {b"PeerName": raw(peer)})


def deregister(txn: Txn, fields: Fields) -> None:
    """Apply a deregistration with a `PeerName`."""
    request = build(DeregisterRequest, fields)
    node = _ImportedNode(txn, _peer(fields), request.node)
    if request.service_id:
        node.delete_service(request.service_id)
    elif request.check_id:
        node.delete_check(request.check_id)
    else:
        node.delete()


def delete_nodes(txn: Txn, fields: Fields) -> None:
    """Apply the transaction by which a leader clears an ended peering. Raises NotApplied for any other."""
    for op, written in zip(build(TxnRequest, fields).ops or (), fields.get(b"Ops") or (), strict=True):
        if op.kv or not op.node or op.node.verb != "delete" or not (peer := _peer(written[b"Node"].get(b"Node") or {})):
            raise NotApplied(f"transactions on {IMPORTED}")
        _ImportedNode(txn, peer, op.node.node.node).delete()


class _ImportedNode:
    """Changes one node of a peer, and that peer's entries in the index table."""

    def __init__(self, txn: Txn, peer: str, name: str) -> None:
        self._txn, self._table = txn, txn.tables.opaque
        self._peer, self._name = peer, name
        self._node_index = node_index.PREFIX + name

    def _key(self, *parts: bytes) -> bytes:
        return _key(self._peer, fold(self._name), *parts)

    def _fields(self, *parts: bytes) -> Fields:
        stored = self._table.get(self._key(*parts))
        return dict(unpack(stored.body)) if stored else {}

    def _row(self, *parts: bytes) -> RegisterRequest:
        return build(RegisterRequest, self._fields(*parts))

    def _services(self) -> list[NodeService]:
        return [build(NodeService, unpack(each.body)[b"Service"]) for each in self._table.scan(self._key(SERVICE, b""))]

    def _checks(self) -> list[HealthCheck]:
        return [build(HealthCheck, unpack(each.body)[b"Check"]) for each in self._table.scan(self._key(CHECK, b""))]

    def _store(self, fields: Fields) -> None:
        self._txn.put(self._table, *record(fields))

    def _dated(self, fields: Fields, created: int) -> Fields:
        return fields | {b"CreateIndex": created or self._txn.index, b"ModifyIndex": self._txn.index}

    def _index_name(self, name: str) -> str:
        return f"peer.{self._peer}:{name}"

    def _touch(self, *names: str) -> None:
        self._txn.raise_index(*map(self._index_name, names))

    def _touch_services(self, service_id: str = "") -> None:
        """Raise the indexes of one instance, or of all."""
        one = self._row(SERVICE, fold(service_id)).service
        for each in [one] if one else self._services():
            self._touch(service_index(each.service), kind_index(each.kind))

    def put(self, request: RegisterRequest, fields: Fields) -> None:
        """Insert, update or rename the node."""
        old = self._row()
        same = equal_but_for_indexes(registration.node_of(old), registration.node_of(request))
        if not request.node:
            raise RPCError("a node needs a name")
        if old.node and (same or request.skip_node_update):
            return
        if request.id and fold(request.id) != fold(old.id):
            renamed = self._table.first("alias", _key(self._peer, fold(request.id)))
            health = self._row(CHECK, fold(registration.SERF_HEALTH)).check
            if (old.id or renamed) and health and health.status != CRITICAL:
                raise RPCError(f"Node name {request.node} is reserved by node {old.id}")
            if renamed:
                old = decode(RegisterRequest, renamed.body)
                _ImportedNode(self._txn, self._peer, old.node).delete()
        fields = self._dated(fields, old.create_index)
        self._store(fields)
        for each in self._table.scan(self._key(b"")):  # every record repeats its node
            part = unpack(each.body)
            self._store(fields | {b"Service": part.get(b"Service"), b"Check": part.get(b"Check")})
        self._touch(NODES, self._node_index)
        self._touch_services()

    def put_service(self, fields: Fields) -> None:
        """Insert or update an instance."""
        service = registration.stored_form(build(NodeService, fields))
        if problem := meta_problem(service.meta, allow_reserved=True):
            raise RPCError(problem)
        known = unpack(encode(virtual_ip.with_addresses(self._txn, service, self._peer)))
        fields = fields | {
            name: known[name] for name in (b"Weights", b"TaggedAddresses", b"LocallyRegisteredAsSidecar")
        }
        old = self._fields(SERVICE, fold(service.id)).get(b"Service", {})
        if old | NOT_COMPARED != fields | NOT_COMPARED:
            self._store(self._fields() | {b"Service": self._dated(fields, old.get(b"CreateIndex", 0))})
            self._touch(SERVICES, NODES, self._node_index)
            self._touch_services(service.id)

    def put_check(self, fields: Fields) -> None:
        """Insert or update a check."""
        check = build(HealthCheck, fields)
        if fold(check.node) != fold(self._name):
            raise RPCError(f'check node "{check.node}" does not match node "{self._name}"')
        fields = fields | {b"Status": raw(check.status or CRITICAL)}
        if check.service_id:
            if not (service := self._fields(SERVICE, fold(check.service_id)).get(b"Service")):
                raise RPCError("Missing service registration")
            fields |= {b"ServiceName": service.get(b"Service"), b"ServiceTags": service.get(b"Tags")}
        old = self._row(CHECK, fold(check.check_id)).check or HealthCheck()
        if not registration.same_check(old, build(HealthCheck, fields)):
            self._store(self._fields() | {b"Check": self._dated(fields, old.create_index)})
            self._touch(CHECKS)
            self._touch_services(check.service_id)

    def delete(self) -> None:
        """Delete the node with all that belongs to it."""
        if not self._fields():
            return
        for service in self._services():
            self.delete_service(service.id)
        for check in self._checks():
            self.delete_check(check.check_id)
        self._txn.delete(self._table, self._key())
        self._txn.delete_index(self._index_name(self._node_index))
        self._touch(NODES, node_index.EXTINCTION)

    def delete_service(self, service_id: str) -> None:
        """Delete an instance with its checks."""
        if not (service := self._row(SERVICE, fold(service_id)).service):
            return
        for check in self._checks():
            if fold(check.service_id) == fold(service_id):
                self.delete_check(check.check_id)
        self._touch(CHECKS, SERVICES, NODES, self._node_index)
        self._touch_services(service_id)
        self._txn.delete(self._table, self._key(SERVICE, fold(service_id)))
        if not self._table.first("alias", _key(self._peer, SERVICE, fold(service.service))):
            self._txn.delete_index(self._index_name(service_index(service.service)))
            self._touch(registration.EXTINCTION)
            virtual_ip.release(self._txn, service.service, peer=self._peer)

    def delete_check(self, check_id: str) -> None:
        """Delete a check."""
        if not (check := self._row(CHECK, fold(check_id)).check):
            return
        self._txn.delete(self._table, self._key(CHECK, fold(check_id)))
        self._touch_services(check.service_id)
        self._touch(CHECKS)
        if not check.service_id:
            self._touch(SERVICES)
