"""One suite for `Consul` and `sync.Consul`, on an agent of ours and on a real Consul. It is written without `await`."""

import base64
import inspect
import json
import os
import pickle
import time
from contextlib import closing
from datetime import timedelta

import pytest

import pyconsul_agent as api
from pyconsul_agent import Check, Txn, sync
from pyconsul_agent.api.operations import Group
from pyconsul_agent.env.embedded.loop_thread import LoopThread
from tests.support.addresses import WORKER
from tests.support.issuer import Issuer
from tests.support.processes import AgentProcess, words_of
from tests.support.programs import Missing, real_consul

HOST = f"127.21.10.{WORKER + 1}"
TOKEN = "6f1c0b1e-5d0a-4c57-9a52-0d3f7b1f2a10"
PATIENCE_S = 30.0
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"master": TOKEN, "agent": TOKEN}}
GOSSIP_KEY, NEXT_KEY = (base64.b64encode(bytes([byte]) * 32).decode() for byte in (1, 2))
CONFIG = {
    "acl": ACL, "primary_datacenter": "dc1", "connect": {"enabled": True}, "encrypt": GOSSIP_KEY,
    "enable_script_checks": True,
}  # fmt: skip
GOSSIP = {"gossip_interval": "1s"}
"""A change of the keyring waits 16 intervals for its answers: with those of `-dev` that is 1.6 s."""


@pytest.fixture(scope="module")
def real(tmp_path_factory):
    folder = tmp_path_factory.mktemp("real")
    try:
        program = real_consul()
    except Missing as reason:
        if os.environ.get("CI") == "true":
            raise
        pytest.skip(str(reason))
    file = folder / "config.json"
    file.write_text(json.dumps({**CONFIG, "disable_update_check": True, "gossip_lan": GOSSIP, "gossip_wan": GOSSIP}))
    words = words_of([program], "real", HOST, folder / "data", "-dev", f"-config-file={file}")
    agent = AgentProcess(words, HOST, folder / "log")
    agent.start()
    try:
        with sync.Consul(f"{HOST}:8500", token=TOKEN) as consul:
            end = time.monotonic() + PATIENCE_S
            while not _is_ready(consul):
                assert time.monotonic() < end, "the real Consul does not start"
                time.sleep(0.05)
        yield consul.url
    finally:
        agent.kill()


def _is_ready(consul):
    try:
        return bool(consul.health.checks() and consul.acl.own_token() and consul.ca.roots())
    except api.RequestFailed:
        return False


@pytest.fixture
def ours():
    with sync.Agent(**CONFIG) as agent:
        yield agent.url


@pytest.fixture(scope="module", params=["ours", pytest.param("real", marks=pytest.mark.process)])
def shared(request):
    """The URL of the real Consul, which all tests share; None for ours."""
    return request.getfixturevalue("real") if request.param == "real" else None


@pytest.fixture
def url(request, shared):
    return shared or request.getfixturevalue("ours")


class SyncProxy:
    """An object of the async client, used as that of the blocking one."""

    def __init__(self, thread, inner):
        self._thread, self.inner = thread, inner

    def _resolve(self, value):
        if inspect.isawaitable(value):
            return self._thread.run(_await_result(value))
        is_wrapped = isinstance(value, Group | api.Lock | api.Registration) or inspect.ismethod(value)
        return SyncProxy(self._thread, value) if is_wrapped or inspect.isasyncgen(value) else value

    def __getattr__(self, name):
        return self._resolve(getattr(self.inner, name))

    def __call__(self, *arguments, **kwargs):
        return self._resolve(
            self.inner(
                *(argument.inner if type(argument) is SyncProxy else argument for argument in arguments), **kwargs
            )
        )

    def __iter__(self):
        return self

    def __next__(self):
        return self._resolve(anext(self.inner))

    def __enter__(self):
        self._resolve(self.inner.__aenter__())
        return self

    def __exit__(self, *exc_info):
        self._resolve(self.inner.__aexit__(None, None, None))


async def _await_result(work):
    return await work


