"""The table of instances: what it asks Consul, how it follows changes, and what it serves in an outage."""

import asyncio
import random
import socket
import subprocess
import sys
import threading
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import aiohttp
import httpx
import pytest
import requests
from aiohttp import web

from pyconsul_agent import Agent, Cluster, Consul, ConsulError, PermissionDenied, Reply, TokenNotFound, sync
from pyconsul_agent.api.balancing import directory, discovery, tables
from pyconsul_agent.api.balancing.discovery import Attempts, Destinations
from pyconsul_agent.api.balancing.seen_changes import SEEN_CHANGES, SeenChanges
from pyconsul_agent.api.caller import Caller, run_blocking
from pyconsul_agent.api.calls import read_call
from pyconsul_agent.env import boot_clock
from tests.support.waiting import eventually

HOST = "web.service.consul"
URL = f"http://{HOST}/"
PATIENCE_S = 30.0
until = partial(eventually, timeout_s=PATIENCE_S, every_s=0.005)
CONNECT_ERRORS = (aiohttp.ClientConnectorError, httpx.ConnectError, requests.ConnectionError)
ACL = {
    "enabled": True,
    "default_policy": "deny",
    "tokens": {"initial_management": "6f1c0b1e-5d0a-4c57-9a52-0d3f7b1f2a10"},
}


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """A slow machine is no outage."""
    monkeypatch.setattr(tables, "LEADER_READ_TIMEOUT_S", PATIENCE_S)


@pytest.fixture
async def port():
    async def answer(request):
        return web.Response()

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, backlog=256).start()
    yield runner.addresses[0][1]
    await runner.cleanup()


@asynccontextmanager
async def library(name, url, **options):
    """A function that calls the service and returns the status."""

    async def by_aiohttp():
        async with http.get(URL) as answer:
            return answer.status

    async def by_httpx():
        return (await http.get(URL)).status_code

    async def in_thread():
        return (await asyncio.to_thread(http.get, URL, timeout=PATIENCE_S)).status_code

    async with AsyncExitStack() as stack:
        if name in ("aiohttp", "async httpx"):
            consul = await stack.enter_async_context(Consul(url, **options))
        else:
            consul = stack.enter_context(sync.Consul(url, **options))
        if name == "aiohttp":
            http = await stack.enter_async_context(aiohttp.ClientSession(connector=consul.connector()))
        elif name == "async httpx":
            transport = consul.httpx_transport(verify=False)
            http = await stack.enter_async_context(httpx.AsyncClient(transport=transport, timeout=PATIENCE_S))
        elif name == "httpx":
            http = stack.enter_context(httpx.Client(transport=consul.httpx_transport(verify=False)))
        else:
            http = stack.enter_context(requests.Session())
            http.mount("http://", consul.requests_adapter())
        yield {"aiohttp": by_aiohttp, "async httpx": by_httpx}.get(name, in_thread)


@pytest.fixture(params=["aiohttp", "async httpx", "httpx", "requests"])
def calling(request):
    return lambda url, **options: library(request.param, url, **options)


@pytest.fixture
def clock(monkeypatch):
    """Turns the client's clock forward."""
    offsets, now = [], boot_clock.now
    monkeypatch.setattr(boot_clock, "now", lambda: now() + sum(offsets))
    return offsets.append


def count_health_reads(agent):
    return sum("passing=true" in str(request) for request in agent.requests)


async def catch_connect_error(call):
    try:
        await call()
    except CONNECT_ERRORS as error:
        return error
    return None


async def test_clients_share_one_service_watch_until_closed(consul, calling, port):
    await consul.service("web", port=port)
    async with calling(consul.url) as first, calling(consul.url) as other:
        await first()
        assert await asyncio.gather(*(call() for call in (first, other) * 10)) == [200] * 20
        await until(lambda: count_health_reads(consul) >= 2)
        assert count_health_reads(consul) == 2
    names = [task.get_name() for task in asyncio.all_tasks()] + [thread.name for thread in threading.enumerate()]
    assert "watch of a service" not in names


async def test_client_takes_over_watch_of_closed_client(consul, port, monkeypatch):
    service = await consul.service("web", port=port)
    async with library("aiohttp", consul.url) as staying:
        async with library("aiohttp", consul.url) as leaving:
            assert (await leaving(), await staying()) == (200, 200)
        assert await staying() == 200
        monkeypatch.setattr(SEEN_CHANGES, "outdates", lambda *_: False)
        await service.set_status("critical")
        await until(lambda: catch_connect_error(staying))


async def test_watch_sees_changes_by_other_processes(consul, calling, port, monkeypatch):
    monkeypatch.setattr(SEEN_CHANGES, "outdates", lambda *_: False)
    service = await consul.service("web", port=port)
    async with calling(consul.url) as call:
        assert await call() == 200
        await service.set_status("critical")
        await until(lambda: catch_connect_error(call))


