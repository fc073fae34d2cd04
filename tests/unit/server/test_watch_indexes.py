"""Under random writes, an answer that changes wakes its watcher, and its index is above that of all earlier answers."""

from itertools import product
from unittest.mock import AsyncMock, MagicMock, patch

import pytest

from pyconsul_agent.acl.authorizer import MANAGE_ALL
from pyconsul_agent.acl.policies import AuthorizerCache, PolicyText
from pyconsul_agent.acl.resolved import ResolvedToken
from pyconsul_agent.acl.settings import ACLSettings
from pyconsul_agent.agent.cache.health_view import HealthView
from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.env.memory import AgentMemory
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.fsm.apply import Defect
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server import methods
from pyconsul_agent.server.acl.enabled import build_access_control
from pyconsul_agent.server.acl.view import View, on_frozen_view
from pyconsul_agent.server.grpc.feeds import Feed, Reader
from pyconsul_agent.server.reads.query_cache import QueryCache
from pyconsul_agent.state import system
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.structs.requests import QueryMeta, QuerySource, ServiceSpecificRequest
from pyconsul_agent.structs.slices import run_steps
from pyconsul_agent.wire.msgpack import decode, pack
from pyconsul_agent.wire.subscribe import EVENT, encode_end_of_snapshot
from tests.support.watching.paths import PEERING_TESTS
from tests.support.watching.wakeups import reads_without_test
from tests.unit.server.random_writes import IDS, Writes

SEEDS = 3
LIMITED_RIGHTS = AuthorizerCache(default_allow=True).authorizer_for(
    [PolicyText('node "n2" { policy = "deny" } service "q" { policy = "deny" } key "a/b/c" { policy = "deny" }')]
)


def request_variants(field, values, *options):
    return [{field: value} | option for value, option in product(values, ({}, *options))]


RACK, MERGED, CONNECT = {"NodeMetaFilters": {"rack": "1"}}, {"MergeCentralConfig": True}, {"Connect": True}
TAG_FILTER = {"TagFilter": True, "ServiceTags": ["v1"]}
OF_SERVICE = request_variants("ServiceName", ["web"], RACK, TAG_FILTER, CONNECT, CONNECT | MERGED) + request_variants(
    "ServiceName", ["DB", "p"]
)
OF_NODE = request_variants("Node", ["n1", "ab", IDS[2]])
OF_GATEWAY = request_variants("ServiceName", ["gate", "door"])
MATCH = [{"Match": {"Type": side, "Entries": [{"Name": "web"}]}} for side in ("source", "destination")]
ALL = [{}]

