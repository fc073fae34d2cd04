"""The arguments and replies of RPCs that are not themselves rows, one record each.

QueryOptions, QueryMeta and WriteRequest are embedded (flattened) on the wire; here a request that embeds one
inherits from it, so that code which only needs the options can take any request.
"""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import Duration, GoStruct, duration, newer_field, seconds, wire
from pyconsul_agent.structs.catalog import (
    GatewayService,
    Locality,
    Node,
    NodeService,
    NodeServiceList,
    NodeServices,
    ServiceName,
    ServiceNode,
)
from pyconsul_agent.structs.coordinate import Coordinate, VivaldiCoordinate
from pyconsul_agent.structs.health import CheckServiceNode, ExternalCheck, HealthCheck, NodeInfo, ServiceInfo
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.operator import AutopilotConfig, KeyringResponse
from pyconsul_agent.structs.prepared_query import PreparedQuery, QueryDNSOptions
from pyconsul_agent.structs.session import Session
from pyconsul_agent.structs.slices import HoldsRows
from pyconsul_agent.structs.txn import TxnError, TxnOp, TxnResult

WAIT_DEFAULT, WAIT_MAX = Duration(300_000_000_000), Duration(600_000_000_000)
"""The default and maximum wait of a blocking query, unless the configuration overrides them."""
LOST_INDEX_WAIT_S = 1.0
"""How long a blocking query waits if its index was rolled back by a restore.

The wait is not zero because a client may keep sending its highest index.
"""


class QueryOptions(GoStruct):
    """The options common to all read requests: token, blocking, consistency and caching."""

    token: str = wire("Token", default="")
    min_query_index: int = wire("MinQueryIndex", default=0)
    max_query_time: Duration = wire("MaxQueryTime", default=Duration(0))
    allow_stale: bool = wire("AllowStale", default=False)
    require_consistent: bool = wire("RequireConsistent", default=False)
    use_cache: bool = wire("UseCache", default=False)
    max_stale_duration: Duration = wire("MaxStaleDuration", default=Duration(0))
    max_age: Duration = wire("MaxAge", default=Duration(0))
    must_revalidate: bool = wire("MustRevalidate", default=False)
    stale_if_error: Duration = wire("StaleIfError", default=Duration(0))
    filter: str = wire("Filter", default="")
    allow_not_modified_response: bool = wire("AllowNotModifiedResponse", default=False)


def wait_s_of(options: QueryOptions) -> float:
    """Return how long a blocking query asks to wait."""
    return seconds(options.max_query_time if options.max_query_time > 0 else WAIT_DEFAULT)


def with_wait[QueryT: QueryOptions](options: QueryT, wait_s: float) -> QueryT:
    """Return a blocking query that waits this long. If no time is left, it responds immediately."""
    shortest_wait = Duration(1)  # 0 would select the default
    return replace(options, max_query_time=max(duration(wait_s), shortest_wait))


def without_wait[QueryT: QueryOptions](options: QueryT) -> QueryT:
    """Return the same query as one that does not block."""
    return replace(options, min_query_index=0, max_query_time=Duration(0))


def is_cache_refresh(options: QueryOptions) -> bool:
    """Return whether a blocking query comes from a cache, which decides for itself when to read or block again.

    The agent's cache marks its queries with `must_revalidate`. A user's `Cache-Control` header can set that too.
    """
    return options.must_revalidate


class QueryMeta(GoStruct, HoldsRows):
    """The metadata common to all read responses: the index, and how up to date the responding server was."""

    index: int = wire("Index", default=0)
    last_contact: Duration = wire("LastContact", default=Duration(0))
    known_leader: bool = wire("KnownLeader", default=False)
    consistency_level: str = wire("ConsistencyLevel", default="")
    not_modified: bool = wire("NotModified", default=False)
    backend: int = wire("Backend", default=0)
    results_filtered_by_acls: bool = newer_field("ResultsFilteredByACLs", default=False)


