"""What a leader of ours logs, Consul's servers apply alike, and the reverse; else `Divergence` names it."""

import asyncio
from types import SimpleNamespace

import pytest

from pyconsul_agent.acl.resolved import UNRESTRICTED
from pyconsul_agent.capabilities import VersionGate
from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.http.config import decode_entry
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.divergence import DivergenceWatch, divergence
from pyconsul_agent.server.endpoints.catalog import Catalog
from pyconsul_agent.server.endpoints.config_entry import ConfigEntries
from pyconsul_agent.server.endpoints.txn import Txn
from pyconsul_agent.server.leader.entries import establish_entries
from pyconsul_agent.state import mixed_servers
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import DeregisterRequest, RegisterRequest, TxnRequest
from pyconsul_agent.structs.txn import TxnOp, TxnServiceOp
from pyconsul_agent.wire.config_entry import unpack_request
from pyconsul_agent.wire.msgpack import pack, unpack
from tests.unit.fsm.fsm_snapshot_support import snapshot_bytes
from tests.unit.state.versioned_support import FEATURES, Follower

CONSUL = SimpleNamespace(name="c", build=(1, 10, 11), is_ours=False)
HTTP = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}


class Leader(Follower):
    """With endpoints, and the commands that they have proposed."""

    def __init__(self, servers=(CONSUL,)):
        super().__init__()
        self.log, gate = [], VersionGate(lambda: servers)
        self.proposer = SimpleNamespace(apply=self._propose)
        self.catalog = Catalog(self.store, self.proposer, None, None, list, gate)
        self.txn = Txn(self.store, self.proposer, None, lambda: 0.0, ready=lambda: True, version_gate=gate)
        self.entries = ConfigEntries(
            self.store, self.proposer, None, verify_leadership=None, connect_enabled=False, version_gate=gate
        )

    async def _propose(self, kind, body):
        self.log.append(body)
        return self.apply_bytes(kind, body)

    async def write(self, entry):
        return await self.entries.apply(ConfigEntryRequest(entry=entry), caller=UNRESTRICTED)


def findings(state, servers=(CONSUL,)):
    return divergence(servers, state.store)


def with_misspelled_check(state):
    state.register("Web")
    state.apply(CommandType.REGISTER, {"Node": "n", "Check": {"Node": "n", "CheckID": "c", "ServiceID": "web"}})
    return state


@pytest.mark.parametrize("sent", [None, "", "tcp"])
async def test_proxy_defaults_protocol_is_in_raft_log_but_not_snapshot(sent):
    leader = Leader()
    await leader.write(replace(decode_entry(HTTP), logged_protocol=sent))
    assert unpack_request(unpack(leader.log[0]))[1][b"Protocol"] == b"http"
    assert b"Protocol" not in unpack_request(leader.records(CommandType.CONFIG_ENTRY)[0])[1]


async def test_bootstrap_proxy_defaults_include_protocol_in_raft_log():
    leader = Leader()
    await establish_entries(
        leader.store, leader.proposer, None, [decode_entry(HTTP)], datacenter="", connect_enabled=True
    )
    assert pack("Protocol") + pack("http") in leader.log[0]


@pytest.mark.parametrize(("logged", "mode"), [({}, "direct"), ({"Protocol": "http"}, "direct"), ({"Protocol": ""}, "")])
def test_proxy_defaults_validation_prefers_logged_protocol(logged, mode):
    state = Follower()
    state.entry("proxy-defaults", "global", Config=HTTP["Config"])
    state.entry("service-router", "web")
    state.entry("proxy-defaults", "global", Config=HTTP["Config"], Mode="direct", **logged)
    assert state.store.tables.config_entries.scan()[0].mode == mode


@pytest.mark.parametrize(
    "text", ["Service.Meta.v = 2", "ServiceMeta.v == 2", "Service.Port == http", 'Service.ID matches "("']
)
async def test_invalid_subset_filter_is_rejected(text):
    resolver = {"Kind": "service-resolver", "Name": "web", "Subsets": {"new": {"Filter": text}}}
    with pytest.raises(RPCError, match='Filter for subset "new" is not a valid expression'):
        await Leader().write(decode_entry(resolver))


