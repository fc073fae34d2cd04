"""A cluster or an agent that does not get its work done is a finding on every machine, until it does again."""

import asyncio
import errno
import math
import sys

import pytest

from pyconsul_agent.env.base import NoHost, open_stream
from pyconsul_agent.env.download import REFUSED_PACKAGE_FILE
from pyconsul_agent.errors import ConfigError, RPCError
from pyconsul_agent.ops.cluster.enrollment.machine.exchange import EnrollmentClient
from pyconsul_agent.ops.monitoring.findings.disk_probe import PROBE_BYTES_MAX, PROBE_FILE
from pyconsul_agent.raft import replication
from pyconsul_agent.server.evidence.commits import IDLE_S
from pyconsul_agent.server.leader import autopilot
from pyconsul_agent.sim.cluster import DATA_DIR, HTTP_PORT
from pyconsul_agent.sim.disk import SimFiles
from pyconsul_agent.sim.owner import CURRENT_OWNER
from tests.sim.enrollment_support import simulate
from tests.sim.oracle_support import HEARTBEAT_S, QUIET_S, SERVER_PORT, start_cluster
from tests.support.acl_cluster import API

HEALTH = "/v1/operator/autopilot/health"


@pytest.fixture(autouse=True)
def few_heartbeats(monkeypatch):
    monkeypatch.setattr(replication, "HEARTBEAT_S", HEARTBEAT_S)


class Idle:
    """A healthy cluster in which nothing writes. `witness` is the server that no test harms."""

    def __init__(self, site, oracle):
        self.site, self.oracle, self.network = site, oracle, site.world.network
        self.leader, self.client = site.cluster.leader, oracle.members[-1]
        followers = [node for node in site.cluster.servers if not node.is_leader]
        self.follower, self.witness = followers[:2] if followers else (None, self.leader)

    async def found(self, kind, severity, node=None, *, within_s=QUIET_S):
        """Wait for a finding in the witness's own checks, which the metric counts. Return its summary."""
        expected = kind, severity, node.name if node else ""

        def summaries():
            findings = self.witness.agent._findings._tracker.findings
            return [
                finding.summary for finding in findings if (finding.kind, finding.severity, finding.node) == expected
            ]

        await self.site.cluster.until(f"the finding {expected}", summaries, within_s)
        return summaries()[0]

    async def until_well(self, within_s=45):
        deadline = self.site.world.loop.time() + within_s
        while findings := await self.oracle.findings(self.witness):
            assert self.site.world.loop.time() < deadline, findings
            await asyncio.sleep(2)
        assert findings == []

    async def health(self):
        health = await self.oracle.get(self.leader, HEALTH, statuses=(200, 429))
        state = await self.oracle.get(self.leader, "/v1/operator/autopilot/state")
        assert (state["Healthy"], state["FailureTolerance"]) == (health["Healthy"], health["FailureTolerance"])
        return health["Healthy"], health["FailureTolerance"]


def run(scenario, *, is_enrolled=False, **layout):
    async def whole(site):
        oracle = await start_cluster(site, is_enrolled=is_enrolled, disable_coordinates=True, **layout)
        await asyncio.sleep(5)
        await scenario(Idle(site, oracle))

    simulate(whole)


def test_hung_disk_on_single_server_raises_critical_stall_findings():
    async def scenario(idle):
        idle.leader.host.disk.sync_delay_s = math.inf
        await idle.found("commits-stalled", "critical")
        await idle.found("disk-stalled", "critical", idle.leader)
        assert await idle.health() == (False, 0)
        idle.leader.host.disk.clear_faults()
        await idle.until_well()

    run(scenario, servers=1)


