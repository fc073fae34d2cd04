"""`/v1/agent/token/`: the tokens that the agent itself uses."""

from __future__ import annotations

from pyconsul_agent.acl.own_tokens import TOKEN_KIND_BY_NAME
from pyconsul_agent.agent.token_file import TokenFile
from pyconsul_agent.errors import format_os_error
from pyconsul_agent.interfaces.http.agent_rights import needs_node_permission
from pyconsul_agent.interfaces.http.handlers import decode_body
from pyconsul_agent.interfaces.http.params import Defaults
from pyconsul_agent.interfaces.http.server.message import HTTPError, Request, Response
from pyconsul_agent.interfaces.http.server.routes import Route
from pyconsul_agent.structs.acl_requests import AgentToken
from pyconsul_agent.wire.go.gotypes import quote

ROUTE_PREFIX = "/v1/agent/token/"


class AgentTokens:
    """Handles `/v1/agent/token/`."""

    def __init__(self, file: TokenFile, defaults: Defaults) -> None:
        self._file = file
        self._defaults = defaults

    def routes(self) -> list[Route]:
        return [
            Route(ROUTE_PREFIX, (("PUT", self.put),), needs_node_permission("agent:write", self._defaults.node_name))
        ]

    async def put(self, request: Request) -> Response:
        """Set one of the agent's tokens; an empty token clears it."""
        name = request.path.removeprefix(ROUTE_PREFIX)
        body = decode_body(request, AgentToken)
        if name not in TOKEN_KIND_BY_NAME:
            raise HTTPError(404, f"Token {quote(name)} is unknown")
        try:
            await self._file.set_secret(TOKEN_KIND_BY_NAME[name], body.token)
        except OSError as error:
            raise HTTPError(500, f"failed to persist tokens: {format_os_error(error)}") from None
        return Response()
