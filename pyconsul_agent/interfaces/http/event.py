"""`/v1/event/`: fires user events, and lists those that this agent has received."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from pyconsul_agent.acl.access import ANY_VALID_TOKEN, DENIED_MESSAGE
from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.rules import READ
from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.agent.events import Event, Events, filter_problem
from pyconsul_agent.errors import Forbidden, RPCError
from pyconsul_agent.interfaces.http.handlers import ServerHandlers, name_in_path
from pyconsul_agent.interfaces.http.params import Defaults, filtered_headers, read_fields
from pyconsul_agent.interfaces.http.server.message import HTTPError, Request, Response
from pyconsul_agent.interfaces.http.server.routes import Route, checked_by_servers
from pyconsul_agent.structs.base import seconds
from pyconsul_agent.structs.methods import INTERNAL_EVENT_FIRE
from pyconsul_agent.structs.requests import EventFireRequest
from pyconsul_agent.wire.go.gojson import Ordered

FIRE_PATH = "/v1/event/fire/"


class EventEndpoints(ServerHandlers):
    """Fires and lists user events. `new_uuid` generates their IDs."""

    def __init__(
        self,
        caller: RPCCaller,
        events: Events,
        new_uuid: Callable[[], str],
        defaults: Defaults,
    ) -> None:
        super().__init__(caller, defaults)
        self._events = events
        self._new_uuid = new_uuid

    def routes(self) -> list[Route]:
        return [
            Route(FIRE_PATH, (("PUT", self.fire),), checked_by_servers("event:write"), decodes_body=False),
            Route(
                "/v1/event/list",
                (("GET", self.list),),
                ANY_VALID_TOKEN.with_endpoint_check("event:read"),
                blocking=True,
            ),
        ]

    async def fire(self, request: Request) -> Response:
        """Broadcast an event; the response is the event with its ID."""
        name = name_in_path(request, FIRE_PATH, "Missing name")
        query = request.query
        event = Event(
            id=self._new_uuid(),
            name=name,
            payload=request.body or None,
            node_filter=query.get("node"),
            service_filter=query.get("service"),
            tag_filter=query.get("tag"),
        )
        if problem := filter_problem(event):
            raise HTTPError(500, problem)
        rpc_request = EventFireRequest(name=name, payload=event.encode(), **self._write_fields(request))
        try:
            await self._caller.call(INTERNAL_EVENT_FIRE, rpc_request)
        except RPCError as error:
            # compat: a denial always has the bare error text, wherever it came from. An unknown token is not treated as
            # a denial here.
            is_denied = isinstance(error, Forbidden)
            raise HTTPError(403 if is_denied else 500, DENIED_MESSAGE if is_denied else str(error)) from None
        return self._json(event_json(event), request)

    async def list(self, request: Request) -> Response:
        """List recent events, optionally by name; blocks while `index` matches the newest event."""
        fields = read_fields(request, self._defaults)
        name = request.query.get("name")
        min_index = fields["min_query_index"]
        limit_s = seconds(fields["max_query_time"] or self._defaults.wait_max)
        if min_index:
            deadline = asyncio.get_running_loop().time() + limit_s
            await self._events.arrivals.until(
                lambda: _last_event_index(self._visible_events(name, request.rights)) != min_index, deadline
            )
        events = self._visible_events(name, request.rights)
        # anonymous callers must not learn of hidden events
        is_anonymous = request.caller is None or request.caller.is_anonymous
        total = len(events) if is_anonymous else len(self._events.list(name))
        headers = filtered_headers(request, len(events), total)
        headers["X-Consul-Index"] = str(_last_event_index(events))
        rows = [event_json(event) for event in events]
        return self._json(rows, request, headers)

    def _visible_events(self, name: str, authorizer: Authorizer) -> Sequence[Event]:
        if authorizer.events.highest < READ:
            return []
        return [event for event in self._events.list(name) if authorizer.event_read(event.name)]


def _last_event_index(events: Sequence[Event]) -> int:
    return events[-1].index if events else 1


def event_json(event: Event) -> Ordered:
    """Return the JSON form of an event."""
    return Ordered(
        ID=event.id,
        Name=event.name,
        Payload=event.payload,
        NodeFilter=event.node_filter,
        ServiceFilter=event.service_filter,
        TagFilter=event.tag_filter,
        Version=event.version,
        LTime=event.ltime,
    )
