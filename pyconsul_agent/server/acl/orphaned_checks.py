"""What an agent's own token may write to a check whose registration token has been deleted.

`node:write` may already delete the node's checks and services, which makes an instance healthy or unlists it. Here it
may only move a stored check between critical and the status that a token with `service:write` last wrote. That limit is
part of the check's output, so it survives restarts and changes of leader, and ends with the next ordinary write.
A TTL check may only become critical, which its agent reports just before it removes the service.

compat: Consul keeps the last status, so a dead instance stays in discovery.
"""

from __future__ import annotations

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.errors import PermissionDenied
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.acl.catalog import authorize_node
from pyconsul_agent.state.keys import check_key
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.checks import STATUSES
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.node_operations import (
    MAINTENANCE_TYPE,
    NODE_MAINTENANCE_CHECK_ID,
    SERVICE_MAINTENANCE_PREFIX,
)
from pyconsul_agent.structs.requests import CheckStatusRequest

OUTPUT = "The agent reports this status, because the check's token was deleted. Last status from that token: {limit}"
_LIMIT_BY_OUTPUT = {OUTPUT.format(limit=status): status for status in STATUSES}
_TYPES_NOT_RUN = ("session", MAINTENANCE_TYPE)


def authorize_status(store: Store, authorizer: Authorizer, request: CheckStatusRequest) -> HealthCheck:
    """Return the stored check whose status the caller may report. Raises PermissionDenied."""
    authorize_node(store, authorizer, request.node, "")
    check = store.tables.checks.get(check_key(request.node, request.check_id))
    # One error for all of these, because the caller may not be allowed to read the check.
    if check is None or check.service_id != request.service_id or not _may_report(check, request.status):
        raise PermissionDenied(lacks="service:write", on=request.service_id)
    return check


def _may_report(check: HealthCheck, status: str) -> bool:
    if check.check_id == NODE_MAINTENANCE_CHECK_ID or check.check_id.startswith(SERVICE_MAINTENANCE_PREFIX):
        return False
    if check.type == "ttl" and status != "critical":
        return False
    return check.type not in _TYPES_NOT_RUN and check.status in STATUSES


def with_status(check: HealthCheck, status: str) -> HealthCheck:
    """Return the check with this status, or with the last one that its own token wrote if that is worse."""
    limit = _LIMIT_BY_OUTPUT.get(check.output, check.status)
    return replace(check, status=max(status, limit, key=STATUSES.index), output=OUTPUT.format(limit=limit))