class WriteRequest(GoStruct):
    """The base of all write requests, which carries the caller's token."""

    token: str = wire("Token", default="")


class QuerySource(GoStruct):
    """The node from which results are sorted by network distance."""

    datacenter: str = wire("Datacenter", default="")
    segment: str = wire("Segment", default="")
    node: str = wire("Node", default="")
    ip: str = wire("Ip", default="")


class AutopilotSetConfigRequest(WriteRequest):
    """Arguments of `Operator.AutopilotSetConfiguration`."""

    datacenter: str = wire("Datacenter", default="")
    config: AutopilotConfig = wire("Config", default=AutopilotConfig())
    cas: bool = wire("CAS", default=False)


class ChecksInStateRequest(QueryOptions):
    """Arguments of `Health.ChecksInState`."""

    datacenter: str = wire("Datacenter", default="")
    peer_name: str = newer_field("PeerName", default="")
    node_meta_filters: Mapping[str, str] | None = wire("NodeMetaFilters", default=None)
    state: str = wire("State", default="")
    source: QuerySource = wire("Source", default=QuerySource())


class CoordinateUpdateRequest(WriteRequest):
    """Arguments of `Coordinate.Update`."""

    datacenter: str = wire("Datacenter", default="")
    node: str = wire("Node", default="")
    segment: str = wire("Segment", default="")
    coord: VivaldiCoordinate | None = wire("Coord", default=None)


class DCSpecificRequest(QueryOptions):
    """Arguments of read RPCs that query a whole datacenter."""

    datacenter: str = wire("Datacenter", default="")
    peer_name: str = newer_field("PeerName", default="")
    node_meta_filters: Mapping[str, str] | None = wire("NodeMetaFilters", default=None)
    source: QuerySource = wire("Source", default=QuerySource())


class DatacentersRequest(QueryOptions):
    """Arguments of `Catalog.ListDatacenters`."""


class DeregisterRequest(WriteRequest):
    """Arguments of `Catalog.Deregister`."""

    datacenter: str = wire("Datacenter", default="")
    peer_name: str = newer_field("PeerName", default="")
    node: str = wire("Node", default="")
    service_id: str = wire("ServiceID", default="")
    check_id: str = wire("CheckID", default="")


class CheckStatusRequest(WriteRequest):
    """Arguments of `Catalog.ReportStatus`, which is a pyconsul extension."""

    datacenter: str = wire("Datacenter", default="")
    node: str = wire("Node", default="")
    service_id: str = wire("ServiceID", default="")
    check_id: str = wire("CheckID", default="")
    status: str = wire("Status", default="")


class EventFireRequest(QueryOptions):
    """Arguments of `Internal.EventFire`."""

    datacenter: str = wire("Datacenter", default="")
    name: str = wire("Name", default="")
    payload: bytes | None = wire("Payload", default=None)


class EventFireResponse(QueryMeta):
    """Reply of `Internal.EventFire`."""


class IndexedCheckServiceNodes(QueryMeta):
    """Reply of `Health.ServiceNodes` and `Internal.ServiceGateways`."""

    nodes: tuple[CheckServiceNode, ...] | None = wire("Nodes", default=None)


class IndexedCoordinates(QueryMeta):
    """Reply of `Coordinate.ListNodes` and `Coordinate.Node`."""

    coordinates: tuple[Coordinate, ...] | None = wire("Coordinates", default=None)


class IndexedDirEntries(QueryMeta):
    """Reply of `KVS.Get` and `KVS.List`."""

    entries: tuple[DirEntry, ...] | None = wire("Entries", default=None)


class IndexedGatewayServices(QueryMeta):
    """Reply of `Catalog.GatewayServices`."""

    services: tuple[GatewayService, ...] | None = wire("Services", default=None)


class IndexedExternalChecks(QueryMeta):
    """A pyconsul extension: the checks of nodes without an agent, and the agents that run them."""

    checks: tuple[ExternalCheck, ...] | None = wire("Checks", default=None)


