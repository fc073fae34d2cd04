"""What findings may reveal and to whom, and what a wrong clock or an old configuration must not do to tokens."""

import asyncio

import pytest

from pyconsul_agent.server.agreed_time import JUMP_HOLD_S
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.disk import SimFiles
from tests.support import acl_cluster
from tests.support.acl_cluster import ROOT, rule
from tests.support.secured_cluster import simulate

DAY_S = 86_400


@pytest.mark.heavy
def test_findings_are_filtered_by_token_and_marked_partial():
    async def scenario(site):
        api = site.api("s1")
        site.nodes["c1"].host.disk.free_bytes = site.nodes["s2"].host.disk.free_bytes = 0
        secret = await api.token(rule("agent", "s1", "read") + rule("node", "s2", "read"))
        await asyncio.sleep(12)
        findings = (await api.ok("GET /v1/status/diagnosis", token=secret))["Findings"]
        assert [(finding["Kind"], finding["Node"]) for finding in findings] == [
            ("disk-space", "s2"),
            ("nodes-hidden", ""),
        ]

    simulate(scenario)


@pytest.mark.heavy
def test_recovery_token_survives_restart_and_works_only_on_its_own_agent(monkeypatch):
    modes, write = {}, SimFiles.write_atomic

    def noted(files, path, data, **options):
        modes[path] = options.get("mode")
        write(files, path, data, **options)

    monkeypatch.setattr(SimFiles, "write_atomic", noted)

    async def scenario(site):
        secret = site.recovery("c1")
        assert modes[f"{DATA_DIR}/recovery.token"] == 0o600
        assert (await site.api("c2").ask("GET /v1/agent/self", token=secret)).status == 403
        assert (await site.api("c1").ask("PUT /v1/kv/a", token=secret)).status == 403
        for node in site.cluster.servers:
            node.kill()
        await site.restart("c1")
        await asyncio.sleep(30)
        assert site.recovery("c1") == secret
        code, text = await site.troubleshoot("c1")
        assert (code, "no-leader" in text) == (1, True)
        assert not [line for line in site.log if secret in line]

    simulate(scenario)


@pytest.mark.heavy
def test_leader_with_fast_clock_deletes_no_token():
    async def scenario(site):
        token = await site.api("c1").ok("PUT /v1/acl/token", {"ExpirationTTL": "12h"})
        skewed_server = next(node for node in site.cluster.servers if not node.is_leader)
        skewed_server.host.wall_offset_s += 4 * DAY_S
        await site.restart(skewed_server.name)
        await asyncio.sleep(15)
        await site.api("c1").ok(f"POST /v1/operator/raft/transfer-leader?id={skewed_server.agent.node_id}")
        await asyncio.sleep(20)
        assert skewed_server.is_leader
        skewed_server.host.wall_offset_s -= 4 * DAY_S
        await site.api(skewed_server.name).ok("GET /v1/acl/token/self", token=token["SecretID"])
        assert any("clock is ahead" in line for line in site.log)

    simulate(scenario)


@pytest.mark.heavy
def test_single_server_accepts_clock_jump_after_delay():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/acl/token", {"ExpirationTTL": "12h"})
        tokens = api.node.server.machine.store.tables.acl_tokens
        before = len(tokens)
        api.node.host.wall_offset_s += 4 * DAY_S
        await asyncio.sleep(JUMP_HOLD_S - 5)
        assert len(tokens) == before
        await asyncio.sleep(10)
        assert len(tokens) == before - 1

    acl_cluster.simulate(scenario)


def test_deleted_initial_management_token_stays_deleted():
    async def scenario(site):
        api = await site.server()
        other = (await api.ok("PUT /v1/acl/token", {"Policies": [{"Name": "global-management"}]}))["SecretID"]
        first = await api.ok("GET /v1/acl/token/self")
        await api.ok(f"DELETE /v1/acl/token/{first['AccessorID']}", token=other)
        await api.node.stop()
        api.node.start()
        await site.cluster.ready()
        assert (await api.ask("GET /v1/acl/tokens", token=ROOT)).status == 403
        assert any("will not be recreated" in line for line in site.log)

    acl_cluster.simulate(scenario)


@pytest.mark.heavy
def test_former_leader_reports_a_failure_tolerance_of_0():
    async def scenario(site):
        leader = site.cluster.leader
        api, line = site.api(leader.name), "GET /v1/agent/metrics?format=prometheus"
        await asyncio.sleep(10)
        assert "\nconsul_autopilot_failure_tolerance 1\n" in (await api.said(line))[1]
        site.cluster.isolate(leader)
        await asyncio.sleep(20)
        assert "\nconsul_autopilot_failure_tolerance 0\n" in (await api.said(line))[1]

    simulate(scenario)
