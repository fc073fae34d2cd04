"""Base classes of endpoint families, and the decorators that declare which RPC method a function serves."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from inspect import isgeneratorfunction
from typing import Any, ClassVar

from pyconsul_agent.server.acl.view import View, on_frozen_view, with_filtered_view
from pyconsul_agent.server.protocols import Endpoint
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.methods import Method


class RPCService:
    """A group of related endpoints, declared by decorating its methods."""

    _declared: ClassVar[list[tuple[str, Callable[[Any, Any], Endpoint]]]]
    """The name of each decorated function, with a factory that builds its endpoint from the instance and
    bound method.
    """

    def __init_subclass__(cls) -> None:
        cls._declared = [
            (name, make_endpoint)
            for name, attribute in vars(cls).items()
            for make_endpoint in getattr(attribute, "declared", ())
        ]

    def endpoints(self) -> list[Endpoint]:
        """Return the endpoints declared by this class's decorated methods."""
        return [make_endpoint(self, getattr(self, name)) for name, make_endpoint in self._declared]


class StoreService(RPCService):
    """The base class for endpoints that read the local state store."""

    def __init__(self, store: Store, blocking: BlockingQueries) -> None:
        self._store = store
        self._blocking = blocking


def rpc_handler[FunctionT: Callable[..., Any]](method: Method[Any, Any]) -> Callable[[FunctionT], FunctionT]:
    """Declare `function(self, request)` as the handler. A keyword `caller` receives the caller's `ResolvedToken`."""

    def declare(function: FunctionT) -> FunctionT:
        return _add_declaration(
            function, lambda family, bound_method: Endpoint(method, bound_method, needs_token=_takes_caller(function))
        )

    return declare


def query_handler[FunctionT: Callable[..., Any]](
    method: Method[Any, Any],
    view: type[View] | None = None,
    *,
    row: str = "",
    compare: str = "",
    use_cache: bool = False,
    keeps_index: bool = False,
) -> Callable[[FunctionT], FunctionT]:
    """Declare `function(self, request, store, watch)` as a query that `BlockingQueries.run` repeats. See `rpc_handler`
    for `caller`.

    With `view`, the store omits rows that the caller may not read, and the function may be a generator that works in
    slices. `row` names the reply field that is None when the requested item does not exist. With `use_cache`,
    the replies of such a generator are reused: see `QueryCache.wrap` for what it may depend on.

    `compare` names a reply field that must change to end the wait, for a query whose index also covers other rows.

    With `keeps_index`, a restore does not raise the reply's index. The lists that secondary datacenters replicate need
    that: Consul's servers skip the rows that are older than the last index that they saw, unless the index falls.
    """

    def declare(function: FunctionT) -> FunctionT:
        takes_caller = _takes_caller(function)
        run_on_view: Any = on_frozen_view if isgeneratorfunction(function) else with_filtered_view

        def found(reply: object) -> bool:
            return not row or getattr(reply, row) is not None

        def make(family: StoreService, bound_method: Callable[..., Any]) -> Endpoint:
            store = family._store
            blocking = family._blocking

            def run(request: Any, *, caller: Any = None) -> Awaitable[Any]:
                """Start the query. This is not a coroutine, to save a frame in every blocked read."""
                if takes_caller:
                    query = partial(bound_method, request, caller=caller)
                else:
                    query = partial(bound_method, request)
                if view is None:
                    read: Any = partial(query, store)
                elif use_cache:
                    read = blocking.cache.wrap(method, request, caller.authorizer, query, view)
                elif method.reads_peers and request.peer_name:
                    read = on_frozen_view(store, caller.authorizer, query, peer=request.peer_name)
                else:
                    read = run_on_view(store, caller.authorizer, query, view)
                is_found = _change_detector(compare, request.min_query_index) if compare else found
                return blocking.run(request, read, found=is_found, keeps_index=keeps_index)

            return Endpoint(method, run, needs_token=takes_caller or view is not None)

        return _add_declaration(function, make)

    return declare


def _change_detector(field: str, client_index: int) -> Callable[[Any], bool]:
    """Return a `found` function that treats an unchanged field like a row that is still missing."""
    first_reply = None

    def has_changed(reply: Any) -> bool:
        nonlocal first_reply
        # A lagging server may have the value A while the client already has B. If it then applies B and A together,
        # it sees no change, although the client's value is outdated. So an older reply is never the baseline.
        if reply.index < client_index:
            return True
        if first_reply is None:
            first_reply = reply
        return bool(getattr(reply, field) != getattr(first_reply, field))

    return has_changed


def _add_declaration[FunctionT: Callable[..., Any]](
    function: FunctionT, make_endpoint: Callable[[Any, Any], Endpoint]
) -> FunctionT:
    vars(function).setdefault("declared", []).append(make_endpoint)
    return function


def _takes_caller(function: Callable[..., Any]) -> bool:
    code = function.__code__
    return "caller" in code.co_varnames[code.co_argcount : code.co_argcount + code.co_kwonlyargcount]
