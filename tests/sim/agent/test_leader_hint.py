"""A client agent sends calls straight to the leader, and a wrong guess costs nothing but a hop."""

import asyncio
from collections import Counter
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from pyconsul_agent.client.router import Router
from pyconsul_agent.client.server_list import REBALANCE_MIN_S
from pyconsul_agent.errors import RPCError
from pyconsul_agent.runtime.rpc.session import ServerSession
from pyconsul_agent.sim.owner import CURRENT_OWNER
from tests.support.example_cluster import WARM, example


def client_router(site):
    return site.client.agent.delegate._router


def put_first(site, node):
    router = client_router(site)
    assert router._list.set_order(sorted(router.servers, key=lambda server: server.name != node.name))


@contextmanager
def servers_called(site, method):
    """Count the client agent's calls of one method, by the name of the server."""
    counts, real = Counter(), ServerSession.call

    def call(session, name, *arguments, **options):
        if name == method and CURRENT_OWNER.get().name.startswith(site.client.name):
            pool = client_router(site)._pool
            counts.update(server.name for server, other in pool._sessions.items() if other is session)
        return real(session, name, *arguments, **options)

    with patch.object(ServerSession, "call", call):
        yield counts


async def until_hint_is_leader(site):
    for _ in range(40):
        await site.at(site.client).ask("GET /v1/kv/a")
        hint, leader = client_router(site).hinted_leader, site.site.cluster.leader
        if hint and leader and hint.name == leader.name:
            return leader
        await asyncio.sleep(0.5)
    raise AssertionError("the client agent does not find the leader")


@pytest.mark.heavy_variants
@pytest.mark.parametrize(
    ("line", "method", "at_leader"),
    [
        ("PUT /v1/kv/a", "KVS.Apply", True),
        ("DELETE /v1/kv/b", "KVS.Apply", True),
        ("GET /v1/kv/a", "KVS.Get", True),
        ("GET /v1/health/service/web", "Health.ServiceNodes", True),
        ("GET /v1/kv/a?stale", "KVS.Get", False),
        ("GET /v1/health/service/web?stale", "Health.ServiceNodes", False),
        ("GET /v1/kv/a?index=1", "KVS.Get", False),
    ],
)
def test_client_calls_leader_directly_except_for_stale_and_blocking_reads(line, method, at_leader):
    async def scenario(site):
        await until_hint_is_leader(site)
        put_first(site, site.follower)
        connection = await site.line(site.client)
        with servers_called(site, method) as call_counts:
            for _ in range(2 * WARM):
                connection.writer.write(f"{line} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
                assert (await connection.answer()).status == 200
        assert call_counts == {(site.leader if at_leader else site.follower).name: 2 * WARM}

    example(scenario)


@pytest.mark.gate
def test_bad_request_keeps_leader_hint():
    async def scenario(site):
        await until_hint_is_leader(site)
        api = site.at(site.client)
        with servers_called(site, "KVS.Apply") as call_counts:
            for _ in range(10):
                assert (await api.ask("PUT /v1/kv/a?acquire=unknown")).status == 500
                await asyncio.sleep(0.3)
        assert call_counts == {site.leader.name: 10}

    example(scenario)


@pytest.mark.heavy
def test_stale_hint_is_corrected_on_rebalance(monkeypatch):
    monkeypatch.setattr(Router, "leader_elected", lambda router, name: None)

    async def scenario(site):
        await until_hint_is_leader(site)
        await site.api.ok("POST /v1/operator/raft/transfer-leader")
        await asyncio.sleep(REBALANCE_MIN_S + 5)
        assert client_router(site).hinted_leader.name == site.site.cluster.leader.name != site.leader.name

    example(scenario)


@pytest.mark.gate
def test_hint_follows_transfer_without_failed_writes():
    async def scenario(site):
        await until_hint_is_leader(site)
        await site.api.ok("POST /v1/operator/raft/transfer-leader")
        for _ in range(20):
            await site.at(site.client).ok("PUT /v1/kv/a", "2")
            await asyncio.sleep(0.05)
        assert await until_hint_is_leader(site) is not site.leader

    example(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("first", ["leader", "follower"])
def test_frozen_leader_is_avoided_after_one_failed_write(first):
    async def scenario(site):
        await until_hint_is_leader(site)
        put_first(site, getattr(site, first))
        api, loop = site.at(site.client), asyncio.get_running_loop()
        site.leader.process.pause()
        started_at = loop.time()
        assert (await api.ask("PUT /v1/kv/a", "2")).status == 500
        with servers_called(site, "KVS.Apply") as call_counts:
            await api.ok("PUT /v1/kv/a", "3")
            assert loop.time() - started_at < 4
            for _ in range(3):  # each of these errors rotates the list
                assert (await api.ask("PUT /v1/kv/a?dc=none")).status == 500
                await api.ok("PUT /v1/kv/a", "4")
        assert site.leader.name not in call_counts
        site.leader.process.resume()

    example(scenario)


@pytest.mark.heavy
def test_unreachable_leader_is_called_through_follower():
    async def scenario(site):
        await until_hint_is_leader(site)
        site.site.world.network.block_port(site.client.ip, site.leader.ip, 8300)
        await asyncio.sleep(8)
        with servers_called(site, "KVS.Apply") as call_counts:
            for _ in range(20):
                await asyncio.wait_for(site.at(site.client).ok("PUT /v1/kv/a", "2"), 0.5)
                await asyncio.sleep(1)
        assert site.leader.name not in call_counts

    example(scenario)


@pytest.mark.gate
def test_follower_reporting_forwarding_error_is_not_avoided():
    async def scenario(site):
        await until_hint_is_leader(site)
        router = client_router(site)
        frozen_leader = router.hinted_leader
        followers = [server for server in router.servers if server != frozen_leader]
        router.should_retry(frozen_leader, RPCError("rpc error making call: EOF"), 0.0)
        for follower in followers:
            router.should_retry(follower, RPCError("rpc error making call: rpc error making call: EOF"), 0.0)
            assert router.first() != frozen_leader
        assert router.unreachable == (frozen_leader,)

    example(scenario)
