"""Agents with little memory stream, queue or refuse large reads, and always get the memory back."""

import asyncio

import pytest

from pyconsul_agent.budget.large_reads import REPEAT_WAIT_S, SENDING_MAX, Reader
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.env.memory import AgentMemory
from tests.support.acl_cluster import HTTP_PORT, ROOT, simulate

MIB = 2**20
TREE = "GET /v1/kv/tree/?recurse"


async def server_with_tree(site):
    server = await site.server()
    for number in range(12):
        await server.ok(f"PUT /v1/kv/tree/{number}", "x" * 200_000)
    return server


def limit_reads(api, bytes_max):
    reads = api.node.agent._env.memory.large_reads
    reads.bytes_max = bytes_max
    return reads


@pytest.mark.parametrize("small_agent", ["server", "client"])
def test_reply_that_cannot_fit_is_refused_over_rpc_and_streamed_by_a_server(small_agent):
    async def scenario(site):
        server = await server_with_tree(site)
        client = await site.client(server)
        reads = limit_reads(server if small_agent == "server" else client, 2 * MIB)
        for _ in range(3):
            status, text = await client.said(TREE)
            assert status == 500 and "too large for an agent's memory limit, which leaves 2 MiB" in text
        assert len(await server.ok(TREE)) == 12
        assert len(await client.ok("GET /v1/kv/tree/0")) == 1
        assert reads.free_bytes == 2 * MIB

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("small_agent", ["server", "client"])
@pytest.mark.parametrize("form", ["{tree}&wait={number}s", "{tree}&index=1&wait={number}m", "{short_prefix}?recurse"])
def test_reads_that_fit_only_one_at_a_time_all_succeed(small_agent, form):
    async def scenario(site):
        server = await server_with_tree(site)
        client = await site.client(server)
        await client.ok("GET /v1/kv/tree/0")
        bytes_max = 4 * MIB if small_agent == "server" else 6 * MIB
        reads = limit_reads(server if small_agent == "server" else client, bytes_max)
        lines = [
            form.format(tree=TREE, number=number, short_prefix="GET /v1/kv/tree"[:-number]) for number in (1, 2, 3, 4)
        ]
        trees = await asyncio.gather(*map(client.ok, lines * 2))
        assert [len(tree) for tree in trees] == [12] * 8
        assert reads.free_bytes == bytes_max

    simulate(scenario)


@pytest.mark.parametrize(
    "path", ["health/service/web", "catalog/service/web", "catalog/service/web?cached", "internal/ui/services"]
)
def test_catalog_read_waits_for_memory_as_a_read_of_keys_does(path):
    async def scenario(site):
        server = await site.server()
        for number in range(4):
            service = {"ID": f"web-{number}", "Service": "web", "Tags": ["x" * 100_000]}
            await server.ok("PUT /v1/catalog/register", {"Node": "host", "Address": "192.0.2.1", "Service": service})
        client = await site.client(server)
        reads = limit_reads(server, 8 * MIB)
        with Reader(reads) as other_reader:
            other_reader.resize(8 * MIB)
            response = asyncio.ensure_future(client.ask(f"GET /v1/{path}", timeout_s=REPEAT_WAIT_S))
            await asyncio.sleep(3)
        assert (await response).status == 200

    simulate(scenario)


def test_read_is_refused_if_the_memory_stays_in_use():
    async def scenario(site):
        server = await server_with_tree(site)
        reads = limit_reads(server, 8 * MIB)
        with Reader(reads) as other_reader:
            other_reader.resize(8 * MIB)
            assert (await server.ask(TREE, timeout_s=2 * REPEAT_WAIT_S)).status == 429
        assert reads.free_bytes == 8 * MIB

    simulate(scenario)


@pytest.mark.gate
def test_client_with_96_mib_reads_8_mb_of_keys():
    async def scenario(site):
        server = await site.server()
        for number in range(20):
            await server.ok(f"PUT /v1/kv/tree/{number}", "x" * 400_000)
        client = await site.client(server)
        limit_reads(client, AgentMemory(96 * MIB).large_reads.bytes_max)
        assert len(await client.ok(TREE)) == 20

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("bytes_max", [8 * MIB, 1024 * MIB])
def test_clients_that_stop_reading_do_not_block_another_read(bytes_max):
    async def scenario(site):
        server = await server_with_tree(site)
        reads = limit_reads(server, bytes_max)
        links = [await open_stream(site.env.net, server.node.ip, HTTP_PORT) for _ in range(SENDING_MAX + 1)]
        for _, writer in links:
            writer.write(f"{TREE}&token={ROOT} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        await asyncio.sleep(1)
        assert reads.stalled
        assert (await server.ask(TREE, timeout_s=12)).status == 200
        for _, writer in links:
            writer.transport.abort()
        await asyncio.sleep(1)
        assert reads.free_bytes == bytes_max

    simulate(scenario)


@pytest.mark.gate
def test_read_transactions_that_fit_only_one_at_a_time_all_succeed():
    async def scenario(site):
        server = await server_with_tree(site)
        client = await site.client(server)
        limit_reads(client, 12 * MIB)
        bodies = [[{"KV": {"Verb": "get-tree", "Key": "tree/"[:length]}}] for length in (1, 2, 3, 4)]
        replies = await asyncio.gather(*(client.ok("PUT /v1/txn", body) for body in bodies))
        assert [len(reply["Results"]) for reply in replies] == [12] * 4

    simulate(scenario)


@pytest.mark.gate
def test_evicted_watch_keeps_its_wait_and_the_eviction_is_logged_once():
    async def scenario(site):
        client = await site.client(await site.server())
        caches = client.node.agent._env.memory.caches
        caches.bytes_max = 60_000
        index = (await client.ask("GET /v1/health/service/web?cached")).headers["x-consul-index"]
        started_at = site.world.loop.time()
        watcher = asyncio.ensure_future(client.ok(f"GET /v1/health/service/web?cached&index={index}&wait=32s"))
        await asyncio.sleep(20)
        for number in range(6):
            await client.ok(f"GET /v1/health/service/other{number}?cached")
        await watcher
        assert 32 <= site.world.loop.time() - started_at < 34
        assert sum("evicts entries that are in use" in line for line in site.log) == 1

    simulate(scenario)
