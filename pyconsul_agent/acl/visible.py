"""ACL visibility checks for individual catalog rows, config entries, queries and transaction results."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.rules import WRITE
from pyconsul_agent.structs.catalog import GatewayService, Node, NodeService, ServiceNode
from pyconsul_agent.structs.config_kinds import KINDS, ConfigEntry, Rights, entry_kind, entry_name, permissions_for_kind
from pyconsul_agent.structs.coordinate import Coordinate
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck, ServiceInfo
from pyconsul_agent.structs.intention import Intention
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.prepared_query import PreparedQuery
from pyconsul_agent.structs.session import Session
from pyconsul_agent.structs.txn import TxnResult

PUBLIC_KINDS = tuple(sorted(kind for kind, row in KINDS.items() if row.rights is Rights.PUBLIC))
"""The config entry kinds that every caller may read."""


def visible_rows[RowT](
    rows: tuple[RowT, ...] | None, authorizer: Authorizer, is_visible: Callable[[Authorizer, RowT], bool]
) -> tuple[RowT, ...] | None:
    """Return the visible rows. If all are visible, the same tuple object is returned."""
    if not rows:
        return rows
    allowed_rows = tuple([row for row in rows if is_visible(authorizer, row)])
    return rows if len(allowed_rows) == len(rows) else allowed_rows


def can_see_node(authorizer: Authorizer, row: Node | Coordinate) -> bool:
    """Return whether a node or its coordinate is visible."""
    return authorizer.node_read(row.node)


def can_see_session(authorizer: Authorizer, session: Session) -> bool:
    """Return whether a session is visible, which depends on its node."""
    return authorizer.session_read(session.node)


def can_see_key(authorizer: Authorizer, row: DirEntry) -> bool:
    """Return whether a KV entry is visible."""
    return authorizer.key_read(row.key)


def can_see_check(authorizer: Authorizer, check: HealthCheck) -> bool:
    """Return whether a check is visible, which requires read access to its node and to its service, if any."""
    return authorizer.node_read(check.node) and _can_see_service_name(authorizer, check.service_name)


def can_see_instance(authorizer: Authorizer, instance: CheckServiceNode | ServiceInfo) -> bool:
    """Return whether an instance's node and service are visible. A gateway's service may have no instance."""
    node = instance.node
    service = instance.service
    if service is not None and service.peer_name:
        return authorizer.imports_read()
    return (node is None or authorizer.node_read(node.node)) and (
        service is None or _can_see_service_name(authorizer, service.service)
    )


def can_see_config_entry(authorizer: Authorizer, entry: ConfigEntry | None) -> bool:
    """Return whether a config entry is visible."""
    return entry is None or can_read_config_entry(authorizer, entry_kind(entry), entry_name(entry))


def can_read_config_entry(authorizer: Authorizer, kind: str, name: str) -> bool:
    """Return whether the config entry with this kind and name may be read."""
    permissions = permissions_for_kind(kind)
    if permissions is Rights.PUBLIC:
        return True
    if permissions is Rights.OF_INTENTIONS:
        return authorizer.intention_read(name)
    if permissions in (Rights.OF_SERVICE, Rights.OF_GATEWAY):
        return authorizer.service_read(name)
    return authorizer.mesh_read() or (permissions is Rights.MESH_OR_ANY_WRITER and authorizer.services.highest >= WRITE)


def can_see_intention(authorizer: Authorizer, intention: Intention) -> bool:
    """Return whether an intention is visible, which requires read access to its source or destination.

    A source at a peer is not the local service of that name, so it gives no access.
    """
    service_names = ("" if intention.source_peer else intention.source_name, intention.destination_name)
    return any(end and authorizer.intention_read(end) for end in service_names)


def _can_see_service_name(authorizer: Authorizer, name: str) -> bool:
    return not name or authorizer.service_read(name)


def can_see_node_service(authorizer: Authorizer, service: NodeService) -> bool:
    """Return whether a service on a visible node is visible."""
    return authorizer.service_read(service.service)


def can_see_service_node(authorizer: Authorizer, row: ServiceNode) -> bool:
    """Return whether both the row's node and its service are visible."""
    return authorizer.node_read(row.node) and _can_see_service_name(authorizer, row.service_name)


def can_see_gateway_service(authorizer: Authorizer, row: GatewayService) -> bool:
    """Return whether the service behind the gateway is visible."""
    return authorizer.service_read(row.service.name)


def can_see_gateway_instance(authorizer: Authorizer, row: ServiceInfo) -> bool:
    """Return whether the service behind the gateway is visible, and also its instance's node and service."""
    gateway_service = row.gateway_service
    return can_see_instance(authorizer, row) and (
        gateway_service is None or can_see_gateway_service(authorizer, gateway_service)
    )


def can_see_query(authorizer: Authorizer, query: PreparedQuery) -> bool:
    """Return whether a prepared query is visible.

    Named queries and templates are authorized by name. A token with `acl:write` can see all queries.
    """
    return authorizer.acl_write() or (bool(query.name or query.template.type) and authorizer.query_read(query.name))


def can_see_txn_result(authorizer: Authorizer, result: TxnResult) -> bool:
    """Return whether the result of a transaction's read or write is visible."""
    if result.kv is not None:
        return authorizer.key_read(result.kv.key)
    if result.node is not None:
        return authorizer.node_read(result.node.node)
    if result.service is not None:
        return authorizer.service_read(result.service.service)
    return result.check is None or can_see_check(authorizer, result.check)


def can_write_config_name(authorizer: Authorizer, kind: str, name: str) -> bool:
    """Return whether the config entry with this kind and name may be replaced or deleted."""
    permissions = permissions_for_kind(kind)
    if permissions is Rights.OF_INTENTIONS:
        return authorizer.intention_write(name)
    if permissions is Rights.OF_SERVICE:
        return authorizer.service_write(name)
    return authorizer.mesh_write()
