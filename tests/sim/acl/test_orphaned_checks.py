"""A dead instance leaves discovery even if its token was deleted, and the agent's token gains nothing else."""

import asyncio

import pytest

from pyconsul_agent.agent.services.orphaned_checks import OrphanedChecks
from pyconsul_agent.env.base import serve_streams
from pyconsul_agent.errors import Refused, RPCError
from pyconsul_agent.server.acl.orphaned_checks import OUTPUT
from pyconsul_agent.structs.methods import CATALOG_DEREGISTER, CATALOG_REPORT_STATUS
from pyconsul_agent.structs.requests import CheckStatusRequest, DeregisterRequest
from tests.support.acl_cluster import ROOT, rule, simulate

pytestmark = pytest.mark.gate

PROBE = {"TCP": "10.0.0.99:80", "Interval": "2s", "Timeout": "1s"}
HEARTBEAT = {"TTL": "10s", "Status": "passing", "DeregisterCriticalServiceAfter": "10m"}
AGENT_RULES = rule("node", "client", "write") + rule("service_prefix", "", "read")


async def listen(env):
    async def close(reader, writer):
        writer.close()

    await serve_streams(env.net, close, "0.0.0.0", 80)
    await asyncio.Event().wait()


class Site:
    """A server, and a client whose service `web` has a token of its own."""

    async def start(self, cluster):
        self.web = cluster.world.process("10.0.0.99", listen)
        self.server = await cluster.server()
        self.agent_token = await self.server.token(AGENT_RULES)
        self.client = await cluster.client(self.server, tokens={"agent": self.agent_token})

    async def register(self, *checks):
        self.token = await self.server.token(rule("service", "web", "write") + rule("node_prefix", "", "read"))
        await self.client.ok("PUT /v1/agent/service/register", {"Name": "web", "Checks": checks}, token=self.token)
        await asyncio.sleep(4)

    async def checks(self):
        return {row["CheckID"]: row for row in await self.server.ok("GET /v1/health/checks/web")}

    async def statuses_after(self, delay_s):
        await asyncio.sleep(delay_s)
        return [row["Status"] for row in (await self.checks()).values()]

    async def findings(self):
        rows = (await self.client.ok("GET /v1/status/diagnosis"))["Findings"]
        return [(row["Kind"], row["Severity"]) for row in rows if row["Kind"].startswith("registration")]

    async def report(self, **fields):
        defaults = {"node": "client", "service_id": "web", "check_id": "service:web", "status": "critical"}
        request = CheckStatusRequest(**{"datacenter": "dc1", "token": self.agent_token, **defaults, **fields})
        return await self.call(CATALOG_REPORT_STATUS, request)

    async def call(self, method, request):
        node = self.server.node
        return await node.process.call(lambda: node.agent.delegate.call(method, request))


def with_site(scenario):
    async def whole(cluster):
        site = Site()
        await site.start(cluster)
        await scenario(site)
        site.web.kill()

    simulate(whole)


def test_instance_leaves_discovery_when_it_dies_and_returns_when_it_recovers():
    async def scenario(site):
        await site.register(PROBE)
        before = (await site.checks())["service:web"]
        await site.server.revoke(site.token)
        assert await site.statuses_after(5) == ["passing"]
        site.web.kill()
        assert await site.statuses_after(5) == ["critical"]
        after = (await site.checks())["service:web"]
        assert {key for key in after if after[key] != before[key]} == {"Status", "Output", "ModifyIndex"}
        assert after["Output"] == OUTPUT.format(limit="passing")
        await site.client.node.stop()
        site.client.node.start()
        site.web.start()
        assert await site.statuses_after(10) == ["passing"]
        await site.register(PROBE)
        assert (await site.checks())["service:web"]["Output"] == before["Output"]

    with_site(scenario)


def test_instance_that_was_critical_when_its_token_was_deleted_stays_so():
    async def scenario(site):
        site.web.kill()
        await site.register(PROBE)
        await site.server.revoke(site.token)
        site.web.start()
        assert await site.statuses_after(20) == ["critical"]
        assert await site.findings() == [("registration-refused", "critical")]

    with_site(scenario)


