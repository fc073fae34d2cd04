"""Every metric that the reference page lists is fed by what it counts: a cluster does it, and the number rises."""

import asyncio
import json

import pytest

from pyconsul_agent.primitives.rate import TokenBucket
from pyconsul_agent.serf.effects import ReplaceSnapshot
from pyconsul_agent.server.calls.request_limits import RequestRates
from pyconsul_agent.server.leader.tombstones import TombstoneReaper
from pyconsul_agent.sim.world import World
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.methods import CATALOG_SERVICE_NODES, HEALTH_SERVICE_NODES
from pyconsul_agent.structs.requests import ServiceSpecificRequest
from pyconsul_agent.structs.system import TombstoneRequest
from pyconsul_agent.telemetry.names import DECLARED_METRICS, VARIABLE_NAME_METRICS
from pyconsul_agent.wire.msgpack import encode
from tests.sim.acl_logins_support import jwt_method, make_binding_rule, make_claims
from tests.sim.cluster_support import Example
from tests.sim.dns_support import DNS_PORT, query_dns
from tests.support.acl_cluster import simulate
from tests.support.certificates import p256_key
from tests.support.identity_provider import jwt, public_pem
from tests.support.memory_net import Recorder

ADDRESS_PTR = "1.0.9.10.in-addr.arpa."
INTERVAL_S = 10.5
NODE_NAMES = ("server1", "server2", "server3", "client1")
SERVICE = b'{"Node":"ext","Address":"10.9.0.1","Service":{"Service":"web","Tags":["a"]}}'
EVERYWHERE = {
    "members.clients", "members.servers", "raft.applied_index", "raft.commitNumLogs", "raft.last_index", "raft.peers",
    "rpc.queries_blocking", "runtime.alloc_bytes", "runtime.event_loop_lag_ms", "runtime.free_count",
    "runtime.heap_objects", "runtime.malloc_count", "runtime.num_goroutines", "runtime.sys_bytes",
    "runtime.total_gc_pause_ns", "runtime.total_gc_runs", "runtime.watchers", "session_ttl.active",
    "history.bytes", "history.failing", "history.reach", "history.value_bytes",
    "quota.limit_bytes", "quota.state_bytes",
    "state.config_entries", "state.kv_entries", "state.nodes", "state.service_instances", "state.services", "version",
    "autopilot.failure_tolerance", "autopilot.healthy", "memberlist.health.score", "raft.leader.dispatchNumLogs",
    "server.isLeader",
}  # fmt: skip
"""Gauges of a leader, read in each interval."""
EVERYWHERE |= {f"consul.{name}" for name in EVERYWHERE if name.startswith(("members.", "state."))}
TESTED_ELSEWHERE = {
    "runtime.gc_pause_ns", "http.<method>.<path>", "fsm.<command>", "fsm.federation_state.<datacenter>",
    "agent.tls.cert.expiry", "agent.findings", "backup.age_seconds", "health.instances",
    "health.problems", "health.service_down",
    "peering.healthy", "peering.exported_services", "peering.imported_services", "peering.silent_seconds",
    "mesh.active-root-ca.expiry", "mesh.active-signing-ca.expiry", "raft.fsm.lastRestoreDuration",
}  # fmt: skip
"""Proven by their own tests: those below, else those of outlets, certificates, findings, backups, peering and
notifications."""


class MeteredCluster:
    """A cluster, and which names rose through what was done."""

    def __init__(self, run):
        self.run = run
        self.updated_metrics = set()

    def counts(self, node):
        """How often each series of an agent was added to, by name without prefix."""
        metrics = self.run.nodes[node].agent._metrics
        metrics.http.flush_cache_hits()
        metrics.instruments.dns.flush_cache_hits()
        counts = {}
        for rows in metrics.registry._series.values():
            for (name, _), series in rows.items():
                short = name.removeprefix("consul.")
                counts[short] = counts.get(short, 0) + series.lifetime_count + series.current.count
        return counts

    def feeding(self, node, *names):
        """A context in which each of these must rise at that agent."""
        return _Feeding(self, node, names)

    async def ok(self, node, method, path, body=b"", timeout_s=20.0):
        answer = await self.run.ask(node, method, path, body, timeout_s)
        assert answer.status == 200, (path, answer)
        return json.loads(answer.body) if answer.body[:1] in (b"{", b"[") else answer.body


