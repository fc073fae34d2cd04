"""Faults of a cluster with ACLs and TLS: each is named in time, on the sick machine and on another, until its cure."""

import asyncio
import base64
import errno
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from pyconsul_agent.raft import replication
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.version import VERSION
from tests.support.acl_cluster import rule
from tests.support.certificates import DAY, Authority, p256_key
from tests.support.secured_cluster import authority, simulate
from tests.support.tiers import in_full

NAMED_WITHIN_S = 30.0
DAY_S = 86_400
MIB = 1 << 20
UNKNOWN_SECRET = "00000000-0000-4000-8000-00000000dead"

# Each fault is a generator: it breaks the agent `sick`, yields, and cures it.


def certificate(*, restart=False, **options):
    async def fault(site, victim):
        async def apply():
            await (site.restart(victim) if restart else site.nodes[victim].agent.reload())

        site.certify(victim, **{key: value() if callable(value) else value for key, value in options.items()})
        await apply()
        yield
        site.certify(victim)
        await apply()

    return fault


def foreign_ca_fault(valid):
    async def fault(site, victim):
        ca = Authority("Another CA", valid=valid)
        async for _ in certificate(signer=ca, trusted=authority().pem + ca.pem)(site, victim):
            yield

    return fault


def clock(ahead_s):
    async def fault(site, victim):
        site.nodes[victim].host.wall_offset_s += ahead_s
        yield
        site.nodes[victim].host.wall_offset_s -= ahead_s

    return fault


def disk(free_bytes):
    async def fault(site, victim):
        victim_disk = site.nodes[victim].host.disk
        before, victim_disk.free_bytes = victim_disk.free_bytes, free_bytes
        yield
        victim_disk.free_bytes = before

    return fault


def token(kind, secret):
    async def fault(site, victim):
        await site.api(victim).ok(f"PUT /v1/agent/token/{kind}", {"Token": secret})
        yield
        await site.api(victim).ok(
            f"PUT /v1/agent/token/{kind}", {"Token": site.secrets[victim] if kind == "agent" else ""}
        )

    return fault


def config_fault(**keys):
    async def fault(site, victim):
        node = site.nodes[victim]

        async def start_with(flags):
            await node.leave()
            site.files(victim).remove_tree(f"{DATA_DIR}/serf")
            node.flags = flags
            await site.restart(victim)

        before = node.flags
        await start_with(before | keys)
        yield
        await start_with(before)

    return fault


def restart_fault(change):
    """With its data, and with the flags that `change` makes of its own."""

    async def fault(site, victim):
        node = site.nodes[victim]
        before, node.flags = node.flags, change(node.flags)
        await site.restart(victim)
        yield
        node.flags = before
        await site.restart(victim)

    return fault


async def deleted_token(site, victim):
    await site.api("s1").revoke(site.secrets[victim])
    yield
    await site.create_token(victim, at="s1")


async def lost_identity(site, victim):
    # The next full sync would turn the warning into a refusal. After one now, it is at least a minute away.
    site.nodes[victim].agent._sync.tokens_changed()
    await asyncio.sleep(5)
    api = site.api("s1")
    agent_token = await api.ok("GET /v1/acl/token/self", token=site.secrets[victim])
    line = f"PUT /v1/acl/token/{agent_token['AccessorID']}"
    await api.ok(line, {"NodeIdentities": []})
    await asyncio.sleep(10)  # an update of the coordinate may take all of the 30 s
    yield
    await api.ok(line, {"NodeIdentities": agent_token["NodeIdentities"]})


async def refused_service(site, victim):
    api = site.api(victim)
    secret = await api.token(rule("service", "web", "write"))
    await asyncio.sleep(1)  # any server may be asked about the token
    await api.ok("GET /v1/agent/services", token=secret)  # the agent remembers its rights
    await api.change(secret, rule("service", "web", "read"))
    await api.ok("PUT /v1/agent/service/register", {"Name": "web"}, token=secret)
    yield
    await api.change(secret, rule("service", "web", "write"))


