"""On a machine with several addresses, an agent dials the server port from `bind_addr`."""

import asyncio
from unittest.mock import Mock

import pytest

from pyconsul_agent.app.network import remember_address
from pyconsul_agent.ops.cluster.recovery.operation import RecoveryOperation
from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.wire.netrpc import FirstByte
from tests.sim import enrollment_support
from tests.sim.single import with_agents
from tests.sim.source_address_support import record_sources

pytestmark = pytest.mark.gate


@pytest.fixture
def sources(monkeypatch):
    return record_sources(monkeypatch)


def test_calls_and_subscriptions_come_from_the_bind_address_unlike_gossip(sources):
    async def scenario(run):
        await run.put("client1", "key", "1")
        response = await run.ask("client1", "GET", "/v1/health/service/consul?index=1&wait=1s")
        assert response.headers["x-consul-query-backend"] == "streaming"
        assert sources[8300] - {"10.0.0.11"} == {"10.0.0.21"}
        assert "10.9.0.21" in sources[8301]

    with_agents(scenario)


def test_kernel_chooses_while_the_bind_address_is_gone(sources):
    async def scenario(run):
        network, client, server = run.world.network, run.nodes["client1"], run.nodes["server1"]
        for addresses in (["10.9.0.21"], ["10.9.0.21", "10.0.0.21"]):
            network.move_host(client.host, *addresses)
            sources.clear()
            _, writer = await client.process.call(
                lambda: client.agent.delegate._dialer.open(FirstByte.CONSUL, server.ip, 8300)
            )
            writer.transport.abort()
            assert sources[8300] == {addresses[-1]}

    with_agents(scenario)


def test_enrollment_renewal_raft_and_recovery_come_from_the_bind_address(sources):
    async def scenario(site):
        first = await site.found(enrollment={"certificate_ttl": "30s"})
        others = [await site.join(await site.token(role)) for role in ("server", "client")]
        first_expiry = site.grant(others[-1])["Ends"]
        await asyncio.sleep(30)
        assert site.grant(others[-1])["Ends"] > first_expiry
        env = make_env(site.world, first.host)
        remember_address(first.agent.options, env, Mock())  # as a real agent's process does
        await RecoveryOperation(env, DATA_DIR, f"{first.ip}:8300").survey()
        assert sources[8300] == {node.ip for node in (first, *others)}

    enrollment_support.simulate(scenario)
