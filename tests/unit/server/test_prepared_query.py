"""Prepared queries on a server: what may be stored, which instances are wanted, and where else they are sought."""

import asyncio
import random

import pytest

from pyconsul_agent.acl.resolved import UNRESTRICTED, UnrestrictedResolver
from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.query.near import distance_s, nearest_datacenters, sort_near
from pyconsul_agent.server.endpoints.prepared_query import (
    PreparedQueries,
    check_query,
    failover_targets,
    passes_filters,
)
from pyconsul_agent.server.endpoints.shared import DistanceSorter
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.server.reads.consistency import Consistency, LeaderWait
from pyconsul_agent.state import prepared_query, registration
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.catalog import Node, NodeService
from pyconsul_agent.structs.coordinate import Coordinate, DatacenterMap, VivaldiCoordinate
from pyconsul_agent.structs.health import CheckServiceNode, HealthCheck
from pyconsul_agent.structs.prepared_query import (
    PreparedQuery,
    QueryDatacenterOptions,
    QueryDNSOptions,
    QueryTemplateOptions,
    ServiceQuery,
)
from pyconsul_agent.structs.requests import (
    PreparedQueryExecuteRemoteRequest,
    PreparedQueryExecuteRequest,
    PreparedQueryExecuteResponse,
    PreparedQueryRequest,
    PreparedQuerySpecificRequest,
    QuerySource,
    RegisterRequest,
)
from tests.unit.server.endpoints_recorded_support import DirectProposer, FakeLeadership

ID = "11111111-2222-3333-4444-555555555555"


def instance(status="passing"):
    return CheckServiceNode(
        node=Node(node="a", meta={"rack": "1"}),
        service=NodeService(id="web", service="web", tags=("V1", "blue"), meta={"k": "v"}),
        checks=(HealthCheck(check_id="c", status=status),),
    )


@pytest.mark.parametrize(
    ("status", "options", "wanted"),
    [
        ("passing", {}, True),
        ("warning", {}, True),
        ("warning", {"only_passing": True}, False),
        ("critical", {}, False),
        ("critical", {"ignore_check_ids": ("c",)}, True),
        ("passing", {"tags": ("v1", "!green")}, True),
        ("passing", {"tags": ("!BLUE",)}, False),
        ("passing", {"node_meta": {"rack": "2"}}, False),
        ("passing", {"service_meta": {"k": "v"}}, True),
    ],
)
def test_instances_are_filtered_by_health_tags_and_metadata(status, options, wanted):
    assert passes_filters(instance(status), ServiceQuery(service="web", **options)) is wanted


def make_query(*, dns="", token="", **options):
    service = ServiceQuery(service="web", **options)
    return PreparedQuery(name="q", token=token, service=service, dns=QueryDNSOptions(ttl=dns))


def template(service, *, kind="name_prefix_match", name="t-"):
    return PreparedQuery(
        name=name, template=QueryTemplateOptions(type=kind), service=ServiceQuery(service=service)
    )  # fmt: skip


@pytest.mark.parametrize(
    ("query", "words"),
    [
        (PreparedQuery(service=ServiceQuery(service="web")), "Invalid prepared query: Must be bound to a session"),
        (PreparedQuery(name="q"), "Invalid prepared query: Must provide a Service name to query"),
        (make_query(dns="bad"), """Invalid prepared query: Bad DNS TTL 'bad': time: invalid duration "bad\""""),
        (make_query(dns="-1s"), "Invalid prepared query: DNS TTL '-1000000000', must be >=0"),
        (make_query(token="<hidden>"), "Invalid prepared query: Bad Token '<hidden>', it looks like a query definition "
            "with a redacted token was submitted"),
        (make_query(failover=QueryDatacenterOptions(nearest_n=-1)),
            "Invalid prepared query: Bad NearestN '-1', must be >= 0"),
        (make_query(node_meta={"a b": "c"}),
            "Invalid prepared query: Couldn't load metadata pair ('a b', 'c'): Key contains invalid characters"),
        (template("x", kind="y"), "raft apply failed: failed compiling template: Bad Template.Type 'y'"),
    ],
)  # fmt: skip
def test_invalid_query_is_rejected(query, words):
    with pytest.raises(RPCError) as refusal:
        check_query(query)
    assert str(refusal.value) == words


