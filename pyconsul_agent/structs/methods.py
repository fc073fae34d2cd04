"""The table of all RPC methods that an agent calls or serves, with one row per method.

Each row has the request and reply types for callers, the routing rules for `server/calls/dispatch.py`, and the metric
to record. A reply without content is `Empty` (an empty map on the wire). The table is based on the observed behavior of
Consul 1.10.11.
"""

from __future__ import annotations

import enum
from typing import Any

from pyconsul_agent.primitives.record import Record, set_frozen_fields
from pyconsul_agent.structs.base import GoStruct
from pyconsul_agent.structs.config_requests import (
    ConfigEntryDeleteResponse,
    ConfigEntryListAllRequest,
    ConfigEntryQuery,
    ConfigEntryRequest,
    ConfigEntryResponse,
    IndexedConfigEntries,
    IndexedGenericConfigEntries,
    ServiceConfigRequest,
    ServiceConfigResponse,
)
from pyconsul_agent.structs.connect_ca import (
    CAConfiguration,
    CARequest,
    CASignRequest,
    IndexedCARoots,
    IssuedCert,
)
from pyconsul_agent.structs.coordinate import DatacenterMap
from pyconsul_agent.structs.discovery_chain import DiscoveryChainRequest, DiscoveryChainResponse
from pyconsul_agent.structs.federation import (
    DatacenterIndexedCheckServiceNodes,
    FederationStateQuery,
    FederationStateRequest,
    FederationStateResponse,
    IndexedFederationStates,
)
from pyconsul_agent.structs.history import (
    ChangesRequest,
    ForgetReply,
    ForgetRequest,
    IndexedChanges,
    JournalHead,
    JournalHeadRequest,
    KeepRequest,
    KeptPrefixes,
    RollbackReply,
    RollbackRequest,
)
from pyconsul_agent.structs.intention_requests import (
    IndexedIntentionMatches,
    IndexedIntentions,
    IntentionListRequest,
    IntentionQueryCheckResponse,
    IntentionQueryRequest,
    IntentionRequest,
)
from pyconsul_agent.structs.key_expiry import IndexedKeyExpiries, KeyExpiryRequest
from pyconsul_agent.structs.key_pages import KeyPage, KeyPageRequest
from pyconsul_agent.structs.metrics_history import MetricsHistory
from pyconsul_agent.structs.node_operations import OrderOutcome, OrderReport, OrderRequest, Orders
from pyconsul_agent.structs.notifications import (
    DismissRequest,
    NotificationStatus,
    NotificationTest,
    NotificationTestRequest,
    ProblemList,
)
from pyconsul_agent.structs.operator import (
    AutopilotConfig,
    AutopilotHealthReply,
    AutopilotState,
    RaftConfigurationResponse,
    RaftStats,
)
from pyconsul_agent.structs.peering import (
    ExchangeOutcome,
    ExchangeRequest,
    IndexedExportedServiceList,
    IndexedExports,
    IndexedImports,
    IndexedMessages,
    IndexedPeeredServiceList,
    IndexedPeerings,
    PeeringRequest,
    PeeringSignRequest,
)
from pyconsul_agent.structs.requests import (
    AutopilotSetConfigRequest,
    ChecksInStateRequest,
    CheckStatusRequest,
    CoordinateUpdateRequest,
    DatacentersRequest,
    DCSpecificRequest,
    DeregisterRequest,
    EventFireRequest,
    EventFireResponse,
    IndexedCheckServiceNodes,
    IndexedCoordinates,
    IndexedDirEntries,
    IndexedExternalChecks,
    IndexedGatewayServices,
    IndexedHealthChecks,
    IndexedKeyList,
    IndexedNodeDump,
    IndexedNodes,
    IndexedNodeServiceList,
    IndexedNodeServices,
    IndexedNodesWithGateways,
    IndexedPreparedQueries,
    IndexedServiceDump,
    IndexedServiceList,
    IndexedServiceNodes,
    IndexedServices,
    IndexedSessions,
    KeyListRequest,
    KeyRequest,
    KeyringRequest,
    KeyringResponses,
    KVSRequest,
    NodeSpecificRequest,
    PreparedQueryExecuteRemoteRequest,
    PreparedQueryExecuteRequest,
    PreparedQueryExecuteResponse,
    PreparedQueryExplainResponse,
    PreparedQueryRequest,
    PreparedQuerySpecificRequest,
    QueryOptions,
    RaftRemovePeerRequest,
    RegisterRequest,
    ServiceDumpRequest,
    ServiceSpecificRequest,
    SessionRequest,
    SessionSpecificRequest,
    TransferLeaderRequest,
    TxnReadRequest,
    TxnReadResponse,
    TxnRequest,
    TxnResponse,
)
from pyconsul_agent.structs.topology import IndexedServiceTopology
from pyconsul_agent.structs.usage import CatalogSummary, OperatorUsageRequest, Usage
from pyconsul_agent.structs.virtual_ip import ManualIPsRequest, ManualIPsResponse


