"""Every outage that lasts for `after` is reported and resolved, through changes of leader and failures of receivers."""

import asyncio
import json
import math
from contextlib import suppress

import pytest

from pyconsul_agent.env.base import serve_streams
from pyconsul_agent.raft import replication
from tests.sim.enrollment_support import simulate
from tests.sim.oracle_support import HEARTBEAT_S, SETTINGS
from tests.support.acl_cluster import API
from tests.support.tiers import in_full

AFTER_S = 10
SECRET_PATH = "/hook/s3cr3t"


@pytest.fixture(autouse=True)
def few_heartbeats(monkeypatch):
    monkeypatch.setattr(replication, "HEARTBEAT_S", HEARTBEAT_S)


class Receiver:
    """A web hook. With `status` None it accepts the connection and never responds."""

    def __init__(self):
        self.status = 200
        self.accepted = []

    async def serve(self, reader, writer):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        length = int(head.lower().partition("content-length: ")[2].split()[0])
        message, status = json.loads(await reader.readexactly(length)), self.status
        if status is None:
            with suppress(ConnectionResetError):  # the sender may be killed while it waits
                await reader.read()
        else:
            writer.write(b"HTTP/1.1 %d Status\r\nContent-Length: 0\r\n\r\n" % status)
        if status == 200:
            self.accepted.append(message)
        writer.close()

    def about(self, kind, name):
        """Return the distinct messages about a subject, in the order of their first arrival."""
        return list(
            {
                message["ID"]: message
                for message in self.accepted
                if (message["Kind"], message["Name"]) == (kind, name)
            }.values()
        )

    def statuses(self, kind, name):
        return [message["Status"] for message in self.about(kind, name)]


class MonitoredCluster:
    """An enrolled cluster whose client agent has the service `web`."""

    def __init__(self, site, receiver, client):
        self.site, self.receiver, self.client = site, receiver, client

    async def register(self, name):
        check = {"TTL": "10h", "Status": "passing"}
        await self.at_client("PUT /v1/agent/service/register", {"Name": name, "Check": check})

    async def at_client(self, line, body=None):
        await API(self.site.env.net, self.client).ok(line, body, token=self.token)

    async def set(self, word, name="web"):
        await self.at_client(f"PUT /v1/agent/check/{word}/service:{name}?note=disk+full")

    async def until(self, kind, name, statuses, within_s=90):
        await self.site.cluster.until(f"{statuses}", lambda: self.receiver.statuses(kind, name) == statuses, within_s)


def run(scenario, seed=1, **settings):
    async def whole(site):
        receiver = Receiver()
        listener = await serve_streams(site.world.network.host("10.0.9.9"), receiver.serve, "10.0.9.9", 80)
        block = {"url": f"http://10.0.9.9{SECRET_PATH}", "after": f"{AFTER_S}s", "severity": "critical", **settings}
        site.secrets.add(SECRET_PATH)
        *_, client = await site.whole(**SETTINGS, disable_coordinates=True, notifications=[block])
        monitored = MonitoredCluster(site, receiver, client)
        monitored.token = site.admin
        await monitored.register("web")
        await scenario(monitored)
        await listener.close()

    simulate(whole, seed=seed)


@pytest.mark.heavy
def test_outage_is_reported_only_after_delay():
    async def scenario(monitored):
        await monitored.set("fail")
        await asyncio.sleep(AFTER_S - 2)
        await monitored.set("pass")
        await asyncio.sleep(35)
        await monitored.set("fail")
        await asyncio.sleep(AFTER_S - 1)
        assert monitored.receiver.accepted == []
        await monitored.until("service", "web", ["firing"], within_s=4)
        await asyncio.sleep(20)  # an interval of the metrics
        gauges = (await monitored.site.ok("GET /v1/agent/metrics"))["Gauges"]
        gauges = [gauge for gauge in gauges if gauge["Name"].endswith("health.instances")]
        counts = {
            gauge["Labels"]["status"]: gauge["Value"] for gauge in gauges if gauge["Labels"].get("service") == "web"
        }
        assert counts == {"healthy": 0, "failing": 1, "maintenance": 0}
        await monitored.set("pass")
        await monitored.until("service", "web", ["firing", "resolved"], within_s=AFTER_S + 4)
        firing, resolution = monitored.receiver.accepted
        assert firing["Details"] == ["web on n4 is critical: disk full"]
        assert resolution["Summary"] == "Service web has recovered: 1 of 1 instances pass."
        assert firing["Incident"] == resolution["Incident"]

        test_reply = await monitored.site.ok("POST /v1/operator/notifications/test", at=monitored.client)
        assert test_reply["Results"] == [{"Receiver": "notifications[0] (10.0.9.9)", "Error": ""}]
        assert SECRET_PATH not in json.dumps(await monitored.site.ok("GET /v1/agent/self"))

        await monitored.register("db")
        monitored.client.kill()
        await monitored.until("node", "n4", ["firing"])
        await asyncio.sleep(AFTER_S)
        assert [notification["Services"] for notification in monitored.receiver.accepted[3:]] == [["db", "web"]]

    run(scenario)


