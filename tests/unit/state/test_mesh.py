"""What follows from config entries and registrations: gateways, links, intentions; and the rows of CA and ACLs."""

import base64
import itertools
import random
from unittest.mock import patch

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.interfaces.http.config import decode_entry
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state import (
    acl,
    catalog,
    config_entry,
    connect_ca,
    gateway,
    health,
    intention,
    registration,
    service_config,
)
from pyconsul_agent.state.config_rules import validate_entry
from pyconsul_agent.state.intention_rules import intention_hash
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.topology import MeshView
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.acl import ACLPolicy, ACLRole, ACLToken, ACLTokenPolicyLink
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.catalog import ConnectProxyConfig, NodeService, ServiceName, Upstream
from pyconsul_agent.structs.config_requests import ServiceConfigRequest, ServiceID
from pyconsul_agent.structs.connect_ca import CAConfiguration, CARoot
from pyconsul_agent.structs.intention import Intention, IntentionMutation, SourceIntention
from pyconsul_agent.structs.requests import RegisterRequest

ID = "11111111-2222-3333-4444-555555555555"


class Bench:
    """A store that is written command by command."""

    def __init__(self):
        self.store = Store()
        self.index = 0

    def begin(self):
        self.index += 1
        return self.store.begin(self.index)

    def entry(self, **body):
        with self.begin() as txn:
            config_entry.put(
                txn,
                validate_entry(decode_entry({name.title().replace("_", ""): value for name, value in body.items()})),
            )

    def delete(self, kind, name):
        with self.begin() as txn:
            config_entry.delete(txn, kind, name)

    def service(self, name, *, kind="", upstreams=(), of="", node="n1"):
        proxy = ConnectProxyConfig(
            destination_service_name=of,
            upstreams=tuple(Upstream(destination_name=upstream) for upstream in upstreams) or None,
        )
        service = NodeService(id=name, service=name, kind=kind, port=80, proxy=proxy)
        with self.begin() as txn:
            registration.register(txn, RegisterRequest(node=node, address="10.0.0.1", service=service))

    def gone(self, name, node="n1"):
        with self.begin() as txn:
            registration.delete_service(txn, node, name)

    def behind(self, gateway_name):
        _, rows = catalog.gateway_services(self.store, WatchSet(), gateway_name)
        return [(row.service.name, row.port, row.from_wildcard) for row in rows]

    def links(self):
        return [(row.upstream, row.downstream) for row in self.store.tables.mesh_topology.scan()]


@pytest.fixture
def bench():
    test_bench = Bench()
    with test_bench.begin() as txn:
        intention.delete_all_rows(txn)
    return test_bench


def listener(*names, port=80, protocol="http"):
    return {"Port": port, "Protocol": protocol, "Services": [{"Name": name} for name in names]}


# --- gateways ---------------------------------------------------------------------------------------------------


def test_ingress_gateway_links_listed_services(bench):
    bench.entry(kind="proxy-defaults", name="global", config={"protocol": "http"})
    bench.entry(kind="ingress-gateway", name="in", listeners=[listener("web", "api")])
    assert bench.behind("in") == [("api", 80, False), ("web", 80, False)]
    assert bench.links() == [("api", "in"), ("web", "in")]
    assert bench.store.index("gateway-services", "mesh-topology") == bench.index


def test_terminating_gateway_wildcard_tracks_added_and_removed_services(bench):
    bench.entry(kind="terminating-gateway", name="out", services=[{"Name": "*", "CAFile": "/ca"}, {"Name": "db"}])
    bench.service("web")
    bench.service("consul")
    assert bench.behind("out") == [("db", 0, False), ("web", 0, True)]
    bench.service("db")
    assert bench.behind("out") == [("db", 0, False), ("web", 0, True)]
    bench.gone("web")
    bench.gone("db")
    assert bench.behind("out") == [("db", 0, False)]


