"""HTTP routes, and the table that matches a path to one.

A pattern is exact, or a prefix when it ends in `/`; the longest match wins. A prefix asked for without its slash is
redirected to the one with it. The methods stand in the order in which `Allow` names them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Protocol

from pyconsul_agent.acl.access import Access
from pyconsul_agent.interfaces.http.server.message import Request, Response
from pyconsul_agent.record import Record

Handler = Callable[[Request], Awaitable[Response]]


def by_servers(permission: str) -> Access:
    """What servers ask of the caller, whose secret goes to them with the call; the agent itself asks for nothing."""
    return Access(permission, looks_at_token=False)


class Route(Record):
    """One endpoint. `access` says what is asked of its callers, so none exists without an answer to that question.

    `body_bytes_max` bounds the request's body (None: streamed by the handler).
    """

    pattern: str
    methods: tuple[tuple[str, Handler], ...]
    access: Access
    blocking: bool = False
    body_bytes_max: int | None = 512 * 1024
    body_setting: str = "kv_max_value_size"
    """The setting that a refusal of a longer body names."""
    state: str = ""
    """The part of the state (see `Delegate.stamp`) that a GET without unusual consistency is a function of,
    with the request and its rights; its answer may be cached while that part is unchanged. Empty: never."""
    shows: Callable[[], Hashable] | None = None
    """In place of `state`, for what the agent itself has: the rows that a GET is a function of."""
    keeps_slashes: bool = True
    """An ID or name behind the prefix may have `//`, if it comes encoded. compat: keys are cleaned all the same."""
    decodes_body: bool = True
    """False where the body is a value that is passed on as it is."""
    any_method: Handler | None = None
    """Takes requests of every method and refuses by itself; `methods` then only documents."""

    def handler(self, method: str) -> Handler | None:
        """The handler of `method`, if there is one."""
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


class Family(Protocol):
    """Routes that belong together."""

    def routes(self) -> list[Route]: ...


class RouteTable:
    """All routes, searchable by path."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self.routes = tuple(routes)
        self._exact = {route.pattern: route for route in routes if not route.pattern.endswith("/")}
        prefixes = [route for route in routes if route.pattern.endswith("/")]
        self._prefixes = {route.pattern: route for route in prefixes}
        self._prefix_length_max = max(map(len, self._prefixes), default=0)
        self._without_slash = {route.pattern[:-1] for route in prefixes} - self._exact.keys()
        assert len({route.pattern for route in routes}) == len(routes), "two routes share a pattern"

    def find(self, path: str) -> Route | None:
        """The route of a decoded, clean path."""
        route, end = self._exact.get(path), self._prefix_length_max
        while route is None and (end := path.rfind("/", 0, end)) >= 0:
            route = self._prefixes.get(path[: end + 1])
        return route

    def redirect(self, path: str) -> str | None:
        """Where a path that misses only its final slash should go."""
        return path + "/" if path in self._without_slash else None