@pytest.mark.gate
def test_hung_follower_disk_removes_failure_tolerance():
    async def scenario(idle):
        idle.follower.host.disk.sync_delay_s = math.inf
        assert "has not stored a log entry" in await idle.found("server-lagging", "warning", idle.follower, within_s=40)
        assert await idle.health() == (False, 0)
        indexes = {
            server["Name"]: server["LastIndex"]
            for server in (await idle.oracle.get(idle.leader, HEALTH, statuses=(429,)))["Servers"]
        }
        assert indexes[idle.follower.name] < indexes[idle.witness.name] <= idle.follower.raft.last_index
        idle.follower.host.disk.clear_faults()
        await idle.until_well()
        assert await idle.health() == (True, 1)

    run(scenario)


@pytest.mark.gate
@pytest.mark.parametrize(("delay_s", "is_slow"), [(0.5, False), (2.0, True)])
def test_uniformly_slow_disks_raise_warning_only_above_threshold(delay_s, is_slow):
    async def scenario(idle):
        for node in idle.site.cluster.servers:
            node.host.disk.sync_delay_s = delay_s
        if is_slow:
            await idle.found("disk-slow", "warning", idle.follower)
            await idle.found("commits-slow", "warning")
        else:
            await asyncio.sleep(QUIET_S)
            assert await idle.oracle.findings(idle.witness) == []
        assert await idle.health() == (True, 1)
        for node in idle.site.cluster.servers:
            node.host.disk.clear_faults()
        await idle.until_well()

    run(scenario)


@pytest.mark.heavy_variants
@pytest.mark.parametrize(("servers", "tolerance"), [(3, 0), (5, 1)])
def test_one_way_follower_connect_failure_lowers_tolerance(servers, tolerance):
    async def scenario(idle):
        idle.network.block_port(idle.witness.host, idle.follower.host, SERVER_PORT, include_established=False)
        assert (await idle.found("link-broken", "warning", idle.follower)).startswith(f"{idle.witness} cannot connect")
        assert await idle.health() == (False, tolerance)
        idle.network.heal()
        await idle.until_well()
        await asyncio.sleep(autopilot.STATE_INTERVAL_S)  # the finding is the follower's own, and the leader polls it
        assert await idle.health() == (True, tolerance + 1)

    run(scenario, servers=servers)


@pytest.mark.gate
def test_client_avoids_unreachable_server_and_raises_link_broken_finding():
    async def scenario(idle):
        in_use = idle.site.cluster.nodes[idle.client.agent.delegate.servers_to_call()[0].name]
        if in_use is idle.witness:  # the witness must still receive the client's reports
            idle.witness = idle.follower
        api, now = API(idle.site.env.net, idle.client), idle.site.world.loop.time
        index = (await api.ask("GET /v1/kv/key")).headers["x-consul-index"]
        watch = asyncio.create_task(api.ask(f"GET /v1/kv/key?raw&index={index}", timeout_s=60))
        await asyncio.sleep(1)
        idle.network.cut(idle.client.host, in_use.host)  # gossip still reaches it through the others
        blocked_at = now()
        await asyncio.sleep(10)
        assert (await api.ask("PUT /v1/kv/key", "1", timeout_s=1)).status == 200
        assert (await watch).body == b"1"
        assert now() - blocked_at < 20
        router = idle.client.agent.delegate._router
        for _ in range(6):  # other errors turn the list, but never back to that server
            router._list.mark_failed(router.first())
            assert (await api.ask("PUT /v1/kv/key", "1", timeout_s=1)).status == 200
            await asyncio.sleep(3)
        assert in_use.name in await idle.found("link-broken", "warning", idle.client)
        idle.network.heal()
        await idle.until_well()

    run(scenario)


@pytest.mark.gate
def test_client_never_selects_unreachable_server():
    async def scenario(idle):
        router = idle.client.agent.delegate._router
        victim = idle.follower if router.first().name != idle.follower.name else idle.witness
        for node in idle.oracle.members:
            idle.network.block_port(node.host, victim.host, SERVER_PORT)
        await asyncio.sleep(20)
        for _ in range(3):
            router._list.mark_failed(router.first())
            assert router.first().name != victim.name
        idle.network.heal()
        await idle.until_well()
        assert router.unreachable == ()

    run(scenario)


