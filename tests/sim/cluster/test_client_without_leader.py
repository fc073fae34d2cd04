"""The Python client logs that its instances and settings may be out of date while its server has no leader."""

import asyncio
import logging
import math
from contextlib import asynccontextmanager

import pytest
from pydantic import BaseModel

from pyconsul_agent.api.balancing.tables import LEADER_CHECK_INTERVAL_S, Table
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.calls import read_call
from pyconsul_agent.api.live_settings import LiveSettings
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.transport import build_reply
from tests.sim.cluster_support import run_example


class SimulatedCaller(Caller):
    """Calls a simulated agent, and records its responses about the leader."""

    def __init__(self, run, node):
        self._run, self._node = run, node
        self.leaders = []

    async def send(self, method, target, body=b"", timeout_s=None, token=None):
        response = await self._run.ask(self._node, method, target, body, timeout_s=100)
        reply = build_reply(response.status, lambda name: response.headers.get(name.lower()), response.body)
        if target.startswith("/v1/status/leader"):
            self.leaders.append(reply.json())
        return reply

    def now(self):
        return asyncio.get_running_loop().time()


@asynccontextmanager
async def watched_table(run, caller):
    await run.offer("client1", "web", 80)
    await run.registered(run.nodes["client1"], "web")
    await run.equal()
    table = Table(read_call("/v1/health/service/web", list, {}), "web")
    assert await table.value(caller, math.inf)
    table.claim(caller)
    watch = asyncio.create_task(table.follow(caller))
    yield table
    assert watch.cancel()
    await asyncio.wait([watch])


def separate_servers(run):
    servers = run.cluster.servers
    for position, server in enumerate(servers):
        run.world.network.cut(server.host, servers[position - 1].host)


@pytest.mark.gate
@pytest.mark.parametrize("is_isolated", [False, True], ids=["no leader", "isolated server"])
def test_table_logs_start_and_end_of_outage_once(caplog, is_isolated):
    caplog.set_level(logging.INFO, LOG.name)

    async def scenario(run):
        follower = run.follower()
        caller = SimulatedCaller(run, follower.name if is_isolated else "client1")
        async with watched_table(run, caller) as table:
            if is_isolated:
                run.cluster.isolate(follower)
            else:
                separate_servers(run)
            await asyncio.sleep(200)
            assert await table.value(caller, math.inf)
            (warning,) = caplog.messages
            assert "instances of web may be out of date" in warning
            run.cluster.heal()
            await asyncio.sleep(200)
            assert caplog.messages[1:] == ["the server that lists the instances of web has a leader again"]
        assert len(caller.leaders) <= 400 / LEADER_CHECK_INTERVAL_S

    run_example(scenario)


@pytest.mark.gate
def test_table_does_not_log_an_election_that_coincides_with_its_check(caplog):
    caplog.set_level(logging.INFO, LOG.name)

    async def scenario(run):
        caller = SimulatedCaller(run, "client1")
        async with watched_table(run, caller):
            await asyncio.sleep(55)
            separate_servers(run)
            await run.cluster.until("a check finds no leader", lambda: caller.leaders == [""], 15)
            run.cluster.heal()
            await asyncio.sleep(150)
        assert caller.leaders[-1] and not caplog.messages

    run_example(scenario)


@pytest.mark.gate
def test_live_settings_report_a_missing_leader(caplog):
    class Shop(BaseModel):
        color: str

    async def scenario(run):
        await run.put("client1", "shop/color", "blue")
        async with LiveSettings(SimulatedCaller(run, "client1"), Shop, "shop", None, None) as settings:
            await asyncio.sleep(5)
            separate_servers(run)
            await run.cluster.until("the error is set", lambda: settings.error is not None, 100)
            run.cluster.heal()
            await run.cluster.until("the error is cleared", lambda: settings.error is None, 100)
        assert caplog.text.count("is waiting for Consul") == 1

    run_example(scenario)