@pytest.fixture(params=["async", "blocking"])
def connect(request, url):
    if request.param == "blocking":
        yield lambda token: sync.Consul(url, token=token)
        return
    with closing(LoopThread("client")) as thread:
        yield lambda token: SyncProxy(thread, api.Consul(url, token=token))


@pytest.fixture
def client(connect):
    with connect(TOKEN) as consul:
        yield consul
        consul.kv.clear()


def until(client, read, *arguments, wanted=bool, **kwargs):
    return next(value for value in client.watch(read, *arguments, timeout=PATIENCE_S, **kwargs) if wanted(value))


def is_consul_1_8(client):
    return client.agent.info()["Config"]["Version"].startswith("1.8.")


def is_a_value(result):
    copy = pickle.loads(pickle.dumps(result))
    return copy == result and hash(copy) == hash(result) and " at 0x" not in repr(result)


@pytest.mark.gate
def test_special_character_keys_round_trip_and_unsafe_keys_are_rejected(client):
    for key in ("a b", "a?b=c&d#e", "100%2F", "größe/", "a+b", "a/.b"):
        assert client.kv.put(key, key, flags=2**64 - 1)
        assert (client.kv.keys(consistent=True), client.kv.get(key, stale=True)) == ([key], key)
        assert is_a_value(client.kv.entry(key, dc="dc1", timeout="5s"))
        assert not client.kv.put(key, "", cas=0)
        assert client.kv.delete(key)
    with pytest.raises(ValueError, match=r"'a/\.\./b'"):
        client.kv.put("a/../b", "")
    with pytest.raises(api.BadRequest, match=r"unprintable characters: '/v1/kv/a\\n'"):
        client.kv.put("a\n", "")


def test_transaction_is_atomic(client):
    result = client.txn([Txn.put("a", "1"), Txn.check("b", index=0), Txn.get("a")])
    assert result.entries[-1].text == "1" and is_a_value(result)
    with pytest.raises(api.TransactionFailed) as exc_info:
        client.txn([Txn.delete("a"), Txn.put("b", "2", cas=1)])
    assert ([position for position, _ in exc_info.value.failures], client.kv.keys()) == ([1], ["a"])


def test_session_holds_keys_until_destroyed(client):
    session = client.sessions.create("mine", ttl=timedelta(minutes=1), lock_delay=0, behavior="delete")
    renewed = client.sessions.renew(session)
    assert (renewed.ttl, renewed.lock_delay) == (timedelta(minutes=1), timedelta(0)) and is_a_value(renewed)
    assert client.sessions.all(node=renewed.node) == [client.sessions.get(session)] == [renewed]
    assert client.kv.acquire("a", session) and client.kv.release("a", session) and client.kv.acquire("a", session)
    client.sessions.destroy(session)
    assert (client.kv.get("a"), client.sessions.get(session)) == (None, None)
    with pytest.raises(api.NotFound):
        client.sessions.renew(session)


@pytest.mark.parametrize("places", [1, 2])
def test_locks_have_timeout_and_increasing_fencing_tokens(client, places):
    locks = [
        client.lock("job", timeout=0.1, interrupt=False)
        if places == 1
        else client.semaphore("job", 2, timeout=0, interrupt=False)
        for _ in "abc"
    ]
    for lock in locks[:places]:
        lock.acquire()
        assert client.sessions.get(lock.session).node_checks == ()
    with pytest.raises(api.LockTimeout):
        locks[2].acquire()
    locks[0].release()
    locks[2].acquire()
    assert locks[2].held and not locks[0].held
    assert locks[2].fencing_token > max(lock.fencing_token for lock in locks[:places])
    for lock in (*locks[1:places], locks[2]):
        lock.release()
    assert client.sessions.all() == []


