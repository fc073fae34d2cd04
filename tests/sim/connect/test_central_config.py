"""Agents merge proxy-defaults and service-defaults into their sidecars."""

import asyncio

import pytest

from tests.support.acl_cluster import simulate

REGISTER, SIDECAR = "PUT /v1/agent/service/register", "GET /v1/agent/service/web-sidecar-proxy"
LOCAL_CONFIG = {"both": "own", "map": {"a": "own"}}
PROXY = {"Config": LOCAL_CONFIG, "Upstreams": [{"DestinationName": "db", "LocalBindPort": 9191}]}
WEB = {"Name": "web", "Port": 80, "Connect": {"SidecarService": {"Proxy": PROXY}}}
GLOBAL = {"Kind": "proxy-defaults", "Name": "global", "Config": {"both": "central", "map": {"b": "central"}}}
MERGED_CONFIG = {"both": "own", "map": {"a": "own", "b": "central"}}


@pytest.mark.parametrize("on_client", [False, True])
def test_defaults_are_merged_at_registration_and_on_change(on_client):
    async def scenario(site):
        server = await site.server()
        api = await site.client(server) if on_client else server
        await api.ok("PUT /v1/config", GLOBAL)
        await api.ok(REGISTER, WEB)
        first = await api.ok(SIDECAR)
        (catalog_row,) = await api.ok("GET /v1/catalog/service/web-sidecar-proxy")
        assert first["Proxy"]["Config"] == catalog_row["ServiceProxy"]["Config"] == MERGED_CONFIG

        watch = asyncio.create_task(api.ok(f"{SIDECAR}?hash={first['ContentHash']}"))
        upstreams = {"Defaults": {"Limits": {"MaxConnections": 7}, "MeshGateway": {"Mode": "none"}}}
        entry = {"Kind": "service-defaults", "Name": "web", "Protocol": "http", "UpstreamConfig": upstreams}
        await api.ok("PUT /v1/config", entry)
        proxy = (await watch)["Proxy"]
        assert proxy["Config"] == {**MERGED_CONFIG, "protocol": "http"}
        assert proxy["Upstreams"][0]["Config"] == {"limits": {"MaxConnections": 7}}
        assert proxy["Upstreams"][0]["MeshGateway"] == {"Mode": "none"}

        await api.ok("DELETE /v1/config/service-defaults/web")
        await api.ok("DELETE /v1/config/proxy-defaults/global")
        await asyncio.sleep(2)
        assert (await api.ok(SIDECAR))["Proxy"]["Config"] == LOCAL_CONFIG

        await api.ok("PUT /v1/agent/service/deregister/web")
        assert not [task for task in asyncio.all_tasks() if "web-sidecar-proxy" in task.get_name()]

    simulate(scenario)


def test_newer_versions_merge_proxy_without_destination_id():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/config", GLOBAL)
        proxy, check = {**PROXY, "DestinationServiceName": "web"}, {"TCP": "127.0.0.1:1", "Interval": "9s"}
        await api.ok(REGISTER, {"Name": "p", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy, "Check": check})
        assert (await api.ok("GET /v1/agent/service/p"))["Proxy"]["Config"] == MERGED_CONFIG
        assert (await api.ok("GET /v1/agent/checks"))["service:p"]["Interval"] == "9s"

    simulate(scenario)


def test_sidecar_registered_during_outage_gets_defaults_afterwards():
    async def scenario(site):
        off = {"enabled": False}
        server, client = await site.server(acl=off), await site.agent("client", acl=off)
        await server.ok("PUT /v1/config", GLOBAL)
        await client.ok(REGISTER, WEB)
        assert (await client.ok(SIDECAR))["Proxy"]["Config"] == LOCAL_CONFIG
        await client.ok(f"PUT /v1/agent/join/{server.node.ip}")
        await asyncio.sleep(15)
        assert (await client.ok(SIDECAR))["Proxy"]["Config"] == MERGED_CONFIG

    simulate(scenario)


def test_proxy_with_zero_config_value_is_listed():
    async def scenario(site):
        api, config = await site.server(), {"local_request_timeout_ms": 0, "tiny": 1e-9}
        await api.ok("PUT /v1/config", {**GLOBAL, "Config": config})
        await api.ok(REGISTER, WEB)
        for service in (await api.ok(SIDECAR), (await api.ok("GET /v1/agent/services"))["web-sidecar-proxy"]):
            assert service["Proxy"]["Config"] == LOCAL_CONFIG | config

    simulate(scenario)


def test_sidecar_forwards_to_service_unix_socket():
    async def scenario(site):
        api = await site.server()
        await api.ok(REGISTER, {"Name": "web", "SocketPath": "/run/web", "Connect": {"SidecarService": {}}})
        assert (await api.ok(SIDECAR))["Proxy"]["LocalServiceSocketPath"] == "/run/web"

    simulate(scenario)
