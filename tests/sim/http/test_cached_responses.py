"""A repeated `?cached` request gets stored bytes, but only while its handler would give the same."""

import asyncio
import json
from unittest.mock import patch

import pytest

from pyconsul_agent.agent.cache import reads as cache
from pyconsul_agent.agent.cache import subscriptions
from tests.support.acl_cluster import ROOT, rule
from tests.support.example_cluster import example

ACLS = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "agent": ROOT}}
HEALTH = "/v1/health/service/web?cached"


def counted_lookups():
    return patch.object(cache.Cache, "get", autospec=True, side_effect=cache.Cache.get)


def without_date(response):
    return response.status, {**response.headers, "date": ""}, response.body


@pytest.mark.heavy_variants
@pytest.mark.parametrize("place", ["client", "follower"])
@pytest.mark.parametrize("path", [HEALTH, "/v1/catalog/service/web?cached", "/v1/catalog/services?cached"])
def test_cached_bytes_match_handler_and_track_changes(path, place):
    async def scenario(site):
        line = await site.line(getattr(site, place))
        for number, name in ((3, "web"), (4, "db"), (5, "web")):
            await line.warm(path)
            with counted_lookups() as lookups:
                cached_reply = await line.get(path)
                assert not lookups.called
            assert cached_reply.headers["x-cache"] == "HIT"
            assert without_date(cached_reply) == without_date(await line.get(path, f"X-Unique: {number}\r\n"))
            await site.register(number, name=name)
            await asyncio.sleep(1.5)
            assert without_date(await line.get(path)) == without_date(await line.get(path, f"X-Other: {number}\r\n"))

    example(scenario)


@pytest.mark.gate
def test_age_header_increases_during_server_outage():
    async def scenario(site):
        line = await site.line(site.client)
        assert (await line.warm(HEALTH)).headers["age"] == "0"
        for server in site.site.cluster.servers:
            server.kill()
        await asyncio.sleep(5)
        before = int((await line.warm(HEALTH)).headers["age"])
        await asyncio.sleep(10)
        assert int((await line.get(HEALTH)).headers["age"]) == before + 10

    example(scenario)


@pytest.mark.gate
def test_revoked_caller_gets_no_cached_response():
    async def scenario(site):
        secret = await site.api.token(rule("service", "web", "read") + rule("node_prefix", "", "read"))
        line, header = await site.line(site.follower), f"X-Consul-Token: {secret}\r\n"
        await asyncio.sleep(1)
        assert len(json.loads((await line.warm(HEALTH, header)).body)) == 2
        await site.api.change(secret, rule("node_prefix", "", "read"))
        await asyncio.sleep(0.5)
        assert json.loads((await line.warm(HEALTH, header)).body) == []
        await site.api.revoke(secret)
        await asyncio.sleep(0.5)
        assert (await line.get(HEALTH, header)).status == 403

    example(scenario, acl=ACLS)


@pytest.mark.gate
def test_responses_are_not_cached_when_agent_cache_is_disabled():
    async def scenario(site):
        line = await site.line(site.client)
        assert "x-cache" not in (await line.warm(HEALTH)).headers
        await site.register(3)
        assert len(json.loads((await line.get(HEALTH)).body)) == 3

    example(scenario, http_config={"use_cache": False})


@pytest.mark.heavy
def test_response_cache_hits_keep_entry_alive(monkeypatch):
    monkeypatch.setattr(subscriptions, "STREAM_IDLE_S", 5.0)

    async def scenario(site):
        line = await site.line(site.client)
        await line.warm(HEALTH)
        for _ in range(8):
            await asyncio.sleep(2)
            assert (await line.get(HEALTH)).headers["x-cache"] == "HIT"

    example(scenario)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("path", [HEALTH, "/v1/catalog/service/web?cached"])
def test_refresh_abandons_demoted_unresponsive_server(path):
    async def scenario(site):
        router = site.client.agent.delegate._router
        assert router._list.set_order(sorted(router.servers, key=lambda server: server.name != site.follower.name))
        line = await site.line(site.client)
        await line.warm(path)
        await asyncio.sleep(2)
        router._list.mark_failed(router.first())  # as after any error
        site.site.world.network.cut(site.client.ip, site.follower.ip)  # gossip still reaches it through the others
        await site.register(3)
        await asyncio.sleep(18)
        assert len(json.loads((await line.get(path)).body)) == 3

    example(scenario)
