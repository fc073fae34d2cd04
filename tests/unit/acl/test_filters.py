"""What callers see of a reply."""

import pytest

from pyconsul_agent.acl.authorizer import MANAGE_ALL, authorizer
from pyconsul_agent.acl.filters import HIDDEN, filter_reply
from pyconsul_agent.acl.rules import parse_rules
from pyconsul_agent.structs.acl import ACLToken, ACLTokenListStub
from pyconsul_agent.structs.acl_requests import ACLTokenBatchResponse, ACLTokenListResponse, ACLTokenResponse
from pyconsul_agent.structs.catalog import (
    GatewayService,
    Node,
    NodeService,
    NodeServiceList,
    NodeServices,
    ServiceName,
    ServiceNode,
)
from pyconsul_agent.structs.config_entry import MeshConfigEntry, ServiceConfigEntry
from pyconsul_agent.structs.config_requests import IndexedConfigEntries, IndexedGenericConfigEntries
from pyconsul_agent.structs.coordinate import Coordinate
from pyconsul_agent.structs.federation import DatacenterIndexedCheckServiceNodes
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck, NodeInfo, ServiceInfo
from pyconsul_agent.structs.intention import Intention, ServiceIntentionsConfigEntry
from pyconsul_agent.structs.intention_requests import IndexedIntentions
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.prepared_query import PreparedQuery
from pyconsul_agent.structs.requests import (
    IndexedCheckServiceNodes,
    IndexedCoordinates,
    IndexedDirEntries,
    IndexedGatewayServices,
    IndexedHealthChecks,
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
    PreparedQueryExecuteResponse,
    PreparedQueryExplainResponse,
    TxnReadResponse,
    TxnResponse,
)
from pyconsul_agent.structs.session import Session
from pyconsul_agent.structs.topology import IndexedServiceTopology, ServiceTopology
from pyconsul_agent.structs.txn import TxnResult

CALLER = authorizer(
    [
        parse_rules("""
            node "n1" { policy = "read" }  session "n1" { policy = "read" }
            service "web" { policy = "read" }  service "web-1" { policy = "read" }
            key_prefix "a/" { policy = "read" }  query "q1" { policy = "read" }
        """)
    ],
    default_allow=False,
)
"""Sees the node n1, the service web, and what belongs to them."""


def instance(node, service):
    return CheckServiceNode(node=Node(node=node), service=NodeService(id=f"{service}-1", service=service))


def gateway(service):
    return GatewayService(gateway=ServiceName(name="gate"), service=ServiceName(name=service))


def check(node, service=""):
    return HealthCheck(node=node, service_name=service)


SEEN, NOT_NODE, NOT_SERVICE = instance("n1", "web"), instance("n2", "web"), instance("n1", "db")
INSTANCES = (SEEN, NOT_NODE, NOT_SERVICE)