class _Feeding:
    def __init__(self, cluster, node, names):
        self.measured, self.node, self.names = cluster, node, names

    async def __aenter__(self):
        self.before = self.measured.counts(self.node)

    async def __aexit__(self, kind, *_):
        if kind is not None:
            return
        after = self.measured.counts(self.node)
        silent = [name for name in self.names if after.get(name, 0) <= self.before.get(name, 0)]
        assert not silent, (self.node, silent)
        self.measured.updated_metrics.update(self.names)


async def time_passes(m, leader, follower):
    async with (
        m.feeding(leader, "memberlist.gossip", "memberlist.probeNode", "memberlist.udp.sent", "memberlist.udp.received",
                  "serf.queue.Event", "serf.queue.Intent", "serf.queue.Query", "raft.replication.heartbeat",
                  "raft.leader.lastContact"),
        m.feeding(follower, "raft.rpc.processHeartbeat"),
    ):  # fmt: skip
        await asyncio.sleep(INTERVAL_S)


async def access_control(site):
    """In a cluster of its own, with ACLs on; the names that rose."""
    api, m, key = await site.server(), MeteredCluster(site.cluster), p256_key()

    async def feeds(name, line, body=None, **options):
        async with m.feeding("server", f"acl.{name}"):
            return await api.ok(line.replace(" ", " /v1/acl/"), body, **options)

    for kind in ("policy", "role"):
        row = await feeds(f"{kind}.upsert", f"PUT {kind}", {"Name": "a"})
        await feeds(f"{kind}.delete", f"DELETE {kind}/{row['ID']}")
    accessor = (await feeds("token.upsert", "PUT token", {}))["AccessorID"]
    await feeds("token.clone", f"PUT token/{accessor}/clone")
    await feeds("token.delete", f"DELETE token/{accessor}")
    await feeds("authmethod.upsert", "PUT auth-method", jwt_method(JWTValidationPubKeys=[public_pem(key)]))
    rule = await feeds("bindingrule.upsert", "PUT binding-rule", make_binding_rule())
    token = await feeds("login", "POST login", {"AuthMethod": "m", "BearerToken": jwt(key, make_claims(site))})
    await feeds("logout", "POST logout", token=token["SecretID"])
    await feeds("bindingrule.delete", f"DELETE binding-rule/{rule['ID']}")
    await feeds("authmethod.delete", "DELETE auth-method/m")
    for path in ("kv/a", "agent/self"):
        for secret in ("", "unknown"):
            async with m.feeding("server", "acl.refused"):
                await api.ask(f"GET /v1/{path}", token=secret)
    return m.updated_metrics


