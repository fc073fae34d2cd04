"""Serves the DNS fast path (`agent.read_shortcuts`) directly from catalog rows: a node, or a service's instances.

Implements `interfaces.dns.direct.Rows`. Permissions and metrics match those of `Catalog.NodeServices` and
`Health.ServiceNodes`. Rejecting a request is always left to those endpoints.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.resolved import TokenResolver
from pyconsul_agent.acl.visible import sees_node
from pyconsul_agent.bounded import BoundedCache
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.server.acl.view import has_hidden, view_of
from pyconsul_agent.server.core import Core
from pyconsul_agent.server.dispatch import Dispatcher
from pyconsul_agent.server.later_requests import decode_call
from pyconsul_agent.server.read_shortcuts import CALL_BYTES_MAX, CALLS_MAX, ServerReads, known_rights
from pyconsul_agent.server.request_limits import RequestLimiter
from pyconsul_agent.state import catalog, health, node_index
from pyconsul_agent.state.table import fold
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.catalog import Node
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.methods import CATALOG_NODE_SERVICES
from pyconsul_agent.structs.requests import NodeSpecificRequest
from pyconsul_agent.structs.slices import LARGE
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.catalog_reads import Options, encode_node_reply, node_call, split_node_call
from pyconsul_agent.wire.read_shortcuts import NOT_BLOCKING, Answered, is_plain


class CatalogRows:
    """Serves node and service lookups from catalog rows, and delegates all other calls to `reads`."""

    def __init__(
        self, core: Core, dispatcher: Dispatcher, limiter: RequestLimiter, tokens: TokenResolver, reads: ServerReads
    ) -> None:
        self._store = core.store
        self._raft = core.raft
        self._log = core.log.named("rpc")
        self._meter = core.meters.rpc
        self._has_acls = core.config.acl is not None
        self._has_node_indexes = core.config.presented.node_indexes
        self._dispatcher = dispatcher
        self._limiter = limiter
        self._tokens = tokens
        self._reads = reads
        self._requests = BoundedCache[Options, NodeSpecificRequest](CALLS_MAX)
        self._served = BoundedCache[bytes, None](CALLS_MAX)
        """The names of recently requested nodes. Repeated calls go to `reads`, which caches the encoded reply."""

    def _rights(self, secret: str, stale: bool) -> Authorizer | None:
        """Return the caller's permissions, or None if this server cannot serve the caller immediately."""
        return self._rights_of(secret) if self._dispatcher.answers_reads(stale) else None

    def _rights_of(self, secret: str) -> Authorizer | None:
        return None if self._limiter.limits_reads else known_rights(self._tokens, secret)

    # --- for this agent -------------------------------------------------------------------------------------------

    def node(self, name: str, secret: str, stale: bool) -> Sequence[Node] | None:
        rights = self._rights(secret, stale)
        if rights is None:
            return None
        store = view_of(self._store, rights)
        node = store.tables.nodes.get(fold(name)) or catalog.node_services(store, WatchSet(), name)[1]
        self._meter.own_reads(1, False)
        return () if node is None else (node,)

    def named(self, name: bytes, secret: str) -> Node | None:
        node = self._store.tables.nodes.rows.get(name)
        if node is None or (rights := self._rights_of(secret)) is None:
            return None
        return node if not self._has_acls or sees_node(rights, node) else None

    def count_read(self) -> None:
        self._meter.own_reads(1, False)

    def instances(self, service: str, tag: str, secret: str, stale: bool) -> Sequence[CheckServiceNode] | None:
        rights = self._rights(secret, stale)
        if rights is None:
            return None
        store, tags = view_of(self._store, rights), (tag,) if tag else ()
        named = store.tables.services.lookup("name", fold(service))
        if len(named) > LARGE:
            return None
        rows = [health.with_checks(store, row) for row in named if not tags or catalog.has_tags(row.service, tags)]
        self._meter.looked_up("health.service", service, tags, old_tag=False, found=bool(rows))
        self._meter.own_reads(1, False)
        return rows

    # --- for other agents -----------------------------------------------------------------------------------------

    def serve(self, name: str, body: bytes, answered: Answered) -> None:
        """Try to serve an encoded RPC on the fast path, with the same contract as `ServerReads.serve`."""
        reply = None
        if name == CATALOG_NODE_SERVICES.name:
            try:
                reply = self._node_reply(body)
            except Exception as error:  # fall back to the endpoint; the session must continue
                self._log.error("RPC handler failed", method=name, error=f"{type(error).__name__}: {error}")
        if reply is None:
            self._reads.serve(name, body, answered)
        else:
            self._meter.network_reads(1, False)
            answered(reply)

    def _node_reply(self, body: bytes) -> bytes | None:
        """Build the reply for a node that was not requested recently.

        Returns None if the call needs another code path, or if ACLs hide some rows.
        """
        parts = split_node_call(body) if len(body) <= CALL_BYTES_MAX else None
        if parts is None:
            return None
        options, name = parts
        if not name or name in self._served:
            return None
        request = self._requests.get(options) or self._request(options, body)
        rights = None if request is None else self._rights(request.token, request.allow_stale)
        if rights is None or not self._raft.leader_address:
            return None
        self._served.put(name, None)
        store = view_of(self._store, rights)
        index, node, services = catalog.node_services(store, WatchSet(), name.decode("utf-8", msgpack.TEXT_ERRORS))
        if self._has_acls and has_hidden(store):
            return None
        if self._has_node_indexes:
            index = node_index.index_of(store, node, services) or index
        return encode_node_reply(index or 1, node, services, self._reads.last_contact())

    def _request(self, options: Options, body: bytes) -> NodeSpecificRequest | None:
        """Decode a simple node request, and cache it for later calls with the same options.

        Return None for other requests.
        """
        if NOT_BLOCKING not in body:
            return None
        try:
            request = decode_call(CATALOG_NODE_SERVICES, body)
            nameless = msgpack.decode(NodeSpecificRequest, node_call(options, b""))
        except (DecodeError, RPCError):
            return None
        if nameless.node or not request.node:
            return None  # the part that was split off is not the node name
        if request.filter or not is_plain(CATALOG_NODE_SERVICES, request, self._reads.datacenter):
            return None
        self._requests.put(options, request)
        return request