class Empty(GoStruct):
    """Go's `struct{}`: no fields, an empty map on the wire."""


class Where(enum.Enum):
    """The server that handles a method."""

    FORWARD = "F"
    """Handled locally if this server is the leader or stale reads are allowed, and otherwise by the leader.

    Requests for other datacenters are forwarded over the WAN.
    """
    PRIMARY = "P"
    """Like FORWARD, but always handled in the primary datacenter, regardless of the datacenter in the request."""
    LOCAL = "L"
    """Handled by whichever server receives the call."""
    DATACENTER = "D"
    """Handled by any server in the requested datacenter, and never forwarded to the leader."""


_READS_WITH_EFFECTS = ("Internal.EventFire", "ACL.Bootstrap")
"""Methods that look like reads, but must not run twice."""
_UNSHAREABLE_READS = (*_READS_WITH_EFFECTS, "PreparedQuery.Execute")
"""Methods whose replies cannot be shared, because they have side effects or shuffle their rows."""


class Method[RequestT, ReplyT](Record):
    """An RPC method: its wire name, its request and reply types, and how a server handles it."""

    name: str
    request: type[RequestT]
    reply: type[ReplyT]
    where: Where = Where.FORWARD
    write: bool = False
    """Whether the method changes state. If so, it is not retried when it may already have been executed."""
    may_be_stale: bool = True
    """Whether a read can be served without the leader if the caller allows it."""
    tells_leader: bool = True
    """Whether the reply to a read includes leader information."""
    metric: str = ""
    """The metric that times the method on the server that executes it. Most methods have none."""
    is_ours: bool = False
    """Whether a client tries its other servers if one does not know the method, since Consul servers do not know it."""
    reads_peers: bool = False
    """Whether `peer_name` in the request selects the rows that were imported from that cluster peer."""
    is_read: bool = False
    """Whether the method takes `QueryOptions`. Such calls are counted as queries."""
    is_repeatable: bool = False
    """Whether a call may be sent again although it may already have run."""
    is_shared: bool = False
    """Whether identical calls may share one reply."""

    def __post_init__(self) -> None:
        is_read = not self.write and issubclass(self.request, QueryOptions)
        is_repeatable = is_read and not self.name.startswith(_READS_WITH_EFFECTS)
        is_shared = is_read and not self.name.startswith(_UNSHAREABLE_READS)
        set_frozen_fields(self, is_read=is_read, is_repeatable=is_repeatable, is_shared=is_shared)