@pytest.mark.heavy
def test_failing_receiver_raises_finding_and_survivor_notifies_of_leader_loss():
    async def scenario(monitored):
        site, receiver = monitored.site, monitored.receiver
        receiver.status = 500
        await monitored.set("fail")
        await asyncio.sleep(AFTER_S + 15)
        findings = (await site.ok("GET /v1/status/diagnosis", at=monitored.client))["Findings"]
        assert [finding["Summary"] for finding in findings] == [
            "Notifications to notifications[0] (10.0.9.9) are failing (status 500)."
        ]

        receiver.status = 200
        *stopped, survivor = sorted(site.cluster.servers, key=lambda node: not node.is_leader)
        for node in stopped:
            node.kill()
        await monitored.until("finding", "no-leader", ["firing"])
        for node in stopped:
            node.start()
        await monitored.until("finding", "no-leader", ["firing", "resolved"])
        await monitored.until("service", "web", ["firing"])
        assert {notification["Sender"] for notification in receiver.about("finding", "no-leader")} == {survivor.name}

    run(scenario)


@pytest.mark.heavy
def test_write_outage_alert_warns_against_stopping_a_detached_server():
    async def scenario(monitored):
        for node in monitored.site.cluster.servers:
            node.host.disk.sync_delay_s = math.inf
            node.raft.storage.detached_reason = "log.sqlite was deleted"
        await monitored.set("fail")
        await monitored.until("finding", "commits-stalled", ["firing"])
        for node in monitored.site.cluster.servers:
            node.host.disk.sync_delay_s = 0.0
        (alert,) = map(str, monitored.receiver.about("finding", "commits-stalled"))
        assert "log.sqlite was deleted" in alert and "Do not stop the server yet" in alert
        assert "Stop a server" not in alert

    run(scenario)


@pytest.mark.heavy
def test_stalled_leader_is_reported_without_stored_incident():
    async def scenario(monitored):
        disks = [node.host.disk for node in monitored.site.cluster.servers]
        for disk in disks:
            disk.sync_delay_s = math.inf
        await monitored.set("fail")
        await monitored.until("finding", "commits-stalled", ["firing"])
        for disk in disks:
            disk.sync_delay_s = 0.0
        await monitored.until("finding", "commits-stalled", ["firing", "resolved"])
        await monitored.until("service", "web", ["firing"])

    run(scenario)


@pytest.mark.heavy
def test_resolution_message_says_when_service_is_still_warning():
    async def scenario(monitored):
        await monitored.set("fail")
        await monitored.until("service", "web", ["firing"])
        await monitored.set("warn")
        await monitored.until("service", "web", ["firing", "resolved"])
        assert "still warning: Service web is failing on 1 of 1" in monitored.receiver.accepted[-1]["Summary"]

    run(scenario)


@pytest.mark.heavy
def test_node_failure_does_not_resolve_service_incident():
    async def scenario(monitored):
        await monitored.set("fail")
        await monitored.until("service", "web", ["firing"])
        monitored.client.kill()
        await monitored.until("node", "n4", ["firing"])
        await asyncio.sleep(AFTER_S)
        assert monitored.receiver.statuses("service", "web") == ["firing"]
        await monitored.site.ok("PUT /v1/operator/node/deregister?node=n4&service=web")
        await asyncio.sleep(2 * AFTER_S)
        assert monitored.receiver.statuses("service", "web") == ["firing"]
        await monitored.site.ok("PUT /v1/operator/notifications/dismiss?service=web")
        await monitored.until("service", "web", ["firing", "resolved"])

    run(scenario)


@pytest.mark.heavy
def test_incident_newer_than_restored_snapshot_is_resolved():
    async def scenario(monitored):
        site = monitored.site
        await asyncio.sleep(2)
        archive = await site.snapshot()
        await monitored.set("fail")
        await monitored.until("service", "web", ["firing"])
        await asyncio.sleep(2)
        await site.ok("PUT /v1/snapshot", archive)
        await monitored.set("pass")
        await monitored.until("service", "web", ["firing", "resolved"])

    run(scenario)


@pytest.mark.parametrize("seed", [pytest.param(1, marks=pytest.mark.heavy), *map(in_full, range(2, 7))])
def test_long_outages_are_reported_and_resolved_under_faults(seed):
    async def scenario(monitored):
        site, receiver, draw = monitored.site, monitored.receiver, monitored.site.world.draw("outages")
        names = [f"service{number}" for number in range(4)]
        for name in names:
            await monitored.register(name)
        for name in names:
            receiver.status = draw.choice([200, 500, None])
            await monitored.set("fail", name)
            await asyncio.sleep(draw.uniform(1, AFTER_S + 3))
            leader = site.cluster.leader
            leader.kill()
            await site.cluster.ready()
            leader.start()
            await asyncio.sleep(AFTER_S + 3)
            await monitored.set("pass", name)
        receiver.status = 200
        for name in names:
            await monitored.until("service", name, ["firing", "resolved"])
        await asyncio.sleep(AFTER_S)
        assert site.cluster.leader.server.machine.store.tables.system_metadata.scan(b"pyconsul-notifications/") == []

    run(scenario, seed)