async def exercise_writes(m, leader, follower):
    async with (
        m.feeding(leader, "kvs.apply", "fsm.kvs", "raft.apply", "raft.commitTime", "raft.fsm.apply", "api.http",
                  "raft.leader.dispatchLog", "raft.replication.appendEntries.rpc", "http.PUT.v1.kv._",
                  "raft.replication.appendEntries.logs"),
        m.feeding(follower, "raft.rpc.appendEntries", "raft.rpc.appendEntries.storeLogs", "fsm.kvs"),
    ):  # fmt: skip
        await m.ok(leader, "PUT", "/v1/kv/a", b"x")
        await asyncio.sleep(1)
    assert not m.counts(follower)["kvs.apply"], "measured where it is carried out"
    async with m.feeding(leader, "rpc.request", "kvs.apply"), m.feeding("client1", "client.rpc"):
        for _ in range(3):  # the client asks any server, and that one the leader
            await m.ok("client1", "PUT", "/v1/kv/a", b"y")
    async with m.feeding(leader, "fsm.register", "catalog.register", "client.api.catalog_register"):
        await m.ok(leader, "PUT", "/v1/catalog/register", SERVICE)
    async with m.feeding(leader, "fsm.txn", "txn.apply"):
        await m.ok(leader, "PUT", "/v1/txn", b'[{"KV":{"Verb":"set","Key":"t","Value":"eA=="}}]')
    async with m.feeding(leader, "txn.read", "rpc.query"):
        await m.ok(leader, "PUT", "/v1/txn", b'[{"KV":{"Verb":"get","Key":"t"}}]')
    async with m.feeding(leader, "fsm.autopilot"):
        await m.ok(leader, "PUT", "/v1/operator/autopilot/configuration", b"{}")
    async with m.feeding(leader, "fsm.config_entry.service-defaults"):
        await m.ok(leader, "PUT", "/v1/config", b'{"Kind":"service-defaults","Name":"web","Protocol":"http"}')
    m.updated_metrics.add("fsm.config_entry.<kind>")
    async with m.feeding(leader, "fsm.prepared-query", "prepared-query.apply"):
        await m.ok(leader, "POST", "/v1/query", b'{"Name":"q","Service":{"Service":"web"}}')
    async with m.feeding(leader, "prepared-query.execute"):
        await m.ok(leader, "GET", "/v1/query/q/execute")
    async with m.feeding(leader, "fsm.coordinate.batch-update"):
        update = {"Node": "ext", "Coord": {"Vec": [0.0] * 8, "Error": 1.5, "Adjustment": 0.0, "Height": 1e-5}}
        await m.ok(leader, "PUT", "/v1/coordinate/update", json.dumps(update).encode())
        await asyncio.sleep(6)
    async with m.feeding(leader, "fsm.tombstone"):
        await m.run.nodes[leader].raft.apply(CommandType.TOMBSTONE, encode(TombstoneRequest(op="reap", reap_index=1)))


async def exercise_reads(m, leader):
    async with m.feeding(leader, "rpc.query", "rpc.consistentRead", "raft.verify_leader"):
        await m.ok(leader, "GET", "/v1/kv/a?consistent")
    async with m.feeding(leader, "client.rpc.failed", "rpc.request_error"):
        assert (await m.run.ask(leader, "PUT", "/v1/kv/a?acquire=nobody")).status == 500
    old = ServiceSpecificRequest(datacenter="dc1", service_name="web", service_tag="a", tag_filter=True)
    for area, path, method in (
        ("catalog", "/v1/catalog/service", CATALOG_SERVICE_NODES),
        ("health", "/v1/health/service", HEALTH_SERVICE_NODES),
    ):
        async with m.feeding(leader, f"{area}.service.query", f"{area}.service.query-tags"):
            await m.ok(leader, "GET", f"{path}/web?tag=a")
        async with m.feeding(leader, f"{area}.service.query-tag"):  # as agents of before 1.3 ask
            await m.run.nodes[leader].agent.delegate.call(method, old)
        async with m.feeding(leader, f"{area}.service.not-found"):
            await m.ok(leader, "GET", f"{path}/nobody")
        async with m.feeding(leader, f"{area}.connect.query"):
            await m.ok(leader, "GET", f"/v1/{area}/connect/web")
        m.updated_metrics.update(
            f"{area}.<what>.{suffix}" for suffix in ("query", "query-tags", "query-tag", "not-found")
        )
    async with m.feeding(leader, "client.api.catalog_nodes", "client.api.success.catalog_nodes"):
        await m.ok(leader, "GET", "/v1/catalog/nodes")
    m.updated_metrics.update(("client.api.<call>", "client.api.success.<call>"))