def test_checks_that_fail_only_for_lack_of_the_token_unlist_nothing():
    async def scenario(site):
        await site.register(
            PROBE, {"TTL": "10s", "Status": "passing"}, {"AliasService": "web"}, {"AliasNode": "server"}
        )
        await site.server.revoke(site.token)
        assert await site.statuses_after(80) == ["passing"] * 4
        local_checks = await site.client.ok("GET /v1/agent/checks")
        assert [row["Status"] for row in local_checks.values()] == ["passing", "critical", "critical", "critical"]
        site.web.kill()
        assert await site.statuses_after(125) == ["critical", "passing", "critical", "passing"]

    with_site(scenario)


def test_agents_token_is_not_used_if_the_token_is_only_too_weak():
    async def scenario(site):
        await site.register(PROBE)
        await site.server.change(site.token, rule("service", "web", "read"))
        site.web.kill()
        assert await site.statuses_after(10) == ["passing"]

    with_site(scenario)


def test_server_permits_only_the_status_of_a_stored_probe_up_to_its_limit():
    async def scenario(site):
        idle_probe = {**PROBE, "CheckID": "service:web", "Interval": "9000h", "Status": "warning"}
        await site.register(idle_probe, {"CheckID": "beat", "TTL": "1h", "Status": "passing"})
        await site.client.ok("PUT /v1/agent/service/maintenance/web?enable=true")
        before = await site.checks()
        for fields in (
            {"token": ""},
            {"token": await site.server.token(rule("node", "server", "write"))},
            {"token": await site.server.token(rule("node", "CLIENT", "write")), "node": "CLIENT"},
            {"node": "server", "service_id": "", "check_id": "serfHealth"},
            {"check_id": "new"},
            {"check_id": "new", "token": ROOT},
            {"check_id": "beat", "status": "passing"},
            {"check_id": "beat", "status": "warning"},
            {"check_id": "beat", "token": await site.server.token(rule("node", "server", "write"))},
            {"check_id": "_service_maintenance:web", "status": "passing"},
            {"service_id": "db"},
        ):
            with pytest.raises(Refused):
                await site.report(**fields)
        with pytest.raises(RPCError, match="Bad check status"):
            await site.report(status="Critical")
        assert await site.checks() == before
        for status, stored in (("passing", "warning"), ("critical", "critical"), ("passing", "warning")):
            assert await site.report(status=status) is (status == stored)
            assert (await site.checks())["service:web"]["Status"] == stored

    with_site(scenario)


def test_report_does_not_recreate_a_check_that_is_being_deleted():
    async def scenario(site):
        await site.register(PROBE)
        removal = DeregisterRequest(datacenter="dc1", node="client", check_id="service:web", token=ROOT)
        with pytest.raises(RPCError, match="changed while"):
            await asyncio.gather(site.call(CATALOG_DEREGISTER, removal), site.report())
        assert await site.checks() == {}

    with_site(scenario)


@pytest.mark.parametrize("is_stopping", [False, True])
def test_warning_leaves_time_to_stop_a_task_and_ends_with_a_new_token(is_stopping):
    async def scenario(site):
        await site.register(PROBE)
        await site.server.revoke(site.token)
        if is_stopping:
            site.web.kill()
        for _ in range(5):
            await asyncio.sleep(20)
            assert await site.findings() == []
        await asyncio.sleep(85)
        assert await site.findings() == [("registration-orphaned", "warning")]
        await site.register(PROBE)
        assert await site.findings() == []

    with_site(scenario)


def test_service_that_is_removed_for_lack_of_its_token_counts_as_failed():
    async def scenario(site):
        await site.register(HEARTBEAT)
        await site.server.revoke(site.token)
        assert await site.statuses_after(600) == ["passing"]
        assert await site.statuses_after(60) == []
        assert "its last instance" in str(await site.server.ok("GET /v1/status/problems"))

    with_site(scenario)


def test_removal_does_not_depend_on_the_report(monkeypatch):
    async def scenario(site):
        await site.register(HEARTBEAT)
        await site.server.revoke(site.token)
        await asyncio.sleep(640)
        assert await site.client.ok("GET /v1/agent/services") == {}

    monkeypatch.setattr(OrphanedChecks, "report", lambda *_: asyncio.Event().wait())
    with_site(scenario)


def test_agents_token_can_fail_a_ttl_check_but_not_revive_it():
    async def scenario(site):
        await site.register({"TTL": "1h", "Status": "passing"})
        assert await site.report()
        with pytest.raises(Refused):
            await site.report(status="passing")
        assert await site.statuses_after(0) == ["critical"]

    with_site(scenario)