CATALOG_DEREGISTER = Method("Catalog.Deregister", DeregisterRequest, Empty, write=True, metric="catalog.deregister")
CATALOG_GATEWAY_SERVICES = Method("Catalog.GatewayServices", ServiceSpecificRequest, IndexedGatewayServices)
CATALOG_LIST_DATACENTERS = Method("Catalog.ListDatacenters", DatacentersRequest, list[str], where=Where.LOCAL)
CATALOG_LIST_NODES = Method("Catalog.ListNodes", DCSpecificRequest, IndexedNodes, reads_peers=True)
CATALOG_LIST_SERVICES = Method("Catalog.ListServices", DCSpecificRequest, IndexedServices, reads_peers=True)
CATALOG_NODE_SERVICES = Method("Catalog.NodeServices", NodeSpecificRequest, IndexedNodeServices, reads_peers=True)
CATALOG_NODE_SERVICE_LIST = Method(
    "Catalog.NodeServiceList", NodeSpecificRequest, IndexedNodeServiceList, reads_peers=True
)
CATALOG_REGISTER = Method("Catalog.Register", RegisterRequest, Empty, write=True, metric="catalog.register")
CATALOG_REPORT_STATUS = Method("Catalog.ReportStatus", CheckStatusRequest, bool, write=True, is_ours=True)
CATALOG_SERVICE_LIST = Method("Catalog.ServiceList", DCSpecificRequest, IndexedServiceList, reads_peers=True)
CATALOG_SERVICE_NODES = Method("Catalog.ServiceNodes", ServiceSpecificRequest, IndexedServiceNodes, reads_peers=True)
CATALOG_VIRTUAL_IP = Method("Catalog.VirtualIPForService", ServiceSpecificRequest, str)
CONFIG_ENTRY_APPLY = Method("ConfigEntry.Apply", ConfigEntryRequest, bool, where=Where.PRIMARY, write=True)
CONFIG_ENTRY_DELETE = Method(
    "ConfigEntry.Delete", ConfigEntryRequest, ConfigEntryDeleteResponse, where=Where.PRIMARY, write=True
)
CONFIG_ENTRY_GET = Method("ConfigEntry.Get", ConfigEntryQuery, ConfigEntryResponse)
CONFIG_ENTRY_LIST = Method("ConfigEntry.List", ConfigEntryQuery, IndexedConfigEntries)
CONFIG_ENTRY_LIST_ALL = Method("ConfigEntry.ListAll", ConfigEntryListAllRequest, IndexedGenericConfigEntries)
CONFIG_ENTRY_RESOLVE_SERVICE_CONFIG = Method(
    "ConfigEntry.ResolveServiceConfig", ServiceConfigRequest, ServiceConfigResponse
)
CONNECT_CA_CONFIGURATION_GET = Method("ConnectCA.ConfigurationGet", DCSpecificRequest, CAConfiguration)
CONNECT_CA_CONFIGURATION_SET = Method("ConnectCA.ConfigurationSet", CARequest, Empty, write=True)
CONNECT_CA_ROOTS = Method("ConnectCA.Roots", DCSpecificRequest, IndexedCARoots)
CONNECT_CA_SIGN = Method("ConnectCA.Sign", CASignRequest, IssuedCert, write=True)
CONNECT_CA_SIGN_INTERMEDIATE = Method("ConnectCA.SignIntermediate", CASignRequest, str, write=True)
COORDINATE_LIST_DATACENTERS = Method("Coordinate.ListDatacenters", Empty, list[DatacenterMap], where=Where.LOCAL)
COORDINATE_LIST_NODES = Method("Coordinate.ListNodes", DCSpecificRequest, IndexedCoordinates)
COORDINATE_NODE = Method("Coordinate.Node", NodeSpecificRequest, IndexedCoordinates)
COORDINATE_UPDATE = Method("Coordinate.Update", CoordinateUpdateRequest, Empty, write=True)
DISCOVERY_CHAIN_GET = Method("DiscoveryChain.Get", DiscoveryChainRequest, DiscoveryChainResponse)
FEDERATION_STATE_APPLY = Method("FederationState.Apply", FederationStateRequest, bool, where=Where.PRIMARY, write=True)
FEDERATION_STATE_GET = Method("FederationState.Get", FederationStateQuery, FederationStateResponse)
FEDERATION_STATE_LIST = Method("FederationState.List", DCSpecificRequest, IndexedFederationStates)
FEDERATION_STATE_LIST_MESH_GATEWAYS = Method(
    "FederationState.ListMeshGateways", DCSpecificRequest, DatacenterIndexedCheckServiceNodes
)
HEALTH_CHECKS_IN_STATE = Method("Health.ChecksInState", ChecksInStateRequest, IndexedHealthChecks, reads_peers=True)
HEALTH_EXTERNAL_CHECKS = Method("Health.ExternalChecks", NodeSpecificRequest, IndexedExternalChecks)
"""Lists external checks and the agents that run them. This method is a pyconsul extension."""
HEALTH_NODE_CHECKS = Method("Health.NodeChecks", NodeSpecificRequest, IndexedHealthChecks, reads_peers=True)
HEALTH_SERVICE_CHECKS = Method("Health.ServiceChecks", ServiceSpecificRequest, IndexedHealthChecks, reads_peers=True)
HEALTH_SERVICE_NODES = Method("Health.ServiceNodes", ServiceSpecificRequest, IndexedCheckServiceNodes, reads_peers=True)
HISTORY_CHANGES = Method("History.Changes", ChangesRequest, IndexedChanges, is_ours=True)
HISTORY_FORGET = Method("History.Forget", ForgetRequest, ForgetReply, write=True, is_ours=True)
HISTORY_FORGET_TREE = Method("History.ForgetTree", ForgetRequest, ForgetReply, write=True, is_ours=True)
HISTORY_KEEP = Method("History.Keep", KeepRequest, KeptPrefixes, write=True, is_ours=True)
HISTORY_KEPT = Method("History.Kept", DCSpecificRequest, KeptPrefixes, is_ours=True)
HISTORY_HEAD = Method("History.Head", JournalHeadRequest, JournalHead, where=Where.LOCAL)
HISTORY_ROLLBACK = Method("History.Rollback", RollbackRequest, RollbackReply, write=True, is_ours=True)
"""Rolls keys back to an earlier index. All `History` methods are pyconsul extensions."""
INTENTION_APPLY = Method("Intention.Apply", IntentionRequest, str, where=Where.PRIMARY, write=True)
INTENTION_CHECK = Method("Intention.Check", IntentionQueryRequest, IntentionQueryCheckResponse)
INTENTION_GET = Method("Intention.Get", IntentionQueryRequest, IndexedIntentions)
INTENTION_LIST = Method("Intention.List", IntentionListRequest, IndexedIntentions)
INTENTION_MATCH = Method("Intention.Match", IntentionQueryRequest, IndexedIntentionMatches)
INTERNAL_ASSIGN_MANUAL_IPS = Method("Internal.AssignManualServiceVIPs", ManualIPsRequest, ManualIPsResponse, write=True)
INTERNAL_CATALOG_OVERVIEW = Method("Internal.CatalogOverview", DCSpecificRequest, CatalogSummary)
INTERNAL_EVENT_FIRE = Method("Internal.EventFire", EventFireRequest, EventFireResponse)
INTERNAL_EXPORTED_PEERED_SERVICES = Method(
    "Internal.ExportedPeeredServices", DCSpecificRequest, IndexedExportedServiceList
)
INTERNAL_EXPORTED_SERVICES_FOR_PEER = Method("Internal.ExportedServicesForPeer", ServiceDumpRequest, IndexedServiceList)
INTERNAL_GATEWAY_INTENTIONS = Method("Internal.GatewayIntentions", IntentionQueryRequest, IndexedIntentions)
INTERNAL_GATEWAY_SERVICE_DUMP = Method("Internal.GatewayServiceDump", ServiceSpecificRequest, IndexedServiceDump)
INTERNAL_INTENTION_UPSTREAMS = Method("Internal.IntentionUpstreams", ServiceSpecificRequest, IndexedServiceList)
INTERNAL_INTENTION_UPSTREAMS_DESTINATION = Method(
    "Internal.IntentionUpstreamsDestination", ServiceSpecificRequest, IndexedServiceList
)
INTERNAL_KEYRING_OPERATION = Method(
    "Internal.KeyringOperation", KeyringRequest, KeyringResponses, where=Where.LOCAL, write=True
)
INTERNAL_METRICS_HISTORY = Method("Internal.MetricsHistory", DCSpecificRequest, MetricsHistory, may_be_stale=False)
"""Returns the recent metrics history. This method is a pyconsul extension."""
INTERNAL_NODE_DUMP = Method("Internal.NodeDump", DCSpecificRequest, IndexedNodeDump, reads_peers=True)
INTERNAL_NODE_INFO = Method("Internal.NodeInfo", NodeSpecificRequest, IndexedNodeDump, reads_peers=True)
INTERNAL_PEERED_UPSTREAMS = Method("Internal.PeeredUpstreams", DCSpecificRequest, IndexedPeeredServiceList)
INTERNAL_SERVICE_DUMP = Method("Internal.ServiceDump", ServiceDumpRequest, IndexedNodesWithGateways, reads_peers=True)
INTERNAL_SERVICE_GATEWAYS = Method("Internal.ServiceGateways", ServiceSpecificRequest, IndexedCheckServiceNodes)
INTERNAL_SERVICE_TOPOLOGY = Method("Internal.ServiceTopology", ServiceSpecificRequest, IndexedServiceTopology)
KVS_APPLY = Method("KVS.Apply", KVSRequest, bool, write=True, metric="kvs.apply")
KVS_APPLY_EXPIRING = Method("KVS.ApplyExpiring", KVSRequest, bool, write=True, metric="kvs.apply", is_ours=True)
KVS_EXPIRIES = Method("KVS.Expiries", KeyExpiryRequest, IndexedKeyExpiries, is_ours=True)
"""Returns the expiry times of keys. This method and `KVS_APPLY_EXPIRING` are pyconsul extensions."""
KVS_GET = Method("KVS.Get", KeyRequest, IndexedDirEntries)
KVS_LIST = Method("KVS.List", KeyRequest, IndexedDirEntries)
KVS_LIST_KEYS = Method("KVS.ListKeys", KeyListRequest, IndexedKeyList)
KVS_PAGE = Method("KVS.Page", KeyPageRequest, KeyPage)
"""Returns one page of a KV listing. This method is a pyconsul extension."""
NOTIFICATION_STATUS = Method(
    "Notification.Status", DCSpecificRequest, NotificationStatus, may_be_stale=False, is_ours=True
)
NOTIFICATION_TEST = Method("Notification.Test", NotificationTestRequest, NotificationTest, write=True, is_ours=True)
ORDER_FINISH = Method("Order.Finish", OrderReport, Empty, write=True, is_ours=True)
ORDER_GIVE = Method("Order.Give", OrderRequest, OrderOutcome, write=True, is_ours=True)
ORDER_TAKE = Method("Order.Take", OrderRequest, Orders, write=True, is_ours=True)
OPERATOR_AUTOPILOT_GET_CONFIGURATION = Method("Operator.AutopilotGetConfiguration", DCSpecificRequest, AutopilotConfig)
OPERATOR_AUTOPILOT_SET_CONFIGURATION = Method(
    "Operator.AutopilotSetConfiguration", AutopilotSetConfigRequest, bool, write=True
)
OPERATOR_AUTOPILOT_STATE = Method("Operator.AutopilotState", DCSpecificRequest, AutopilotState, may_be_stale=False)
OPERATOR_RAFT_GET_CONFIGURATION = Method("Operator.RaftGetConfiguration", DCSpecificRequest, RaftConfigurationResponse)
OPERATOR_RAFT_REMOVE_PEER_BY_ADDRESS = Method(
    "Operator.RaftRemovePeerByAddress", RaftRemovePeerRequest, Empty, write=True
)
OPERATOR_RAFT_REMOVE_PEER_BY_ID = Method("Operator.RaftRemovePeerByID", RaftRemovePeerRequest, Empty, write=True)
OPERATOR_RAFT_TRANSFER_LEADER = Method("Operator.RaftTransferLeader", TransferLeaderRequest, Empty, write=True)
"""Transfers Raft leadership. This method is a pyconsul extension; Consul uses gRPC instead."""
OPERATOR_SERVER_HEALTH = Method("Operator.ServerHealth", DCSpecificRequest, AutopilotHealthReply, may_be_stale=False)
OPERATOR_USAGE = Method("Operator.Usage", OperatorUsageRequest, Usage)
PEERING_DELETE = Method("Peering.Delete", PeeringRequest, Empty, write=True)
PEERING_ESTABLISH = Method("Peering.Establish", PeeringRequest, Empty, write=True)
PEERING_EXCHANGE = Method("Peering.Exchange", ExchangeRequest, ExchangeOutcome, write=True)
PEERING_EXPORTS = Method("Peering.Exports", DCSpecificRequest, IndexedExports, is_ours=True)
PEERING_GENERATE_TOKEN = Method("Peering.GenerateToken", PeeringRequest, str, write=True)
PEERING_IMPORTS = Method("Peering.Imports", DCSpecificRequest, IndexedImports, is_ours=True)
PEERING_SIGN = Method("Peering.Sign", PeeringSignRequest, IssuedCert, write=True)
PEERING_STATES = Method("Peering.States", DCSpecificRequest, IndexedPeerings)
PEERING_TRUST_BUNDLES = Method("Peering.TrustBundles", ServiceSpecificRequest, IndexedMessages, where=Where.LOCAL)
"""The `Peering` methods are pyconsul extensions. Consul uses gRPC calls, which `server/grpc/peering.py` translates."""
PREPARED_QUERY_APPLY = Method(
    "PreparedQuery.Apply", PreparedQueryRequest, str, write=True, metric="prepared-query.apply"
)
PREPARED_QUERY_EXECUTE = Method(
    "PreparedQuery.Execute", PreparedQueryExecuteRequest, PreparedQueryExecuteResponse, metric="prepared-query.execute"
)
PREPARED_QUERY_EXECUTE_REMOTE = Method(
    "PreparedQuery.ExecuteRemote", PreparedQueryExecuteRemoteRequest, PreparedQueryExecuteResponse
)
PREPARED_QUERY_EXPLAIN = Method("PreparedQuery.Explain", PreparedQueryExecuteRequest, PreparedQueryExplainResponse)
PREPARED_QUERY_GET = Method("PreparedQuery.Get", PreparedQuerySpecificRequest, IndexedPreparedQueries)
PREPARED_QUERY_LIST = Method("PreparedQuery.List", DCSpecificRequest, IndexedPreparedQueries)
PROBLEM_DISMISS = Method("Problem.Dismiss", DismissRequest, Empty, write=True, is_ours=True)
PROBLEM_LIST = Method("Problem.List", NodeSpecificRequest, ProblemList, tells_leader=False, is_ours=True)
SESSION_APPLY = Method("Session.Apply", SessionRequest, str, write=True, metric="session.apply")
SESSION_GET = Method("Session.Get", SessionSpecificRequest, IndexedSessions)
SESSION_LIST = Method("Session.List", SessionSpecificRequest, IndexedSessions)
SESSION_NODE_SESSIONS = Method("Session.NodeSessions", NodeSpecificRequest, IndexedSessions)
SESSION_RENEW = Method(
    "Session.Renew", SessionSpecificRequest, IndexedSessions, tells_leader=False, metric="session.renew"
)
STATUS_LEADER = Method("Status.Leader", DCSpecificRequest, str, where=Where.DATACENTER)
STATUS_PEERS = Method("Status.Peers", DCSpecificRequest, list[str], where=Where.DATACENTER)
STATUS_PING = Method("Status.Ping", Empty, Empty, where=Where.LOCAL)
STATUS_RAFT_STATS = Method("Status.RaftStats", Empty, RaftStats, where=Where.LOCAL)
TXN_APPLY = Method("Txn.Apply", TxnRequest, TxnResponse, write=True, metric="txn.apply")
TXN_READ = Method("Txn.Read", TxnReadRequest, TxnReadResponse, metric="txn.read")


METHODS: dict[str, Method[Any, Any]] = {
    value.name: value for value in list(globals().values()) if isinstance(value, Method)
}
"""All methods, keyed by name."""


def is_bulk_read(name: str) -> bool:
    """Return whether a method's reply may be refused for its size. That of a write, or of one key, never is."""
    return name in METHODS and METHODS[name].is_read and name != KVS_GET.name