class Log:
    def __init__(self):
        self.warnings = []

    def warn(self, message, **pairs):
        self.warnings.append((message, pairs["datacenter"]))


class Bench:
    """The endpoint over a store of its own; other datacenters answer what `remote_replies` holds."""

    def __init__(self, **remote_replies):
        self.store, self.log, self.elsewhere, self.sent = Store(), Log(), remote_replies, []
        self.proposer = DirectProposer(StateMachine(self.store, lambda: 0.0))
        blocking = BlockingQueries(
            self.store, Consistency(FakeLeadership(), lambda: True, LeaderWait(random.Random(1))), random.Random(1)
        )
        self.endpoint = PreparedQueries(
            self.store, self.proposer, blocking, DistanceSorter(self.store, "dc1"), datacenter="dc1",
            random=random.Random(1),
            new_uuid=lambda: ID, other_datacenters=lambda: list(remote_replies), remote=self.remote,
            tokens=UnrestrictedResolver(), log=self.log,
        )  # fmt: skip

    async def remote(self, method, request):
        self.sent.append(request)
        reply = self.elsewhere[request.datacenter]
        if isinstance(reply, Exception):
            raise reply
        return reply

    def register(self, node, address):
        self.proposer.index += 1
        with self.store.begin(self.proposer.index, 0.0) as txn:
            registration.register(
                txn, RegisterRequest(node=node, address=address, service=NodeService(id="web", service="web"))
            )

    def store_query(self, query):
        return asyncio.run(self.endpoint.apply(PreparedQueryRequest(op="create", query=query), caller=UNRESTRICTED))

    def execute(self, name, **options):
        return asyncio.run(self.endpoint.execute(PreparedQueryExecuteRequest(query_id_or_name=name, **options)))


def node_names(reply):
    return [row.node.node for row in reply.nodes or ()]


def test_template_executes_by_name_prefix_but_not_id():
    bench = Bench()
    bench.register("a", "10.0.0.1")
    identity = bench.store_query(template("${name.suffix}"))
    assert (node_names(bench.execute("t-web")), node_names(bench.execute("t-other"))) == (["a"], [])
    explanation = asyncio.run(
        bench.endpoint.explain(PreparedQueryExecuteRequest(query_id_or_name="t-web"), caller=UNRESTRICTED)
    )
    assert (explanation.query.id, explanation.query.service.service) == (identity, "web")
    with pytest.raises(RPCError, match="resolved up by name, not by ID"):
        bench.execute(identity)
    with pytest.raises(RPCError, match=r"^Query not found$"):
        bench.execute("unknown")


def test_fsm_rejects_unknown_template_type():
    store = Store()
    with store.begin(1, 0.0) as txn, pytest.raises(RPCError, match=r"^failed compiling template: Bad Template"):
        prepared_query.put(txn, PreparedQuery(id=ID, name="q", template=QueryTemplateOptions(type="x")))


def test_non_uuid_id_is_not_looked_up():
    words = "failed prepared query lookup: index error: UUID must be 36 characters"
    bench = Bench()
    with pytest.raises(RPCError, match=f"^{words}$"):
        bench.endpoint.get(PreparedQuerySpecificRequest(query_id="x"), bench.store, WatchSet(), caller=UNRESTRICTED)
    with pytest.raises(RPCError, match=f"^Prepared Query lookup failed: {words}$"):
        asyncio.run(
            bench.endpoint.apply(PreparedQueryRequest(op="delete", query=PreparedQuery(id="x")), caller=UNRESTRICTED)
        )


@pytest.mark.parametrize(
    ("near", "source"),
    [
        ("", QuerySource(node="c")),
        ("_agent", QuerySource()),
        ("_ip", QuerySource(ip="10.0.0.3")),
        ("a", QuerySource(node="c")),
    ],
)
def test_source_node_sorts_first(near, source):
    bench = Bench()
    for node, address in (("a", "10.0.0.1"), ("b", "10.0.0.2"), ("c", "10.0.0.3")):
        bench.register(node, address)
    bench.store_query(make_query(near=near))
    agent = QuerySource(datacenter="dc1", node="c")
    first = {node_names(bench.execute("q", source=source, agent=agent))[0] for _ in range(8)}
    assert first == {"c"}
    assert len(node_names(bench.execute("q", limit=2))) == 2


