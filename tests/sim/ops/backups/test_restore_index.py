"""A restore raises the index of reads, so that every watcher notices it. One key and replicated lists keep theirs."""

import asyncio
import base64
import json

import pytest

from pyconsul_agent.server.reads.blocking import POST_RESTORE_WINDOW_S
from tests.sim import enrollment_support, takeover_support
from tests.support.acl_cluster import API, ROOT, simulate
from tests.support.journal_api import restart
from tests.support.watching.paths import CACHED_PATHS, OF_SERVERS

KEY = "/v1/kv/app/a"
TREE = "/v1/kv/app/?recurse"
HEALTH = "/v1/health/service/web"
REPLICATED_LISTS = (
    "/v1/acl/policies",
    "/v1/acl/roles",
    "/v1/acl/tokens",
    "/v1/config/",
    "/v1/internal/federation-states",
)


def web(port):
    return {"Node": "x", "Address": "10.1.0.1", "Service": {"Service": "web", "Port": port}}


async def read(api, path, index=0, token=ROOT):
    """Return the index of a read, and for how many whole seconds it has blocked."""
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    query = f"{'&' if '?' in path else '?'}index={index}&wait=10s" if index else ""
    response = await api.ask(f"GET {path}{query}", token=token)
    return int(response.headers.get("x-consul-index", 0)), int(loop.time() - started_at)


async def save_and_change(api, token=ROOT):
    """Return a snapshot, and the index of a later state that changes a key and a service."""
    await api.ok(f"PUT {KEY}", "1", token=token)
    await api.ok("PUT /v1/catalog/register", web(1), token=token)
    archive = (await api.ask("GET /v1/snapshot", token=token)).body
    await api.ok("PUT /v1/catalog/register", web(2), token=token)
    await api.ok(f"PUT {KEY}", "2", token=token)
    lost_index, _ = await read(api, KEY, token=token)
    return archive, lost_index


@pytest.mark.gate
def test_reads_report_a_higher_index_after_a_restore():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server)
        archive, lost_index = await save_and_change(server)
        await server.ok("PUT /v1/snapshot", archive)
        paths = [
            path for path in (*CACHED_PATHS, *OF_SERVERS) if not path.startswith("/v1/kv/app/") and "{" not in path
        ]
        paths += [TREE, f"{HEALTH}?cached", "/v1/catalog/services?cached"]
        paths = [path for path in paths if path not in REPLICATED_LISTS]
        for api in (server, client):
            for _ in range(3):  # a repeated read is served from caches
                indexes = {path: (await read(api, path))[0] for path in paths}
                assert {path: index for path, index in indexes.items() if 0 < index <= lost_index} == {}
            assert sum(map(bool, indexes.values())) > len(paths) - 5  # the others are errors without an index

    simulate(scenario)


@pytest.mark.gate
def test_replicated_lists_return_to_their_saved_index():
    """Consul's secondary datacenters copy rows with an old `ModifyIndex` only after the list's index has fallen."""

    async def scenario(site):
        server = await site.server()

        async def write_rows(name):
            await server.ok("PUT /v1/acl/policy", {"Name": name})
            await server.ok("PUT /v1/acl/role", {"Name": name})
            await server.ok("PUT /v1/acl/token", {"Description": name})
            await server.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": name})

        async def indexes():
            return {path: (await read(server, path))[0] for path in REPLICATED_LISTS}

        await write_rows("saved")
        await asyncio.sleep(5)  # the leader stores its federation state
        saved_indexes = await indexes()
        assert min(saved_indexes.values()) > 1
        archive = (await server.ask("GET /v1/snapshot")).body
        await write_rows("lost")
        lost_index, _ = await read(server, "/v1/acl/policies")
        await server.ok("PUT /v1/snapshot", archive)
        assert await indexes() == saved_indexes
        assert await read(server, "/v1/acl/policies", lost_index) == (saved_indexes["/v1/acl/policies"], 1)

    simulate(scenario)


@pytest.mark.gate
def test_watchers_notice_a_restore_after_a_restart_and_do_not_spin():
    async def scenario(site):
        server = await site.server()
        archive, lost_index = await save_and_change(server)
        await server.ok("PUT /v1/snapshot", archive)
        await server.ask("GET /v1/snapshot")  # the next start reads a snapshot that the server has written itself
        await restart(site, server)
        await asyncio.sleep(POST_RESTORE_WINDOW_S)
        (entry,) = await server.ok(f"GET {KEY}")
        restore_index, _ = await read(server, TREE)
        assert entry["ModifyIndex"] < lost_index < restore_index
        assert await read(server, TREE, lost_index) == (entry["ModifyIndex"], 1)
        assert await read(server, TREE, entry["ModifyIndex"]) == (restore_index, 1)
        assert await read(server, TREE, restore_index) == (restore_index, 10)
        assert await read(server, KEY, lost_index) == (entry["ModifyIndex"], 1)
        assert await read(server, KEY, entry["ModifyIndex"]) == (entry["ModifyIndex"], 10)
        assert await server.ok(f"PUT {KEY}?cas={(await read(server, KEY))[0]}", "3") is True

    simulate(scenario)


@pytest.mark.gate
def test_watchers_notice_a_cluster_that_is_rebuilt_from_a_snapshot():
    async def scenario(site):
        old_server = await site.found()
        await takeover_support.wait_until_leader(site, old_server)
        archive, lost_index = await save_and_change(API(site.env.net, old_server), site.admin)
        old_server.kill(power_loss=True)
        await asyncio.sleep(5)
        server = takeover_support.restore(site, site.add(), archive)
        await takeover_support.wait_until_leader(site, server)
        api = API(site.env.net, server)
        index, waited_s = await read(api, HEALTH, lost_index, site.admin)
        assert (index > lost_index, waited_s) == (True, 1)
        for path in (KEY, TREE):
            index, waited_s = await read(api, path, lost_index, site.admin)
            assert (index < lost_index, waited_s) == (True, 1)

    enrollment_support.simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("at_client", [False, True])
def test_prefix_watcher_that_skips_old_rows_until_its_index_falls_gets_the_restored_values(at_client):
    async def scenario(site):
        server = await site.server()
        api = await site.client(server) if at_client else server
        archive, _ = await save_and_change(server)
        values = []

        async def watch():
            index = 0
            while True:
                response = await api.ask(f"GET {TREE}&index={index}&wait=30s")
                values.extend(row["Value"] for row in json.loads(response.body) if row["ModifyIndex"] > index)
                new_index = int(response.headers["x-consul-index"])
                index = 0 if new_index < index else new_index

        watcher = asyncio.create_task(watch())
        await asyncio.sleep(1)
        await server.ok("PUT /v1/snapshot", archive)
        await asyncio.sleep(5)
        watcher.cancel()
        assert [base64.b64decode(value) for value in values] == [b"2", b"1"]

    simulate(scenario)