async def kill_fault(site, victim):
    site.nodes[victim].kill(power_loss=True)
    yield
    await site.restart(victim)


async def left(site, victim):
    await site.nodes[victim].leave()
    yield
    await site.restart(victim)


async def lost_quorum(site, victim):
    other_servers = [node for node in site.cluster.servers if node.name != victim]
    for node in other_servers:
        node.kill()
    yield
    for node in other_servers:
        await site.restart(node.name)


async def strict_autopilot(site, victim):
    line = "PUT /v1/operator/autopilot/configuration"
    before = await site.api("c1").ok(line.replace("PUT", "GET"))
    await site.api("c1").ok(line, before | {"LastContactThreshold": "1ns"})
    yield
    await site.api("c1").ok(line, before)


async def no_udp(site, victim):
    other_hosts = [node.host for node in site.nodes.values() if node.name != victim]
    for loss in (1.0, 0.0):
        for host in other_hosts:
            site.world.network.set_link(site.nodes[victim].host, host, loss=loss)
        if loss:
            yield


async def stuck_journal(site, victim):
    victim_disk = site.nodes[victim].host.disk
    victim_disk.fail("write", errno.EACCES, prefix=f"{DATA_DIR}/raft/history", count=1000)
    await site.api("c1").ok("PUT /v1/kv/a", "1")
    yield
    victim_disk.clear_faults()


