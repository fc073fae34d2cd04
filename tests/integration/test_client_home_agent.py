"""A client with several agents avoids a frozen one, returns to its own, and leaves no registration behind."""

import asyncio

import pytest

from pyconsul_agent import Cluster, Consul, LockTimeout, NoAnswer, sync
from pyconsul_agent.api import failover
from pyconsul_agent.api.serving import registration
from tests.support.waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.heavy

ROOT_TOKEN = "6f1c0b1e-5d0a-4c57-9a52-0d3f7b1f2a10"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT_TOKEN, "agent": ROOT_TOKEN}}


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(registration, "POLL_S", 0.02)
    monkeypatch.setattr(failover, "PROBE_INTERVAL_S", 0.05)


@pytest.fixture
async def agents():
    async with Cluster(servers=1, clients=1, acl=ACL) as cluster:
        yield cluster.clients[0], cluster.servers[0]


def make_client(agents, token=ROOT_TOKEN, kind=Consul):
    return kind([agent.url for agent in agents], token=token)


async def has_no_services(agent):
    return not await agent.client.agent.services()


async def test_sync_and_async_reads_fail_over_from_frozen_agent(agents, monkeypatch):
    monkeypatch.setattr(failover, "FAILOVER_TIMEOUT_S", 0.2)
    home, other = agents
    await other.kv.put("color", "blue")
    await home.hang()
    async with make_client(agents) as client:
        assert await client.kv.get("color", timeout=PATIENCE_S) == "blue"
    with make_client(agents, kind=sync.Consul) as blocking:
        assert await asyncio.to_thread(blocking.kv.get, "color", timeout=PATIENCE_S) == "blue"
    await home.heal()


async def test_registration_returns_to_home_agent_and_removes_copy(agents):
    home, other = agents
    async with make_client(agents) as client, client.registered("web", address="10.0.0.1", port=80, ttl=3):
        await home.kill()
        await eventually(other.client.agent.services)
        await home.restart()
        await eventually(lambda: has_no_services(other))
        assert (await home.client.agent.health("web-10.0.0.1-80")).status == "passing"
    assert await has_no_services(home)


async def test_stale_registration_copy_is_removed(agents):
    _, other = agents
    await other.service("web", id="web", address="10.0.0.1", port=80)
    async with make_client(agents) as client, client.registered("web", id="web", address="10.0.0.1", port=80, ttl=3):
        await eventually(lambda: has_no_services(other))


async def test_service_with_same_id_on_other_host_is_left_unchanged(agents):
    home, other = agents
    await other.service("web", id="web", address="10.0.0.2", port=80)
    async with make_client(agents) as client:
        async with client.registered("web", id="web", address="10.0.0.1", port=80):
            pass
        await home.kill()
        with pytest.raises(NoAnswer):
            await client.registered("web", id="web", address="10.0.0.1", port=80).__aenter__()
    assert (await other.client.agent.services())["web"].address == "10.0.0.2"


async def test_lock_waits_for_agent_where_token_can_create_sessions(agents):
    home, other = agents
    rules = f'key "job" {{ policy = "write" }} session "{home.name}" {{ policy = "write" }}'
    await other.client.acl.create_policy("job", rules)
    token = await other.client.acl.create_token(policies=["job"])
    async with make_client(agents, token.secret) as client:
        await home.kill()
        with pytest.raises(LockTimeout):
            await client.lock("job", timeout=0).acquire()
        await home.restart()
        async with client.lock("job", timeout=PATIENCE_S):
            assert [session.node for session in await other.client.sessions.all()] == [home.name]
