"""Writes the nodes, services and checks that are imported from cluster peers.

They are stored in separate tables, keyed by peer, so code that works on the local catalog never sees them. The rules
are Consul's, because its servers apply the same commands. `state.peer_catalog` reads the rows.
"""

from __future__ import annotations

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state import node_index, registration, virtual_ip
from pyconsul_agent.state.keys import kind_index_name, peer_index_name, peer_key, service_index
from pyconsul_agent.state.registration import CHECKS, CRITICAL, LAST_EXTINCTION_INDEX, NODES, SERVICES
from pyconsul_agent.state.schema import ServiceRow
from pyconsul_agent.state.store import Txn
from pyconsul_agent.structs.base import equal_ignoring_indexes
from pyconsul_agent.structs.catalog import Node, NodeService
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import DeregisterRequest, RegisterRequest
from pyconsul_agent.structs.service_rules import meta_problem


def checks_of(request: RegisterRequest) -> tuple[HealthCheck, ...]:
    """Return all checks of a registration."""
    return (*((request.check,) if request.check else ()), *(request.checks or ()))


def referenced_peers(request: RegisterRequest) -> set[str]:
    """Return the peers that any part of a registration refers to. The result is empty for a local registration."""
    names = {check.peer_name for check in checks_of(request)}
    names.add(request.peer_name)
    if request.service is not None:
        names.add(request.service.peer_name)
    return names - {""}


def register(txn: Txn, request: RegisterRequest) -> None:
    """Apply a registration that names a peer. Raises RPCError."""
    if referenced_peers(request) != {request.peer_name}:
        raise RPCError("a registration cannot refer to more than one peer")
    node = ImportedNode(txn, request.peer_name, request.node)
    node.put(registration.node_from_request(request), keep_existing=request.skip_node_update)
    if request.service is not None:
        node.put_service(replace(request.service, peer_name=request.peer_name))
    for check in checks_of(request):
        node.put_check(replace(check, peer_name=request.peer_name))


def deregister(txn: Txn, request: DeregisterRequest) -> None:
    """Apply a deregistration that names a peer."""
    node = ImportedNode(txn, request.peer_name, request.node)
    if request.service_id:
        node.delete_service(request.service_id)
    elif request.check_id:
        node.delete_check(request.check_id)
    else:
        node.delete()