@pytest.mark.heavy
def test_enrolled_server_absent_from_raft_is_reported_missing():
    async def scenario(idle):
        departed, gone_id = idle.follower, idle.follower.agent.node_id
        await departed.leave()
        assert gone_id not in [server.id for server in idle.leader.raft.configuration()[0].servers]
        await idle.site.ok(f"PUT /v1/agent/force-leave/{departed.name}?prune")
        assert "present: 2, missing: 1" in await idle.found("server-missing", "critical", departed)
        departed.start()
        await idle.until_well(60)

    run(scenario, is_enrolled=True)


@pytest.mark.gate
def test_commit_probe_is_invisible_and_pauses_under_writes():
    async def scenario(idle):
        api, raft = API(idle.site.env.net, idle.leader), idle.leader.raft
        paths = ("/v1/kv/?recurse", "/v1/catalog/nodes?", "/v1/health/state/any?")
        before = [await api.ask(f"GET {path}") for path in paths]
        first_index, journal_bytes = raft.last_index, idle.leader.server._core.history.journal.sizes
        watchers = [
            asyncio.create_task(api.ask(f"GET {path}&index={response.headers['x-consul-index']}&wait=40s"))
            for path, response in zip(paths, before, strict=True)
        ]
        await asyncio.sleep(3.5 * IDLE_S)
        assert raft.commit_index >= first_index + 3
        assert not any(watcher.done() for watcher in watchers)
        assert idle.leader.server._core.history.journal.sizes == journal_bytes
        after = await asyncio.gather(*watchers)
        assert [reply.headers["x-consul-index"] for reply in after] == [
            reply.headers["x-consul-index"] for reply in before
        ]

        assert await idle.oracle.write(idle.leader)
        first_index = raft.last_index
        for _ in range(8):
            await asyncio.sleep(IDLE_S / 2)
            assert await idle.oracle.write(idle.leader)
        assert raft.last_index - first_index in (8, 9)  # the leader's reconciliation has a barrier once a minute

    run(scenario, servers=1)


@pytest.mark.gate
def test_client_disk_failure_is_reported_without_queuing_jobs():
    async def scenario(idle):
        disk, worker = idle.client.host.disk, idle.client.agent._findings._disk._worker
        disk.sync_delay_s = math.inf
        await idle.found("disk-stalled", "critical", idle.client)
        await asyncio.sleep(120)
        assert len(worker._jobs) == 1
        assert "disk-stalled" in [finding["Kind"] for finding in await idle.oracle.findings(idle.client)]
        disk.clear_faults()
        await idle.until_well()
        disk.fail("write", errno.EROFS, count=1000)
        assert "Read-only file system" in await idle.found("disk-failing", "critical", idle.client)
        disk.clear_faults()
        await idle.until_well()

    run(scenario, servers=1)


def test_lazy_connect_ca_is_not_reported_missing():
    async def scenario(site):
        node = site.cluster.add("dev", "10.0.0.1", server=True, connect={"enabled": True})
        del node.flags["data_dir"]
        node.init_flags = {"dev_mode": True}
        node.start()
        await asyncio.sleep(QUIET_S)
        assert not len(node.server.machine.store.tables.ca_roots)
        assert (await API(site.env.net, node).ok("GET /v1/status/diagnosis"))["Findings"] == []

    simulate(scenario)


def test_oversized_disk_probe_file_is_truncated():
    async def scenario(idle):
        files, path = idle.site.files(idle.client), f"{DATA_DIR}/{PROBE_FILE}"
        files.append(path, bytes(PROBE_BYTES_MAX))
        await asyncio.sleep(15)
        assert files.size(path) <= 2

    run(scenario, servers=1)