CATALOG = {
    "Catalog.ListNodes": [{}, RACK],
    "Catalog.ListServices": [{}, RACK, {"Filter": "NodeMeta.rack == 1"}],
    "Catalog.NodeServices": OF_NODE,
    "Catalog.NodeServiceList": request_variants("Node", ["n1"], MERGED),
    "Catalog.ServiceList": ALL,
    "Catalog.ServiceNodes": [*OF_SERVICE, {"ServiceAddress": "10.0.0.2"}],
    "Coordinate.ListNodes": ALL,
    "Coordinate.Node": OF_NODE[:1],
    "Health.ChecksInState": request_variants("State", ["any", "critical"], RACK),
    "Health.NodeChecks": OF_NODE[:1],
    "Health.ServiceChecks": request_variants("ServiceName", ["web"], RACK),
    "Health.ServiceNodes": [*OF_SERVICE, {"ServiceName": "web", "HealthFilterType": 2}],
    "Internal.NodeDump": ALL,
    "Internal.NodeInfo": OF_NODE[:1],
    "Internal.ServiceDump": [{}, *({"UseServiceKind": True, "ServiceKind": kind} for kind in ("", "connect-proxy"))],
    "Operator.Usage": ALL,
}
MESH = {
    "Catalog.GatewayServices": OF_GATEWAY,
    "Catalog.NodeServiceList": request_variants("Node", ["n1"], MERGED),
    "Catalog.ServiceNodes": request_variants("ServiceName", ["web", "gate"], CONNECT | MERGED),
    "ConfigEntry.Get": [{"Kind": "service-defaults", "Name": "web"}],
    "ConfigEntry.List": [{"Kind": "service-defaults"}],
    "ConfigEntry.ListAll": ALL,
    "ConfigEntry.ResolveServiceConfig": [{"Name": "web", "Upstreams": ["db"]}],
    "ConnectCA.Roots": ALL,
    "DiscoveryChain.Get": request_variants("Name", ["web", "db"], {"EvaluateInPartition": "default"}),
    "FederationState.Get": [{"Datacenter": "dc2"}],
    "FederationState.List": ALL,
    "FederationState.ListMeshGateways": ALL,
    "Health.ServiceNodes": request_variants("ServiceName", ["web", "db"], CONNECT, CONNECT | MERGED, {"Ingress": True}),
    "Intention.Get": [{"Exact": {"SourceName": "db", "DestinationName": "web"}}, {"IntentionID": IDS[0]}],
    "Intention.List": ALL,
    "Intention.Match": MATCH,
    "Internal.GatewayIntentions": [{"Match": {"Entries": [{"Name": "gate"}]}}],
    "Internal.GatewayServiceDump": OF_GATEWAY,
    "Internal.IntentionUpstreams": [{"ServiceName": "db"}],
    "Internal.IntentionUpstreamsDestination": [{"ServiceName": "db"}],
    "Internal.PeeredUpstreams": ALL,
    "Internal.ServiceDump": [{"UseServiceKind": True, "ServiceKind": "terminating-gateway"}],
    "Internal.ServiceGateways": [{"ServiceName": "web", "ServiceKind": "terminating-gateway"}],
    "Internal.ServiceTopology": [{"ServiceName": "web"}, {"ServiceName": "door", "ServiceKind": "ingress-gateway"}],
}
KEYS = {
    "KVS.Get": request_variants("Key", ["a", "a/b/d"]),
    "KVS.List": request_variants("Key", ["", "a", "a/b", "a/b/"]),
    "KVS.ListKeys": request_variants("Prefix", ["", "a/", "a/b/"], {"Seperator": "/"}),
    "KVS.Page": request_variants("Prefix", ["a/"], {"Limit": 1}),
    "PreparedQuery.Get": [{"QueryID": IDS[0]}],
    "PreparedQuery.List": ALL,
    "Session.Get": [{"SessionID": IDS[0]}],
    "Session.List": ALL,
    "Session.NodeSessions": OF_NODE[:1],
    "Health.ChecksInState": [{"State": "passing"}],
}
ACLS = {
    "ACL.AuthMethodList": ALL,
    "ACL.AuthMethodRead": [{"AuthMethodName": "m"}],
    "ACL.BindingRuleList": [{}, {"AuthMethod": "m"}],
    "ACL.BindingRuleRead": [{"BindingRuleID": IDS[0]}],
    "ACL.Get": [{"ACL": IDS[2]}],
    "ACL.List": ALL,
    "ACL.PolicyBatchRead": [{"PolicyIDs": IDS[:2]}],
    "ACL.PolicyList": ALL,
    "ACL.PolicyRead": [{"PolicyID": IDS[0]}, {"PolicyName": "p"}],
    "ACL.RoleBatchRead": [{"RoleIDs": IDS[:2]}],
    "ACL.RoleList": [{}, {"Policy": IDS[0]}],
    "ACL.RoleRead": [{"RoleID": IDS[0]}, {"RoleName": "p"}],
    "ACL.TokenBatchRead": [{"AccessorIDs": IDS[:2]}],
    "ACL.TokenList": [{}, {"Policy": IDS[0]}],
    "ACL.TokenRead": [
        {"TokenID": IDS[0], "TokenIDType": "secret"},
        *request_variants("TokenID", IDS[:1], {"TokenIDType": "accessor", "Expanded": True}),
    ],
}
REGISTRATIONS = ("node", "service", "service", "service", "check", "check", "deregister", "transaction")
WALKS = {
    "catalog": (CATALOG, (*REGISTRATIONS, "coordinate")),
    "mesh": (
        MESH,
        (*REGISTRATIONS, *("gateway", "entry") * 3, "intention", "manual_ips", "authority", "imported", "federation"),
    ),
    "keys": (KEYS, (*["key"] * 8, "node", "check", "deregister", "transaction", "session", "session", "query", "reap")),
    "acls": (ACLS, ("token", "policy", "role", "login")),
}

