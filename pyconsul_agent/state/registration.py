"""Catalog writes: registers and deregisters nodes, services and checks, and updates the data that depends on them."""

from __future__ import annotations

from operator import attrgetter

from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state import gateway, mixed_servers, node_index, virtual_ip
from pyconsul_agent.state import session as sessions
from pyconsul_agent.state.keys import check_key, kind_index_name, node_prefix, service_index, service_key
from pyconsul_agent.state.schema import ServiceRow
from pyconsul_agent.state.store import Txn
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.base import convert_struct, equal_ignoring_indexes, is_identical
from pyconsul_agent.structs.catalog import Node, NodeService, Weights
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import RegisterRequest
from pyconsul_agent.structs.service_rules import meta_problem, weight_problem
from pyconsul_agent.structs.session import Session

NODES = "nodes"
SERVICES = "services"
CHECKS = "checks"
LAST_EXTINCTION_INDEX = "service_last_extinction"
SERF_HEALTH = "serfHealth"
CRITICAL = "critical"


# --- registration ---------------------------------------------------------------------------------------------


def register(txn: Txn, request: RegisterRequest) -> None:
    """Apply a registration. Raises RPCError; the caller then aborts the transaction."""
    existing = txn.tables.nodes.get(fold(request.node))
    if existing is None or not request.skip_node_update:
        _register_node(txn, node_from_request(request), existing)
    if request.service is not None and not _is_registered(txn, request.node, request.service):
        try:
            put_service(txn, request.node, request.service)
        except RPCError as error:
            raise RPCError(f"failed inserting service: {error}") from error
    for check in ((request.check,) if request.check else ()) + (request.checks or ()):
        _put_matching_check(txn, request.node, check)


def node_from_request(request: RegisterRequest) -> Node:
    """Return the node that a registration describes."""
    return convert_struct(request, Node, meta=request.node_meta)


def _register_node(txn: Txn, node: Node, existing: Node | None) -> None:
    if existing is not None and equal_ignoring_indexes(existing, node):
        return
    try:
        put_node(txn, node)
    except RPCError as error:
        raise RPCError(f"failed inserting node: {error}") from error


def _put_matching_check(txn: Txn, node: str, check: HealthCheck) -> None:
    if check.node != node:
        if fold(check.node) == fold(node):
            mixed_servers.store_differences(txn, mixed_servers.NODE_CASE_MISMATCH)
        raise RPCError(f'check node "{check.node}" does not match node "{node}"')
    try:
        put_check(txn, check)
    except RPCError as error:
        raise RPCError(f'failed inserting check: {error} on node "{check.node}"') from error


def find_node(txn: Txn, node: Node) -> Node | None:
    """Look up the stored node by ID if it has one, and otherwise by name."""
    if node.id:
        return txn.tables.nodes.first("id", fold(node.id))
    return txn.tables.nodes.get(fold(node.node))


def put_node(txn: Txn, node: Node) -> None:
    """Insert, update or rename a node; an unchanged one is not written. Raises RPCError when the name is taken."""
    existing = None
    if node.id:
        existing = txn.tables.nodes.first("id", fold(node.id))
        if existing is None:
            _refuse_taken_name(txn, node, f'Error while renaming Node ID: "{node.id}"', even_without_id=False)
        elif fold(existing.node) != fold(node.node):
            error_prefix = f'Error while renaming Node ID: "{node.id}" ({node.address})'
            _refuse_taken_name(txn, node, error_prefix, even_without_id=True)
            delete_node(txn, existing.node)
    if existing is None:
        existing = txn.tables.nodes.get(fold(node.node))
    if existing is not None and equal_ignoring_indexes(existing, node):
        return
    if existing is not None and existing.node != node.node:
        mixed_servers.note_difference(txn, mixed_servers.NODE_CASE_CHANGED)
    elif existing is not None and equal_ignoring_indexes(existing, replace(node, locality=existing.locality)):
        mixed_servers.note_difference(txn, mixed_servers.CHANGE_IGNORED_BY_CONSUL)
    row = replace(node, create_index=existing.create_index if existing else txn.index, modify_index=txn.index)
    _update_node_name_case(txn, row.node)
    txn.put(txn.tables.nodes, fold(row.node), row)
    txn.set_index(NODES)
    _touch_services_of(txn, row.node)


def _refuse_taken_name(txn: Txn, node: Node, error_prefix: str, *, even_without_id: bool) -> None:
    same_name_node = txn.tables.nodes.get(fold(node.node))
    if same_name_node is None or same_name_node.id == node.id or (not same_name_node.id and not even_without_id):
        return
    serf_check = txn.tables.checks.get(check_key(same_name_node.node, SERF_HEALTH))
    if serf_check is not None and serf_check.status != CRITICAL:
        raise RPCError(
            f"{error_prefix}: Node name {node.node} is reserved by node {same_name_node.id} "
            f"with name {same_name_node.node} ({same_name_node.address})"
        )