class IndexedHealthChecks(QueryMeta):
    """Reply of `Health.ChecksInState`, `Health.NodeChecks` and `Health.ServiceChecks`."""

    health_checks: tuple[HealthCheck, ...] | None = wire("HealthChecks", default=None)


class IndexedKeyList(QueryMeta):
    """Reply of `KVS.ListKeys`."""

    keys: tuple[str, ...] | None = wire("Keys", default=None)


class IndexedNodeDump(QueryMeta):
    """Reply of `Internal.NodeDump` and `Internal.NodeInfo`."""

    dump: tuple[NodeInfo, ...] | None = wire("Dump", default=None)


class IndexedNodeServiceList(QueryMeta):
    """Reply of `Catalog.NodeServiceList`."""

    node_services: NodeServiceList = wire("NodeServices", default=NodeServiceList())


class IndexedNodeServices(QueryMeta):
    """Reply of `Catalog.NodeServices`."""

    node_services: NodeServices | None = wire("NodeServices", default=None)


class IndexedNodes(QueryMeta):
    """Reply of `Catalog.ListNodes`."""

    nodes: tuple[Node, ...] | None = wire("Nodes", default=None)


class IndexedNodesWithGateways(QueryMeta):
    """Reply of `Internal.ServiceDump`."""

    nodes: tuple[CheckServiceNode, ...] | None = wire("Nodes", default=None)
    gateways: tuple[GatewayService, ...] | None = wire("Gateways", default=None)


class IndexedPreparedQueries(QueryMeta):
    """Reply of `PreparedQuery.Get` and `PreparedQuery.List`."""

    queries: tuple[PreparedQuery, ...] | None = wire("Queries", default=None)


class IndexedServiceDump(QueryMeta):
    """Reply of `Internal.GatewayServiceDump`."""

    dump: tuple[ServiceInfo, ...] | None = wire("Dump", default=None)


class IndexedServiceList(QueryMeta):
    """Reply of `Catalog.ServiceList`, `Internal.IntentionUpstreams` and `Internal.IntentionUpstreamsDestination`."""

    services: tuple[ServiceName, ...] | None = wire("Services", default=None)


class IndexedServiceNodes(QueryMeta):
    """Reply of `Catalog.ServiceNodes`."""

    service_nodes: tuple[ServiceNode, ...] | None = wire("ServiceNodes", default=None)


class IndexedServices(QueryMeta):
    """Reply of `Catalog.ListServices`."""

    services: Mapping[str, tuple[str, ...] | None] | None = wire("Services", default=None)


class IndexedSessions(QueryMeta):
    """Reply of the methods that read or renew sessions."""

    sessions: tuple[Session, ...] | None = wire("Sessions", default=None)


class KVSRequest(WriteRequest):
    """Arguments of `KVS.Apply`."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    dir_ent: DirEntry = wire("DirEnt", default=DirEntry())
    expire_after: Duration = wire("ExpireAfter", default=Duration(0), omit_zero=True, own=True)
    """The key's lifetime, used only by `KVS.ApplyExpiring`. Consul skips this field in the log."""


class KeyListRequest(QueryOptions):
    """Arguments of `KVS.ListKeys`."""

    datacenter: str = wire("Datacenter", default="")
    prefix: bytes = wire("Prefix", default=b"")
    seperator: bytes = wire("Seperator", default=b"")


class KeyRequest(QueryOptions):
    """Arguments of `KVS.Get` and `KVS.List`."""

    datacenter: str = wire("Datacenter", default="")
    key: bytes = wire("Key", default=b"")


class KeyringRequest(QueryOptions):
    """Arguments of `Internal.KeyringOperation`."""

    operation: str = wire("Operation", default="")
    key: str = wire("Key", default="")
    datacenter: str = wire("Datacenter", default="")
    forwarded: bool = wire("Forwarded", default=False)
    relay_factor: int = wire("RelayFactor", default=0)
    local_only: bool = wire("LocalOnly", default=False)