@pytest.mark.parametrize(
    ("headers", "outer", "inner"), [("RequestHeaders", "Set", "Add"), ("ResponseHeaders", "Add", "Set")]
)
async def test_nested_header_modifiers_are_rejected_only_with_consul_server(headers, outer, inner):
    def splitter(name, verb):
        split = {"Weight": 100, "Service": "api", headers: {verb: {"a": "b"}}}
        return decode_entry({"Kind": "service-splitter", "Name": name, "Splits": [split]})

    mixed_leader, pure_leader = (
        Leader(servers=[SimpleNamespace(name="c", build=(1, 16, 4), is_ours=False)]),
        Leader(servers=()),
    )
    for leader in (mixed_leader, pure_leader):
        for entry in (decode_entry(HTTP), splitter("web", outer), splitter("api", outer)):
            assert await leader.write(entry)
    assert await pure_leader.write(splitter("api", inner))
    with pytest.raises(RPCError, match='nested splitters "web" and "api" is not supported by server c'):
        await mixed_leader.write(splitter("api", inner))


async def test_duplicate_host_detection_is_case_insensitive():
    services = [{"Name": "a", "Hosts": ["shop.test"]}, {"Name": "b", "Hosts": ["Shop.test"]}]
    entry = {"Kind": "ingress-gateway", "Name": "in", "Listeners": [{"Protocol": "http", "Services": services}]}
    with pytest.raises(RPCError, match="Hosts must be unique"):
        await Leader().write(decode_entry(entry))


async def test_check_with_service_id_case_mismatch_is_rejected():
    leader = Leader()
    leader.register("Web")
    request = RegisterRequest(node="n", skip_node_update=True, check=HealthCheck(name="c", service_id="web"))
    with pytest.raises(RPCError, match="Unknown service ID 'web' for check ID 'c'"):
        await leader.catalog.register(request, caller=UNRESTRICTED)


@pytest.mark.parametrize(("servers", "logged"), [((CONSUL,), [b"c", b""]), ((), [b""])], ids=["mixed", "ours"])
async def test_mixed_cluster_deletes_case_mismatched_check_first(servers, logged):
    leader = with_misspelled_check(Leader(servers=servers))
    await leader.catalog.deregister(DeregisterRequest(node="n", service_id="web"), caller=UNRESTRICTED)
    assert [unpack(body)[b"CheckID"] for body in leader.log] == logged
    assert (len(leader.store.tables.services), findings(leader, servers)) == (0, ())


async def test_mixed_cluster_rejects_txn_delete_with_case_mismatched_check():
    leader = with_misspelled_check(Leader())
    op = TxnOp(service=TxnServiceOp(verb="delete", node="n", service=NodeService(service="web")))
    reply = await leader.txn.apply(TxnRequest(ops=(op,)), caller=UNRESTRICTED)
    assert reply.errors[0].what.endswith(
        "spells the service ID differently is not supported by server c, which is Consul"
    )
    assert leader.log == []


@pytest.mark.parametrize(
    ("kind", "name", "fields"),
    [("service-defaults", "Web", {}), ("service-resolver", "db", {"Redirect": {"Service": "Web"}})],
    ids=["same-chain", "redirect"],
)
async def test_config_entry_case_mismatch_is_rejected_only_with_consul_server(kind, name, fields):
    resolver = decode_entry({"Kind": "service-resolver", "Name": "web"})
    mixed_leader, pure_leader = Leader(), Leader(servers=())
    for leader in (mixed_leader, pure_leader):
        leader.entry(kind, name, **fields)
    with pytest.raises(
        RPCError, match='spelling one service name as both "web" and "Web" is not supported by server c'
    ):
        await mixed_leader.write(resolver)
    assert await pure_leader.write(resolver)
    assert (mixed_leader.store.splits, pure_leader.store.splits) == ({}, {mixed_servers.ENTRY_CASE_MISMATCH: 102})


class SlowLeader(Leader):
    """Its proposals wait for `commits`, and are then applied in order whether or not their callers still wait."""

    def __init__(self, **options):
        super().__init__(**options)
        self.commits, self.pending = asyncio.Event(), []
        self.proposer.barrier = self._barrier

    async def _propose(self, kind, body):
        self.pending.append(task := asyncio.create_task(self._commit(kind, body)))
        return await asyncio.shield(task)

    async def _commit(self, kind, body):
        await self.commits.wait()
        return await super()._propose(kind, body)

    async def _barrier(self):
        await asyncio.gather(*self.pending)

    async def begin(self, kind, name):
        write = asyncio.create_task(self.write(decode_entry({"Kind": kind, "Name": name})))
        await asyncio.sleep(0)
        return write


