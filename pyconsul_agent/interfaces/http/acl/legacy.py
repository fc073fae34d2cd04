"""The pre-1.4 ACL routes (`/v1/acl/create`, `update`, `destroy`, `info`, `clone` and `list`).

Legacy tokens carry their own rules instead of linking to policies.
"""

from __future__ import annotations

from pyconsul_agent.interfaces.http.acl.collections import WRITE
from pyconsul_agent.interfaces.http.handlers import ServerHandlers, decode_body, name_in_path
from pyconsul_agent.interfaces.http.params import meta_headers, read_fields, request_token
from pyconsul_agent.interfaces.http.reads import read
from pyconsul_agent.interfaces.http.server.message import HTTPError, Request, Response
from pyconsul_agent.interfaces.http.server.routes import Route, checked_by_servers
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs import acl_methods as methods
from pyconsul_agent.structs.acl import ACL
from pyconsul_agent.structs.acl_requests import ACLRequest, ACLSpecificRequest, IndexedACLs
from pyconsul_agent.structs.requests import DCSpecificRequest
from pyconsul_agent.wire.go.gojson import Ordered

DESTROY = "/v1/acl/destroy/"
INFO = "/v1/acl/info/"
CLONE = "/v1/acl/clone/"


class LegacyTokens(ServerHandlers):
    """Manages tokens that carry their own rules."""

    def routes(self) -> list[Route]:
        return [
            Route("/v1/acl/create", (("PUT", self.create),), WRITE),
            Route("/v1/acl/update", (("PUT", self.update),), WRITE),
            Route(DESTROY, (("PUT", self.destroy),), WRITE),
            Route(INFO, (("GET", self.info),), checked_by_servers("the token's secret"), blocking=True),
            Route(CLONE, (("PUT", self.clone),), WRITE),
            Route("/v1/acl/list", (("GET", self.all),), WRITE, blocking=True),
        ]

    async def create(self, request: Request) -> Response:
        """Create a legacy token with its own rules."""
        return await self._set_token(request, _decode_token(request))

    async def update(self, request: Request) -> Response:
        """Replace a token's rules and name."""
        token = _decode_token(request)
        if not token.id:
            raise HTTPError(400, "ACL ID must be set")
        return await self._set_token(request, token)

    async def clone(self, request: Request) -> Response:
        """Clone a token with its rules."""
        reply = await self._read(request, name_in_path(request, CLONE, "Missing ACL"))
        if not reply.acls:
            raise HTTPError(404, "Target ACL not found")
        response = await self._set_token(request, replace(reply.acls[0], id="", create_index=0, modify_index=0))
        response.headers |= meta_headers(reply)
        return response

    async def destroy(self, request: Request) -> Response:
        """Remove a token."""
        await self._apply(request, "delete", ACL(id=name_in_path(request, DESTROY, "Missing ACL")))
        return self._json(True, request)

    async def info(self, request: Request) -> Response:
        """Read a legacy token, returned as a one-element list."""
        reply = await self._read(request, name_in_path(request, INFO, "Missing ACL"))
        return self._json(reply.acls or (), request, meta_headers(reply))

    async def all(self, request: Request) -> Response:
        """List all legacy tokens."""
        rpc_request = DCSpecificRequest(**read_fields(request, self._defaults))
        reply = await read(self._caller, methods.LIST, rpc_request)
        return self._json(reply.acls or (), request, meta_headers(reply))

    async def _read(self, request: Request, secret: str) -> IndexedACLs:
        rpc_request = ACLSpecificRequest(acl=secret, **read_fields(request, self._defaults))
        return await read(self._caller, methods.GET, rpc_request)

    async def _set_token(self, request: Request, token: ACL) -> Response:
        return self._json(Ordered(ID=await self._apply(request, "set", token)), request)

    async def _apply(self, request: Request, op: str, token: ACL) -> str:
        rpc_request = ACLRequest(
            datacenter=self._defaults.datacenter, op=op, acl=token, token=request_token(request, self._defaults)
        )
        return await self._caller.call(methods.APPLY, rpc_request)


def _decode_token(request: Request) -> ACL:
    """Decode the token in the request body. Its type defaults to `client`."""
    token = decode_body(request, ACL) if request.body else ACL()
    return token if token.type else replace(token, type="client")
