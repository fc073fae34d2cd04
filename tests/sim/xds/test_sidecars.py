"""xDS streams of whole agents, in virtual time. Real Envoys take them in conformance/mesh."""

import asyncio
from unittest.mock import Mock

import pytest

from pyconsul_agent.agent.cache.reads import Cache
from pyconsul_agent.agent.mesh.proxy_reads import ProxyReads
from pyconsul_agent.config import build
from pyconsul_agent.errors import NoLeader, RPCError
from pyconsul_agent.wire import xds
from pyconsul_agent.wire.protobuf import bytes_field
from tests.sim.xds_support import (
    ON,
    PUBLIC,
    REGISTER,
    SIDECAR,
    SOMEBODY_MAY,
    open_subscription,
    web,
)
from tests.support.acl_cluster import rule, simulate


def test_denied_stream_gets_reason_and_no_resources():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, web())
        await api.ok(REGISTER, {"Name": "edge", "Kind": "later-gateway", "Port": 1})
        of_proxy = await api.token(rule("service", SIDECAR, "write") + rule("service", "web", "read"))
        for options, status, words in (
            ({"token": ""}, 7, "permission denied"),
            ({"token": of_proxy}, 7, "permission denied"),
            ({"token": "unknown"}, 16, "ACL not found"),
            ({"proxy": "edge"}, 12, "later-gateway is not supported"),
            ({"proxy": "web"}, 3, "is not a proxy"),
            ({"proxy": ""}, 3, "node.id"),
            ({"proxy": "nobody"}, 5, 'no proxy "nobody"'),
            ({"minor": 20}, 3, "Envoy 1.20 is too old"),
            ({"more": b"\xff"}, 13, "unmarshalling"),
        ):
            async with open_subscription(site, api, **options) as stream:
                await asyncio.sleep(30 if status == 5 else 0)
                assert (stream.status[0], stream.held) == (status, {})
                assert words in stream.status[1]

    simulate(scenario)


@pytest.mark.gate
def test_token_resolution_failure_is_outage_not_denial():
    async def scenario(site):
        server = await site.server(**ON)
        api = await site.client(server, **ON)
        await api.ok(REGISTER, web())
        token = await server.token(rule("service", "web", "write"))
        server.node.kill()
        async with open_subscription(site, api, token=token) as stream:
            await asyncio.sleep(30)
            assert (stream.status[0], stream.held) == (14, {})
            assert "the token cannot be checked" in stream.status[1]

    simulate(scenario)


def test_stream_waits_for_registration_and_tracks_permissions():
    async def scenario(site):
        api = await site.server(**ON, default_intention_policy="allow")
        token = await api.token(rule("service", "web", "write"))
        async with open_subscription(site, api, token=token) as stream:
            await api.ok(REGISTER, web())
            await asyncio.sleep(1)
            assert SOMEBODY_MAY in stream.held[PUBLIC]
            await api.change(token, 'service "web" { policy = "write" intentions = "deny" }')
            await asyncio.sleep(2)
            assert SOMEBODY_MAY not in stream.held[PUBLIC]
            await api.revoke(token)
            await asyncio.sleep(2)
            assert stream.status[0] == 16

    simulate(scenario)


@pytest.mark.parametrize("policy", ["allow", "deny"])
def test_default_acl_policy_applies_to_proxies_when_acls_are_disabled(policy):
    async def scenario(site):
        api = await site.server(**ON, acl={"enabled": False, "default_policy": policy})
        await api.ok(REGISTER, web())
        async with open_subscription(site, api) as stream:
            assert (SOMEBODY_MAY in stream.held[PUBLIC]) == (policy == "allow")

    simulate(scenario)


def test_logged_out_proxy_token_is_logged_once():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 1}]))
        token = (await api.ok("PUT /v1/acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]}))["SecretID"]
        await asyncio.sleep(10)  # no proxy listens, so its check fails and logs that
        site.log.clear()
        async with open_subscription(site, api, token=token):
            await api.revoke(token)
            await asyncio.sleep(2)
        for _ in range(3):
            async with open_subscription(site, api, token=token) as stream:
                assert stream.status[0] == 16
        (line,) = (line for line in site.log if "[WARN]" in line or "[ERROR]" in line)
        assert "xDS stream refused" in line

    simulate(scenario)


def test_proxy_is_served_without_permission_to_read_defaults():
    async def scenario(site):
        api = await site.server(
            **ON, **build.check({"services": [{"name": "web", "connect": {"sidecar_service": {}}}]})[0]
        )
        async with open_subscription(site, api) as stream:
            assert PUBLIC in stream.held
        assert any("Cannot read central configuration" in line for line in site.log)

    simulate(scenario)


def test_broken_upstream_does_not_block_other_updates():
    async def scenario(site):
        api = await site.server(**ON)
        upstreams = [
            {"DestinationName": "db", "LocalBindPort": 1},
            {"DestinationName": "far", "LocalBindPort": 2, "Datacenter": "nowhere"},
            {"DestinationName": "none", "LocalBindPort": 3, "DestinationType": "prepared_query"},
            {"DestinationName": "odd", "LocalBindPort": 4, "Config": {"connect_timeout_ms": "soon"}},
        ]
        await api.ok(REGISTER, web(Upstreams=upstreams))
        async with open_subscription(site, api) as stream:
            assert SOMEBODY_MAY not in stream.held[PUBLIC]
            await api.ok("PUT /v1/connect/intentions/exact?source=job&destination=web", {"Action": "allow"})
            await asyncio.sleep(1)
            assert "/svc/job" in stream.held[PUBLIC]
            await asyncio.sleep(30)
            assert set(stream.held) == {PUBLIC, "db:127.0.0.1:1", "far?dc=nowhere:127.0.0.1:2"}
            await api.ok(REGISTER, web(Config={"envoy_public_listener_json": "{}"}))
            await asyncio.sleep(1)
            assert stream.held == {}
        for words in ("connect_timeout_ms must be a number", "envoy_public_listener_json: name must be set"):
            assert sum(words in line for line in site.log) == 1

    simulate(scenario)


FAILOVER = {"Kind": "service-resolver", "Name": "db", "Failover": {"*": {"Datacenters": ["dc2"]}}}


@pytest.mark.parametrize(("status", "is_served"), [("passing", True), ("critical", False)])
def test_unresponsive_failover_target_blocks_only_its_upstream(status, is_served, monkeypatch):
    """A running Envoy that sends its traffic there must keep those endpoints when its agent has restarted."""
    get = Cache.get

    async def silent_in_dc2(cache, kind, request):
        return await (asyncio.Event().wait() if request.datacenter == "dc2" else get(cache, kind, request))

    monkeypatch.setattr(Cache, "get", silent_in_dc2)

    async def scenario(site):
        api = await site.server(**ON)
        await api.ok("PUT /v1/config", FAILOVER)
        check = {"TTL": "1h", "Status": status}
        await api.ok(REGISTER, {"Name": "db", "Port": 1, "Connect": {"Native": True}, "Check": check})
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 1}]))
        async with open_subscription(site, api) as stream:
            assert (PUBLIC in stream.held, "db:127.0.0.1:1" in stream.held) == (True, is_served)

    simulate(scenario)