@pytest.mark.parametrize("order", list(itertools.permutations(["entry", "service", "proxy"])), ids="-".join)
def test_ingress_wildcard_covers_only_mesh_services(bench, order):
    bench.entry(kind="proxy-defaults", name="global", config={"protocol": "http"})
    writes = {
        "entry": lambda: bench.entry(kind="ingress-gateway", name="in", listeners=[listener("*")]),
        "service": lambda: (bench.service("web"), bench.service("payroll")),
        "proxy": lambda: bench.service("web-proxy", kind="connect-proxy", of="web"),
    }
    for name in order:
        writes[name]()
    assert (bench.behind("in"), bench.links()) == ([("web", 80, True)], [("web", "in")])
    bench.service("web-proxy", kind="connect-proxy", of="other")
    assert (bench.behind("in"), bench.links()) == ([], [])


def test_terminating_wildcard_tracks_destinations(bench):
    bench.entry(kind="terminating-gateway", name="out", services=[{"Name": "*"}])
    bench.entry(kind="service-defaults", name="far", destination={"Addresses": ["x.test"], "Port": 443})
    assert bench.behind("out") == [("far", 0, True)]
    bench.entry(kind="service-defaults", name="far")
    assert bench.behind("out") == []


def test_ingress_wildcard_filters_by_protocol(bench):
    for name in ("web", "plain"):
        bench.service(name)
        bench.service(f"{name}-proxy", kind="connect-proxy", of=name)
    bench.entry(kind="service-defaults", name="web", protocol="http")
    bench.entry(kind="ingress-gateway", name="in", listeners=[listener("*")])
    assert bench.behind("in") == [("web", 80, True)]


def test_gateway_services_follow_config_entry(bench):
    bench.entry(kind="terminating-gateway", name="out", services=[{"Name": "a"}])
    bench.entry(kind="terminating-gateway", name="out", services=[{"Name": "b"}])
    assert bench.behind("out") == [("b", 0, False)]
    bench.delete("terminating-gateway", "out")
    assert bench.behind("out") == []
    assert bench.store.index("gateway-services") == bench.index


def test_unchanged_service_list_keeps_gateway_index(bench):
    bench.entry(kind="terminating-gateway", name="out", services=[{"Name": "a"}])
    before = bench.store.index("gateway-services")
    bench.entry(kind="terminating-gateway", name="out", services=[{"Name": "a"}], meta={"k": "v"})
    assert bench.store.index("gateway-services") == before
    assert bench.store.index("config-entries") == bench.index


def test_ingress_lookup_returns_gateways(bench):
    bench.entry(kind="proxy-defaults", name="global", config={"protocol": "http"})
    bench.entry(kind="ingress-gateway", name="in", listeners=[listener("web")])
    assert health.ingress_nodes(bench.store, WatchSet(), "web")[1] == []
    bench.service("in", kind="ingress-gateway")
    index, rows = health.ingress_nodes(bench.store, WatchSet(), "web")
    assert [row.service.service for row in rows] == ["in"]
    assert index == bench.index


def test_connect_lookup_includes_terminating_gateways(bench):
    bench.entry(kind="terminating-gateway", name="out", services=[{"Name": "db"}])
    bench.service("out", kind="terminating-gateway")
    bench.service("db-proxy", kind="connect-proxy", of="db")
    _, rows = health.service_nodes(bench.store, WatchSet(), "db", connect=True)
    assert [row.service.service for row in rows] == ["db-proxy", "out"]


def test_ingress_and_terminating_gateways_cannot_share_name(bench):
    bench.entry(kind="terminating-gateway", name="g", services=[])
    with pytest.raises(RPCError, match='a "terminating-gateway" config entry with that name already exists'):
        bench.entry(kind="ingress-gateway", name="g", listeners=[])


def test_ingress_listener_protocol_must_match_service(bench):
    with pytest.raises(RPCError, match='service "web" has protocol "tcp", which does not match'):
        bench.entry(kind="ingress-gateway", name="in", listeners=[listener("web")])
    bench.entry(kind="service-defaults", name="web", protocol="http")
    bench.entry(kind="ingress-gateway", name="in", listeners=[listener("web")])
    with pytest.raises(RPCError, match='which does not match defined listener protocol "http"'):
        bench.delete("service-defaults", "web")


# --- links between services -------------------------------------------------------------------------------------