class KeyringResponses(QueryMeta):
    """Reply of `Internal.KeyringOperation`."""

    responses: tuple[KeyringResponse, ...] | None = wire("Responses", default=None)


class NodeSpecificRequest(QueryOptions):
    """Arguments of read RPCs that query one node."""

    datacenter: str = wire("Datacenter", default="")
    peer_name: str = newer_field("PeerName", default="")
    node: str = wire("Node", default="")
    merge_central_config: bool = newer_field("MergeCentralConfig", default=False)


class PreparedQueryExecuteRemoteRequest(QueryOptions):
    """Arguments of `PreparedQuery.ExecuteRemote`."""

    datacenter: str = wire("Datacenter", default="")
    query: PreparedQuery = wire("Query", default=PreparedQuery())
    limit: int = wire("Limit", default=0)
    connect: bool = wire("Connect", default=False)


class PreparedQueryExecuteRequest(QueryOptions):
    """Arguments of `PreparedQuery.Execute` and `PreparedQuery.Explain`."""

    datacenter: str = wire("Datacenter", default="")
    query_id_or_name: str = wire("QueryIDOrName", default="")
    limit: int = wire("Limit", default=0)
    connect: bool = wire("Connect", default=False)
    source: QuerySource = wire("Source", default=QuerySource())
    agent: QuerySource = wire("Agent", default=QuerySource())


class PreparedQueryExecuteResponse(QueryMeta):
    """Reply of `PreparedQuery.Execute` and `PreparedQuery.ExecuteRemote`."""

    service: str = wire("Service", default="")
    nodes: tuple[CheckServiceNode, ...] | None = wire("Nodes", default=None)
    dns: QueryDNSOptions = wire("DNS", default=QueryDNSOptions())
    datacenter: str = wire("Datacenter", default="")
    peer_name: str = newer_field("PeerName", default="")
    failovers: int = wire("Failovers", default=0)
    is_incomplete: bool = newer_field("Incomplete", default=False)
    """A pyconsul extension: whether a failover datacenter did not respond, and may have instances."""


class PreparedQueryExplainResponse(QueryMeta):
    """Reply of `PreparedQuery.Explain`."""

    query: PreparedQuery = wire("Query", default=PreparedQuery())