@pytest.mark.heavy
def test_proxy_leaf_is_renewed_before_expiry():
    async def scenario(site):
        quiet = {name: {"gossip_interval": "30s", "probe_interval": "60s"} for name in ("gossip_lan", "gossip_wan")}
        api = await site.server(**ON | quiet | {"connect": {"enabled": True, "ca_config": {"leaf_cert_ttl": "1h"}}})
        await api.ok(REGISTER, web())
        async with open_subscription(site, api, kind=xds.SECRETS, more=bytes_field(3, b"leaf")) as stream:
            first = stream.held["leaf"]
            await asyncio.sleep(0.91 * 3600)
            leaf_resource, leaf = stream.held["leaf"], (await api.ok("GET /v1/agent/connect/ca/leaf/web"))["CertPEM"]
            assert (leaf in first, leaf in leaf_resource) == (False, True)

    simulate(scenario)


def test_hostname_instance_is_omitted_from_endpoints():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 1}]))
        for host in ("10.0.0.77", "db.example"):
            await api.ok(REGISTER, {"Name": "db", "ID": host, "Address": host, "Port": 1, "Connect": {"Native": True}})
        name = "db.default.dc1.internal." + (await api.ok("GET /v1/connect/ca/roots"))["TrustDomain"]
        async with open_subscription(site, api, kind=xds.ENDPOINTS, more=bytes_field(3, name.encode())) as stream:
            assert ("10.0.0.77" in stream.held[name], "db.example" in stream.held[name]) == (True, False)

    simulate(scenario)


def test_xds_info_lists_ports_and_proxies():
    async def scenario(site):
        xds_info = (await (await site.server(**ON)).ok("GET /v1/agent/self"))["xDS"]
        assert xds_info.pop("SupportedProxies")["envoy"]
        assert xds_info == {"Port": 8502, "Ports": {"Plaintext": 8502, "TLS": -1}}

    simulate(scenario)


def test_local_service_token_cannot_read_peer_intentions():
    async def scenario(site):
        api = await site.server(**ON)
        for name, peer in (("payroll", {"Peer": "shop"}), ("db", {})):
            sources = [{"Name": "web", "Action": "allow", **peer}]
            await api.ok("PUT /v1/config", {"Kind": "service-intentions", "Name": name, "Sources": sources})
        rows = await api.ok("GET /v1/connect/intentions", token=await api.token(rule("service", "web", "write")))
        assert [row["DestinationName"] for row in rows] == ["db"]

    simulate(scenario)


@pytest.mark.parametrize(
    ("error", "is_local", "is_pending"),
    [(NoLeader(), True, True), (NoLeader(), False, False), (RPCError("no such query"), True, False)],
)
def test_failing_proxy_read_stays_pending_only_during_local_outage(error, is_local, is_pending):
    async def fail(_):
        raise error

    async def scenario(_):
        proxy_reads = ProxyReads(Mock(), "dc1", "web", lambda: None, Mock())
        answer = proxy_reads.follow("key", "trust bundles", fail, is_local=is_local)
        await asyncio.sleep(60)
        assert answer.is_pending == is_pending
        await proxy_reads.close()

    simulate(scenario)


def test_invalid_router_regex_skips_only_its_route():
    async def scenario(site):
        api = await site.server(**ON)
        routes = [{"Match": {"HTTP": match}} for match in ({"PathRegex": "/v("}, {"PathPrefix": "/b"})]
        await api.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
        await api.ok("PUT /v1/config", {"Kind": "service-router", "Name": "api", "Routes": routes})
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "api", "LocalBindPort": 9191}]))
        async with open_subscription(site, api, kind=xds.ROUTES, more=bytes_field(3, b"api")) as stream:
            assert ("/v(" in stream.held["api"], "/b" in stream.held["api"]) == (False, True)
        assert any("service-router api: Routes[0] is skipped" in line for line in site.log)

    simulate(scenario)
