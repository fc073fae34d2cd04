"""Certificates of enrolled machines renew themselves: while they run, without a quorum, and after any absence."""

import asyncio

import pytest

from pyconsul_agent.errors import NetError, RPCError
from pyconsul_agent.ops.cluster.enrollment.machine.exchange import EnrollmentClient
from tests.sim.backup_support import node_findings
from tests.sim.enrollment_support import YEAR_S, simulate

SHORT = {"enrollment": {"certificate_ttl": "30s"}}


@pytest.mark.heavy
def test_certificates_are_renewed_in_time_and_no_request_fails():
    async def scenario(site):
        nodes = await site.whole(**SHORT)
        certificates_by_node = {node: set() for node in nodes}
        for _ in range(30):
            await asyncio.sleep(2)
            for node in nodes:
                assert site.is_current(node)
                certificates_by_node[node].add(node.agent._tls.now.rpc_certificate)
                await site.ok("PUT /v1/kv/a", "1", at=node)
        assert all(4 <= len(history) <= 6 for history in certificates_by_node.values())
        assert not any("expires soon" in line for line in site.log)

    simulate(scenario)


@pytest.mark.heavy
def test_server_renews_certificates_without_quorum():
    async def scenario(site):
        first, second, third, client = await site.whole(**SHORT)
        first.kill()
        second.kill()
        await asyncio.sleep(90)
        assert site.cluster.leader is None
        assert site.is_current(third) and site.is_current(client)

    simulate(scenario)


@pytest.mark.heavy
def test_client_rejoins_without_its_configured_server():
    async def scenario(site):
        configured_server, *_, client = await site.whole()
        assert await client.leave()
        configured_server.kill()
        client.start()
        await site.serving(client, within_s=20)

    simulate(scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("years", [1, 6], ids=["certificates ended", "the CA too"])
def test_cluster_restarts_after_years_offline(years):
    async def scenario(site):
        nodes = await site.whole()
        for node in nodes:
            node.kill(power_loss=True)
            node.init, node.join_token = False, None
        site.jump(years * YEAR_S)
        nodes[2].start()
        await asyncio.sleep(2)
        assert site.is_current(nodes[2]), "before there is a quorum"
        for node in (nodes[3], nodes[1], nodes[0]):
            node.start()
        await site.serving(*nodes)
        assert all(map(site.is_current, nodes))

    simulate(scenario)


@pytest.mark.gate
def test_client_rejoins_with_expired_certificate():
    async def scenario(site):
        await site.found()
        client = await site.join(await site.token())
        client.kill()
        site.jump(YEAR_S)
        await asyncio.sleep(1)
        client.start()
        await site.serving(client)

    simulate(scenario)


@pytest.mark.heavy
def test_clock_skew_is_reported_without_flooding_servers():
    async def scenario(site):
        await site.found()
        client = await site.join(await site.token())
        client.host.wall_offset_s += YEAR_S
        seen_certificates = set()
        for _ in range(120):
            await asyncio.sleep(1)
            seen_certificates.add(client.agent._tls.now.rpc_certificate)
        assert 2 <= len(seen_certificates) <= 6
        assert any("the clock of this machine is" in line for line in site.log)

    simulate(scenario)


@pytest.mark.heavy
def test_renewal_succeeds_on_full_disk_and_is_saved_later():
    async def scenario(site):
        await site.found(**SHORT)
        client = await site.join(await site.token())
        stored_expiry, client.host.disk.full = site.grant(client)["Ends"], True
        await asyncio.sleep(60)
        assert site.is_current(client) and site.grant(client)["Ends"] == stored_expiry
        client.host.disk.full = False
        await asyncio.sleep(6)
        assert site.grant(client)["Ends"] > stored_expiry

    simulate(scenario)


@pytest.mark.heavy
def test_renewal_finding_lists_rejection_before_network_errors(monkeypatch):
    async def fail(self, host, *_, **__):
        raise RPCError("refused") if host == "10.0.0.2" else NetError("i/o timeout")

    async def scenario(site):
        *_, client = await site.whole()
        monkeypatch.setattr(EnrollmentClient, "ask", fail)
        await asyncio.sleep(60)
        summary = (await node_findings(site, client))["renewal-failing"]
        assert "(10.0.0.2:8300: refused; 10.0.0.1:8300, 10.0.0.3:8300: i/o timeout)" in summary

    simulate(scenario)
