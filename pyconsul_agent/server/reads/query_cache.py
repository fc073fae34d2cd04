"""Computes the reply to a query once, for all tokens that may see all of it, until a commit changes what it read.

The cache sits behind the dispatcher and the guard. Leadership, authorization, the final ACL filter and the reply's
metadata are therefore handled for each request, whether it hits or not.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from copy import copy
from functools import partial
from typing import Any, cast

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.budget.read_cache import ReadCache
from pyconsul_agent.server.acl.view import View, filtered_tables, on_frozen_view, sees_same_results
from pyconsul_agent.state.read_log import ReadLog, RecordingStore
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.methods import Method
from pyconsul_agent.structs.query_key import query_key
from pyconsul_agent.structs.requests import QueryMeta
from pyconsul_agent.structs.slices import Steps

PERMISSION_SETS_MAX = 64
"""How many sets of permissions an entry remembers its visibility for."""

Query = Callable[[Store, WatchSet], Steps[Any]]


class _CachedResult:
    """A reply, with what its query has read and watched."""

    __slots__ = ("log", "reply", "viewers", "watch")

    def __init__(self, reply: QueryMeta, log: ReadLog, watch: WatchSet) -> None:
        self.reply = reply
        self.log = log
        self.watch = watch
        self.viewers: dict[Authorizer, bool] = {}

    def serve(self, watch: WatchSet) -> QueryMeta:
        """Fill `watch` as the query would, and return a copy of the reply whose metadata the caller may set."""
        watch.include(self.watch)
        return copy(self.reply)


class QueryCache:
    """The cached replies of one server."""

    def __init__(self, store: Store, budget: CacheBudget, *, is_enabled: bool = True) -> None:
        self._store = store
        self._is_enabled = is_enabled
        self._results = ReadCache[Hashable, _CachedResult](budget, may_restart=True)
        """Shared results by `query_key`, and the others by that key and the caller's permissions."""

    def wrap(
        self, method: Method[Any, Any], request: Any, authorizer: Authorizer, query: Query, view: type[View] = View
    ) -> Callable[[WatchSet], Any]:
        """Prepare a query for `Blocking.run`, like `on_frozen_view`.

        The query may depend only on its `query_key` and on the store that it is given. Sorting by distance and reading
        a peer's rows use the caller's permissions directly, so those requests are not cached.
        """
        peer = request.peer_name if method.reads_peers else ""
        source = getattr(request, "source", None)
        is_sorted = source is not None and source.node
        if peer or is_sorted or not self._is_enabled or (key := query_key(method, request)) is None:
            return on_frozen_view(self._store, authorizer, query, view, peer=peer)
        return partial(self._run, key, authorizer, query, view)

    def clear(self) -> None:
        """Release all entries."""
        self._results.clear()

    def _run(self, key: Hashable, authorizer: Authorizer, query: Query, view: type[View], watch: WatchSet) -> Any:
        store = self._store
        cached_result = self._results.get(key)
        if (
            cached_result is not None
            and cached_result.log.is_current(store)
            and self._sees_all(authorizer, view, cached_result)
        ):
            return cached_result.serve(watch)
        private_result = self._results.get((key, authorizer))
        if private_result is not None and private_result.log.is_current(store):
            return private_result.serve(watch)
        if cached_result is None and private_result is None and not self._results.admits(key):
            return on_frozen_view(store, authorizer, query, view)(watch)
        log = ReadLog(store)
        query_watch = WatchSet()
        reply = on_frozen_view(cast(Store, RecordingStore(store, log)), authorizer, query, view)(query_watch)

        def keep(reply: QueryMeta) -> QueryMeta:
            result = _CachedResult(reply, log, query_watch)
            # A query in slices reads frozen tables. If a commit or a restore has changed its rows in the meantime, the
            # reply is right for this request, but for no later one.
            if log.is_current(store):
                self._results.put(
                    key if self._sees_all(authorizer, view, result) else (key, authorizer), result, log.size
                )
            return result.serve(watch)

        def keep_when_finished(steps: Steps[QueryMeta]) -> Steps[QueryMeta]:
            return keep((yield from steps))

        return keep(reply) if isinstance(reply, QueryMeta) else keep_when_finished(reply)

    def _sees_all(self, authorizer: Authorizer, view: type[View], result: _CachedResult) -> bool:
        """Return whether the reads of a current result have the same results in this caller's view of the store."""
        filtered_names = filtered_tables(authorizer, cast(Hashable, view))
        if filtered_names.isdisjoint(result.log.tables):
            return True
        sees_all = result.viewers.get(authorizer)
        if sees_all is None:
            sees_all = all(
                sees_same_results(self._store, authorizer, view, name, table_reads)
                for name, table_reads in result.log.tables.items()
                if name in filtered_names
            )
            if len(result.viewers) >= PERMISSION_SETS_MAX:
                result.viewers.clear()
            result.viewers[authorizer] = sees_all
        return sees_all