@pytest.mark.gate
def test_http_connection_limit_raises_critical_limit_reached_finding():
    async def scenario(idle):
        connections = [await open_stream(idle.site.env.net, idle.client.ip, HTTP_PORT) for _ in range(5)]
        for _, writer in connections:
            writer.write(b"GET /v1/kv/a?index=999999&wait=5m HTTP/1.1\r\nHost: a\r\n\r\n")
        await asyncio.sleep(1)
        assert (await API(idle.site.env.net, idle.client).ask("GET /v1/status/leader")).status == 429
        await asyncio.sleep(60)
        assert "limits.http_max_conns_per_client" in await idle.found("limit-reached", "critical", idle.client)
        for _, writer in connections:
            writer.transport.abort()
        await idle.until_well()

    run(scenario, servers=1, limits={"http_max_conns_per_client": 5})


@pytest.mark.parametrize("mode", ["enforcing", "permissive"])
def test_rate_limit_raises_limit_reached_finding_only_in_enforcing_mode(mode):
    async def scenario(idle):
        write_results = [await idle.oracle.write(idle.leader) for _ in range(60)]
        await asyncio.sleep(6)
        kinds = [finding["Kind"] for finding in await idle.oracle.findings(idle.client)]
        assert (all(write_results), kinds) == ((False, ["limit-reached"]) if mode == "enforcing" else (True, []))
        await idle.until_well()

    run(scenario, servers=1, limits={"request_limits": {"mode": mode, "write_rate": 2}})


def test_file_descriptor_exhaustion_raises_critical_finding(monkeypatch):
    async def scenario(idle):
        with monkeypatch.context() as patch:
            patch.setattr(
                NoHost, "can_accept_clients", lambda host: not CURRENT_OWNER.get().name.startswith(idle.client.name)
            )
            await idle.found("descriptors-exhausted", "critical", idle.client)
        await idle.until_well()

    run(scenario, servers=1)


def test_event_loop_lag_raises_warning_only_when_repeated():
    async def scenario(idle):
        idle.client.process.stall(2.5)
        await asyncio.sleep(10)
        assert await idle.oracle.findings(idle.witness) == []
        for _ in range(2):
            idle.client.process.stall(2.5)
            await asyncio.sleep(4)
        await idle.found("event-loop-late", "warning", idle.client)
        await idle.until_well()

    run(scenario, servers=1)


@pytest.mark.gate
def test_refused_upgrade_of_the_package_is_a_warning_until_it_is_repeated():
    async def scenario(idle):
        files, path = SimFiles(idle.client.host.disk), f"{sys.prefix}/{REFUSED_PACKAGE_FILE}"
        files.make_dirs(sys.prefix)
        files.write_atomic(path, b"")
        await idle.found("upgrade-unfinished", "warning", idle.client)
        files.remove(path)
        await idle.until_well()

    run(scenario, servers=1)


@pytest.mark.gate
def test_change_that_a_reload_cannot_apply_is_a_warning_until_it_is_undone():
    async def scenario(idle):
        client = idle.client
        client.flags["disable_remote_exec"] = False
        for _ in range(2):
            await client.process.call(client.agent.reload)
            await asyncio.sleep(120)
            await idle.found("restart-needed", "warning", client)
            assert "disable_remote_exec" in (await idle.oracle.findings(client))[0]["Summary"]
        del client.flags["disable_remote_exec"]
        await client.process.call(client.agent.reload)
        await idle.until_well()

    run(scenario, servers=1)


@pytest.mark.gate
def test_failed_reload_is_reported_without_sharing_error_text():
    async def scenario(idle):
        client = idle.client
        client.flags["log_level"] = "private"
        with pytest.raises(ConfigError):
            await client.process.call(client.agent.reload)
        await asyncio.sleep(120)
        assert "private" not in (await idle.found("reload-failed", "warning", client)).lower()
        assert "private" in (await idle.oracle.findings(client))[0]["Summary"].lower()
        client.flags["log_level"] = "INFO"
        await client.process.call(client.agent.reload)
        await idle.until_well()

    run(scenario, servers=1)


