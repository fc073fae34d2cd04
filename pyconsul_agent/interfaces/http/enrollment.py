"""`/v1/operator/enrollment/`: what the `cluster` commands ask. Only enrolled agents have these routes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from pyconsul_agent.agent.delegate import Delegate
from pyconsul_agent.interfaces.http.handlers import BAD_BODY, decoded
from pyconsul_agent.interfaces.http.params import Defaults, token_of
from pyconsul_agent.interfaces.http.server.message import Request, Response, bad_request, json_response
from pyconsul_agent.interfaces.http.server.routes import Handler, Route, by_servers
from pyconsul_agent.structs import enrollment
from pyconsul_agent.structs.enrollment import OperatorRequest
from pyconsul_agent.structs.methods import Method

PREFIX = "/v1/operator/enrollment/"
CALLS: dict[str, dict[str, Method[OperatorRequest, Any]]] = {
    "tokens": {"GET": enrollment.TOKEN_LIST, "POST": enrollment.TOKEN_CREATE, "DELETE": enrollment.TOKEN_REVOKE},
    "machines": {"GET": enrollment.PROGRESS, "DELETE": enrollment.REMOVE},
    "rotation": {"POST": enrollment.ROTATE},
}


class EnrollmentEndpoints:
    """Each route is one call, whose request is the body."""

    def __init__(self, delegate: Delegate, defaults: Defaults) -> None:
        self._delegate = delegate
        self._defaults = defaults

    def routes(self) -> list[Route]:
        access = by_servers("acl:write")
        return [
            Route(PREFIX + name, tuple((verb, self._handler(method)) for verb, method in calls.items()), access)
            for name, calls in CALLS.items()
        ]

    def _handler(self, method: Method[OperatorRequest, Any]) -> Handler:
        async def handle(request: Request) -> Response:
            asked = decoded(request, OperatorRequest, BAD_BODY) if method.write else OperatorRequest()
            if method is enrollment.REMOVE and asked.subject.lower() == self._defaults.node_name.lower():
                raise bad_request("an agent cannot follow its own removal: ask that of another machine")
            reply = await self._delegate.call(method, replace(asked, token=token_of(request, self._defaults)))
            return json_response(reply, request, pretty=self._defaults.pretty)

        return handle
