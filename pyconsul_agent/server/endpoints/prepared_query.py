"""PreparedQuery.*: stored queries for healthy instances, with failover to other datacenters and peers."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.denials import require_allowed
from pyconsul_agent.acl.resolved import ResolvedToken, TokenResolver
from pyconsul_agent.acl.rules import WRITE
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.capabilities import OPEN_GATE, VersionGate
from pyconsul_agent.errors import RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.query import template
from pyconsul_agent.server.acl.view import View, filtered_store, on_frozen_view
from pyconsul_agent.server.endpoints.rpc_service import StoreService, query_handler, rpc_handler
from pyconsul_agent.server.endpoints.shared import DistanceSorter, propose
from pyconsul_agent.server.protocols import Proposer, RemoteCaller
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import health, prepared_query
from pyconsul_agent.state.keys import row_id, uuid_key
from pyconsul_agent.state.kv import find_session
from pyconsul_agent.state.schema import is_template
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.base import convert_struct
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.prepared_query import (
    PreparedQuery,
    QueryDatacenterOptions,
    QueryFailoverTarget,
    ServiceQuery,
)
from pyconsul_agent.structs.requests import (
    DCSpecificRequest,
    IndexedCheckServiceNodes,
    IndexedPreparedQueries,
    PreparedQueryExecuteRemoteRequest,
    PreparedQueryExecuteRequest,
    PreparedQueryExecuteResponse,
    PreparedQueryExplainResponse,
    PreparedQueryRequest,
    PreparedQuerySpecificRequest,
    QueryOptions,
)
from pyconsul_agent.structs.service_rules import meta_problem
from pyconsul_agent.structs.slices import Steps, filter_in_slices
from pyconsul_agent.wire.go.gotypes import parse_duration

NEAR_AGENT = "_agent"
NEAR_CLIENT_IP = "_ip"
HIDDEN = "<hidden>"
"""The placeholder for a token that the caller may not see."""
APPLY_ERROR_PREFIX = "raft apply failed: "
SOURCE_NODE_SCAN_MAX = 10
"""How many sorted results are searched for the requesting node, which is then moved to the front."""

Rows = list[CheckServiceNode]


def check_query(query: PreparedQuery) -> None:
    """Raise RPCError for a query that must not reach the log."""
    if problem := _query_problem(query):
        raise RPCError(f"Invalid prepared query: {problem}")
    if is_template(query):
        try:
            template.check(query)
        except template.BadTemplate as error:
            raise RPCError(f"{APPLY_ERROR_PREFIX}failed compiling template: {error}") from error


def _query_problem(query: PreparedQuery) -> str | None:
    if not query.name and not query.session and not is_template(query):
        return "Must be bound to a session"
    if query.token == HIDDEN:
        return f"Bad Token '{query.token}', it looks like a query definition with a redacted token was submitted"
    if not query.service.service:
        return "Must provide a Service name to query"
    if query.service.failover.nearest_n < 0:
        return f"Bad NearestN '{query.service.failover.nearest_n}', must be >= 0"
    if problem := meta_problem(query.service.node_meta, allow_reserved=True):
        return problem
    return _targets_problem(query.service.failover) or _ttl_problem(query.dns.ttl)


def _targets_problem(failover: QueryDatacenterOptions) -> str | None:
    if failover.targets and (failover.nearest_n or failover.datacenters):
        return "Targets cannot be populated with NearestN or Datacenters"
    return None


def _ttl_problem(text: str) -> str | None:
    if not text:
        return None
    try:
        ttl = parse_duration(text)
    except ValueError as error:
        return f"Bad DNS TTL '{text}': {error}"
    return f"DNS TTL '{ttl}', must be >=0" if ttl < 0 else None


def passes_filters(row: CheckServiceNode, query: ServiceQuery) -> bool:
    """Return whether an instance passes the query's health, metadata and tag filters."""
    if row.node is None or row.service is None:
        return False
    for check in row.checks or ():
        if check.check_id in (query.ignore_check_ids or ()):
            continue
        if check.status == "critical" or (query.only_passing and check.status != "passing"):
            return False
    node_meta = row.node.meta or {}
    service_meta = row.service.meta or {}
    if any(node_meta.get(name) != value for name, value in (query.node_meta or {}).items()):
        return False
    if any(service_meta.get(name) != value for name, value in (query.service_meta or {}).items()):
        return False
    service_tags = {tag.lower() for tag in row.service.tags or ()}
    return all(
        (tag[1:].lower() not in service_tags) if tag.startswith("!") else tag.lower() in service_tags
        for tag in query.tags or ()
    )


