"""ACL checks for requests that change or read this agent's services and checks.

Raises PermissionDenied or HTTPError.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping

from pyconsul_agent.acl.access import Access, needs_predicate
from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.denials import require_allowed
from pyconsul_agent.acl.envoy_json import require_mesh_write
from pyconsul_agent.acl.resolved import UNRESTRICTED
from pyconsul_agent.agent.checks.definition import checks_with_ids
from pyconsul_agent.agent.services.local import LocalState
from pyconsul_agent.errors import PermissionDenied
from pyconsul_agent.interfaces.http.server.message import HTTPError, Request
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.checks import CheckType
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.node_operations import NODE_MAINTENANCE_CHECK_ID, SERVICE_MAINTENANCE_PREFIX
from pyconsul_agent.structs.proxy_rules import CONNECT_PROXY
from pyconsul_agent.wire.go.gotypes import quote

SERF_HEALTH = "serfhealth"
"""The lowercase ID of the node health check that servers maintain in the catalog."""


def needs_node_permission(permission: str, node: str) -> Access:
    """Return an access rule that requires a permission, such as `agent:read`, on this agent's node."""
    question = permission.replace(":", "_")
    return needs_predicate(
        f"{permission} on this node", lambda authorizer, request: bool(getattr(authorizer, question)(node))
    )


def require_service_write(authorizer: Authorizer, name: str) -> None:
    """Require `service:write` on `name`, which comes from the request and may therefore appear in the error."""
    if not authorizer.service_write(name):
        raise PermissionDenied(f"Permission denied: Missing service:write on {name}", lacks="service:write", on=name)


def _require_stored_write(authorizer: Authorizer, service: NodeService, requested_name: str = "") -> None:
    """Require write access to a service found by ID.

    The error names the service only if the caller may read it, and uses `requested_name` otherwise.
    """
    require_allowed(authorizer.service_read(service.service), "service:write", requested_name)
    require_service_write(authorizer, service.service)


def require_registration(
    authorizer: Authorizer, state: LocalState, service: NodeService, checks: Iterable[CheckType], *, parent: str = ""
) -> None:
    """Authorize a service registration.

    This covers the service, any service that currently has its ID, the service it proxies, its checks, and any JSON for
    Envoy. For a sidecar, `parent` is the ID of the service it is registered with.
    """
    require_service_write(authorizer, service.service)
    identity = service.id or service.service
    if not authorizer.service_write_all():
        for existing_service in _rows_with_id(state.live_services(), identity):
            if not authorizer.service_write(existing_service.service):
                text = f"Permission denied: Missing service:write on {service.service}"
                if authorizer.service_read(existing_service.service):
                    display_name = existing_service.service
                else:
                    display_name = identity
                raise PermissionDenied(text, lacks="service:write", on=display_name)
    if service.kind == CONNECT_PROXY:
        require_service_write(authorizer, service.proxy.destination_service_name)
        if (destination := state.service(service.proxy.destination_service_id)) is not None:
            _require_stored_write(authorizer, destination, destination.id)
    for check in checks_with_ids(list(checks), service.id, service.service):
        require_check_definition(authorizer, state, check, coming=(identity, parent))
    require_mesh_write(authorizer, service, filter(None, [state.service(identity)]))


def require_check_definition(
    authorizer: Authorizer, state: LocalState, check: CheckType, *, coming: Container[str] = ()
) -> None:
    """Authorize access to the checks that this one would replace, and to the service whose output a local alias copies.

    `coming` holds the IDs of services in the same request. An unregistered ID may later belong to any service.
    """
    node = state.node.name
    identity = check.check_id or check.name
    lowercase_id = identity.lower()
    if lowercase_id in (SERF_HEALTH, NODE_MAINTENANCE_CHECK_ID):
        require_check_write(authorizer, state, node, "")
    if lowercase_id.startswith(SERVICE_MAINTENANCE_PREFIX):
        for target_service in _rows_with_id(
            state.live_services(), lowercase_id.removeprefix(SERVICE_MAINTENANCE_PREFIX)
        ):
            _require_stored_write(authorizer, target_service)
    if not (authorizer.service_write_all() and authorizer.node_write(node)):
        for existing_check in _rows_with_id(state.live_checks(), identity):
            require_check_write(authorizer, state, node, existing_check.service_id)
    if check.alias_service and not check.alias_node and check.alias_service not in coming:
        alias_target = state.service(check.alias_service)
        if not (
            authorizer.service_read_all() if alias_target is None else authorizer.service_read(alias_target.service)
        ):
            raise PermissionDenied("Permission denied: Missing service:read on the aliased service")


def _rows_with_id[RowT](rows: Mapping[str, RowT], identity: str) -> list[RowT]:
    """Return the rows with this ID, ignoring case as the catalog does."""
    lowercase_id = identity.lower()
    return [row for key, row in rows.items() if key.lower() == lowercase_id]


def require_known_service(request: Request, state: LocalState, identity: str) -> None:
    """Require write access to the service with this ID.

    compat: with ACLs enabled, an unknown ID is an error even for a management token.
    """
    if request.caller is UNRESTRICTED:
        return
    service = state.service(identity)
    if service is None:
        raise HTTPError(500, f"Unknown service {quote(identity)}")
    _require_stored_write(request.rights, service, identity)


def require_check_write(authorizer: Authorizer, state: LocalState, node: str, service_id: str) -> None:
    """Require write access to a check's service, or to the node if there is no such service."""
    service = state.service(service_id) if service_id else None
    if service is not None:
        _require_stored_write(authorizer, service)
    elif not authorizer.node_write(node):
        raise PermissionDenied(f"Permission denied: Missing node:write on {node}", lacks="node:write", on=node)


def require_known_check(request: Request, state: LocalState, node: str, identity: str) -> None:
    """Require write access to the check with this ID. As for services, an unknown ID is an error."""
    if request.caller is UNRESTRICTED:
        return
    check = state.check(identity)
    if check is None:
        raise HTTPError(500, f"Unknown check {quote(identity)}")
    require_check_write(request.rights, state, node, check.service_id)


def can_see_local_check(authorizer: Authorizer, check: HealthCheck) -> bool:
    """Return True if the caller may read the check's service or, for a node check, its node."""
    return authorizer.service_read(check.service_name) if check.service_name else authorizer.node_read(check.node)