def _update_node_name_case(txn: Txn, node: str) -> None:
    """Update the node name in a node's services and checks to the capitalization of its latest registration.

    compat: 1.10 keeps the old spelling and then can neither deregister the node nor restore its own snapshots.
    """
    for service in txn.tables.services.scan(node_prefix(node)):
        if service.node != node:
            txn.put(txn.tables.services, service_key(node, service.service.id), replace(service, node=node))
    for check in txn.tables.checks.scan(node_prefix(node)):
        if check.node != node:
            txn.put(txn.tables.checks, check_key(node, check.check_id), replace(check, node=node))
    for coordinate_key in txn.tables.coordinates.keys(node_prefix(node)):
        coordinate = txn.tables.coordinates.rows[coordinate_key]
        if coordinate.node != node:
            txn.put(txn.tables.coordinates, coordinate_key, replace(coordinate, node=node))


def _touch_services_of(txn: Txn, node: str) -> None:
    for row in txn.tables.services.scan(node_prefix(node)):
        txn.raise_index(service_index(row.service.service), kind_index_name(row.service.kind))


def stored_form(service: NodeService) -> NodeService:
    """Return the instance with valid weights and without agent-local fields."""
    weights = service.weights
    if weights is None or weight_problem(weights):
        weights = Weights(passing=1, warning=1)
    return replace(service, weights=weights, locally_registered_as_sidecar=False)


def _is_registered(txn: Txn, node: str, service: NodeService) -> bool:
    """Return whether an identical instance is already stored. One without weights never matches."""
    existing = txn.tables.services.get(service_key(node, service.id))
    return existing is not None and _same_instance(txn, existing.service, service)


def _same_instance(txn: Txn, service: NodeService, other: NodeService) -> bool:
    return equal_ignoring_indexes(service, other) and (not txn.is_marked or is_identical(service.proxy, other.proxy))


def put_service(txn: Txn, node: str, service: NodeService) -> None:
    """Insert or overwrite a service; an unchanged one is not written. Raises RPCError."""
    problem = meta_problem(service.meta, allow_reserved=True)
    if problem:
        raise RPCError(f"Invalid Service Meta for node {node} and serviceID {service.id}: {problem}")
    row = virtual_ip.with_addresses(txn, stored_form(service))
    key = service_key(node, service.id)
    existing = txn.tables.services.get(key)
    old_service = existing.service if existing is not None else None
    if old_service is None or not _same_instance(txn, old_service, row):
        owner = txn.tables.nodes.get(fold(node))
        if owner is None:
            raise RPCError("Missing node registration")
        if old_service is not None and _consul_ignores_change(old_service, row):
            mixed_servers.note_difference(txn, mixed_servers.CHANGE_IGNORED_BY_CONSUL)
        row = replace(row, create_index=old_service.create_index if old_service else txn.index, modify_index=txn.index)
        txn.put(txn.tables.services, key, ServiceRow(owner.node, row))
        txn.raise_index(SERVICES, service_index(row.service), kind_index_name(row.kind))
    gateway.service_registered(txn, node, service, old_service)


def _consul_ignores_change(old: NodeService, new: NodeService) -> bool:
    """Return whether the instances differ only in their socket path or locality.

    compat: Consul ignores these two fields when it checks whether an instance has changed.
    """
    if (old.socket_path, old.locality) == (new.socket_path, new.locality):
        return False
    return equal_ignoring_indexes(old, replace(new, socket_path=old.socket_path, locality=old.locality))


def same_check(check: HealthCheck, other: HealthCheck) -> bool:
    """Return whether two checks are equal in all fields that callers can see."""
    return _visible_check_fields(check) == _visible_check_fields(other)


_visible_check_fields = attrgetter(
    "node",
    "check_id",
    "name",
    "status",
    "notes",
    "output",
    "service_id",
    "service_name",
    "service_tags",
    "definition",
)


def put_check(txn: Txn, check: HealthCheck) -> None:
    """Insert or update a check. A critical check invalidates its sessions even if it is unchanged. Raises RPCError."""
    owner = txn.tables.nodes.get(fold(check.node))
    if owner is None:
        raise RPCError("Missing node registration")
    service = None
    row = replace(check, node=owner.node, status=check.status or CRITICAL)
    if check.service_id:
        service = txn.tables.services.get(service_key(check.node, check.service_id))
        if service is None:
            raise RPCError("Missing service registration")
        row = replace(row, service_name=service.service.service, service_tags=service.service.tags)
    key = check_key(check.node, check.check_id)
    existing = txn.tables.checks.get(key)
    has_changed = existing is None or not same_check(existing, row)
    if has_changed:
        touch_check_services(txn, row, service)
    if row.status == CRITICAL:
        _invalidate_sessions(txn, key)
    if has_changed:
        create_index = existing.create_index if existing else txn.index
        txn.put(txn.tables.checks, key, replace(row, create_index=create_index, modify_index=txn.index))
        txn.set_index(CHECKS)