async def exercise_sessions(m, leader):
    async with m.feeding(leader, "session.apply", "fsm.session"):
        session = await m.ok(leader, "PUT", "/v1/session/create", b'{"TTL":"10s"}')
    async with m.feeding(leader, "session.renew"):
        await m.ok(leader, "PUT", f"/v1/session/renew/{session['ID']}")
    async with m.feeding(leader, "session_ttl.invalidate", "fsm.session"):
        await asyncio.sleep(22)


async def gossip(m, leader, follower):
    async with m.feeding(leader, "serf.events", "serf.events.consul:event:deploy", "serf.msgs.received"):
        await m.ok(follower, "PUT", "/v1/event/fire/deploy")
        await asyncio.sleep(2)
    async with m.feeding(leader, "serf.queries", "serf.queries.anybody"):
        answers = [answer async for answer in m.run.nodes[follower].server._lan.ask("anybody", b"")]
        assert answers == []
    m.updated_metrics.update(("serf.events.<name>", "serf.queries.<name>"))
    client = m.run.nodes["client1"]
    async with m.feeding(leader, "serf.member.update"):
        lan = client.agent.delegate._lan
        await lan.set_tags({**lan.local_member().tags, "more": "1"})
        await asyncio.sleep(2)
    async with m.feeding(leader, "serf.member.left", "serf.snapshot.appendLine"):
        await client.leave()
        await asyncio.sleep(3)
    async with (
        m.feeding(leader, "serf.member.join", "memberlist.msg.alive", "leader.reconcileMember"),
        m.feeding("server1", "memberlist.tcp.accept", "memberlist.tcp.sent"),
    ):
        client.left = False
        client.start()
        await m.run.cluster.until("the client is back", lambda: client.started, 20)
        await m.run.alive(*NODE_NAMES)
    client_counts = m.counts("client1")
    assert client_counts["memberlist.tcp.connect"] and client_counts["memberlist.pushPullNode"]
    m.updated_metrics.update(("memberlist.tcp.connect", "memberlist.pushPullNode"))
    async with m.feeding(leader, "serf.snapshot.compact"):
        m.run.nodes[leader].server._lan._snapshot_file.write(ReplaceSnapshot("clock: 1\n"))
        await asyncio.sleep(1)


async def exercise_dns(m, leader):
    for _ in range(2):  # the second answer is a kept one
        async with m.feeding(leader, "dns.domain_query"):
            await query_dns(m.run, leader, "web.service.consul.")
        async with m.feeding(leader, "dns.ptr_query"):
            await query_dns(m.run, leader, ADDRESS_PTR, "PTR")


async def exercise_limits(m):
    async with m.feeding("client1", "client.rpc.exceeded", "client.rpc.failed"):
        bucket, take = m.run.nodes["client1"].agent.delegate._bucket, TokenBucket.take
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(TokenBucket, "take", lambda self, *args: self is not bucket and take(self, *args))
            assert (await m.run.ask("client1", "GET", "/v1/kv/a")).status == 429


async def exercise_snapshots(m, leader, follower):
    async with m.feeding(leader, "raft.fsm.snapshot", "raft.snapshot.persist", "raft.snapshot.takeSnapshot",
                         "raft.compactLogs"):  # fmt: skip
        archive = (await m.run.ask(leader, "GET", "/v1/snapshot", b"", 60.0)).body
        await asyncio.sleep(1)
    async with (
        m.feeding(leader, "raft.restore", "raft.restoreUserSnapshot", "raft.replication.installSnapshot"),
        m.feeding(follower, "raft.rpc.installSnapshot", "raft.fsm.restore"),
    ):
        await m.ok(leader, "PUT", "/v1/snapshot", archive, 60.0)
        await asyncio.sleep(5)