@pytest.mark.parametrize("is_canceled", [False, True], ids=["awaited", "canceled"])
async def test_mixed_cluster_validates_against_uncommitted_entries(is_canceled):
    leader = SlowLeader()
    first = await leader.begin("service-defaults", "Web")
    if is_canceled:
        first.cancel()
        await asyncio.wait([first])
    second = await leader.begin("service-resolver", "web")
    leader.commits.set()
    with pytest.raises(
        RPCError, match='spelling one service name as both "web" and "Web" is not supported by server c'
    ):
        await second
    assert (len(leader.log), leader.store.splits) == (1, {})


async def test_pyconsul_only_cluster_writes_config_entries_concurrently():
    leader = SlowLeader(servers=())
    writes = [await leader.begin("service-defaults", name) for name in ("a", "b")]
    assert len(leader.pending) == 2
    leader.commits.set()
    assert await asyncio.gather(*writes) == [True, True]


SET = {"KV": {"Verb": "set", "DirEnt": {"Key": "k"}}}
WEB = {"ID": "Web", "Service": "Web", "Port": 80}
SPLITS = {
    mixed_servers.CHECK_CASE_MISMATCH: (CommandType.DEREGISTER, {"Node": "n", "ServiceID": "web"}),
    mixed_servers.NODE_CASE_MISMATCH: (CommandType.REGISTER, {"Node": "n", "Check": {"Node": "N", "CheckID": "d"}}),
    mixed_servers.NODE_CASE_CHANGED: (CommandType.REGISTER, {"Node": "N"}),
    mixed_servers.CHANGE_IGNORED_BY_CONSUL: (
        CommandType.REGISTER,
        {"Node": "n", "Service": {**WEB, "SocketPath": "/s"}},
    ),
    mixed_servers.AMBIGUOUS_CHECK_DELETION: (
        CommandType.TXN,
        {"Ops": [SET, {"Check": {"Verb": "delete", "Check": {"Node": "n"}}}]},
    ),
    mixed_servers.IGNORED_CAS_FAILURE: (
        CommandType.TXN,
        {"Ops": [SET, {"Check": {"Verb": "cas", "Check": {"Node": "absent", "CheckID": "c"}}}]},
    ),
}


@pytest.mark.parametrize("what", SPLITS)
def test_divergent_command_is_reported_until_restore(what):
    state = with_misspelled_check(Follower())
    assert findings(state) == ()
    state.apply(*SPLITS[what])
    remedy = "Save and restore a snapshot while a pyconsul server is the leader"
    assert findings(state) == (f"the Consul servers have diverged since index 103: {what}. {remedy}",)
    assert findings(state, ()) == ()
    state.fsm.restore([snapshot_bytes(state.fsm)])()
    assert findings(state) == ()


@pytest.mark.parametrize("looks_again", [True, False], ids=["seen-beside-it", "just-before-it-left"])
def test_divergence_is_reported_after_last_consul_server_leaves(looks_again):
    state, servers = with_misspelled_check(Follower()), [CONSUL]
    watch = DivergenceWatch(lambda: servers, lambda: state.store)
    assert watch.lines() == ()
    state.apply(*SPLITS[mixed_servers.NODE_CASE_MISMATCH])
    if looks_again:
        assert watch.lines() == findings(state)
    servers.clear()
    [line] = watch.lines()
    assert line.startswith("a server that got its state from Consul may differ since index 103: a registration")
    state.apply(*SPLITS[mixed_servers.NODE_CASE_CHANGED])  # among ours alone, this splits nothing
    assert watch.lines() == (line,)
    state.fsm.restore([snapshot_bytes(state.fsm)])()
    state.apply(*SPLITS[mixed_servers.NODE_CASE_MISMATCH])
    assert watch.lines() == ()


def test_consul_server_is_reported_while_keys_expire():
    state = Follower()
    state.apply(CommandType.KVS, {"Op": "set", "DirEnt": {"Key": "debug"}, "ExpireAfter": 3600 * 10**9})
    [risk] = findings(state)
    assert risk.startswith("server c is Consul 1.10.11 and cannot store expiring keys")
    assert findings(state, [SimpleNamespace(name="s", is_ours=True)]) == ()
    state.apply(CommandType.KVS, {"Op": "delete", "DirEnt": {"Key": "debug"}})
    assert findings(state) == ()