class PreparedQueryRequest(WriteRequest):
    """Arguments of `PreparedQuery.Apply`."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    query: PreparedQuery | None = wire("Query", default=None)


class PreparedQuerySpecificRequest(QueryOptions):
    """Arguments of `PreparedQuery.Get`."""

    datacenter: str = wire("Datacenter", default="")
    query_id: str = wire("QueryID", default="")


class RaftRemovePeerRequest(WriteRequest):
    """Arguments of `Operator.RaftRemovePeerByAddress` and `Operator.RaftRemovePeerByID`."""

    datacenter: str = wire("Datacenter", default="")
    address: str = wire("Address", default="")
    id: str = wire("ID", default="")


class TransferLeaderRequest(WriteRequest):
    """Arguments of `Operator.RaftTransferLeader`, a pyconsul extension. With an empty `id`, the leader chooses."""

    datacenter: str = wire("Datacenter", default="")
    id: str = wire("ID", default="")


class RegisterRequest(WriteRequest):
    """Arguments of `Catalog.Register`."""

    datacenter: str = wire("Datacenter", default="")
    peer_name: str = newer_field("PeerName", default="")
    id: str = wire("ID", default="")
    node: str = wire("Node", default="")
    address: str = wire("Address", default="")
    tagged_addresses: Mapping[str, str] | None = wire("TaggedAddresses", default=None)
    node_meta: Mapping[str, str] | None = wire("NodeMeta", default=None)
    service: NodeService | None = wire("Service", default=None)
    check: HealthCheck | None = wire("Check", default=None)
    checks: tuple[HealthCheck, ...] | None = wire("Checks", default=None)
    locality: Locality | None = newer_field("Locality", default=None)
    skip_node_update: bool = wire("SkipNodeUpdate", default=False)
    create_index: int = wire("CreateIndex", default=0)
    modify_index: int = wire("ModifyIndex", default=0)


class ServiceDumpRequest(QueryOptions):
    """Arguments of `Internal.ServiceDump`."""

    datacenter: str = wire("Datacenter", default="")
    peer_name: str = newer_field("PeerName", default="")
    service_kind: str = wire("ServiceKind", default="")
    use_service_kind: bool = wire("UseServiceKind", default=False)
    source: QuerySource = wire("Source", default=QuerySource())


class ServiceSpecificRequest(QueryOptions):
    """Arguments of read RPCs that query one service."""

    datacenter: str = wire("Datacenter", default="")
    peer_name: str = newer_field("PeerName", default="")
    node_meta_filters: Mapping[str, str] | None = wire("NodeMetaFilters", default=None)
    service_name: str = wire("ServiceName", default="")
    service_kind: str = wire("ServiceKind", default="")
    service_tag: str = wire("ServiceTag", default="")
    service_tags: tuple[str, ...] | None = wire("ServiceTags", default=None)
    service_address: str = wire("ServiceAddress", default="")
    tag_filter: bool = wire("TagFilter", default=False)
    source: QuerySource = wire("Source", default=QuerySource())
    connect: bool = wire("Connect", default=False)
    ingress: bool = wire("Ingress", default=False)
    health_filter_type: int = newer_field("HealthFilterType", default=0)
    """The health filter for the server to apply. Consul 1.19 and later agents send it instead of filtering locally."""
    merge_central_config: bool = newer_field("MergeCentralConfig", default=False)


class SessionRequest(WriteRequest):
    """Arguments of `Session.Apply`."""

    datacenter: str = wire("Datacenter", default="")
    op: str = wire("Op", default="")
    session: Session = wire("Session", default=Session())


class SessionSpecificRequest(QueryOptions):
    """Arguments of `Session.Get`, `Session.List` and `Session.Renew`."""

    datacenter: str = wire("Datacenter", default="")
    session_id: str = wire("SessionID", default="")
    session: str = wire("Session", default="")


class SnapshotRequest(GoStruct):
    """The header of a request to save or restore a snapshot."""

    datacenter: str = wire("Datacenter", default="")
    token: str = wire("Token", default="")
    allow_stale: bool = wire("AllowStale", default=False)
    op: int = wire("Op", default=0)
    skip_backup: bool = newer_field("SkipBackup", default=False)


class SnapshotResponse(QueryMeta):
    """The header of the reply to a `SnapshotRequest`; a saved archive follows it."""

    error: str = wire("Error", default="")
    backup: str = newer_field("Backup", default="")
    """After a restore, `NODE:PATH` of the backup of the replaced state."""


class TxnReadRequest(QueryOptions):
    """Arguments of `Txn.Read`."""

    datacenter: str = wire("Datacenter", default="")
    ops: tuple[TxnOp, ...] | None = wire("Ops", default=None)


class TxnReadResponse(QueryMeta):
    """Reply of `Txn.Read`."""

    results: tuple[TxnResult, ...] | None = wire("Results", default=None)
    errors: tuple[TxnError, ...] | None = wire("Errors", default=None)


class TxnRequest(WriteRequest):
    """Arguments of `Txn.Apply`."""

    datacenter: str = wire("Datacenter", default="")
    ops: tuple[TxnOp, ...] | None = wire("Ops", default=None)


class TxnResponse(GoStruct, HoldsRows):
    """Reply of `Txn.Apply`."""

    results: tuple[TxnResult, ...] | None = wire("Results", default=None)
    errors: tuple[TxnError, ...] | None = wire("Errors", default=None)