class PreparedQueries(StoreService):
    """The `PreparedQuery` endpoints. `other_datacenters` returns the other datacenters, nearest first."""

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        blocking: BlockingQueries,
        distance_sorter: DistanceSorter,
        *,
        datacenter: str,
        random: random.Random,
        new_uuid: Callable[[], str],
        other_datacenters: Callable[[], Sequence[str]],
        remote: RemoteCaller,
        tokens: TokenResolver,
        log: Log,
        version_gate: VersionGate = OPEN_GATE,
    ) -> None:
        super().__init__(store, blocking)
        self._version_gate = version_gate
        self._tokens = tokens
        self._proposer = proposer
        self._distance_sorter = distance_sorter
        self._datacenter = datacenter
        self._random = random
        self._new_uuid = new_uuid
        self._other_datacenters = other_datacenters
        self._remote = remote
        self._log = log

    @rpc_handler(methods.PREPARED_QUERY_APPLY)
    async def apply(self, request: PreparedQueryRequest, *, caller: ResolvedToken) -> str:
        """Create, update or delete a query, and return its ID."""
        query = request.query or PreparedQuery()
        existing = None
        if request.op == "create":
            if query.id:
                raise RPCError("ID must be empty when creating a new prepared query")
            query = replace(query, id=self._new_uuid())
        elif request.op in ("update", "delete"):
            try:
                existing = self._lookup(WatchSet(), query.id)[1]
            except RPCError as error:
                raise RPCError(f"Prepared Query lookup failed: {error}") from error
            if existing is None:
                raise RPCError(f"Cannot modify non-existent prepared query: '{query.id}'")
        else:
            raise RPCError(f"Unknown prepared query operation: {request.op}")
        if existing is not None:
            self._authorize_write(caller.authorizer, existing)
        if request.op != "delete":
            self._authorize_write(caller.authorizer, query)
            if query.service.failover.targets and (
                problem := self._version_gate.refusal("failover_targets", "Failover.Targets")
            ):
                raise RPCError(problem)
            check_query(query)
        await propose(
            self._proposer, CommandType.PREPARED_QUERY, replace(request, query=query), prefix=APPLY_ERROR_PREFIX
        )
        return query.id

    def _authorize_write(self, authorizer: Authorizer, query: PreparedQuery) -> None:
        """Authorize a write by the query's name, or else by its session. compat: Consul skips this for unnamed ones."""
        if _has_name(query):
            require_allowed(authorizer.query_write(query.name), "query:write", query.name)
            return
        session = find_session(self._store, query.session)
        require_allowed(
            authorizer.sessions.highest >= WRITE if session is None else authorizer.session_write(session.node),
            "session:write",
        )

    @query_handler(methods.PREPARED_QUERY_GET)
    def get(
        self, request: PreparedQuerySpecificRequest, store: Store, watch: WatchSet, *, caller: ResolvedToken
    ) -> IndexedPreparedQueries:
        """Read one query. Raises RPCError (`Query not found`) if it does not exist."""
        index, row = self._lookup(watch, request.query_id)
        if row is None:
            raise RPCError("Query not found")
        require_allowed(not _has_name(row) or caller.authorizer.query_read(row.name))
        return IndexedPreparedQueries(index=index, queries=(row,))

    @query_handler(methods.PREPARED_QUERY_LIST, View)
    def list(self, request: DCSpecificRequest, store: Store, watch: WatchSet) -> IndexedPreparedQueries:
        """List all queries."""
        index, rows = prepared_query.list_all(store, watch)
        return IndexedPreparedQueries(index=index, queries=tuple(rows) or None)

    @rpc_handler(methods.PREPARED_QUERY_EXECUTE)
    async def execute(self, request: PreparedQueryExecuteRequest) -> PreparedQueryExecuteResponse:
        """Return the matching instances, shuffled or sorted by distance. Fail over if there are none locally."""
        query = self._resolve(request)
        authorizer = await self._execution_authorizer(query, request)
        rows = self._sort_instances(
            await self._instances(query, authorizer, connect=request.connect), query, request, authorizer
        )
        rows = rows[: request.limit] if request.limit > 0 else rows
        reply = self._blocking.finish(self._reply(query, rows))
        return reply if rows else await self._failover(query, request, reply, authorizer)

    @rpc_handler(methods.PREPARED_QUERY_EXECUTE_REMOTE)
    async def execute_remote(self, request: PreparedQueryExecuteRemoteRequest) -> PreparedQueryExecuteResponse:
        """Execute a query sent by another datacenter. The results are shuffled, and there is no further failover."""
        authorizer = await self._execution_authorizer(request.query, request)
        rows = await self._instances(request.query, authorizer, connect=request.connect)
        rows = rows[: request.limit] if request.limit > 0 else rows
        return self._blocking.finish(self._reply(request.query, rows))

    @rpc_handler(methods.PREPARED_QUERY_EXPLAIN)
    async def explain(
        self, request: PreparedQueryExecuteRequest, *, caller: ResolvedToken
    ) -> PreparedQueryExplainResponse:
        """Return the query that would be executed. A template is rendered for the requested name."""
        query = self._resolve(request)
        require_allowed(not _has_name(query) or caller.authorizer.query_read(query.name))
        return self._blocking.finish(PreparedQueryExplainResponse(query=query))

    def _lookup(self, watch: WatchSet, query_id: str) -> tuple[int, PreparedQuery | None]:
        try:
            uuid_key(query_id)
        except ValueError as error:
            raise RPCError(f"failed prepared query lookup: index error: {error}") from error
        return prepared_query.get(self._store, watch, query_id)

    def _resolve(self, request: PreparedQueryExecuteRequest) -> PreparedQuery:
        name = request.query_id_or_name
        if not name:
            raise RPCError("Missing Query ID")
        query = prepared_query.resolve(self._store, name)
        if query is None:
            raise RPCError("Query not found")
        if not is_template(query):
            return query
        if row_id(name) == row_id(query.id):
            raise RPCError("prepared query templates can only be resolved up by name, not by ID")
        try:
            return template.render(query, name, segment=request.agent.segment)
        except template.BadTemplate as error:
            raise RPCError(str(error)) from error

    async def _instances(self, found: PreparedQuery, authorizer: Authorizer, *, connect: bool, peer: str = "") -> Rows:
        connect = connect or found.service.connect

        def query(store: Store, watch: WatchSet) -> Steps[IndexedCheckServiceNodes]:
            _, rows = yield from health.service_nodes_in_steps(store, watch, found.service.service, connect=connect)
            rows = yield from filter_in_slices(rows, lambda row: passes_filters(row, found.service))
            return IndexedCheckServiceNodes(nodes=tuple(rows))

        read = on_frozen_view(self._store, authorizer, query, peer=peer)(WatchSet())
        rows = list((read if isinstance(read, IndexedCheckServiceNodes) else await run_paced(read)).nodes or ())
        self._random.shuffle(rows)
        return rows

    async def _execution_authorizer(self, query: PreparedQuery, request: QueryOptions) -> Authorizer:
        """Return the permissions to run a query with: its stored token's if it has one, and otherwise the caller's."""
        return (await self._tokens.resolve(query.token or request.token)).authorizer

    def _sort_instances(
        self, rows: Rows, query: PreparedQuery, request: PreparedQueryExecuteRequest, authorizer: Authorizer
    ) -> Rows:
        source = request.source
        node = source.node or query.service.near
        datacenter = source.datacenter or request.agent.datacenter
        if node == NEAR_AGENT:
            node = request.agent.node
        elif node == NEAR_CLIENT_IP:
            node = self._node_name_at(source.ip, authorizer)
        rows = self._distance_sorter.sort(
            replace(source, node=node, datacenter=datacenter), rows, _node_name, authorizer
        )
        if node and datacenter == self._datacenter:
            for position, row in enumerate(rows[:SOURCE_NODE_SCAN_MAX]):
                if _node_name(row).lower() == node.lower():
                    rows[0], rows[position] = row, rows[0]
                    break
        return rows

    def _node_name_at(self, address: str, authorizer: Authorizer) -> str:
        """Return the name of the node with that address, or an empty string if there is none."""
        rows = filtered_store(self._store, authorizer).tables.nodes.scan() if address else ()
        return next((row.node for row in rows if row.address == address), "")

    def _reply(self, query: PreparedQuery, rows: Sequence[CheckServiceNode]) -> PreparedQueryExecuteResponse:
        return PreparedQueryExecuteResponse(
            service=query.service.service, nodes=tuple(rows) or None, dns=query.dns, datacenter=self._datacenter
        )

    async def _failover(
        self,
        query: PreparedQuery,
        request: PreparedQueryExecuteRequest,
        reply: PreparedQueryExecuteResponse,
        authorizer: Authorizer,
    ) -> PreparedQueryExecuteResponse:
        """Try the query's failover datacenters and cluster peers in order, and return the first reply
        with instances.
        """
        failover_count = 0
        is_incomplete = False
        for target in failover_targets(query.service.failover, self._other_datacenters()):
            failover_count += 1
            if target.peer:
                reply = await self._execute_at_peer(query, request, authorizer, target.peer)
                if reply.nodes:
                    break
                continue
            datacenter = target.datacenter
            remote_request = convert_struct(
                request, PreparedQueryExecuteRemoteRequest, datacenter=datacenter, query=query
            )
            try:
                reply = await self._remote(methods.PREPARED_QUERY_EXECUTE_REMOTE, remote_request)
            except RPCError as error:
                self._log.warn(
                    "Failed querying for service in datacenter",
                    service=query.service.service,
                    datacenter=datacenter,
                    error=str(error),
                )
                is_incomplete = True
                continue
            if reply.nodes:
                break
        return replace(reply, failovers=failover_count, is_incomplete=is_incomplete and not reply.nodes)

    async def _execute_at_peer(
        self, query: PreparedQuery, request: PreparedQueryExecuteRequest, authorizer: Authorizer, peer: str
    ) -> PreparedQueryExecuteResponse:
        rows = await self._instances(query, authorizer, connect=request.connect, peer=peer)
        rows = rows[: request.limit] if request.limit > 0 else rows
        return self._blocking.finish(replace(self._reply(query, rows), datacenter="", peer_name=peer))


def _has_name(query: PreparedQuery) -> bool:
    """Return whether access is authorized by name. An unnamed query is available to any caller that knows its ID."""
    return bool(query.name) or is_template(query)


def failover_targets(failover: QueryDatacenterOptions, other_datacenters: Sequence[str]) -> list[QueryFailoverTarget]:
    """Return the failover targets in order: the nearest datacenters, then the named ones that exist, and
    named peers. As in Consul, a target that has both a peer and a datacenter means the peer.
    """
    nearest_datacenters = other_datacenters[: failover.nearest_n] if failover.nearest_n > 0 else ()
    targets = [QueryFailoverTarget(datacenter=name) for name in (*nearest_datacenters, *(failover.datacenters or ()))]
    if not failover.datacenters:
        targets += failover.targets or ()
    return list(dict.fromkeys(target for target in targets if target.peer or target.datacenter in other_datacenters))


def _node_name(row: CheckServiceNode) -> str:
    return row.node.node if row.node else ""