def test_client_manages_services_checks_and_maintenance(client):
    checks = [Check.ttl(60, id="alive", status="passing"), Check.tcp(f"{HOST}:1", interval=timedelta(hours=1))]
    client.agent.register("web", tags=["v1"], meta={"a": "b"}, checks=checks)
    (instance,) = until(client, client.instances, "web", passing=False, wanted=lambda rows: rows and rows[0].checks[2:])
    assert (instance.port, instance.status, instance.meta) == (0, "critical", {"a": "b"}) and is_a_value(instance)
    assert client.agent.health("web").status == "critical" and is_a_value(client.agent.service("web"))
    client.agent.deregister_check("service:web:2")
    until(client, client.instances, "web", tag="v1", filter='Service.Meta.a == "b"')
    client.agent.update_check("alive", "warning", "slow")
    client.agent.register_check("disk", Check.ttl("1m", id="d"), service_id="web")
    assert (client.agent.checks()["alive"].output, client.agent.checks()["d"].name) == ("slow", "disk")
    client.agent.maintenance(True, service_id="web", reason="moving")
    assert client.agent.health_by_name("web")[0].status == "maintenance"
    client.agent.deregister("web")
    client.agent.deregister("web")
    assert (client.agent.service("web"), client.agent.health("web"), client.agent.services()) == (None, None, {})
    assert [member.status for member in client.agent.members()] == ["alive"]
    with client.registered("worker", ttl=1_000_000):
        assert list(client.agent.services()) == ["worker"]


def test_client_manages_catalog_and_prepared_queries(client):
    client.catalog.register("rds", "192.0.2.1", service="db", port=5432, tags=["main"], status="passing")
    assert client.catalog.services()["db"] == ("main",) and client.catalog.datacenters() == ["dc1"]
    assert [(row.address, row.port) for row in client.catalog.service("db")] == [("192.0.2.1", 5432)]
    assert client.catalog.nodes(filter="Node == rds") == [client.catalog.node("rds").node]
    assert client.health.node_checks("rds") == client.health.service_checks("db") != []
    query = client.queries.create("main-db", "db", tags=["main"], dns_ttl=5)
    assert client.queries.execute("main-db").instances == tuple(client.instances("db"))
    client.queries.update(query, "main-db", "other")
    assert client.queries.all() == [client.queries.get(query)] == [client.queries.explain("main-db")]
    client.queries.delete(query)
    client.catalog.deregister("rds")
    assert (client.queries.get(query), client.catalog.node("rds")) == (None, None)


def test_client_supports_event_config_and_cluster_calls(client):
    fired_event = client.events.fire("deploy", "v2")
    until(
        client, client.events.recent, "deploy", wanted=lambda events: fired_event.id in [event.id for event in events]
    )
    assert client.config.put({"Kind": "service-defaults", "Name": "web", "Protocol": "http"}, cas=0)
    entry = client.config.get("service-defaults", "web")
    assert client.config.all("service-defaults") == [entry] and is_a_value(entry)
    assert client.config.put({**entry, "Protocol": "grpc"}, cas=entry["ModifyIndex"])
    client.config.delete("service-defaults", "web")
    assert client.config.get("service-defaults", "web") is None
    assert client.operator.peers() == [client.operator.leader()] == [client.operator.servers()[0].address]
    assert client.operator.set_autopilot(client.operator.autopilot())
    assert client.ca.roots()[0].active and "PRIVATE KEY" in client.ca.leaf("web").private_key_pem


def test_intentions_allow_and_deny_connections(client):
    if is_consul_1_8(client):
        pytest.skip("intentions by name came with Consul 1.9")
    client.intentions.put("web", "db", "allow")
    assert client.intentions.all() == client.intentions.matching("db") == [client.intentions.get("web", "db")]
    assert client.intentions.allows("web", "db")
    client.intentions.delete("web", "db")
    assert (client.intentions.get("web", "db"), client.intentions.allows("web", "db")) == (None, False)