async def another_datacenter(m, leader):
    wan = {"retry_join_wan": ["10.0.0.11"], "datacenter": "dc2", "bootstrap_expect": 1, "server": True}
    other = m.run.cluster.add("other", "10.0.0.31", **wan)
    other.start()
    await m.run.cluster.until("the WAN", lambda: len(m.run.nodes["server1"].server.wan_members()) >= 4, 60)
    await asyncio.sleep(5)
    async with m.feeding("server1", "rpc.cross-dc"):
        await m.ok("server1", "GET", "/v1/catalog/nodes?dc=dc2")
    await other.leave()


async def a_leader_dies(m, leader):
    victim, survivors = m.run.nodes[leader], [name for name in NODE_NAMES if name != leader]
    before = {name: m.counts(name) for name in survivors}
    victim.kill()
    await asyncio.sleep(20)
    heir = (await m.run.cluster.ready()).name
    risen = {
        name: {metric for metric, n in m.counts(name).items() if n > before[name].get(metric, 0)} for name in survivors
    }
    of_heir = {"raft.state.candidate", "raft.state.leader", "raft.transition.heartbeat_timeout", "raft.barrier",
               "leader.barrier", "leader.reconcile", "serf.member.failed"}  # fmt: skip
    of_some = {"memberlist.msg.suspect", "memberlist.msg.dead", "raft.rpc.requestVote"}
    assert risen[heir] >= of_heir, of_heir - risen[heir]
    assert set().union(*risen.values()) >= of_some, risen
    victim.start()
    await m.run.cluster.until("it is back", lambda: victim.started, 20)
    await m.run.alive(*NODE_NAMES)
    of_victim = {"raft.fsm.restore", "raft.state.follower", "rpc.raft_handoff", "rpc.accept_conn"}
    await m.run.cluster.until("it follows", lambda: all(m.counts(leader).get(name) for name in of_victim), 20)
    m.updated_metrics |= of_heir | of_some | of_victim


async def cut_off(m, follower):
    """A follower that hears no leader answers DNS from an old catalog; a leader that hears nobody steps down."""
    m.run.cluster.isolate(m.run.nodes[follower])
    await asyncio.sleep(8)
    async with m.feeding(follower, "dns.stale_queries"):
        await query_dns(m.run, follower, "web.service.consul.")
    m.run.cluster.heal()
    await m.run.alive(*NODE_NAMES, within_s=120)
    leader = (await m.run.cluster.ready()).name  # who comes back may have unseated the one before
    async with m.feeding(leader, "raft.transition.leader_lease_timeout"):
        m.run.cluster.isolate(m.run.nodes[leader])
        await asyncio.sleep(8)
    m.run.cluster.heal()
    await m.run.cluster.ready()


async def exercise_all(world):
    flags = {"ports": {"dns": DNS_PORT}, "dns_config": {"soa": {}}, "raft_trailing_logs": 1,
             "telemetry": {"prometheus_retention_time": "600s", "disable_hostname": True}}  # fmt: skip
    run = await Example(world, **flags).up()
    m = MeteredCluster(run)
    leader, follower = run.cluster.leader.name, run.follower().name
    await time_passes(m, leader, follower)
    await exercise_writes(m, leader, follower)
    await exercise_reads(m, leader)
    await exercise_sessions(m, leader)
    await gossip(m, leader, follower)
    await exercise_dns(m, leader)
    await exercise_limits(m)
    async with m.feeding(leader, "fsm.deregister", "catalog.deregister", "rpc.rate_limit.exceeded"):
        run.nodes[leader].server.set_request_rates(RequestRates("permissive", write=0))
        await m.ok(leader, "PUT", "/v1/catalog/deregister", b'{"Node":"nobody"}')
        run.nodes[leader].server.set_request_rates(RequestRates())
    reaper = run.nodes[leader].server
    async with m.feeding(leader, "leader.reapTombstones"):
        meter = run.nodes[leader].agent._metrics.instruments.duties
        await TombstoneReaper(reaper._store, reaper._raft, lambda: 0.0, Recorder(), meter)._reap(1)
    registry = run.nodes[leader].agent._metrics.registry
    gauges = {name.removeprefix("consul.") for name, _ in registry._gauges | registry._sampled_gauges}
    assert gauges >= EVERYWHERE, EVERYWHERE - gauges
    await exercise_snapshots(m, leader, follower)
    await another_datacenter(m, leader)
    await a_leader_dies(m, leader)
    await cut_off(m, run.follower().name)
    await run.load.close()
    await run.cluster.stop()
    return m.updated_metrics