async def peer_upstream(site, victim):
    proxy = {
        "DestinationServiceName": "web",
        "Upstreams": [{"DestinationName": "db", "DestinationPeer": "far", "LocalBindPort": 1}],
    }
    service = {"Service": "proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy}
    await site.api("c1").ok("PUT /v1/catalog/register", {"Node": "far", "Address": "10.0.0.99", "Service": service})
    yield
    await site.api("c1").ok("PUT /v1/catalog/deregister", {"Node": "far"})


def external_check(meta):
    async def fault(site, victim):
        check = {"CheckID": "up", "Name": "up", "Status": "passing", "Definition": {"TCP": "10.0.0.11:8500"}}
        node = {"Node": "db", "Address": "10.0.0.99", "NodeMeta": meta, "Check": check}
        await site.api("c1").ok("PUT /v1/catalog/register", node)
        yield
        await site.api("c1").ok("PUT /v1/catalog/deregister", {"Node": "db"})

    return fault


async def ending_connect_ca(site, victim):
    async def rotate(valid):
        ca = Authority("Connect", make_key=p256_key, valid=valid)
        body = {"Provider": "consul", "Config": {"PrivateKey": ca.key_pem, "RootCert": ca.pem}}
        await site.api("c1").ok("PUT /v1/connect/ca/configuration", body | {"ForceWithoutCrossSigning": True})

    await rotate((-300 * DAY, 10 * DAY))
    yield
    await rotate((-DAY, 3000 * DAY))


@dataclass
class Row:
    """`sick` is a client, `leader` or `follower`. `node` is where the finding is, if not there.

    `elsewhere`: the finding that others have instead.
    """

    fault: Callable
    sick: str
    kind: str
    severity: str = "critical"
    words: str = ""
    node: str | None = None
    elsewhere: tuple[str, str, str] | None = None


PAST, FUTURE, SOON = (-9 * DAY, -DAY), (DAY, 400 * DAY), (-85 * DAY, 5 * DAY)
OTHER_KEY = base64.b64encode(b"o" * 32).decode()
STRANGER = ("gossip-key-wrong", "warning", "10.0.0.21")
CERTIFICATES = {
    "client's certificate expired": Row(
        certificate(valid=PAST, restart=True), "c1", "certificate-expired", words="cert.pem"
    ),
    "leader's certificate expired": Row(certificate(valid=PAST), "leader", "certificate-expired"),
    "certificate ends soon": Row(certificate(valid=SOON), "c1", "certificate-expiring", "warning"),
    "certificate not yet valid": Row(certificate(valid=FUTURE), "follower", "certificate-not-yet-valid"),
    "CA expired": Row(foreign_ca_fault(PAST), "c1", "ca-expired", words="Another CA"),
    "CA ends soon": Row(foreign_ca_fault(SOON), "follower", "ca-expiring", "warning"),
    "CA not yet valid": Row(foreign_ca_fault(FUTURE), "c1", "ca-not-yet-valid"),
    "certificate of another CA": Row(
        certificate(signer=lambda: Authority("Other"), restart=True),
        "c1",
        "certificate-refused",
        words="refuses this agent's certificate",
    ),
    "another CA is trusted": Row(
        certificate(trusted=lambda: Authority("Other").pem, restart=True),
        "c1",
        "certificate-refused",
        words="unknown authority",
    ),
    "server with a client's certificate": Row(
        certificate(subject="client.dc1.consul", restart=True),
        "follower",
        "certificate-unfit",
        words="server.dc1.consul",
    ),
    "Connect's root ends soon": Row(ending_connect_ca, "leader", "connect-ca-expiring", "warning", node=""),
}
MACHINES = {
    "client's clock behind": Row(clock(-2 * DAY_S), "c1", "clock-skew", words="2 days behind"),
    "leader's clock ahead": Row(clock(4 * DAY_S), "leader", "clock-skew", words="4 days ahead"),
    "follower's clock drifts": Row(clock(45), "follower", "clock-skew", "warning", words="45 seconds ahead"),
    "disk nearly full": Row(disk(500 * MIB), "follower", "disk-space", "warning", words="500 of 20480 MiB"),
    "disk full": Row(disk(0), "c1", "disk-space"),
    "journal cannot be written": Row(stuck_journal, "follower", "journal-unwritable", "warning"),
    "other gossip key": Row(config_fault(encrypt=OTHER_KEY), "c1", "gossip-key-wrong", elsewhere=STRANGER),
    "no gossip key": Row(config_fault(encrypt=""), "c1", "gossip-key-wrong", elsewhere=STRANGER),
    "client without TLS": Row(
        config_fault(verify_incoming=False, verify_server_hostname=False), "c1", "servers-unreachable"
    ),
}
REGISTRATIONS = {
    "no agent token": Row(token("agent", ""), "c1", "token-missing"),
    "agent token deleted": Row(deleted_token, "c1", "token-unknown", words="acl.tokens.agent"),
    "server's token deleted": Row(deleted_token, "follower", "token-unknown", words="acl.tokens.agent"),
    "unknown token for DNS": Row(token("dns", UNKNOWN_SECRET), "c1", "token-unknown", words="acl.tokens.dns"),
    "service refused": Row(refused_service, "c1", "registration-refused"),
    "upstream at a peer": Row(peer_upstream, "follower", "peer-unknown", "warning", node=""),
    "no runner of external checks": Row(
        external_check({"external-node": "true"}), "leader", "check-unattended", "warning", node="*"
    ),
    "external node without its mark": Row(external_check({}), "follower", "check-unattended", "warning", node="*"),
    "agent token lost its rights": Row(lost_identity, "c1", "token-too-weak", "warning"),
    "unknown token for external checks": Row(
        restart_fault(lambda flags: flags | {"external_checks": {"enabled": True, "token": UNKNOWN_SECRET}}),
        "c1",
        "token-unknown",
        words="external_checks.token",
    ),
    "server allows by default": Row(
        restart_fault(lambda flags: flags | {"acl": flags["acl"] | {"default_policy": "allow"}}),
        "follower",
        "acl-mismatch",
        "warning",
        words="allow by default",
    ),
}
SERVERS = {
    "client switched off": Row(kill_fault, "c1", "agent-failed", "unknown"),
    "server switched off": Row(kill_fault, "follower", "server-silent"),
    "server left": Row(left, "follower", "no-failure-tolerance", "warning", node=""),
    "server restarted as a client": Row(
        restart_fault(lambda flags: flags | {"server": False, "bootstrap_expect": 0}),
        "follower",
        "server-as-client",
        "warning",
    ),
    "server hears its leader too seldom": Row(strict_autopilot, "follower", "server-lagging", "warning"),
    "server cut off by TLS": Row(certificate(valid=PAST, restart=True), "follower", "server-silent", words="x509"),
    "UDP is blocked": Row(no_udp, "c1", "agent-silent", "unknown", node="*"),
    "quorum lost": Row(lost_quorum, "follower", "no-leader", words="no quorum", node=""),
}
TABLES = {"certificates": CERTIFICATES, "machines": MACHINES, "registrations": REGISTRATIONS, "servers": SERVERS}


async def assert_reported(site, observer, row, victim, deadline):
    """Wait for the metric, which nobody's request must have brought about; then the route and the command agree."""
    kind, severity, words = row.kind, row.severity, row.words
    node = victim if row.node is None else row.node
    if observer != victim and row.elsewhere:
        (kind, severity, words), node = row.elsewhere, "*"
    if observer.startswith("c") and observer != victim:
        await site.findings(observer)  # only from now on a client asks other clients
    while not (await site.gauges(observer)).get((kind, severity)):
        assert site.world.loop.time() < deadline, (observer, await site.findings(observer))
        await asyncio.sleep(1)

    def fits(each):
        return (
            (each["Kind"], each["Severity"]) == (kind, severity)
            and node in ("*", each["Node"])
            and words in each["Summary"]
        )

    while not any(
        map(fits, findings := await site.findings(observer))
    ):  # a lack of leader is first this agent's, then all's
        assert site.world.loop.time() < deadline, (observer, findings)
        await asyncio.sleep(1)
    code, text = await site.troubleshoot(observer)
    assert f": {kind} since " in text, text
    assert "all is well" not in text
    assert code == any(finding["Severity"] == "critical" for finding in findings), text


@pytest.mark.heavy
@pytest.mark.parametrize("table", TABLES)
def test_each_fault_is_reported_in_time_and_clears_when_fixed(table):
    async def scenario(site):
        for title, row in TABLES[table].items():
            print(title)  # of a failure, the last one tells the row
            leader = (await site.cluster.ready()).name
            follower, third = (node.name for node in site.cluster.servers if node.name != leader)
            victim = {"leader": leader, "follower": follower}.get(row.sick, row.sick)
            fault = row.fault(site, victim)
            await anext(fault)
            deadline = site.world.loop.time() + NAMED_WITHIN_S
            for observer in (third, victim, "c2"):
                if site.nodes[observer].running:
                    await assert_reported(site, observer, row, victim, deadline)
            await anext(fault, None)
            await site.until_well()
            for name in site.nodes:
                assert not any((await site.gauges(name)).values())
        healthy_output = f"pyconsul {VERSION}: c1, c2, s1, s2, s3\nall is well\n"
        assert await site.troubleshoot("c1") == (
            0,
            f"c1 is in a cluster of 5, its leader is {site.cluster.leader.ip}:8300\n{healthy_output}",
        )

    simulate(scenario, ports={"dns": 8600, "serf_wan": -1})  # without DNS, its token is no finding


@pytest.mark.gate
def test_moderate_packet_loss_is_reported_although_repeats_get_through():
    async def scenario(site):
        for loss, wait_s in ((0.15, 600), (0, 130)):
            site.world.network.set_link(site.nodes["s1"].host, site.nodes["c1"].host, loss=loss)
            await asyncio.sleep(wait_s)
            assert ("packet-loss" in {finding["Kind"] for finding in await site.findings("s1")}) == bool(loss)

    simulate(scenario, names=("s1", "s2", "s3", "c1"))


@pytest.mark.gate
def test_slight_packet_loss_is_no_finding():
    clients = ("c1", "c2")

    async def scenario(site):
        for name in clients:
            site.world.network.set_link(site.nodes["s1"].host, site.nodes[name].host, loss=0.02)
        for _ in range(120):
            await asyncio.sleep(5)
            assert not {"packet-loss", "agent-silent"} & {finding["Kind"] for finding in await site.findings("s1")}

    simulate(scenario, names=("s1", "s2", "s3", *clients))


@pytest.mark.gate
def test_packet_loss_is_reported_until_it_ends():
    async def scenario(site):
        network, victim, leader = site.world.network, site.nodes["c1"].host, site.cluster.leader
        network.set_link(leader.host, victim, loss=0.4)
        deadline = site.world.loop.time() + 120
        while ("packet-loss", "c1") not in [
            (finding["Kind"], finding["Node"]) for finding in await site.findings(leader.name)
        ]:
            assert site.world.loop.time() < deadline  # at some moments it is called silent instead
            await asyncio.sleep(3)
        network.set_link(leader.host, victim, loss=0.0)
        await site.until_well(within_s=130)

    simulate(scenario, names=("s1", "s2", "s3", "c1"))


@pytest.mark.heavy
def test_separately_bootstrapped_server_is_reported_everywhere():
    async def scenario(site):
        leader = site.cluster.leader
        victim = next(node for node in site.cluster.servers if node is not leader)
        await victim.stop()
        victim.host.disk.wipe()
        site.certify(victim.name)
        victim.flags = victim.flags | {"bootstrap_expect": 1}
        site.world.network.partition([[victim.host], [node.host for node in site.nodes.values() if node is not victim]])
        await site.restart(victim.name)
        await site.cluster.until("it leads", lambda: victim.is_leader, 30)  # if the leader is heard first, it follows

        async def named(observer, kind):
            return {finding["Node"] for finding in await site.findings(observer) if finding["Kind"] == kind}

        # While only gossip gets through, it cannot compare logs with the real leader, and goes on leading.
        site.world.network.heal()
        for server in site.cluster.servers:
            if server is not victim:
                site.world.network.block_port(server.host, victim.host, 8300)
        await asyncio.sleep(NAMED_WITHIN_S)
        for name in site.nodes:
            assert await named(name, "several-leaders") == {leader.name, victim.name}

        site.world.network.heal()
        await asyncio.sleep(NAMED_WITHIN_S)
        assert (leader.is_leader, victim.is_leader) == (True, False)
        for name in site.nodes:
            assert await named(name, "stray-server") == {victim.name}
            assert await named(name, "several-leaders") == set()

    simulate(scenario, names=("s1", "s2", "s3", "c1"))


@pytest.mark.heavy
@pytest.mark.parametrize("calm_s", [pytest.param(90, id="16-minutes"), in_full(420, id="an-hour")])
def test_healthy_cluster_has_no_findings_except_during_restarts(calm_s, monkeypatch):
    """Raft and gossip send less often than by default: their idle packets would take minutes to simulate."""
    monkeypatch.setattr(replication, "HEARTBEAT_S", 1.0)

    async def scenario(site):
        ledgers = []

        async def calm(span_s):
            """Every look of every agent is seen, since each lasts for seconds."""
            for _ in range(span_s // 2):
                await asyncio.sleep(2)
                assert [finding for ledger in ledgers for finding in ledger.findings] == []

        for name in 2 * list(site.nodes):
            await site.restart(name)
            await asyncio.sleep(30)
            ledgers[:] = [node.agent._findings._tracker for node in site.nodes.values()]
            await calm(calm_s)

    simulate(
        scenario, names=("s1", "s2", "s3", "c1"), performance={"raft_multiplier": 10},
        autopilot={"last_contact_threshold": "3s"}, gossip_lan={"gossip_interval": "2s", "probe_interval": "5s"},
    )  # fmt: skip