async def test_own_changes_are_visible_before_watch_fires(consul, calling, port, monkeypatch):
    async def late(table, caller):
        await caller.pause(10 * PATIENCE_S)

    monkeypatch.setattr(tables.Table, "follow", late)
    monkeypatch.setattr(tables, "EMPTY_READS_MAX", 0)
    service = await consul.service("web", port=port, ttl="30s")
    async with calling(consul.url) as call:
        for status in ("passing", "critical", "passing"):
            await service.set_status(status)
            assert bool(await catch_connect_error(call)) == (status == "critical")
        await consul.advance("31s")
        assert "no instance is passing" in str(await catch_connect_error(call))


def test_only_service_writes_invalidate_tables():
    changes = SeenChanges()

    def is_news(method, target, body=b"", index=0):
        version = changes.latest
        changes.note(method, target, body, Reply(200, index, b""))
        return changes.outdates(version, "web", "", 7)

    updates = (b'{"Status": "%s", "Output": "%d"}' % (status, n) for n, status in enumerate([b"a", b"a", b"b", b"a"]))
    assert [is_news("PUT", "/v1/agent/check/update/c", body) for body in updates] == [True, False, True, True]
    assert [is_news("GET", "/v1/health/service/web?passing", index=index) for index in (7, 8)] == [False, True]
    assert not any(is_news("GET", f"/v1/health/service/{other}", index=8) for other in ("db", "web?dc=dc2"))
    assert [is_news("PUT", "/v1/txn", body) for body in (b'[{"KV": {}}]', b'[{"Check": {}}]')] == [False, True]
    assert not is_news("PUT", "/v1/session/renew/a")


async def test_empty_table_refresh_is_throttled(consul, monkeypatch):
    now = boot_clock.now()
    monkeypatch.setattr(boot_clock, "now", lambda: now)
    async with library("aiohttp", consul.url) as call:
        for _ in range(20):
            assert await catch_connect_error(call)
        assert sum("stale" not in str(request) for request in consul.requests if "passing=true" in str(request)) == (
            1 + tables.EMPTY_READS_MAX
        )


async def test_cached_instances_are_used_for_one_hour_with_one_warning(consul, calling, port, clock, caplog):
    await consul.service("web", port=port)
    async with calling(consul.url) as call:
        assert await call() == 200
        await consul.kill()
        await until(lambda: caplog.records)
        clock(tables.USABLE_IN_OUTAGE_S - 10 * PATIENCE_S)
        assert [await call() for _ in range(3)] == [200] * 3
        clock(10 * PATIENCE_S)
        assert "did not respond" in str(await catch_connect_error(call))
        assert ["for up to 60 minutes" in record.getMessage() for record in caplog.records] == [True]
        await consul.restart()
        await consul.service("web", port=port)
        assert await call() == 200


@pytest.mark.heavy
async def test_discovery_survives_quorum_loss_with_few_requests(port, monkeypatch):
    async def client():
        return [await call() for _ in range(5)]

    async with Cluster(servers=3) as cluster:
        agent, *peers = cluster.servers
        await agent.service("web", port=port)
        async with library("aiohttp", agent.url) as call:
            statuses = await asyncio.gather(*(client() for _ in range(200)))
            for other in peers:
                await other.kill()
            await until(lambda: has_no_leader(agent))
            statuses += await asyncio.gather(*(client() for _ in range(200)))
            assert Counter(status for batch in statuses for status in batch) == {200: 2000}
            assert (
                count_health_reads(agent) <= 3
            )  # the table, its watch, and one more watch if the server's health changed
        monkeypatch.setattr(tables, "LEADER_READ_TIMEOUT_S", 0.05)
        async with library("requests", agent.url) as newcomer:
            assert await newcomer() == 200


async def has_no_leader(agent):
    return (await agent.send("GET", "/v1/status/leader")).json() == ""


async def test_lagging_server_does_not_revert_table(consul, port):
    class Lagging(Consul):
        async def send(self, method, target, body=b"", **options):
            targets.append(target)
            return Reply(200, 1, b"[]") if len(targets) == 2 else await super().send(method, target, body, **options)

    targets = []
    await consul.service("web", port=port)
    async with Lagging(consul.url) as client:
        await client.resolver().resolve(HOST)
        await until(lambda: len(targets) >= 3)
        assert "stale" not in targets[2] and await client.resolver().resolve(HOST)


def test_failing_watch_backs_off_and_warns_once(caplog):
    class Streaming(Caller):
        """HashiCorp's client agent, whose stream from a server is broken."""

        def __init__(self):
            self.time_s, self.asked = 0.0, 0

        def now(self):
            return self.time_s

        async def pause(self, seconds):
            self.time_s += seconds

        async def send(self, method, target, body=b"", timeout_s=None):
            self.asked += 1
            return Reply(500, 0, b"error reading from server: EOF") if "index=" in target else Reply(200, 9, b"[1]")

    caller, table = Streaming(), tables.Table(read_call("/v1/health/service/web", list, {}))
    assert run_blocking(table.value(caller, PATIENCE_S)) == [1]
    run_blocking(table.follow(caller))
    assert caller.time_s >= tables.IDLE_TIMEOUT_S > caller.asked and len(caplog.records) == 1


