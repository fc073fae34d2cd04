"""What the token of one service may put into a registration at its agent."""

import asyncio
import json

import pytest

from pyconsul_agent.config import build
from tests.support.acl_cluster import rule, simulate

REGISTER = "PUT /v1/agent/service/register"
WEB = rule("service_prefix", "web", "write")


def with_check(identity):
    return {"Name": "web", "Check": {"CheckID": identity, "TTL": "1h", "Status": "passing"}}


def test_service_cannot_claim_maintenance_check_of_another():
    async def scenario(site):
        server = await site.server()
        secret = await server.token(WEB)
        await server.ok(REGISTER, {"Name": "db"})
        for identity in ("_node_maintenance", "_Node_Maintenance", "_service_maintenance:db"):
            assert (await server.ask(REGISTER, with_check(identity), token=secret)).status == 403, identity

    simulate(scenario)


def test_maintenance_works_when_check_id_is_already_taken():
    async def scenario(site):
        server = await site.server()
        secret = await server.token(WEB + rule("service", "db", "read"))
        assert (await server.ask(REGISTER, with_check("_service_maintenance:db"), token=secret)).status == 200
        await server.ok(REGISTER, {"Name": "db"})
        await server.ok("PUT /v1/agent/service/maintenance/db?enable=true")
        check = json.loads((await server.ask("GET /v1/agent/checks", token=secret)).body)["_service_maintenance:db"]
        assert (check["ServiceID"], check["Status"]) == ("db", "critical")

    simulate(scenario)


def test_service_may_inherit_but_not_modify_envoy_json():
    def defaults(upstream, text, protocol="tcp"):
        overrides = [{"Name": upstream, "EnvoyClusterJSON": text}]
        return {
            "Kind": "service-defaults",
            "Name": "web",
            "Protocol": protocol,
            "UpstreamConfig": {"Overrides": overrides},
        }

    async def scenario(site):
        server = await site.server()
        secret = await server.token(WEB)
        refusal = await server.ask("PUT /v1/config", defaults("db", "{}"), token=secret)
        assert (refusal.status, refusal.body) == (403, b"Permission denied: Missing mesh:write for EnvoyClusterJSON")
        await server.ok("PUT /v1/config", defaults("db", "{}"))
        entries = (defaults("db", "{}", "http"), defaults("bank", "{}"), defaults("db", '{"name": "x"}'))
        assert [(await server.ask("PUT /v1/config", entry, token=secret)).status for entry in entries] == [
            200,
            403,
            403,
        ]

    simulate(scenario)


def test_denied_proxy_registration_is_logged_with_reason():
    async def scenario(site):
        server = await site.server()
        proxy = {"destination_service_name": "web", "config": {"envoy_tracing_json": "{}"}}
        service = {"name": "web-proxy", "kind": "connect-proxy", "port": 1, "proxy": proxy}
        await site.client(server, **build.check({"services": [{**service, "token": await server.token(WEB)}]})[0])
        await asyncio.sleep(10)
        assert any("blocked by ACLs" in line and "mesh:write for envoy_tracing_json" in line for line in site.log)

    simulate(scenario)


async def client_with_a_service(site):
    server = await site.server()
    client, secret = await site.client(server), await server.token(WEB)
    await client.ok(REGISTER, with_check("up"), token=secret)
    await asyncio.sleep(10)
    return server, client


def test_services_resync_quickly_after_node_removal():
    async def scenario(site):
        server, client = await client_with_a_service(site)
        await server.ok("PUT /v1/catalog/deregister", {"Node": "client"})
        await client.ok("PUT /v1/agent/check/warn/up")
        await asyncio.sleep(4)
        assert [check["Status"] for check in await server.ok("GET /v1/health/checks/web")] == ["warning"]

    simulate(scenario)


def test_leaving_agent_logs_no_acl_error_and_does_not_reregister():
    async def scenario(site):
        server, client = await client_with_a_service(site)
        leave_task = asyncio.create_task(client.node.leave())
        while await server.ok("GET /v1/health/checks/web"):
            await asyncio.sleep(0.05)
        await client.ok("PUT /v1/agent/check/warn/up")
        await leave_task
        assert [line for line in site.log if "blocked by ACLs" in line] == []
        assert await server.ok("GET /v1/catalog/node/client") is None

    simulate(scenario)


@pytest.mark.parametrize(("node_access", "rack"), [("read", None), ("write", "a")])
def test_full_sync_without_an_agent_token_writes_what_each_token_allows(node_access, rack):
    async def scenario(site):
        server = await site.server()
        secret = await server.token(WEB + rule("node", "client", node_access))
        check = {"name": "up", "ttl": "1h", "service_id": "web", "token": await server.token(WEB)}
        services = [{"name": name, "token": secret} for name in ("db", "web")]
        client = await site.client(server, tokens={"agent": ""}, node_meta={"rack": "a"})
        client.node.kill()
        client.node.flags.update(build.check({"services": services, "checks": [check]})[0])
        client.node.start()
        await asyncio.sleep(5)
        listed = await server.ok("GET /v1/catalog/node/client")
        assert list(listed["Services"]) == ["web"]
        assert (listed["Node"]["Meta"] or {}).get("rack") == rack
        assert [row["CheckID"] for row in await server.ok("GET /v1/health/checks/web")] == ["up"]

    simulate(scenario)