@pytest.mark.gate
def test_invalid_config_files_are_reported_without_reload():
    async def scenario(idle):
        client, path = idle.client, "/etc/pyconsul.d/site.json"
        files = SimFiles(client.host.disk)
        await client.stop()
        files.make_dirs("/etc/pyconsul.d")
        files.write_atomic(path, b"{}")
        client.init_flags = {"paths": ["/etc/pyconsul.d"]}
        client.start()
        await asyncio.sleep(5)
        await idle.until_well()
        for text, cause in [
            (b'{"node_meta": ', f"failed to parse {path}"),
            (b'{"no_such_key": 1}', "no_such_key"),
            (b'{"ca_file": "/etc/lost.pem"}', "/etc/lost.pem"),
        ]:
            files.write_atomic(path, text)
            assert cause not in await idle.found("config-invalid", "warning", client)
            assert cause in (await idle.oracle.findings(client))[0]["Summary"]
            files.write_atomic(path, b'{"node_meta": {"rack": "7"}}')
            await idle.until_well(QUIET_S)
        assert client.agent.options.node_meta == {}

    run(scenario, servers=1)


@pytest.mark.heavy
def test_handovers_are_not_repeated_elections():
    async def scenario(idle):
        for _ in range(6):
            await API(idle.site.env.net, idle.witness).ok("POST /v1/operator/raft/transfer-leader")
            await asyncio.sleep(10)
            assert await idle.oracle.findings(idle.witness) == []

    run(scenario)


@pytest.mark.heavy
def test_repeated_elections_are_reported_until_leader_is_stable():
    async def scenario(idle):
        for _ in range(4):
            assert "elections-repeated" not in [finding["Kind"] for finding in await idle.oracle.findings(idle.witness)]
            cluster = idle.witness.cluster
            leader = cluster.leader
            leader.process.pause()
            await asyncio.sleep(4)
            leader.process.resume()
            await asyncio.sleep(15)
        await idle.found("elections-repeated", "warning")
        await idle.until_well(70)

    run(scenario)


@pytest.mark.heavy
def test_refused_client_renewal_raises_renewal_failing_warning(monkeypatch):
    async def refuse(*_, **__):
        raise RPCError("refused by the test")

    async def scenario(idle):
        with monkeypatch.context() as patch:
            patch.setattr(EnrollmentClient, "ask", refuse)
            await idle.client.stop()
            idle.client.start()
            assert "refused by the test" in await idle.found("renewal-failing", "warning", idle.client)
        await idle.until_well(QUIET_S)

    run(scenario, is_enrolled=True, servers=1)


@pytest.mark.heavy
def test_single_renewal_failure_is_not_reported():
    async def scenario(idle):
        await idle.leader.stop()  # cuts the request at which the client waits
        idle.leader.start()
        for _ in range(20):
            await asyncio.sleep(2)
            assert "renewal-failing" not in [finding["Kind"] for finding in await idle.oracle.findings(idle.client)]

    run(scenario, is_enrolled=True, servers=1)


def test_agent_with_stalled_self_check_is_not_healthy():
    async def scenario(idle):
        async with idle.client.agent._findings._poll_lock:
            await idle.found("agent-silent", "unknown", idle.client, within_s=45)
        await idle.until_well()

    run(scenario, servers=1)


@pytest.mark.gate
def test_quarantined_log_is_reported_until_deleted():
    async def scenario(idle):
        files, directory = idle.site.files(idle.follower), f"{DATA_DIR}/raft/damaged-1"
        files.make_dirs(directory)
        assert directory in await idle.found("log-set-aside", "warning", idle.follower)
        files.remove_tree(directory)
        await idle.until_well()

    run(scenario)