class ImportedNode:
    """Writes one node imported from a peer, and updates that peer's entries in the index table."""

    def __init__(self, txn: Txn, peer: str, name: str) -> None:
        self._txn = txn
        self._nodes = txn.tables.imported_nodes
        self._services = txn.tables.imported_services
        self._checks = txn.tables.imported_checks
        self._peer = peer
        self._name = name
        self._node_index_name = node_index.PREFIX + name.lower()

    def put(self, node: Node, *, keep_existing: bool) -> None:
        """Insert, update or rename the node. Raises RPCError."""
        if not node.node:
            raise RPCError("node name is required")
        old_node = self._nodes.get(self._key())
        if old_node is not None and (keep_existing or equal_ignoring_indexes(old_node, node)):
            return
        if node.id and (old_node is None or old_node.id.lower() != node.id.lower()):
            old_node = self._claim_node_id(node, old_node)
        self._txn.put(self._nodes, self._key(), self._with_indexes(node, old_node))
        self._raise_indexes(NODES, self._node_index_name)
        self._raise_service_indexes()

    def put_service(self, service: NodeService) -> None:
        """Insert or update an instance. Raises RPCError."""
        if problem := meta_problem(service.meta, allow_reserved=True):
            raise RPCError(problem)
        service = virtual_ip.with_addresses(self._txn, registration.stored_form(service), self._peer)
        existing = self._services.get(self._key(service.id))
        old_service = existing.service if existing is not None else None
        # compat: Consul does not write an instance that differs only in these two fields.
        if old_service is not None and equal_ignoring_indexes(
            old_service, replace(service, socket_path=old_service.socket_path, locality=old_service.locality)
        ):
            return
        self._txn.put(
            self._services, self._key(service.id), ServiceRow(self._name, self._with_indexes(service, old_service))
        )
        self._raise_indexes(
            SERVICES, NODES, self._node_index_name, service_index(service.service), kind_index_name(service.kind)
        )
        if old_service is not None:
            self._on_instance_removed(old_service)

    def put_check(self, check: HealthCheck) -> None:
        """Insert or update a check. Raises RPCError."""
        if check.node.lower() != self._name.lower():
            raise RPCError(f'check node "{check.node}" does not match node "{self._name}"')
        check = replace(check, status=check.status or CRITICAL)
        if check.service_id:
            row = self._services.get(self._key(check.service_id))
            if row is None:
                raise RPCError("Missing service registration")
            check = replace(check, service_name=row.service.service, service_tags=row.service.tags)
        old_check = self._checks.get(self._key(check.check_id))
        if old_check is not None and registration.same_check(old_check, check):
            return
        self._txn.put(self._checks, self._key(check.check_id), self._with_indexes(check, old_check))
        self._raise_indexes(CHECKS)
        self._raise_service_indexes(check.service_id)
        if old_check is not None and old_check.service_id != check.service_id:
            self._raise_service_indexes(old_check.service_id)

    def delete(self) -> None:
        """Delete the node along with its services and checks."""
        if self._nodes.get(self._key()) is None:
            return
        for row in self._services.scan(self._key("")):
            self.delete_service(row.service.id)
        for check in self._checks.scan(self._key("")):
            self.delete_check(check.check_id)
        self._txn.delete(self._nodes, self._key())
        self._txn.delete_index(peer_index_name(self._peer, self._node_index_name))
        self._raise_indexes(NODES, node_index.LAST_EXTINCTION_INDEX)

    def delete_service(self, service_id: str) -> None:
        """Delete an instance with its checks."""
        row = self._services.get(self._key(service_id))
        if row is None:
            return
        for check in self._checks.lookup("node_service", self._key(service_id)):
            self.delete_check(check.check_id)
        self._txn.delete(self._services, self._key(service_id))
        self._raise_indexes(CHECKS, SERVICES, NODES, self._node_index_name)
        if not self._on_instance_removed(row.service):
            virtual_ip.release(self._txn, row.service.service, peer=self._peer)

    def delete_check(self, check_id: str) -> None:
        """Delete a check."""
        check = self._checks.get(self._key(check_id))
        if check is None:
            return
        self._txn.delete(self._checks, self._key(check_id))
        self._raise_service_indexes(check.service_id)
        self._raise_indexes(CHECKS)
        if not check.service_id:
            self._raise_indexes(SERVICES)

    def _claim_node_id(self, node: Node, old_node: Node | None) -> Node | None:
        """Delete the node that had this ID under another name. Return the row that `node` replaces."""
        node_by_id = self._nodes.first("id", peer_key(self._peer, node.id))
        serf_check = self._checks.get(self._key(registration.SERF_HEALTH))
        if (
            old_node is not None
            and (old_node.id or node_by_id)
            and serf_check is not None
            and serf_check.status != CRITICAL
        ):
            raise RPCError(f"Node name {node.node} is reserved by node {old_node.id}")
        if node_by_id is None:
            return old_node
        ImportedNode(self._txn, self._peer, node_by_id.node).delete()
        return node_by_id

    def _on_instance_removed(self, old_service: NodeService) -> bool:
        """Raise the indexes of queries that returned a replaced or deleted instance.

        Return whether any instance with that service name remains.
        """
        self._raise_indexes(kind_index_name(old_service.kind))
        other_instance = self._services.first("name", peer_key(self._peer, old_service.service))
        if other_instance is None:
            self._txn.delete_index(peer_index_name(self._peer, service_index(old_service.service)))
            self._raise_indexes(LAST_EXTINCTION_INDEX)
            return False
        self._raise_indexes(service_index(old_service.service), service_index(other_instance.service.service))
        return True

    def _key(self, *parts: str) -> bytes:
        return peer_key(self._peer, self._name, *parts)

    def _with_indexes[RowT: (Node, NodeService, HealthCheck)](self, row: RowT, old_row: RowT | None) -> RowT:
        create_index = old_row.create_index if old_row is not None else self._txn.index
        return replace(row, create_index=create_index, modify_index=self._txn.index)

    def _raise_indexes(self, *names: str) -> None:
        self._txn.raise_index(*(peer_index_name(self._peer, name) for name in names))

    def _raise_service_indexes(self, service_id: str = "") -> None:
        """Raise the indexes of one service instance, or of all instances on the node."""
        service_row = self._services.get(self._key(service_id)) if service_id else None
        rows = self._services.scan(self._key("")) if service_row is None else [service_row]
        for row in rows:
            self._raise_indexes(service_index(row.service.service), kind_index_name(row.service.kind))