async def test_denied_token_cannot_use_instances_discovered_with_another_token(port):
    async with Agent(acl=ACL) as agent:
        await agent.service("web", port=port)
        empty_token = await agent.client.acl.create_token()
        async with (
            library("async httpx", agent.url, token=agent.token) as allowed,
            library("async httpx", agent.url, token=empty_token.secret) as denied_call,
        ):
            assert await allowed() == 200
            error = await catch_connect_error(denied_call)
            assert "the token may not read" in str(error)
            assert isinstance(error.__cause__, PermissionDenied)


async def test_deleted_token_is_not_treated_as_outage(port):
    async with Agent(acl=ACL) as agent:
        service = await agent.service("web", port=port)
        token = await agent.client.acl.create_token(policies=["global-management"])
        async with library("async httpx", agent.url, token=token.secret) as call:
            assert await call() == 200
            await agent.client.acl.delete_token(token.accessor)
            await service.set_status("passing")
            assert isinstance((await catch_connect_error(call)).__cause__, TokenNotFound)


async def test_tables_and_their_watches_are_bounded(consul, monkeypatch):
    monkeypatch.setattr(directory, "TABLES_MAX", 3)
    async with Consul(consul.url) as client:
        for number in range(10):
            with pytest.raises(OSError, match="no instance"):
                await client.resolver().resolve(f"s{number}.service.consul")
        await until(lambda: [task.get_name() for task in asyncio.all_tasks()].count("watch of a service") == 3)


async def test_selection_honors_weights(consul, monkeypatch):
    monkeypatch.setattr(discovery, "random", random.Random(1))
    for port, weight in ((1, 1), (2, 99)):
        body = b'{"Name": "web", "ID": "%d", "Port": %d, "Weights": {"Passing": %d}}' % (port, port, weight)
        await consul.send("PUT", "/v1/agent/service/register", body)
    await anext(instances async for instances in consul.client.watch_instances("web") if len(instances) == 2)
    async with Consul(consul.url) as client:
        firsts = Counter([(await client.resolver().resolve(HOST))[0]["port"] for _ in range(1000)])
    assert 1 <= firsts[1] <= 30


async def test_refusing_instance_is_avoided(consul, calling, port, monkeypatch):
    avoided_ports, avoid = [], Destinations.avoid
    monkeypatch.setattr(discovery, "AVOID_AFTER_FAILURE_S", 10 * PATIENCE_S)
    monkeypatch.setattr(
        Destinations, "avoid", lambda found, place: (avoided_ports.append(place[1]), avoid(found, place))
    )
    monkeypatch.setattr(
        Destinations,
        "_weighted_order",
        lambda found: sorted(found._all, key=lambda destination: destination[1] == port),
    )
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        await consul.service("web", id="refuses", port=refusing.getsockname()[1])
        service = await consul.service("web", port=port)
        async with calling(consul.url) as call:
            assert [await call() for _ in range(3)] == [200] * 3
            await service.set_status("passing")  # a new read keeps what is known
            assert await call() == 200
        assert avoided_ports == [refusing.getsockname()[1]]


def test_avoided_instance_is_last_resort_and_recovers(clock):
    destinations = Destinations([(("a", 1), 1), (("b", 1), 1)], is_ordered=True)
    assert Attempts(destinations, "POST", is_replayable=False).advance(was_connected=False)
    assert list(destinations) == [("b", 1), ("a", 1)]
    clock(discovery.AVOID_AFTER_FAILURE_S)
    assert list(destinations) == [("a", 1), ("b", 1)]


def test_sync_change_watch_starts_on_creation():
    with sync.Agent() as agent, sync.Consul(agent.url) as consul:
        changes = consul.watch_changes(prefix="app/", timeout=PATIENCE_S)
        agent.kv.put("app/color", "pink")
        assert next(changes).key == "app/color"


@pytest.mark.parametrize("is_away", [False, True])
async def test_calls_wait_for_change_watch_to_start(consul, is_away):
    async with Consul(consul.url) as client:
        if is_away:
            await consul.kill()
        changes = client.watch_changes(prefix="app/", timeout=PATIENCE_S)
        if is_away:
            with pytest.raises(ConsulError, match="did not respond"):
                await client.kv.entries("app/")
            await consul.restart()
        assert await client.kv.entries("app/") == []
        await consul.kv.put("app/color", "pink")
        assert (await anext(changes)).key == "app/color"


FORK = """
import os, sys, threading
from pyconsul_agent import sync
from pyconsul_agent.api.caller import run_blocking
with sync.Consul(sys.argv[1]) as consul:
    assert run_blocking(consul._directory.destinations("web.service.consul"))
    if pid := os.fork():
        assert os.waitpid(pid, 0)[1] == 0
    assert run_blocking(consul._directory.destinations("web.service.consul"))
    assert [thread.name for thread in threading.enumerate()].count("watch of a service") == 1
"""


@pytest.mark.gate
def test_forked_child_has_own_watch(consul):
    consul.service("web", port=1)
    subprocess.run([sys.executable, "-c", FORK, consul.url], check=True, timeout=2 * PATIENCE_S)