def test_token_inherits_role_permissions(client, connect):
    policy = client.acl.create_policy("reader", 'key_prefix "" { policy = "read" }')
    role = client.acl.create_role("readers", policies=["reader"])
    token = client.acl.create_token(roles=[role.id], services=["web"], ttl="1h")
    assert (client.acl.policy("reader"), client.acl.role(role.id)) == (policy, role)
    assert token.expires > token.created and token.secret not in repr(token) and is_a_value(token)
    with connect(token.secret) as reader:
        assert (reader.kv.get("a"), reader.acl.own_token().accessor) == (None, token.accessor)
        with pytest.raises(api.PermissionDenied):
            reader.kv.put("a", "1")
        with pytest.raises(api.PermissionDenied):
            reader.txn([Txn.put("a", "1")])
        assert client.acl.replace_token(token.accessor, policies=["reader"]).roles == ()
        client.acl.delete_token(token.accessor)
        with pytest.raises(api.TokenNotFound):
            reader.kv.get("a")
        with pytest.raises(api.TokenNotFound):
            reader.acl.policy("reader")
    client.acl.delete_role(role.id)
    client.acl.delete_policy(policy.id)
    assert {client.acl.policy("reader"), client.acl.policy(policy.id), client.acl.token(token.accessor)} == {None}
    assert next(client.watch(client.acl.policy, "reader")) is None


@pytest.fixture(scope="module")
def issuer():
    return Issuer()


def test_login_applies_binding_rules(client, connect, issuer):
    acl = client.acl
    created_method = acl.create_auth_method("ci", "jwt", issuer.config)
    assert (created_method.max_token_ttl, created_method.config["BoundIssuer"]) == (timedelta(0), "test")
    method = acl.replace_auth_method("ci", "jwt", issuer.config, description="builds", max_token_ttl=600)
    assert acl.auth_method("ci") == method and method.max_token_ttl == timedelta(minutes=10) and is_a_value(method)
    (listed_method,) = acl.auth_methods()
    assert (listed_method.name, listed_method.description, listed_method.config) == ("ci", "builds", {})
    assert listed_method.max_token_ttl == (timedelta(0) if is_consul_1_8(client) else method.max_token_ttl)
    rule = acl.create_binding_rule("ci", "node", "any")
    rule = acl.replace_binding_rule(rule.id, "ci", "service", "${value.user}", selector='value.user == "web"')
    assert [acl.binding_rule(rule.id)] == acl.binding_rules("ci") == acl.binding_rules() == [rule]
    assert (rule.bind_type, acl.binding_rules("other")) == ("service", [])
    with connect("") as anonymous:
        token = anonymous.acl.login("ci", issuer.jwt("web"), meta={"build": "7"})
        with pytest.raises(api.PermissionDenied):
            anonymous.acl.login("ci", issuer.jwt("db"))
    assert (token.auth_method, token.service_identities[0]["ServiceName"]) == ("ci", "web")
    assert '"build":"7"' in token.description and token.expires > token.created
    with connect(token.secret) as web:
        web.acl.logout()
        with pytest.raises(api.TokenNotFound):
            web.acl.own_token()
    acl.delete_binding_rule(rule.id)
    assert acl.binding_rule(rule.id) is None
    acl.delete_auth_method("ci")
    assert (acl.auth_method("ci"), acl.auth_methods()) == (None, [])


def test_client_rotates_gossip_key(client):
    operator = client.operator
    for old, new in ((GOSSIP_KEY, NEXT_KEY), (NEXT_KEY, GOSSIP_KEY)):
        operator.install_key(new)
        assert [dict(ring.keys) for ring in operator.keyrings()] == [{old: 1, new: 1}] * 2
        with pytest.raises(api.APIError, match="primary key"):
            operator.remove_key(old)
        operator.use_key(new)
        operator.remove_key(old)
        rings = operator.keyrings()
        assert {(ring.wan, ring.num_nodes, *ring.keys) for ring in rings} == {(True, 1, new), (False, 1, new)}
        assert is_a_value(rings[0]) and new not in repr(rings)


def test_node_in_maintenance_has_no_passing_instance(client):
    until(client, client.instances, "consul")
    client.agent.maintenance(True, reason="new disk & fan")
    assert client.agent.checks()["_node_maintenance"].notes == "new disk & fan"
    until(client, client.instances, "consul", wanted=lambda found: not found)
    client.agent.maintenance(False)
    until(client, client.instances, "consul")