def test_transaction_also_aborted_by_consul_is_not_divergence():
    state = Follower()
    vague = {"Check": {"Verb": "delete", "Check": {"Node": "n"}}}
    assert state.apply(CommandType.TXN, {"Ops": [vague, {"KV": {"Verb": "get", "DirEnt": {"Key": "k"}}}]}).errors
    assert findings(state) == ()


def test_check_with_outdated_tags_survives_restore_and_is_reported():
    state = with_misspelled_check(Follower())
    state.register("Web", Tags=["new"])
    restored = Follower(snapshot=snapshot_bytes(state.fsm))
    assert restored.store.tables.checks.scan() == state.store.tables.checks.scan()
    [line] = findings(restored)
    assert line.startswith("check c of node n has the former name or tags of its instance")


def test_node_locality_raises_finding_only_with_consul_server():
    state = Follower()
    state.apply(CommandType.REGISTER, {"Node": "n", "Address": "10.0.0.1", "Locality": {"Region": "r"}})
    [line] = findings(state, [SimpleNamespace(name="c", build=(1, 16, 4), is_ours=False)])
    assert line.startswith("node n has a Locality, which a Consul server omits from its snapshots")
    assert findings(state, servers=()) == ()


def test_consul_server_that_drops_header_match_fields_raises_finding():
    state = Follower()
    state.entry("service-defaults", "web", Protocol="http")
    denial = {"Action": "deny", "HTTP": {"Header": [{"Name": "x-role", "Contains": "admin"}]}}
    state.entry("service-intentions", "web", Sources=[{"Name": "a", "Permissions": [denial]}])
    for build, count in (((1, 16, 4), 1), ((1, 20, 1), 0)):
        lines = findings(state, [SimpleNamespace(name="c", build=build, is_ours=False)])
        assert sum("Permission.Contains (service-intentions/web)" in line for line in lines) == count


def test_ingress_wildcard_finding_depends_on_consul_server_version():
    state = Follower()
    state.entry("ingress-gateway", "in", Listeners=[{"Port": 80, "Protocol": "http", "Services": [{"Name": "*"}]}])
    for build, coverage in (((1, 10, 11), "every service"), ((1, 16, 4), "services depending on write order")):
        lines = findings(state, [SimpleNamespace(name="c", build=build, is_ours=False)])
        assert sum(f"the wildcard of gateway in covers {coverage}" in line for line in lines) == 1


def test_terminating_wildcard_raises_finding_only_with_virtual_ips_enabled():
    for features, count in (((), 0), (FEATURES, 1)):
        state = Follower(*features)
        state.entry("terminating-gateway", "out", Services=[{"Name": "*"}])
        assert sum(line.startswith("gateway out has a wildcard") for line in findings(state)) == count


def test_only_data_that_a_consul_server_would_lose_raises_a_finding():
    def lines(*build):
        return findings(state, [SimpleNamespace(name="c", build=build, is_ours=False)])

    state = Follower()
    state.register("plain")
    assert lines(1, 16, 4) == ()
    role = {
        "ID": "7c8a1f2e-0000-4000-8000-000000000001",
        "Name": "dns",
        "TemplatedPolicies": [{"TemplateName": "builtin/dns"}],
    }
    state.apply(CommandType.ACL_ROLE_SET, {"Roles": [role]})
    service = {"Service": "web", "ID": "web", "Ports": [{"Name": "http", "Port": 80, "Default": True}]}
    state.apply(CommandType.REGISTER, {"Node": "n", "Address": "10.0.0.1", "Service": service})
    assert [line.partition(":")[0] for line in lines(1, 16, 4)] == [
        "server c is Consul 1.16.4 and cannot store a templated policy (role dns)",
        "server c is Consul 1.16.4 and cannot store the field ports (service web)",
    ]
    assert lines(1, 22, 0) == ()


def test_consul_server_blocks_only_the_features_that_it_lacks():
    gate = VersionGate(lambda: [SimpleNamespace(name="c", build=(1, 16, 4), is_ours=False)])
    assert gate.refusal("named_ports", "ports") == "ports is not supported by server c, which is Consul 1.16.4"
    assert gate.refusal("locality", "locality") is None