NEVER_WAIT = {
    "ACL.Authorize", "ACL.GetPolicy", "ACL.PolicyResolve", "ACL.ReplicationStatus", "ACL.RoleResolve",
    "Catalog.ListDatacenters", "Catalog.VirtualIPForService", "ConnectCA.ConfigurationGet", "Intention.Check",
    "Internal.CatalogOverview", "Internal.EventFire", "Internal.MetricsHistory", "Operator.AutopilotGetConfiguration",
    "Operator.AutopilotState", "Operator.RaftGetConfiguration", "Operator.ServerHealth", "PreparedQuery.Execute",
    "PreparedQuery.ExecuteRemote", "PreparedQuery.Explain", "Session.Renew", "Status.Leader", "Status.Peers",
    "Txn.Read", "Health.ExternalChecks", "History.Kept", "KVS.Expiries",
}  # fmt: skip
NOT_WALKED = {
    "History.Changes": "tests/sim/history/test_history.py::test_follower_wakes_on_a_selected_change",
    "Internal.ExportedPeeredServices": f"{PEERING_TESTS}::test_exports_wake",
    "Internal.ExportedServicesForPeer": f"{PEERING_TESTS}::test_exports_wake",
    "Peering.Exports": f"{PEERING_TESTS}::test_exports_wake",
    "Peering.Imports": f"{PEERING_TESTS}::test_imports_wake",
    "Peering.TrustBundles": f"{PEERING_TESTS}::test_peerings_and_bundles_wake",
}
"""The blocking reads that no walk changes, each with the test that it wakes."""


def finished(reply):
    return reply if isinstance(reply, QueryMeta) else run_steps(reply)


class CheckedCache(QueryCache):
    """Fails if a cached query reads the store behind the cache's back, or if its reply or its watches differ."""

    def wrap(self, method, request, rights, query, view=View):
        if getattr(request, "peer_name", "") or getattr(request, "source", QuerySource()).node:
            return super().wrap(method, request, rights, query, view)

        def confined(given, watch):
            with patch.object(self._store, "tables", None):
                return (yield from query(given, watch))

        cached_query = super().wrap(method, request, rights, confined, view)

        def compare(watch):
            self._results.admits = lambda key: True  # record the first run too
            reply, expected = finished(cached_query(watch)), WatchSet()
            assert reply == finished(on_frozen_view(self._store, rights, query, view)(expected))
            assert watch == expected
            return reply

        return compare


class Probe:
    """Stands for `Blocking`: runs a query once, and keeps what it looked at."""

    watch = None

    def __init__(self, store):
        self.cache = CheckedCache(store, CacheBudget())

    async def run(self, options, query, found=None, keeps_index=False):
        self.watch = WatchSet()
        return finished(query(self.watch))


class Server:
    """A state machine and all endpoints, without their guard."""

    def __init__(self, monkeypatch, has_features=False):
        self.store, self.index = Store(), 1
        self.probe = Probe(self.store)
        self.machine = StateMachine(self.store, lambda: 0.0)
        core = MagicMock(store=self.store)
        core.config.configure_mock(datacenter="dc1", primary_datacenter="dc1", intention_policy="")
        core.env.memory = AgentMemory()
        core.env.clock.wall_ns = lambda: 0
        monkeypatch.setattr(methods, "BlockingQueries", lambda *parts, **options: self.probe)
        duty = AsyncMock()
        monkeypatch.setattr(methods, "ConnectSwitch", lambda *parts: MagicMock(ca=lambda: duty))
        access = build_access_control(core, MagicMock(), MagicMock(), ACLSettings(), MagicMock())
        access.tokens.resolve = AsyncMock(return_value=ResolvedToken(MANAGE_ALL))
        built = methods.build_endpoints(core, *[MagicMock() for _ in range(6)], access)
        self.endpoints = {endpoint.method.name: endpoint for endpoint in built.endpoints}
        self.apply(CommandType.CONNECT_CA, {"Op": "set-config", "Config": {"ClusterID": IDS[0]}})
        self.apply(CommandType.INTENTION, {"Op": "create", "Intention": {"ID": IDS[0]}})
        if has_features:
            self.apply(CommandType.SYSTEM_METADATA, {"Op": system.NODE_INDEXES})
            for key in (system.VIRTUAL_IPS, system.GATEWAY_VIRTUAL_IPS):
                self.apply(CommandType.SYSTEM_METADATA, {"Op": "upsert", "Entry": {"Key": key, "Value": "true"}})

    def apply(self, kind, request):
        return self.commit(bytes([kind]) + pack(request))

    def commit(self, command):
        """What the command has touched."""
        self.index += 1
        with self.store.watchers.journal() as commits:
            result = self.machine.apply(LogEntry(index=self.index, type=0, data=command))
        assert not isinstance(result, DecodeError | Defect)
        return commits


