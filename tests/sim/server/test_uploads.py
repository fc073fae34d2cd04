"""Request bodies share a twelfth of an agent's memory, whether they arrive over HTTP or as RPCs."""

import asyncio
from collections import Counter

import pytest

from pyconsul_agent.app import compose
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.sim.cluster import HTTP_PORT
from pyconsul_agent.sim.http_client import encode, read_response
from tests.support.acl_cluster import ROOT, simulate

pytestmark = pytest.mark.gate

LIMIT_BYTES = 24 * 2**20
VALUE = b"x" * 300_000
FITTING_COUNT = 7
"""Six values leave some of the 2 MiB."""


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(compose, "read_memory_limit", lambda read: LIMIT_BYTES)


def uploads_of(api):
    return api.node.agent._env.memory.uploads


async def start(site, role):
    limits = {"state_max_bytes": -1, "kv_max_value_size": 4_000_000}
    server = await site.server(limits=limits)
    return server if role == "server" else await site.client(server, limits=limits)


async def send(site, api, data):
    reader, writer = await open_stream(site.env.net, api.node.ip, HTTP_PORT, timeout_s=5)
    writer.write(data)
    await asyncio.sleep(0.05)
    return reader, writer


def unfinished(framing):
    if framing == "chunked":
        head = f"PUT /v1/kv/large HTTP/1.1\r\nHost: a\r\nX-Consul-Token: {ROOT}\r\nTransfer-Encoding: chunked\r\n\r\n"
        return head.encode() + b"%x\r\n" % len(VALUE) + VALUE, b"\r\n0\r\n\r\n"
    request = encode("a", "PUT", "/v1/kv/large", VALUE, token=ROOT, keep_alive=True)
    return request[:-10], request[-10:]


@pytest.mark.parametrize("framing", ["length", "chunked"])
@pytest.mark.parametrize("role", ["server", "client"])
def test_stalled_uploads_starve_nothing_and_give_way(role, framing):
    async def scenario(site):
        api = await start(site, role)
        session = (await api.ok("PUT /v1/session/create", {"TTL": "10s"}))["ID"]
        beginning, rest = unfinished(framing)
        stalled = [await send(site, api, beginning) for _ in range(FITTING_COUNT)]
        refused = await api.ask("PUT /v1/kv/other", VALUE)
        assert (refused.status, refused.headers["x-pyconsul-error"]) == (429, "uploads-overloaded")
        assert b"leaves 2 MiB" in refused.body
        assert (await api.said("GET /v1/kv/other"))[0] == 404
        assert await api.ok("PUT /v1/kv/small", b"x" * 16_384) is True
        await api.ok(f"PUT /v1/session/renew/{session}")

        await asyncio.sleep(5)
        assert await api.ok("PUT /v1/kv/other", VALUE) is True
        for _, writer in stalled:
            writer.write(rest)
        assert [(await read_response(reader)).status for reader, _ in stalled[:1]] == [408]
        await asyncio.sleep(2)
        assert uploads_of(api).used_bytes == 0
        for _, writer in stalled:
            writer.transport.abort()

    simulate(scenario)


@pytest.mark.parametrize("role", ["server", "client"])
def test_lone_upload_and_snapshot_pass_whatever_their_size_and_however_slowly(role):
    async def scenario(site):
        api = await start(site, role)
        value = site.world.draw("value").randbytes(3_000_000)
        request = encode("a", "PUT", "/v1/kv/huge", value, token=ROOT)
        reader, writer = await send(site, api, request[:100_000])
        await asyncio.sleep(30)
        writer.write(request[100_000:])
        assert (await read_response(reader)).status == 200
        writer.transport.abort()
        await api.ok("PUT /v1/snapshot", (await api.ask("GET /v1/snapshot")).body)
        assert (await api.ask("GET /v1/kv/huge?raw")).body == value
        assert uploads_of(api).used_bytes == 0

    simulate(scenario)


def test_memory_returns_after_a_disconnection_a_bad_chunk_and_a_pipeline():
    async def scenario(site):
        api = await start(site, "server")
        _, writer = await send(site, api, unfinished("length")[0])
        assert uploads_of(api).used_bytes == len(VALUE)
        writer.transport.abort()
        reader, writer = await send(site, api, unfinished("chunked")[0] + b"no chunk")
        assert (await read_response(reader)).status == 400
        writer.transport.abort()
        request = encode("a", "PUT", "/v1/kv/queued", b"x" * 10_000, token=ROOT, keep_alive=True)
        reader, writer = await send(site, api, 50 * request)
        await asyncio.sleep(5)
        assert (await reader.read(100_000)).count(b" 200 OK") == 50
        assert (uploads_of(api).used_bytes, uploads_of(api).arriving) == (0, {})
        writer.transport.abort()

    simulate(scenario)


@pytest.mark.parametrize("size", [50_000, len(VALUE)])
def test_server_refuses_the_excess_of_a_client_that_has_more_memory(size):
    async def scenario(site):
        server = await start(site, "server")
        client = await site.client(server)
        client.node.agent._env.memory.uploads.bytes_max = 2**40
        server.node.host.disk.sync_delay_s = 0.2
        writes = [client.said(f"PUT /v1/kv/{number}", b"x" * size) for number in range(4_000_000 // size)]
        small_writes = [client.said(f"PUT /v1/kv/small/{number}", "x") for number in range(20)]
        replies = await asyncio.gather(*writes, *small_writes)
        statuses = [status for status, _ in replies]
        assert Counter(statuses[: len(writes)]).keys() == {200, 429}
        assert set(statuses[len(writes) :]) == {200}
        assert all("too many large requests at once" in text for status, text in replies if status == 429)
        stored = {str(number) for number, status in enumerate(statuses[: len(writes)]) if status == 200}
        assert set(await client.ok("GET /v1/kv/?keys&separator=/")) == {*stored, "small/"}
        assert await client.ok("PUT /v1/kv/later", b"x" * size) is True
        assert (uploads_of(server).used_bytes, uploads_of(server).arriving) == (0, {})

    simulate(scenario)