def touch_check_services(txn: Txn, check: HealthCheck, service: ServiceRow | None) -> None:
    """Raise the indexes of the services that a check applies to. `service` is the instance that it names."""
    if service is not None:
        txn.raise_index(service_index(service.service.service), kind_index_name(service.service.kind))
    elif not check.service_id:
        _touch_services_of(txn, check.node)


def _invalidate_sessions(txn: Txn, key: bytes) -> None:
    """Invalidate the sessions of a failed check, and of the checks that fail as a result."""
    failed_checks = [key]
    while failed_checks:
        for session in txn.tables.sessions.lookup("check", failed_checks.pop()):
            sessions.invalidate(txn, session)
            failed_checks += _set_session_checks(txn, session)


def on_session_changed(txn: Txn, session: Session) -> None:
    """Update the checks of type `session` that refer to a session that was created or destroyed."""
    for key in _set_session_checks(txn, session):
        _invalidate_sessions(txn, key)


def _set_session_checks(txn: Txn, session: Session) -> list[bytes]:
    """Update the checks that refer to this session. Return the keys of those that became critical."""
    failed_checks = []
    for check in txn.tables.checks.lookup("session", fold(session.node)):
        if not sessions.controls_check(session, check):
            continue
        has_session = any(
            sessions.controls_check(other_session, check)
            for other_session in txn.tables.sessions.lookup("node", fold(check.node))
        )
        status = "passing" if has_session else CRITICAL
        if check.status == status:
            continue
        key = check_key(check.node, check.check_id)
        output = f"Session '{session.id}' {'exists' if has_session else 'has ended'}"
        touch_check_services(txn, check, txn.tables.services.get(service_key(check.node, check.service_id)))
        txn.put(txn.tables.checks, key, replace(check, status=status, output=output, modify_index=txn.index))
        txn.set_index(CHECKS)
        if not has_session:
            failed_checks.append(key)
    return failed_checks


# --- deregistration -------------------------------------------------------------------------------------------


def deregister(txn: Txn, node: str, service_id: str, check_id: str) -> None:
    """Delete the service if one is given, else the check, else the whole node. A missing row is ignored."""
    if service_id:
        deregister_service(txn, node, service_id)
    elif check_id:
        delete_check(txn, node, check_id)
    else:
        delete_node(txn, node)


def deregister_service(txn: Txn, node: str, service_id: str) -> None:
    """Delete an instance, keeping its node."""
    row = txn.tables.services.get(service_key(node, service_id))
    if row is not None and mixed_servers.case_mismatched_checks(txn.tables, row):
        mixed_servers.note_difference(txn, mixed_servers.CHECK_CASE_MISMATCH)
    delete_service(txn, node, service_id)


def delete_node(txn: Txn, node: str) -> None:
    """Delete a node along with its services, checks, coordinates and sessions."""
    row = txn.tables.nodes.get(fold(node))
    if row is None:
        return
    for service in txn.tables.services.scan(node_prefix(node)):
        delete_service(txn, node, service.service.id)
    for check in txn.tables.checks.scan(node_prefix(node)):
        delete_check(txn, node, check.check_id)
    for key in txn.tables.coordinates.keys(node_prefix(node)):
        txn.delete(txn.tables.coordinates, key)
        txn.set_index("coordinates")
    txn.delete(txn.tables.nodes, fold(node))
    node_index.on_node_deleted(txn, node)
    txn.set_index(NODES)
    for session in txn.tables.sessions.lookup("node", fold(node)):
        sessions.invalidate(txn, session)


def delete_service(txn: Txn, node: str, service_id: str) -> None:
    """Delete an instance and its checks. Deleting a service's last instance raises the extinction index."""
    key = service_key(node, service_id)
    row = txn.tables.services.get(key)
    if row is None:
        return
    for check in txn.tables.checks.lookup("node_service", key):
        delete_check(txn, node, check.check_id)
    txn.delete(txn.tables.services, key)
    txn.set_index(CHECKS)
    txn.raise_index(SERVICES, kind_index_name(row.service.kind))
    has_other_instances = txn.tables.services.first("name", fold(row.service.service)) is not None
    node_index.on_service_deleted(txn, node)
    virtual_ip.release(txn, row.service.service)
    gateway.on_service_removed(txn, row)
    if has_other_instances:
        txn.raise_index(service_index(row.service.service))
    else:
        txn.delete_index(service_index(row.service.service))
        txn.set_index(LAST_EXTINCTION_INDEX)


def delete_check(txn: Txn, node: str, check_id: str) -> None:
    """Delete a check and invalidate its sessions."""
    key = check_key(node, check_id)
    row = txn.tables.checks.get(key)
    if row is None:
        return
    if row.service_id:
        service = txn.tables.services.get(service_key(node, row.service_id))
        touch_check_services(txn, row, service)
    else:
        _touch_services_of(txn, row.node)
        txn.raise_index(SERVICES)
    txn.delete(txn.tables.checks, key)
    txn.set_index(CHECKS)
    _invalidate_sessions(txn, key)
