"""Serves the DNS shortcut (`agent.read_shortcuts`) directly from catalog rows: a node, or a service's instances.

Implements `interfaces.dns.direct.CatalogReader`. Permissions and metrics match those of `Catalog.NodeServices` and
`Health.ServiceNodes`. Rejecting a request is always left to those endpoints.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.resolved import TokenResolver
from pyconsul_agent.server.acl.view import filtered_store
from pyconsul_agent.server.calls.dispatch import Dispatcher
from pyconsul_agent.server.calls.request_limits import RequestLimiter
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.reads.read_shortcuts import known_authorizer
from pyconsul_agent.state import catalog, health
from pyconsul_agent.state.table import fold
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.catalog import Node
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT


class CatalogRows:
    """Serves node and service lookups from catalog rows."""

    def __init__(self, core: Core, dispatcher: Dispatcher, limiter: RequestLimiter, tokens: TokenResolver) -> None:
        self._store = core.store
        self._meter = core.meters.rpc
        self._dispatcher = dispatcher
        self._limiter = limiter
        self._tokens = tokens

    def _authorizer_if_ready(self, secret: str, stale: bool) -> Authorizer | None:
        """Return the caller's permissions, or None if this server cannot serve the caller immediately."""
        if self._limiter.limits_reads or not self._dispatcher.can_serve_reads(stale):
            return None
        return known_authorizer(self._tokens, secret)

    def node(self, name: str, secret: str, stale: bool) -> Sequence[Node] | None:
        authorizer = self._authorizer_if_ready(secret, stale)
        if authorizer is None:
            return None
        store = filtered_store(self._store, authorizer)
        node = store.tables.nodes.get(fold(name)) or catalog.node_services(store, WatchSet(), name)[1]
        self._meter.record_own_reads(1, False)
        return () if node is None else (node,)

    def instances(self, service: str, tag: str, secret: str, stale: bool) -> Sequence[CheckServiceNode] | None:
        authorizer = self._authorizer_if_ready(secret, stale)
        if authorizer is None:
            return None
        store = filtered_store(self._store, authorizer)
        tags = (tag,) if tag else ()
        service_rows = store.tables.services.lookup("name", fold(service))
        if len(service_rows) > LARGE_ROW_COUNT:
            return None
        rows = [
            health.with_checks(store, row) for row in service_rows if not tags or catalog.has_tags(row.service, tags)
        ]
        self._meter.record_lookup("health.service", service, tags, uses_legacy_tag=False, found=bool(rows))
        self._meter.record_own_reads(1, False)
        return rows