def remote_reply(datacenter, *rows):
    return PreparedQueryExecuteResponse(service="web", datacenter=datacenter, nodes=rows or None)


def test_failover_stops_at_first_datacenter_with_instances():
    reply_with_instance = remote_reply("dc4", instance())
    bench = Bench(dc2=remote_reply("dc2"), dc3=RPCError("down"), dc4=reply_with_instance, dc5=remote_reply("dc5"))
    failover = QueryDatacenterOptions(nearest_n=1, datacenters=("nowhere", "dc3", "dc2", "dc4", "dc5"))
    bench.store_query(make_query(failover=failover))
    reply = bench.execute("q", limit=3, token="secret", connect=True)
    assert (reply.datacenter, node_names(reply), reply.failovers) == ("dc4", ["a"], 3)
    assert [request.datacenter for request in bench.sent] == ["dc2", "dc3", "dc4"]
    remote_request = bench.sent[0]
    assert (remote_request.query.name, remote_request.limit, remote_request.token, remote_request.connect) == (
        "q",
        3,
        "secret",
        True,
    )
    assert bench.log.warnings == [("Failed querying for service in datacenter", "dc3")]


def test_query_with_local_instances_does_not_fail_over():
    bench = Bench(dc2=remote_reply("dc2", instance()))
    bench.register("a", "10.0.0.1")
    bench.store_query(make_query(failover=QueryDatacenterOptions(nearest_n=1)))
    reply = bench.execute("q")
    assert (reply.datacenter, reply.failovers, bench.sent) == ("dc1", 0, [])


def test_remote_query_does_not_fail_over():
    bench = Bench(dc2=remote_reply("dc2", instance()))
    request = PreparedQueryExecuteRemoteRequest(query=make_query(failover=QueryDatacenterOptions(nearest_n=1)), limit=1)
    assert node_names(asyncio.run(bench.endpoint.execute_remote(request))) == []
    bench.register("a", "10.0.0.1")
    bench.register("b", "10.0.0.2")
    assert len(node_names(asyncio.run(bench.endpoint.execute_remote(request)))) == 1
    assert bench.sent == []


def test_failover_targets_are_nearest_first_and_deduplicated():
    failover = QueryDatacenterOptions(nearest_n=2, datacenters=("d", "a", "d", "x"))
    assert [target.datacenter for target in failover_targets(failover, ["a", "b", "c", "d"])] == ["a", "b", "d"]
    assert failover_targets(QueryDatacenterOptions(), ["a"]) == []


def test_datacenters_are_sorted_by_median_server_distance():
    def servers(datacenter, *places):
        rows = tuple(Coordinate(node=str(x), coord=VivaldiCoordinate(vec=(x,))) for x in places)
        return DatacenterMap(datacenter=datacenter, coordinates=rows)

    maps = [servers("far", 0.1, 9.0, 9.0), servers("near", 1.0, 1.0, 99.0)]
    origin = VivaldiCoordinate(vec=(0.0,))
    assert nearest_datacenters(["far", "lost", "near"], origin, maps) == ["near", "far", "lost"]


def test_rows_are_sorted_by_distance_and_unknown_nodes_come_last():
    coordinates = {name: {"": VivaldiCoordinate(vec=(x,), height=0.001)} for name, x in (("far", 9.0), ("near", 1.0))}
    source = {"": VivaldiCoordinate(vec=(0.0,), height=0.001)}
    assert sort_near(["lost", "far", "near"], source, str, lambda name: coordinates.get(name, {})) == [
        "near",
        "far",
        "lost",
    ]


def test_adjustment_is_ignored_if_distance_turns_negative():
    coordinate = VivaldiCoordinate(vec=(0.0,), height=0.5, adjustment=-2.0)
    assert distance_s(coordinate, coordinate) == 1.0