@pytest.mark.heavy
def test_every_metric_is_updated_by_its_event():
    with World(7) as world:
        updated = world.run(exercise_all(world))
    declared = {row.name for row in (*DECLARED_METRICS, *VARIABLE_NAME_METRICS)}
    updated |= simulate(access_control)
    assert declared - updated - EVERYWHERE - TESTED_ELSEWHERE == set()


async def scrape(run, node):
    """Return an agent's Prometheus values, by series without the prefix."""
    page = (await run.ask(node, "GET", "/v1/agent/metrics?format=prometheus")).body.decode()
    samples = (line.rsplit(" ", 1) for line in page.splitlines() if not line.startswith("#"))
    return {series.removeprefix("consul_"): float(value) for series, value in samples}


def with_scraped_cluster(scenario, **flags):
    async def main(world):
        telemetry = {"prometheus_retention_time": "60s", "disable_hostname": True}
        run = await Example(world, telemetry=telemetry, **flags).up()
        await asyncio.sleep(30)
        await scenario(run, run.cluster.leader.name, run.follower().name)
        await run.load.close()
        await run.cluster.stop()

    with World(7) as world:
        world.run(main(world))


@pytest.mark.heavy
def test_key_metrics_reveal_a_lost_server_and_a_lost_quorum():
    last_contact = 'raft_leader_lastContact{quantile="0.99"}'

    async def autopilot(run, node):
        values = await scrape(run, node)
        return values["autopilot_healthy"], values["autopilot_failure_tolerance"]

    async def scenario(run, leader, follower):
        assert await autopilot(run, leader) == await autopilot(run, follower) == (1, 1)
        assert "autopilot_healthy" not in await scrape(run, "client1")
        assert (await scrape(run, leader))[last_contact] < 50
        (third,) = set(NODE_NAMES) - {leader, follower, "client1"}
        run.nodes[third].kill()
        await asyncio.sleep(30)
        assert await autopilot(run, leader) == await autopilot(run, follower) == (0, 0)
        assert (await scrape(run, leader))[last_contact] > 20_000
        run.nodes[leader].kill()
        await asyncio.sleep(90)
        assert await autopilot(run, follower) == (0, 0)

    with_scraped_cluster(scenario, autopilot={"cleanup_dead_servers": False}, performance={"raft_multiplier": 5})


@pytest.mark.heavy
def test_gauges_of_the_ca_and_of_the_last_restore_exist_once_they_are_known():
    async def scenario(run, leader, follower):
        values = await scrape(run, leader)
        assert values["mesh_active_root_ca_expiry"] == pytest.approx(10 * 365 * 86400, rel=0.01)
        assert values["mesh_active_signing_ca_expiry"] == values["mesh_active_root_ca_expiry"]
        assert not {"mesh_active_root_ca_expiry", "raft_fsm_lastRestoreDuration"} & set(await scrape(run, follower))
        archive = (await run.ask(leader, "GET", "/v1/snapshot", b"", 60.0)).body
        assert (await run.ask(leader, "PUT", "/v1/snapshot", archive, 60.0)).status == 200
        await asyncio.sleep(120)
        assert "raft_fsm_lastRestoreDuration" in await scrape(run, follower)

    with_scraped_cluster(scenario, connect={"enabled": True})
