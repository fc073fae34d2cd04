"""A proxy that lacks some or all of its configuration is a finding, until that is fixed."""

import asyncio
import base64

import pytest

from pyconsul_agent.cli.envoy_gateway import STREAM_CHECK_TTL
from pyconsul_agent.structs.proxy_rules import stream_check_id
from pyconsul_agent.wire import xds
from pyconsul_agent.wire.protobuf import bytes_field
from tests.sim.xds_support import ON, REGISTER, SIDECAR, open_subscription, web
from tests.support.acl_cluster import rule, simulate

CONFIG = "PUT /v1/config"
FILTER = "jwt_authn/web"
KEYS = {"Local": {"JWKS": base64.b64encode(b'{"keys": [{"kid": "first-key"}]}').decode()}}
PROVIDER = {"Kind": "jwt-provider", "Name": "login", "Issuer": "i", "JSONWebKeySet": KEYS}
INTENTIONS = {
    "Kind": "service-intentions",
    "Name": "web",
    "Sources": [{"Name": "*", "Action": "allow"}],
    "JWT": {"Providers": [{"Name": "login"}]},
}


async def proxy_findings(api, after_s=10):
    await asyncio.sleep(after_s)
    all_findings = (await api.ok("GET /v1/status/diagnosis"))["Findings"]
    return {finding["Kind"]: finding["Summary"] for finding in all_findings if finding["Kind"].startswith("proxy-")}


@pytest.mark.gate
def test_unenforceable_and_rejected_config_is_reported_until_fixed():
    async def scenario(site):
        server = await site.server(**ON)
        api = await site.client(server, **ON)
        for entry in (PROVIDER, INTENTIONS):
            await api.ok(CONFIG, entry)
        await api.ok(REGISTER, web())
        async with open_subscription(site, api, kind=xds.FILTERS, more=bytes_field(3, FILTER.encode())) as stream:
            assert "intentions that require a JWT deny" in (await proxy_findings(api))["proxy-config-incomplete"]
            await api.ok(CONFIG, {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
            assert await proxy_findings(api) == {} and "first-key" in stream.held[FILTER]
            stream.rejects = "keys.json"
            await api.ok(CONFIG, PROVIDER | {"JSONWebKeySet": {"Local": {"Filename": "keys.json"}}})
            rejection = {"proxy-config-rejected": f"The Envoy proxy {SIDECAR} rejects {FILTER}: cannot use that"}
            for _ in range(4):  # also across the agent's retry
                assert await proxy_findings(api) == rejection
            assert "login" not in stream.held[FILTER], "the fallback verifies no token"
            assert SIDECAR not in (await proxy_findings(server, 40))["proxy-config-rejected"], "gossip names no service"
            stream.rejects = None
            assert await proxy_findings(api, 35) == {} and "keys.json" in stream.held[FILTER]

    simulate(scenario)


@pytest.mark.gate
def test_denied_stream_is_reported_until_served_or_abandoned():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, web())
        async with open_subscription(site, api, proxy="nobody", minor=20):
            assert await proxy_findings(api) == {}, "anyone can ask for a proxy that is not registered"
        async with open_subscription(site, api, token=""):
            assert (await proxy_findings(api))["proxy-not-served"].endswith("is refused (permission denied)")
        async with open_subscription(site, api):
            assert await proxy_findings(api) == {}
        async with open_subscription(site, api, minor=20):
            assert "too old" in (await proxy_findings(api))["proxy-not-served"]
        assert await proxy_findings(api, 60) == {}

    simulate(scenario)


@pytest.mark.gate
def test_proxy_waiting_for_ca_raises_proxy_not_served_finding():
    async def scenario(site):
        server = await site.server(connect={"enabled": False})
        api = await site.client(server, **ON)
        await api.ok(REGISTER, web())
        async with open_subscription(site, api):
            assert await proxy_findings(api, 1) == {}
            assert "waiting for the CA roots (" in (await proxy_findings(api, 30))["proxy-not-served"]

    simulate(scenario)


@pytest.mark.gate
def test_api_gateway_without_check_or_stream_is_reported_after_a_minute():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, {"Name": "checked", "Kind": "api-gateway", "Check": {"TTL": "1h"}})
        await api.ok(REGISTER, {"Name": "ingress", "Kind": "ingress-gateway"})
        assert await proxy_findings(api, 80) == {}
        await api.ok(REGISTER, {"Name": "edge", "Kind": "api-gateway"})
        summary = "The proxy edge is not receiving any configuration: no Envoy has been connected for a minute"
        for _ in range(2):  # before any proxy has connected to the agent, and after the gateway's Envoy has stopped
            assert await proxy_findings(api, 50) == {}
            assert await proxy_findings(api, 30) == {"proxy-not-served": summary}
            async with open_subscription(site, api, proxy="edge"):
                assert summary not in (await proxy_findings(api, 80)).values()
        await api.ok("PUT /v1/agent/service/deregister/edge")
        assert await proxy_findings(api, 80) == {}

    simulate(scenario)


@pytest.mark.gate
def test_stream_check_of_a_gateway_passes_only_while_envoy_is_connected():
    async def scenario(site):
        api = await site.server(**ON)
        check = {"CheckID": stream_check_id("edge"), "TTL": STREAM_CHECK_TTL}
        await api.ok(REGISTER, {"Name": "edge", "Kind": "api-gateway", "Check": check})

        async def status_after(seconds):
            await asyncio.sleep(seconds)
            return (await api.ok("GET /v1/health/checks/edge"))[0]["Status"]

        assert await status_after(5) == "critical"
        async with open_subscription(site, api, proxy="edge"):
            assert {await status_after(2) for _ in range(100)} == {"passing"}
        assert await status_after(72) == "critical"

    simulate(scenario)


@pytest.mark.gate
def test_sidecar_that_passes_its_checks_without_a_stream_is_reported():
    async def scenario(site):
        api = await site.server(**ON)
        sidecar = {"Name": SIDECAR, "Kind": "connect-proxy", "Port": 21000, "Proxy": {"DestinationServiceName": "web"}}
        await api.ok(REGISTER, sidecar | {"Check": {"TTL": "1h", "Status": "passing"}})
        assert await proxy_findings(api, 80) == {}, "the built-in proxy never opens a stream"
        async with open_subscription(site, api):
            assert await proxy_findings(api) == {}
        assert "no Envoy has been connected" in (await proxy_findings(api, 80))["proxy-not-served"]
        await api.ok(f"PUT /v1/agent/check/fail/service:{SIDECAR}")
        assert await proxy_findings(api) == {}

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("access", ["read", "deny"])
def test_unauthorized_terminating_gateway_service_is_reported_until_unlinked(access):
    async def scenario(site):
        api = await site.server(**ON)
        gateway = {"Name": "egress", "Kind": "terminating-gateway"}
        await api.ok(REGISTER, gateway | {"Port": 8443})
        await api.ok(CONFIG, gateway | {"Services": [{"Name": "db"}, {"Name": "bank"}]})
        rules = rule("service", "egress", "write") + rule("service", "db", "write") + rule("service", "bank", access)
        async with open_subscription(site, api, proxy="egress", token=await api.token(rules)):
            summary = (await proxy_findings(api, 120))["proxy-config-incomplete"]
            assert "service bank: " in summary and "service:write" in summary
            await api.ok(CONFIG, gateway | {"Services": [{"Name": "db"}]})
            assert await proxy_findings(api) == {}
        assert sum("service bank: " in line and "left out" in line for line in site.log) == 1

    simulate(scenario)