class Watcher:
    """Asks again after every commit, with the index that it has."""

    def __init__(self, server, name, fields, rights):
        self.name, self._fields, self._server = name, fields, server
        endpoint = server.endpoints[name]
        self._request, self._run = decode(endpoint.method.request, pack(fields)), endpoint.run
        self._caller_kwargs = {"caller": ResolvedToken(rights)} if endpoint.needs_token else {}
        self._answer = self._watch = None
        self.index = self.highest = self.outdated = 0
        """The index of its answer, the highest so far, and the highest of another answer."""
        self.changes = 0

    async def look(self, commits):
        """What is wrong after these commits."""
        try:
            reply = await self._run(replace(self._request, min_query_index=self.index), **self._caller_kwargs)
            answer, self.index = replace(reply, index=0, results_filtered_by_acls=False), max(1, reply.index)
        except RPCError as error:
            answer = str(error)
        problems = []
        if self._answer is not None and answer != self._answer:
            self.changes, self.outdated = self.changes + 1, self.highest
            if not isinstance(self._answer, str) and not any(commit.touches(self._watch) for commit in commits):
                problems.append("sleeps")
        if not isinstance(answer, str) and self.index <= self.outdated:
            problems.append("has an old index")
            self.outdated = 0
        self._answer, self._watch, self.highest = answer, self._server.probe.watch, max(self.highest, self.index)
        return [f"{self.name} {self._fields} {problem}" for problem in problems]


def test_every_read_method_is_covered_or_exempt(monkeypatch):
    read_methods = {name for name, endpoint in Server(monkeypatch).endpoints.items() if endpoint.method.is_read}
    assert read_methods == {*CATALOG, *MESH, *KEYS, *ACLS, *NEVER_WAIT, *NOT_WALKED}


def test_every_method_outside_the_walks_names_a_test_that_it_wakes():
    assert reads_without_test(NOT_WALKED) == []


@pytest.mark.heavy_variants
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("walk", WALKS)
async def test_changed_response_wakes_watcher_with_higher_index(walk, seed, monkeypatch):
    has_features, rights = [(True, MANAGE_ALL), (False, MANAGE_ALL), (True, LIMITED_RIGHTS)][seed % 3]
    server, (read_requests, families) = Server(monkeypatch, has_features), WALKS[walk]
    watchers = [
        Watcher(server, name, fields, rights) for name, field_sets in read_requests.items() for fields in field_sets
    ]
    writes, commits, problems = Writes(seed, server.store), [], {}
    for _ in range(400):
        for watcher in watchers:
            for problem in await watcher.look(commits):
                problems.setdefault(problem, server.index)
        commits = server.commit(command := writes.any_of(families))
        if command[0] == CommandType.TOMBSTONE:  # the index of a deletion is kept only as long as its tombstone
            for watcher in watchers:
                watcher.highest = watcher.outdated = 0
    server.probe.cache.clear()
    assert not problems, "\n".join(f"{description} at {index}" for description, index in problems.items())
    restored = StateMachine(Store(), lambda: 0.0)
    restored.restore(server.machine.snapshot()())()
    assert restored.store.tables.index.rows.items() >= server.store.tables.index.rows.items()
    if seed == 0:
        assert {watcher.name for watcher in watchers if watcher.changes} == set(read_requests)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("connect", [False, True])
async def test_subscriber_gets_every_change_with_higher_index(connect, seed, monkeypatch):
    rights = LIMITED_RIGHTS if seed % 2 else MANAGE_ALL
    server, request = (
        Server(monkeypatch, has_features=True),
        ServiceSpecificRequest(service_name="web", connect=connect),
    )

    def subscribed():
        view = HealthView(request)
        feed = Feed(server.store, view.subscribe_request.topic, "web", rights, lambda: 1 << 20)
        index, events = run_steps(feed.snapshot())
        for event in (*events, encode_end_of_snapshot(index)):
            view.apply(EVENT.decode(event))
        return view, feed

    (view, feed), writes, highest = subscribed(), Writes(seed, server.store), 0
    reader = Reader(feed)
    for _ in range(500):
        before = view.reply().nodes
        server.commit(writes.any_of((*REGISTRATIONS, "gateway")))
        feed.refresh()
        for event in reader.take():
            view.apply(EVENT.decode(event))
        newcomer, other = subscribed()
        other.close()
        assert view.reply().nodes == newcomer.reply().nodes, server.index
        if view.reply().nodes != before:
            assert min(view.index, newcomer.index) > highest, server.index
        highest = max(highest, view.index, newcomer.index)
    assert feed.end > 20
    feed.close()