def test_every_check_type_registers_as_node_and_service_check(client, url):
    agent_address = url.removeprefix("http://")
    rarely = {"interval": "1h", "timeout": 1.5, "failures_before_critical": 2}
    kinds = {
        "ttl": Check.ttl(timedelta(hours=1), status="warning", notes="by hand", deregister_after="1h"),
        "alias": Check.alias("other"),
        "http": Check.http(f"{url}/v1/status/leader", method="GET", headers={"A": "b"}, verify=False, **rarely),
        "tcp": Check.tcp(agent_address, success_before_passing=2, **rarely),
        "grpc": Check.grpc(f"{agent_address}/health", tls=True, **rarely),
        "script": Check.script(["true"], **rarely),
    }
    if not is_consul_1_8(client):
        kinds["udp"] = Check.udp(agent_address, failures_before_warning=1, **rarely)
        kinds["h2ping"] = Check.h2ping(agent_address, server_name="web", **rarely)
    client.agent.register("kinds", checks=list(kinds.values()))
    for kind, check in kinds.items():
        client.agent.register_check(kind, check)
    registered_checks = client.agent.checks()
    for number, kind in enumerate(kinds, 1):
        assert (registered_checks[kind].type, registered_checks[f"service:kinds:{number}"].type) == (kind, kind)
        client.agent.deregister_check(kind)
    assert (registered_checks["ttl"].status, registered_checks["ttl"].notes) == ("warning", "by hand")
    client.agent.deregister("kinds")


@pytest.mark.parametrize(
    ("kind", "check"),
    [
        ("docker", Check.docker("none", ["true"], interval="87600h")),
        ("os_service", Check.os_service("none.service", interval="87600h")),
    ],
)
def test_docker_and_os_service_checks_can_be_registered(client, shared, kind, check):
    """Their first run is drawn within the interval, so nothing of the host is asked."""
    if kind == "os_service" and shared:
        with pytest.raises(api.APIError, match=r'unknown field "OSService"|not implemented'):  # on Linux
            client.agent.register_check(kind, check)
        return
    client.agent.register_check(kind, check)
    registered_check = client.agent.checks()[kind]
    client.agent.deregister_check(kind)
    assert registered_check.type == kind


def test_errors_map_to_python_exception_classes(client):
    with pytest.raises(api.TooLarge):
        client.kv.put("a", bytes(600_000))
    with pytest.raises(api.BadRequest):
        client.catalog.nodes(filter="Nonsense ==")
    with pytest.raises(api.BadRequest, match=r"^Port must be an integer, not this string$"):
        client.agent.register("web", extra={"Port": "80"})
    with pytest.raises(api.UnknownDatacenter):
        client.kv.get("a", dc="nowhere")
    with pytest.raises(TypeError, match="Did you mean 'dc'"):
        client.kv.get("a", datacentre="dc1")
    with pytest.raises(ValueError, match="does not support filter"):
        client.kv.entries(filter="Key == a")
    with pytest.raises(api.BadRequest, match=r"^Invalid Session TTL of 1 s, must be between 10s and 24h0m0s$"):
        client.sessions.create(ttl=1)
    with pytest.raises(api.BadRequest, match=r"^the ID of the acl policy must be a UUID$"):
        client.acl.delete_policy("a-name")
    with pytest.raises(api.BadRequest, match=r"^invalid config key \"Foo\"$"):
        client.config.put({"Kind": "service-defaults", "Name": "a", "Foo": 1})
    with pytest.raises(api.NotFound):
        client.queries.delete(TOKEN)
    assert client.kv.get("a", timeout=timedelta.max) is None
    values = client.kv.watch("a", timeout=0.1)
    assert next(values) is None
    with pytest.raises(api.RequestTimeout):
        next(values)
    assert client.send("GET", "/v1/catalog/nodes?filter=Node == none", timeout=5).json() == []


def test_snapshot_restores_state(client):
    client.kv.put("a", "before")
    archive = client.snapshots.save()
    client.kv.put("a", "after")
    client.snapshots.restore(archive)
    assert client.kv.get("a") == "before"