def test_proxy_links_service_to_upstreams(bench):
    bench.service("web-proxy", kind="connect-proxy", of="web", upstreams=("db", "cache"))
    assert bench.links() == [("cache", "web"), ("db", "web")]
    bench.service("web-proxy", kind="connect-proxy", of="web", upstreams=("db",))
    assert bench.links() == [("db", "web")]


def test_link_is_removed_with_last_proxy(bench):
    for node in ("n1", "n2"):
        bench.service("web-proxy", kind="connect-proxy", of="web", upstreams=("db",), node=node)
    bench.gone("web-proxy", "n1")
    assert bench.links() == [("db", "web")]
    bench.gone("web-proxy", "n2")
    assert bench.links() == []
    assert bench.store.index(gateway.MESH_TOPOLOGY) == bench.index


def test_invalid_chain_does_not_break_topology(bench):
    bench.entry(kind="service-defaults", name="db", protocol="tcp")
    bench.entry(kind="service-resolver", name="api", redirect={"Service": "db"})
    bench.service("web-proxy", kind="connect-proxy", of="web", upstreams=["api"])
    with bench.begin() as txn:  # as a leader of Consul 1.16.4 logs them
        defaults = validate_entry(
            decode_entry({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        )
        config_entry.put(txn, replace(defaults, logged_protocol=""))
    mesh = MeshView(bench.store, WatchSet(), "dc1", default_allow=True)
    assert list(mesh.topology_of("web", "").upstream_sources) == ["api"]
    assert not mesh.topology_of("db", "").downstream_sources


def test_restore_keeps_gateways_and_links(bench):
    bench.entry(kind="terminating-gateway", name="out", services=[{"Name": "*"}])
    bench.service("web-proxy", kind="connect-proxy", of="web", upstreams=("db",))
    bench.service("db")
    live = StateMachine(bench.store, lambda: 0.0)
    restored = Bench()
    machine = StateMachine(restored.store, lambda: 0.0)
    machine.restore([b"".join(live.snapshot()())])()
    assert (restored.behind("out"), restored.links()) == (bench.behind("out"), bench.links())
    assert machine.state_digest() == live.state_digest()


# --- config entries -----------------------------------------------------------------------------------------------


def test_cas_requires_matching_index(bench):
    entry = validate_entry(decode_entry({"Kind": "service-defaults", "Name": "web"}))
    with bench.begin() as txn:
        assert config_entry.compare_and_set(txn, 0, entry)
        create_index = txn.index
    with bench.begin() as txn:
        assert not config_entry.compare_and_set(txn, 0, entry)
        assert not config_entry.compare_and_set(txn, create_index + 7, entry)
        assert config_entry.compare_and_set(txn, create_index, entry)
    with bench.begin() as txn:
        other = validate_entry(decode_entry({"Kind": "service-defaults", "Name": "none"}))
        assert not config_entry.compare_and_set(txn, 5, other)


def test_config_entry_lookup_is_case_insensitive(bench):
    bench.entry(kind="service-defaults", name="Web", protocol="http")
    _, stored = config_entry.get(bench.store, WatchSet(), "service-defaults", "wEB")
    assert stored.name == "Web"


def test_rejected_change_keeps_state(bench):
    bench.entry(kind="terminating-gateway", name="out", services=[{"Name": "a"}])
    before = dict(bench.store.tables.index.rows)
    with pytest.raises(RPCError), bench.begin() as txn:
        config_entry.delete(txn, "terminating-gateway", "out")
        raise RPCError("no")
    assert bench.behind("out") == [("a", 0, False)]
    assert bench.store.tables.index.rows == before


def test_proxy_config_merges_all_defaults(bench):
    bench.entry(kind="proxy-defaults", name="global", config={"protocol": "http", "x": 1}, mode="direct")
    upstreams = {"Defaults": {"ConnectTimeoutMs": 5}, "Overrides": [{"Name": "db", "Protocol": "tcp"}]}
    bench.entry(kind="service-defaults", name="web", protocol="grpc", upstream_config=upstreams)
    request = ServiceConfigRequest(name="web", upstream_ids=(ServiceID(id="cache"),))
    reply = service_config.resolve(bench.store, WatchSet(), request)
    assert reply.proxy_config == {"protocol": "grpc", "x": 1.0}
    assert reply.mode == "direct"
    configs = {row.upstream.id: row.config for row in reply.upstream_id_configs}
    assert configs == {
        "*": {"connect_timeout_ms": 5},
        "cache": {"protocol": "http", "connect_timeout_ms": 5},
        "db": {"protocol": "tcp", "connect_timeout_ms": 5},
    }
    assert service_config.resolve(bench.store, WatchSet(), replace(request, upstream_ids=None)).upstream_configs is None


# --- intentions ---------------------------------------------------------------------------------------------------


def legacy(name, identity=ID, action="allow", at=1):
    time = GoTime(unix_seconds=at)
    return SourceIntention(
        name=name, action=action, type="consul", legacy_id=identity, legacy_create_time=time, legacy_update_time=time
    )


def mutate(bench, op, **fields):
    with bench.begin() as txn:
        intention.mutate(txn, op, IntentionMutation(**fields))


def destination_fields(name):
    return {"destination": ServiceName(name=name)}


def test_intention_is_found_by_id_and_keeps_creation_time(bench):
    mutate(bench, "create", **destination_fields("db"), value=legacy("web"))
    mutate(bench, "update", id=ID, value=legacy("web", action="deny", at=2))
    _, stored = intention.get(bench.store, WatchSet(), ID)
    assert (stored.action, stored.created_at.unix_seconds, stored.updated_at.unix_seconds) == ("deny", 1, 2)
    mutate(bench, "delete", id=ID)
    assert intention.get(bench.store, WatchSet(), ID)[1] is None
    assert config_entry.get(bench.store, WatchSet(), "service-intentions", "db")[1] is None


def test_legacy_api_cannot_modify_config_entry_intentions(bench):
    mutate(
        bench,
        "upsert",
        **destination_fields("db"),
        source=ServiceName(name="web"),
        value=SourceIntention(name="web", action="deny"),
    )
    with pytest.raises(RPCError, match='cannot use legacy intention API to edit intentions with a destination of "db"'):
        mutate(bench, "create", **destination_fields("db"), value=legacy("other"))


def test_more_specific_intention_takes_precedence(bench):
    for source, destination in (("*", "*"), ("web", "*"), ("*", "db"), ("web", "db")):
        value = SourceIntention(name=source, action="allow")
        mutate(bench, "upsert", **destination_fields(destination), source=ServiceName(name=source), value=value)
    _, rows = intention.match(bench.store, WatchSet(), "web", by_source=True)
    assert [(row.source_name, row.destination_name, row.precedence) for row in rows] == [
        ("web", "db", 9), ("*", "db", 8), ("web", "*", 6), ("*", "*", 5),
    ]  # fmt: skip


def test_l7_permissions_require_http_protocol(bench):
    permissions = [{"Action": "allow", "HTTP": {"PathExact": "/x"}}]
    body = {"kind": "service-intentions", "name": "db", "sources": [{"Name": "web", "Permissions": permissions}]}
    with pytest.raises(RPCError, match='"tcp", which is incompatible with L7 intentions permissions'):
        bench.entry(**body)
    bench.entry(kind="service-defaults", name="db", protocol="http")
    bench.entry(**body)
    with pytest.raises(RPCError, match="which is incompatible with L7 intentions permissions"):
        bench.delete("service-defaults", "db")


def test_write_compiles_no_chain_for_plain_intentions_of_other_services(bench):
    for number in range(20):
        bench.entry(kind="service-intentions", name=f"s{number}", sources=[{"Name": "web", "Action": "allow"}])
        bench.entry(kind="service-resolver", name=f"r{number}")
    with patch.object(config_entry, "compile_chain", wraps=config_entry.compile_chain) as compile_chain:
        bench.entry(kind="service-defaults", name="db", protocol="http")
    assert [call.args[0].service for call in compile_chain.call_args_list] == ["db"]


def test_chain_of_plain_intentions_is_checked_at_any_distance(bench):
    bench.entry(kind="service-resolver", name="c", subsets={"v1": {}})
    bench.entry(kind="service-resolver", name="b", redirect={"Service": "c"})
    bench.entry(kind="service-resolver", name="a", failover={"*": {"Service": "b"}})
    bench.entry(kind="service-intentions", name="A", sources=[{"Name": "web", "Action": "allow"}])
    with patch.object(config_entry, "compile_chain", wraps=config_entry.compile_chain) as compile_chain:
        bench.entry(kind="service-resolver", name="c")
    assert [call.args[0].service for call in compile_chain.call_args_list] == ["A", "b", "c"]


def drawn_entry_outcomes(seed):
    """Return the error, or None, of each of a series of random writes, and the resulting state."""
    bench, draw, outcomes = Bench(), random.Random(seed), []
    grants = [{"Action": "allow"}, {"Permissions": [{"Action": "allow", "HTTP": {"PathExact": "/x"}}]}]
    for _ in range(120):
        name, other = draw.sample("abcde", 2)
        name = draw.choice([name] * 5 + [name.upper()])
        kind, body = draw.choice(
            [
                ("service-defaults", {"protocol": draw.choice(["http", "http", "tcp"])}),
                ("service-intentions", {"sources": [{"Name": "web", **draw.choice(grants)}]}),
                ("service-resolver", draw.choice([{"redirect": {"Service": other}}, {"subsets": {"v1": {}}}])),
                ("service-splitter", {"splits": [{"Weight": 100, "Service": other}]}),
                ("service-router", {"routes": [{"Destination": {"Service": other}}]}),
            ]
        )
        try:
            outcomes.append(
                bench.delete(kind, name) if draw.random() < 0.25 else bench.entry(kind=kind, name=name, **body)
            )
        except RPCError as error:
            outcomes.append(str(error))
    return outcomes, StateMachine(bench.store, lambda: 0.0).state_digest()


@pytest.mark.parametrize("seed", range(3))
def test_writes_end_as_if_the_chains_of_all_intentions_were_compiled(seed):
    def all_intentions(tables):
        return tables.config_entries.scan(b"service-intentions\0")

    outcomes, digest = drawn_entry_outcomes(seed)
    with patch.object(config_entry, "_breakable_intentions", all_intentions):
        assert drawn_entry_outcomes(seed) == (outcomes, digest)
    assert 10 < outcomes.count(None) < len(outcomes) - 10


def test_intention_hash_matches_recording():
    row = Intention(
        id="0fffac80-3d19-e503-096a-ff795f238dc8", description="d", source_ns="default", source_name="web",
        destination_ns="default", destination_name="db", source_type="consul", action="allow", meta={"k": "v"},
        precedence=9,
    )  # fmt: skip
    assert base64.b64encode(intention_hash(row)) == b"gUpirvcZn8zA2vzWhbMBWwEzIHLIaTQmTG/8bVOou78="


def test_legacy_table_is_closed_after_migration(bench):
    with pytest.raises(RPCError, match="Legacy intention modifications are disabled"), bench.begin() as txn:
        intention.check_not_migrated(txn)


def test_legacy_table_rejects_duplicate_intention():
    bench = Bench()
    row = Intention(id=ID, source_ns="default", source_name="a", destination_ns="default", destination_name="b")
    with bench.begin() as txn:
        intention.put_legacy_row(txn, row)
    assert [stored.precedence for stored in intention.list_all(bench.store, WatchSet())[1]] == [9]
    with pytest.raises(RPCError, match=r"duplicate intention found: a => b \(ID: 1111"), bench.begin() as txn:
        intention.put_legacy_row(txn, replace(row, id=ID.replace("1", "2")))
    with bench.begin() as txn:
        intention.delete_legacy_row(txn, ID)
    assert intention.list_all(bench.store, WatchSet())[1] == []


# --- the CA's rows ------------------------------------------------------------------------------------------------


def test_ca_config_without_cluster_id_keeps_existing_one(bench):
    with bench.begin() as txn:
        connect_ca.set_config(txn, CAConfiguration(cluster_id="c1", provider="consul"))
    with bench.begin() as txn:
        connect_ca.set_config(txn, CAConfiguration(provider="vault"))
    index, stored = connect_ca.config(bench.store, WatchSet())
    assert (stored.cluster_id, stored.provider, stored.create_index, index) == ("c1", "vault", index - 1, index)
    with pytest.raises(RPCError, match="ModifyIndex did not match existing"), bench.begin() as txn:
        connect_ca.set_config(txn, CAConfiguration(modify_index=1), compare=True)


def test_root_replacement_requires_matching_index(bench):
    root = CARoot(id="a", active=True)
    with bench.begin() as txn:
        assert connect_ca.set_roots(txn, 0, [root])
    with bench.begin() as txn:
        assert not connect_ca.set_roots(txn, 0, [root])
        assert connect_ca.set_roots(txn, bench.index - 1, [replace(root, active=False), CARoot(id="b", active=True)])
    assert [row.id for row in connect_ca.roots(bench.store, WatchSet())[1]] == ["a", "b"]
    with pytest.raises(RPCError, match="exactly one active CA"), bench.begin() as txn:
        connect_ca.set_roots(txn, bench.index, [])


# --- rows of ACLs -------------------------------------------------------------------------------------------------

POLICY = ACLPolicy(id="22222222-2222-2222-2222-222222222222", name="p")


def test_acl_bootstrap_succeeds_once(bench):
    token = ACLToken(accessor_id=ID, secret_id="s")
    with bench.begin() as txn:
        acl.bootstrap(txn, token, 0)
        done_at = txn.index
    for reset, words in ((0, "no longer allowed"), (done_at + 9, "Invalid ACL bootstrap reset index")):
        with pytest.raises(RPCError, match=words), bench.begin() as txn:
            acl.bootstrap(txn, replace(token, secret_id="t"), reset)
    with bench.begin() as txn:
        acl.bootstrap(txn, replace(token, secret_id="t", accessor_id=ID.replace("5", "6")), done_at)


def test_token_keeps_accessor_and_resolves_policy_names(bench):
    link = ACLTokenPolicyLink(id=POLICY.id)
    token = ACLToken(accessor_id=ID, secret_id="s", policies=(link,))
    with pytest.raises(RPCError, match="No such policy with ID"), bench.begin() as txn:
        acl.put_token(txn, token, acl.TokenRules())
    with bench.begin() as txn:
        acl.put_policy(txn, POLICY)
        acl.put_token(txn, token, acl.TokenRules())
    stored_token = bench.store.tables.acl_tokens.rows[b"s"]
    assert stored_token.policies[0].name == "p"
    assert len(stored_token.hash) == 32
    with pytest.raises(RPCError, match="AccessorID field is immutable"), bench.begin() as txn:
        acl.put_token(txn, replace(token, accessor_id=POLICY.id), acl.TokenRules())


def test_policy_and_role_names_are_unique(bench):
    with bench.begin() as txn:
        acl.put_policy(txn, POLICY)
        acl.put_role(txn, ACLRole(id=ID, name="r"))
    with pytest.raises(RPCError, match='A policy with name "P" already exists'), bench.begin() as txn:
        acl.put_policy(txn, replace(POLICY, id=ID, name="P"))
    with pytest.raises(RPCError, match='A role with name "r" already exists'), bench.begin() as txn:
        acl.put_role(txn, ACLRole(id=POLICY.id, name="r"))


def test_builtins_cannot_be_deleted(bench):
    with bench.begin() as txn:
        acl.put_token(txn, ACLToken(accessor_id=acl.ANONYMOUS_ID, secret_id="anonymous"), acl.TokenRules())
        acl.put_policy(txn, ACLPolicy(id=acl.MANAGEMENT_POLICY.id, name="m"))
    with pytest.raises(RPCError, match="anonymous token"), bench.begin() as txn:
        acl.delete_token(txn, acl.ANONYMOUS_ID)
    with pytest.raises(RPCError, match="builtin global-management policy"), bench.begin() as txn:
        acl.delete_policy(txn, acl.MANAGEMENT_POLICY.id)
