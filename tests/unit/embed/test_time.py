"""The agents' clock is turned: what is due happens, what happens outside is waited for."""

import asyncio
import contextlib
import http.client
import http.server
import socket
import threading
import time

import pytest

from pyconsul_agent import Agent, Cluster, ConsulError
from pyconsul_agent.env.embedded.loop_thread import FastForwardLoop
from scripts.lib.host.speed import SLOWNESS
from tests.support.loops import run_async
from tests.support.platforms import needs_loopback_addresses

HOST = "127.0.0.1"


async def test_dict_check_uses_http_api_durations(consul):
    web = await consul.service("web", check={"TTL": 30 * 10**9, "Timeout": None, "Interval": ""})
    await consul.advance("20s")  # real time passes too
    assert await web.status() == "passing"
    await consul.advance("11s")
    assert await web.status() == "critical"


@pytest.mark.gate
async def test_advancing_time_expires_ttl_checks_and_sessions(consul):
    web = await consul.service("web", ttl="30s")
    session = (await consul.send("PUT", "/v1/session/create", b'{"TTL": "60s"}')).json()["ID"]
    assert (await consul.send("PUT", f"/v1/kv/lock?acquire={session}")).json()
    started_at = time.monotonic()
    await consul.advance("20s")
    assert await web.status() == "passing"
    await consul.advance("11s")
    assert await web.status() == "critical"
    assert (await consul.kv.entry("lock")).session == session
    await consul.advance("10m")
    assert (await consul.kv.entry("lock")).session == ""
    assert time.monotonic() - started_at < 30 * SLOWNESS
    assert consul.is_leader


async def test_advancing_time_ends_lock_delay(consul):
    first, second = [
        (await consul.send("PUT", "/v1/session/create", b'{"LockDelay": "30s"}')).json()["ID"] for _ in range(2)
    ]
    assert (await consul.send("PUT", f"/v1/kv/lock?acquire={first}")).json()
    await consul.send("PUT", f"/v1/session/destroy/{first}")
    await consul.advance("20s")
    assert not (await consul.send("PUT", f"/v1/kv/lock?acquire={second}")).json()
    await consul.advance("11s")
    assert (await consul.send("PUT", f"/v1/kv/lock?acquire={second}")).json()


def test_advancing_time_waits_for_application_server():
    """It needs longer than a turned clock would leave it."""
    paths = []

    class Slow(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            paths.append(self.path)
            time.sleep(0.05)
            self.send_response(200)
            self.end_headers()

        def log_message(self, *words):
            pass

    async def main(url):
        async with Agent() as consul:
            web = await consul.service("web", check={"HTTP": url, "Interval": "10s", "Timeout": "4s"})
            await web.until("passing")
            for _ in range(5):
                await consul.advance("10s")
                assert await web.status() == "passing"

    with http.server.ThreadingHTTPServer((HOST, 0), Slow) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        try:
            run_async(main(f"http://{HOST}:{server.server_port}/health"))
        finally:
            server.shutdown()
            thread.join()
    assert len(paths) >= 5


@pytest.mark.heavy
async def test_cluster_shares_one_clock():
    async with Cluster(servers=3, clients=1) as cluster:
        leader, (victim,) = cluster.leader, cluster.clients
        await victim.kill()
        await cluster.advance("30s")
        assert cluster.leader is leader
        (check,) = (await leader.send("GET", f"/v1/health/node/{victim.name}")).json()
        assert (check["CheckID"], check["Status"]) == ("serfHealth", "critical")


@needs_loopback_addresses
async def test_unsupported_time_advance_reports_reason(consul):
    for invalid_duration in ("soon", "-1s", -1.0, float("inf"), float("nan")):
        with pytest.raises(ValueError):
            await consul.advance(invalid_duration)
    host, port = consul.http[0], 8301
    async with Agent(node_name="other", bootstrap=False, retry_join=[f"{host}:{port}"]) as other:
        with pytest.raises(ConsulError, match="the clock of other cannot be changed"):
            await other.advance("1s")


@pytest.mark.parametrize("more", [{}, {"bootstrap": False}])
@needs_loopback_addresses
async def test_joining_server_does_not_bootstrap(consul, more):
    await consul.kv.put("key", "first")
    async with Agent(node_name="other", retry_join=[f"{consul.http[0]}:8301"], **more) as other:
        assert await other.kv.get("key") == await consul.kv.get("key")
        assert not [line for line in other.log if "election won" in line]


async def test_concurrent_time_advances_complete(consul):
    web = await consul.service("web", ttl="30s")
    await asyncio.gather(consul.advance("20s"), consul.advance("31s"))
    assert await web.status() == "critical"


def test_clock_stops_advancing_without_waiter():
    async def main():
        loop = asyncio.get_running_loop()
        await asyncio.gather(
            loop.fast_forward_during(asyncio.sleep(1), 600), loop.fast_forward_during(asyncio.sleep(2), 600)
        )
        turning = asyncio.create_task(loop.fast_forward(600))
        await asyncio.sleep(0)
        turning.cancel()
        await asyncio.wait([turning])
        ahead_s = loop.skipped_s
        await asyncio.sleep(0.02)
        assert loop.skipped_s == ahead_s

    with asyncio.Runner(loop_factory=FastForwardLoop) as runner:
        runner.run(main())


def test_advancing_time_keeps_application_connections(consul):
    """The program's clock has not moved, so it could not foresee the end, and its next request would be lost."""
    with (
        contextlib.closing(http.client.HTTPConnection(*consul.http)) as idle,
        socket.create_connection(consul.http) as slow,
    ):
        idle.request("GET", "/v1/status/leader")
        idle.getresponse().read()
        slow.sendall(b"GET /v1/status/leader HTTP/1.1\r\n")
        consul.advance("3m")
        idle.request("PUT", "/v1/kv/color", "blue")
        assert idle.getresponse().read().strip() == b"true"
        slow.sendall(b"Host: consul\r\n\r\n")
        assert slow.recv(12) == b"HTTP/1.1 200"


@pytest.mark.gate
@pytest.mark.consul(http_config={"read_header_timeout": "1s"})
def test_slow_client_times_out_in_real_time(consul):
    with socket.create_connection(consul.http, timeout=5 * SLOWNESS) as slow:
        started_at = time.monotonic()
        slow.sendall(b"GET /v1/status/leader HTTP/1.1\r\n")
        consul.advance("30s")
        assert not slow.recv(12).startswith(b"HTTP/1.1 200")
        assert time.monotonic() - started_at >= 1