CASES = [
    (IndexedNodes(nodes=(Node(node="n1"), Node(node="n2"))), IndexedNodes(nodes=(Node(node="n1"),))),
    (IndexedServices(services={"web": ("a",), "db": None}), IndexedServices(services={"web": ("a",)})),
    (
        IndexedServiceList(services=(ServiceName(name="web"), ServiceName(name="db"))),
        IndexedServiceList(services=(ServiceName(name="web"),)),
    ),
    (
        IndexedServiceNodes(
            service_nodes=tuple(
                ServiceNode(node=node, service_name=name) for node, name in (("n1", "web"), ("n2", "web"), ("n1", "db"))
            )
        ),
        IndexedServiceNodes(service_nodes=(ServiceNode(node="n1", service_name="web"),)),
    ),
    (
        # By name, not by ID.
        IndexedNodeServices(
            node_services=NodeServices(
                node=Node(node="n1"), services={"web": NodeService(service="db"), "x": NodeService(service="web")}
            )
        ),
        IndexedNodeServices(
            node_services=NodeServices(node=Node(node="n1"), services={"x": NodeService(service="web")})
        ),
    ),
    (IndexedNodeServices(node_services=NodeServices(node=Node(node="n2"))), IndexedNodeServices()),
    (
        IndexedNodeServiceList(
            node_services=NodeServiceList(
                node=Node(node="n1"), services=(NodeService(service="web"), NodeService(service="db"))
            )
        ),
        IndexedNodeServiceList(
            node_services=NodeServiceList(node=Node(node="n1"), services=(NodeService(service="web"),))
        ),
    ),
    (IndexedNodeServiceList(node_services=NodeServiceList(node=Node(node="n2"))), IndexedNodeServiceList()),
    (
        IndexedGatewayServices(services=(gateway("web"), gateway("db"))),
        IndexedGatewayServices(services=(gateway("web"),)),
    ),
    (
        IndexedHealthChecks(health_checks=(check("n1"), check("n1", "web"), check("n1", "db"), check("n2"))),
        IndexedHealthChecks(health_checks=(check("n1"), check("n1", "web"))),
    ),
    (IndexedCheckServiceNodes(nodes=INSTANCES), IndexedCheckServiceNodes(nodes=(SEEN,))),
    (PreparedQueryExecuteResponse(nodes=INSTANCES), PreparedQueryExecuteResponse(nodes=(SEEN,))),
    (
        IndexedNodesWithGateways(nodes=INSTANCES, gateways=(gateway("db"),)),
        IndexedNodesWithGateways(nodes=(SEEN,), gateways=()),
    ),
    (
        DatacenterIndexedCheckServiceNodes(datacenter_nodes={"dc1": INSTANCES, "dc2": (NOT_NODE,)}),
        DatacenterIndexedCheckServiceNodes(datacenter_nodes={"dc1": (SEEN,)}),
    ),
    (
        IndexedCoordinates(coordinates=(Coordinate(node="n1"), Coordinate(node="n2"))),
        IndexedCoordinates(coordinates=(Coordinate(node="n1"),)),
    ),
    (
        IndexedSessions(sessions=(Session(node="n1"), Session(node="n2"))),
        IndexedSessions(sessions=(Session(node="n1"),)),
    ),
    (
        IndexedDirEntries(entries=(DirEntry(key=b"a/\xff"), DirEntry(key=b"b"))),
        IndexedDirEntries(entries=(DirEntry(key=b"a/\xff"),)),
    ),
    (
        IndexedNodeDump(
            dump=(
                NodeInfo(
                    node="n1",
                    services=(NodeService(service="web"), NodeService(service="db")),
                    checks=(check("n1"), check("n1", "db")),
                ),
                NodeInfo(node="n2"),
            )
        ),
        IndexedNodeDump(dump=(NodeInfo(node="n1", services=(NodeService(service="web"),), checks=(check("n1"),)),)),
    ),
    (
        IndexedServiceDump(
            dump=(
                ServiceInfo(gateway_service=gateway("web")),
                ServiceInfo(gateway_service=gateway("db")),
                ServiceInfo(node=Node(node="n2"), service=NodeService(service="web"), gateway_service=gateway("web")),
            )
        ),
        IndexedServiceDump(dump=(ServiceInfo(gateway_service=gateway("web")),)),
    ),
    (
        IndexedServiceTopology(service_topology=ServiceTopology(upstreams=INSTANCES, downstreams=(SEEN,))),
        IndexedServiceTopology(
            service_topology=ServiceTopology(upstreams=(SEEN,), downstreams=(SEEN,)), filtered_by_acls=True
        ),
    ),
    (
        # A query without a name is for those who may see its token.
        IndexedPreparedQueries(
            queries=(PreparedQuery(name="q1", token="t"), PreparedQuery(name="q2"), PreparedQuery())
        ),
        IndexedPreparedQueries(queries=(PreparedQuery(name="q1", token=HIDDEN),)),
    ),
    (
        IndexedIntentions(
            intentions=(
                Intention(source_name="web", destination_name="db"),
                Intention(source_name="db", destination_name="web"),
                Intention(source_name="db", destination_name="db"),
            )
        ),
        IndexedIntentions(
            intentions=(
                Intention(source_name="web", destination_name="db"),
                Intention(source_name="db", destination_name="web"),
            )
        ),
    ),
    (
        IndexedConfigEntries(entries=(ServiceConfigEntry(name="web"), ServiceConfigEntry(name="db"))),
        IndexedConfigEntries(entries=(ServiceConfigEntry(name="web"),)),
    ),
    (
        IndexedGenericConfigEntries(entries=(MeshConfigEntry(), ServiceIntentionsConfigEntry(name="db"))),
        IndexedGenericConfigEntries(entries=(MeshConfigEntry(),)),
    ),
    *(
        (
            form(
                results=(
                    TxnResult(kv=DirEntry(key=b"a/1")),
                    TxnResult(kv=DirEntry(key=b"b")),
                    TxnResult(node=Node(node="n2")),
                    TxnResult(service=NodeService(service="db")),
                    TxnResult(check=check("n1", "web")),
                )
            ),
            form(results=(TxnResult(kv=DirEntry(key=b"a/1")), TxnResult(check=check("n1", "web")))),
        )
        for form in (TxnReadResponse, TxnResponse)
    ),
]


@pytest.mark.parametrize(("reply", "seen"), CASES, ids=[type(reply).__name__ for reply, _ in CASES])
def test_unreadable_rows_are_filtered(reply, seen):
    assert filter_reply(reply, CALLER) == (seen, True)
    assert filter_reply(seen, CALLER)[1] is False, "what is left can all be seen"
    assert filter_reply(reply, MANAGE_ALL) == (reply, False)


SECRETS = [
    (
        ACLTokenResponse(token=ACLToken(secret_id="s")),
        ACLTokenResponse(token=ACLToken(secret_id=HIDDEN), redacted=True),
    ),
    (
        ACLTokenListResponse(tokens=(ACLTokenListStub(secret_id="s"),)),
        ACLTokenListResponse(tokens=(ACLTokenListStub(secret_id=HIDDEN),)),
    ),
    (
        ACLTokenBatchResponse(tokens=(ACLToken(secret_id="s"),)),
        ACLTokenBatchResponse(tokens=(ACLToken(secret_id=HIDDEN),), redacted=True),
    ),
    (
        PreparedQueryExplainResponse(query=PreparedQuery(token="t")),
        PreparedQueryExplainResponse(query=PreparedQuery(token=HIDDEN)),
    ),
]


@pytest.mark.parametrize(("reply", "seen"), SECRETS, ids=[type(reply).__name__ for reply, _ in SECRETS])
def test_secrets_require_acl_write(reply, seen):
    reader = authorizer([parse_rules('acl = "read"')], default_allow=True)
    assert filter_reply(reply, reader) == (seen, False)
    assert filter_reply(reply, MANAGE_ALL) == (reply, False)
