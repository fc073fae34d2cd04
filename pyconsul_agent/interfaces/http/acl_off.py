"""Stubs for the `/v1/acl/` and other token management routes, which return an error while ACLs are disabled."""

from __future__ import annotations

from pyconsul_agent.acl.access import ANYONE
from pyconsul_agent.acl.resolved import ACLS_DISABLED_ERROR
from pyconsul_agent.interfaces.http.server.message import HTTPError, Request, Response
from pyconsul_agent.interfaces.http.server.routes import Route

ROUTES = (
    ("/v1/acl/bootstrap", "PUT"),
    ("/v1/acl/create", "PUT"),
    ("/v1/acl/update", "PUT"),
    ("/v1/acl/destroy/", "PUT"),
    ("/v1/acl/info/", "GET"),
    ("/v1/acl/clone/", "PUT"),
    ("/v1/acl/list", "GET"),
    ("/v1/acl/login", "POST"),
    ("/v1/acl/logout", "POST"),
    ("/v1/acl/replication", "GET"),
    ("/v1/acl/policies", "GET"),
    ("/v1/acl/policy", "PUT"),
    ("/v1/acl/policy/", "GET,PUT,DELETE"),
    ("/v1/acl/policy/name/", "GET"),
    ("/v1/acl/roles", "GET"),
    ("/v1/acl/role", "PUT"),
    ("/v1/acl/role/name/", "GET"),
    ("/v1/acl/role/", "GET,PUT,DELETE"),
    ("/v1/acl/binding-rules", "GET"),
    ("/v1/acl/binding-rule", "PUT"),
    ("/v1/acl/binding-rule/", "GET,PUT,DELETE"),
    ("/v1/acl/auth-methods", "GET"),
    ("/v1/acl/auth-method", "PUT"),
    ("/v1/acl/auth-method/", "GET,PUT,DELETE"),
    ("/v1/acl/rules/translate", "POST"),
    ("/v1/acl/rules/translate/", "GET"),
    ("/v1/acl/templated-policies", "GET"),
    ("/v1/acl/templated-policy/name/", "GET"),
    ("/v1/acl/templated-policy/preview/", "POST"),
    ("/v1/acl/tokens", "GET"),
    ("/v1/acl/token", "PUT"),
    ("/v1/acl/token/self", "GET"),
    ("/v1/acl/token/", "GET,PUT,DELETE"),
    ("/v1/agent/token/", "PUT"),
    ("/v1/internal/acl/authorize", "POST"),
)


class ACLsOff:
    """Returns the same "ACLs are disabled" error on all of these routes."""

    def routes(self) -> list[Route]:
        return [
            Route(pattern, tuple((method, self.disabled) for method in methods.split(",")), ANYONE)
            for pattern, methods in ROUTES
        ]

    async def disabled(self, request: Request) -> Response:
        """Report that ACLs are disabled."""
        raise HTTPError(401, ACLS_DISABLED_ERROR)
