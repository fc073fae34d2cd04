"""HTTP routes, and the table that matches a path to one.

A pattern matches exactly, or as a prefix if it ends in `/`. The longest match wins. A request for a prefix without its
slash is redirected. Methods are listed in the order in which `Allow` names them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from pyconsul_agent.acl.access import Access
from pyconsul_agent.interfaces.http.server.message import Request, Response
from pyconsul_agent.primitives.record import Record

Handler = Callable[[Request], Awaitable[Response]]


def checked_by_servers(permission: str) -> Access:
    """Declare a permission that the servers check when they receive the RPC. The agent itself checks nothing."""
    return Access(permission, uses_token=False)


class Route(Record):
    """One endpoint. `access` is required, so that no route can be added without deciding who may call it.

    `body_bytes_max` limits the request body. None means that the handler streams it.
    """

    pattern: str
    methods: tuple[tuple[str, Handler], ...]
    access: Access
    blocking: bool = False
    body_bytes_max: int | None = 512 * 1024
    body_setting: str = "kv_max_value_size"
    """The setting to name when a body is too long."""
    plain_read: bool = False
    """Whether a GET's response depends only on the request and on the reply to one RPC (`agent.read_shortcuts`)."""
    shows: Callable[[], Hashable] | None = None
    """A function that returns the agent-local data that determines a GET's response, or None if it is unknown."""
    keeps_slashes: bool = True
    """Whether an ID or name after the prefix may contain an encoded `//`. compat: keys are cleaned regardless."""
    decodes_body: bool = True
    """False if the body is a value that is passed on unchanged."""
    any_method: Handler | None = None
    """Handles requests with any method, and rejects them itself. `methods` is then only documentation."""
    during_lookup: Callable[[Request], AbstractContextManager[None]] | None = None
    """Returns a context for the time in which a request waits for its token."""
    outlives_sender: bool = False
    """Whether a write is applied even if its sender has hung up, because it can undo no newer one (`aio.senders`)."""

    def handler(self, method: str) -> Handler | None:
        """Return the handler for `method`, or None."""
        if self.any_method is not None:
            return self.any_method
        for name, handler in self.methods:
            if name == method:
                return handler
        return None

    @property
    def allow(self) -> str:
        """The `Allow` header."""
        return ",".join(["OPTIONS", *(name for name, _ in self.methods)])


class RouteGroup(Protocol):
    """A group of related routes."""

    def routes(self) -> list[Route]: ...


class RouteTable:
    """All routes, searchable by path."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self.routes = tuple(routes)
        self._exact_routes = {route.pattern: route for route in routes if not route.pattern.endswith("/")}
        prefixes = [route for route in routes if route.pattern.endswith("/")]
        self._prefix_routes = {route.pattern: route for route in prefixes}
        self._prefix_length_max = max(map(len, self._prefix_routes), default=0)
        self._prefixes_without_slash = {route.pattern[:-1] for route in prefixes} - self._exact_routes.keys()
        assert len({route.pattern for route in routes}) == len(routes), "two routes share a pattern"

    def find(self, path: str) -> Route | None:
        """Return the route for a decoded, clean path."""
        route = self._exact_routes.get(path)
        end = self._prefix_length_max
        while route is None and (end := path.rfind("/", 0, end)) >= 0:
            route = self._prefix_routes.get(path[: end + 1])
        return route

    def redirect(self, path: str) -> str | None:
        """Return the redirect target for a path that only lacks its final slash, or None."""
        return path + "/" if path in self._prefixes_without_slash else None
