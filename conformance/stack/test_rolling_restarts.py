"""Applications in a secured cluster do not notice rolling restarts, even if they never retry."""

import asyncio
import json
from functools import partial

import pytest

from conformance.clients.installs import go_program
from conformance.differences.outages import CLIENT, SERVERS, Scenario, Site
from pyconsul_agent.env.real_net import RealNet
from scripts.lib.host.speed import SLOWNESS
from tests.support.waiting import wait_for

ROUNDS = 5


@pytest.mark.long
def test_rolling_restarts_cause_no_error_lost_lock_or_vault_failover(lived_in):
    client = lived_in.client
    client.write("go.token", lived_in.admin)
    client.start("go-lock", go_program("go"), "hold", "locks/go", token="go.token")
    wait_for(lambda: "held" in client.log("go-lock"), "Go holds its lock")

    def vault_active_since():
        return json.loads(lived_in.vault("status -format=json"))["active_time"]

    async def restart_under_applications():
        site = Site(RealNet(), dict.fromkeys((*SERVERS, CLIENT), "127.0.0.1"), lived_in.admin)
        scenario = Scenario(site, pause_s=0.25, burst_pause_s=0.01, late_after_s=SLOWNESS)
        outcomes = []
        async with scenario.running((CLIENT,), client_node=client.name):
            for server in lived_in.servers * ROUNDS:
                restart = partial(asyncio.to_thread, server.run, "systemctl restart pyconsul")
                outcomes.append(await scenario.observe(restart))
        return outcomes

    active_since = vault_active_since()
    with client.inside():
        outcomes = asyncio.run(restart_under_applications())
    slowest_s = max(outcome.slowest_request_s for outcome in outcomes)
    print(f"{sum(outcome.write_count for outcome in outcomes)} writes; the slowest request took {slowest_s:.1f} s")
    assert [fault for outcome in outcomes for fault in outcome.faults] == []
    assert client.log("go-lock").split() == ["held"]
    assert vault_active_since() == active_since
    lived_in.assert_unharmed()
