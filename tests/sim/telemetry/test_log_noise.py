"""A healthy agent logs no warning; a client that meets a limit is named once."""

import asyncio
from unittest.mock import Mock

import pytest

from pyconsul_agent.agent.mesh.proxy_reads import ProxyReads
from pyconsul_agent.config import build
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.errors import RPCError
from pyconsul_agent.telemetry.log_limits import FORGET_AFTER_S, LimitLog
from tests.support.acl_cluster import ROOT, simulate


def test_connection_limit_is_logged_once_with_config_key():
    async def scenario(site):
        api = await site.server(limits={"http_max_conns_per_client": 5})
        streams = [await open_stream(site.env.net, api.node.ip, 8500) for _ in range(20)]
        await asyncio.sleep(1)
        (line,) = (line for line in site.log if "connection limit reached" in line)
        assert "limits.http_max_conns_per_client" in line
        for _, writer in streams:
            writer.close()

    simulate(scenario)


def test_connection_limit_is_logged_again_after_quiet_period():
    now, logged_clients = [0.0], []
    log = LimitLog(lambda: now[0], lambda _, client, key: logged_clients.append(client), "limit")
    for pause_s, client in (
        (0, "a"),
        (FORGET_AFTER_S - 1, "a"),
        (0, "b"),
        (FORGET_AFTER_S - 1, "a"),
        (FORGET_AFTER_S, "a"),
    ):
        now[0] += pause_s
        log.record_hit(client, "key")
    assert logged_clients == ["a", "b", "a"]


@pytest.mark.gate
def test_sync_denied_by_deleted_service_token_warns_only_after_delay():
    async def scenario(site):
        api = await site.server(connect={"enabled": True})
        token = (await api.ok("PUT /v1/acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]}))["SecretID"]
        service = {"Name": "web", "Check": {"CheckID": "up", "TTL": "1h"}, "Connect": {"SidecarService": {}}}
        await api.ok("PUT /v1/agent/service/register", service, token=token)
        await asyncio.sleep(5)
        site.log.clear()
        await api.revoke(token)
        await api.ok("PUT /v1/agent/check/pass/up")
        await api.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
        await asyncio.sleep(10)
        assert [line for line in site.log if "[WARN]" in line and "Check" not in line] == []
        await asyncio.sleep(200)
        for words in ("Registration blocked by ACLs", "Cannot read central configuration"):
            assert any("[WARN]" in line and words in line for line in site.log)

    simulate(scenario)


@pytest.mark.gate
def test_client_with_sidecar_warns_only_of_absent_proxy():
    async def scenario(site):
        server = await site.server(connect={"enabled": True})
        site.log.clear()
        services = build.check({"services": [{"name": "web", "token": ROOT, "connect": {"sidecar_service": {}}}]})[0]
        await site.client(server, **services)
        await asyncio.sleep(60)
        assert "web-sidecar-proxy" in await server.ok("GET /v1/catalog/services")
        (line,) = (line for line in site.log if "[WARN]" in line or "[ERROR]" in line)
        assert "Check is now critical: check=service:web-sidecar-proxy:1" in line

    simulate(scenario)


def test_failing_proxy_read_is_logged_once_across_servers():
    async def scenario(_):
        log, hops = Mock(), []

        async def fail(_):
            hops.append(1 + len(hops) % 2)
            raise RPCError("rpc error making call: " * hops[-1] + "Vault is sealed")

        proxy_reads = ProxyReads(Mock(), "dc1", "web", lambda: None, log)
        proxy_reads.follow("leaf", "leaf", fail)
        await asyncio.sleep(60)
        await proxy_reads.close()
        assert len(hops) > 2
        assert [call.kwargs["error"] for call in log.warn.call_args_list] == ["Vault is sealed"]

    simulate(scenario)
