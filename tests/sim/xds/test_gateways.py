"""Gateways, exposed checks and what a proxy cannot honor, in virtual time. Real Envoys: conformance/mesh."""

import asyncio
import json

import pytest

from pyconsul_agent.wire import xds
from pyconsul_agent.wire.protobuf import bytes_field
from tests.sim.xds_support import ON, PUBLIC, REGISTER, SOMEBODY_MAY, open_subscription, web
from tests.support.acl_cluster import rule, simulate

CONFIG = "PUT /v1/config"
EDGE = {"Name": "edge", "Kind": "ingress-gateway"}
EGRESS = {"Name": "egress", "Kind": "terminating-gateway", "Port": 8443}
MANAGER = "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager"


def intentions_entry(name, **source):
    return {"Kind": "service-intentions", "Name": name, "Sources": [{"Name": "job", "Action": "allow", **source}]}


def ingress_entry(*names):
    listeners = [{"Port": 8080 + offset, "Services": [{"Name": name}]} for offset, name in enumerate(names)]
    return {**EDGE, "Listeners": listeners}


@pytest.mark.gate
def test_ingress_listeners_track_config_entry_and_unknown_service_is_logged_once():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, EDGE)
        await api.ok(REGISTER, web())
        async with open_subscription(site, api, proxy="edge") as stream:
            assert (stream.status, stream.held) == (None, {})
            await api.ok(CONFIG, ingress_entry("web", "typo"))
            await asyncio.sleep(200)
            assert set(stream.held) == {"web:0.0.0.0:8080", "typo:0.0.0.0:8081"}
            await api.ok("DELETE /v1/config/ingress-gateway/edge")
            await asyncio.sleep(5)
            assert stream.held == {}
        (line,) = (line for line in site.log if "cannot reach any instance" in line)
        assert "service=typo" in line

    simulate(scenario)


def test_ingress_has_no_duplicate_domain_or_stray_percent_sign():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, EDGE)
        await api.ok(CONFIG, {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        headers = {"Set": {"a": "100%", "b": "%REQ(x-id):8% of 5%%", "c": "caf%C3%A9"}}
        services = [
            {"Name": "api", "Hosts": ["shop.test", "Shop.Test"], "RequestHeaders": headers},
            {"Name": "web", "Hosts": ["shop.test:80"]},
        ]
        await api.ok(CONFIG, {**EDGE, "Listeners": [{"Port": 80, "Protocol": "http", "Services": services}]})
        async with open_subscription(site, api, proxy="edge", kind=xds.ROUTES, more=bytes_field(3, b"80")) as stream:
            table = stream.held["80"]
        assert (table.lower().count("shop.test"), table.count("shop.test:80")) == (2, 1)
        assert table.index("shop.test:80") > table.index("web")
        for value in (b"100%%", b"%REQ(x-id):8% of 5%%", b"caf%%C3%%A9"):
            assert bytes_field(2, value).decode() in table

    simulate(scenario)


def test_service_redirected_to_peer_has_no_local_endpoints():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, EDGE)
        await api.ok(REGISTER, web())
        await api.ok(
            CONFIG, {"Kind": "service-resolver", "Name": "web", "Redirect": {"Service": "web", "Peer": "other"}}
        )
        await api.ok(CONFIG, ingress_entry("web", "db"))
        async with open_subscription(site, api, proxy="edge", kind=xds.CLUSTERS) as stream:
            db, peer_cluster = sorted(stream.held)
            assert (db[:3], peer_cluster[:4]) == ("db.", "web.")
        async with open_subscription(
            site, api, proxy="edge", kind=xds.ENDPOINTS, more=bytes_field(3, peer_cluster.encode())
        ) as stream:
            assert api.node.ip not in stream.held[peer_cluster]
        assert any("service web at peer other: this cluster has no trust bundle" in line for line in site.log)

    simulate(scenario)


def test_terminating_gateway_serves_only_authorized_services():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, EGRESS)
        await api.ok(CONFIG, {"Kind": EGRESS["Kind"], "Name": "egress", "Services": [{"Name": "db"}, {"Name": "bank"}]})
        await api.ok(CONFIG, intentions_entry("db"))
        rules = rule("service", "egress", "write") + rule("service", "db", "write") + rule("service", "bank", "read")
        async with open_subscription(site, api, proxy="egress", token=await api.token(rules)) as stream:
            listener = stream.held["default:0.0.0.0:8443"]
            assert ("db.default" in listener, "/svc/job" in listener, "bank.default" in listener) == (True, True, False)
        assert sum("leaf certificate of bank" in line and "[WARN]" in line for line in site.log) == 1

    simulate(scenario)


def test_custom_public_listener_is_secured_on_every_filter_chain():
    async def scenario(site):
        api = await site.server(**ON)
        http = {"filters": [{"name": "h", "typed_config": {"@type": MANAGER, "normalize_path": False}}]}
        custom_listener = {"name": "own", "filter_chains": [http], "default_filter_chain": {"filters": [{"name": "t"}]}}
        await api.ok(
            REGISTER, web(Config={"protocol": "http", "envoy_public_listener_json": json.dumps(custom_listener)})
        )
        await api.ok(CONFIG, intentions_entry("web"))
        async with open_subscription(site, api) as stream:
            listener_text = stream.held["own"]
            assert (listener_text.count("DownstreamTlsContext"), listener_text.count("/svc/job")) == (2, 2)
            assert (listener_text.count("http.rbac.v3.RBAC"), listener_text.count("network.rbac.v3.RBAC")) == (1, 1)
            assert xds.encode(MANAGER, {"normalize_path": True}) in listener_text.encode("utf-8", "surrogateescape")

    simulate(scenario)


@pytest.mark.parametrize("is_required", [True, False])
def test_unsupported_extension_blocks_sidecar_only_if_required(is_required):
    async def scenario(site):
        api = await site.server(**ON, default_intention_policy="allow")
        arguments = {"ProxyType": "connect-proxy", "Listener": "inbound", "Script": "-- nothing"}
        lua = {"Name": "builtin/lua", "Required": is_required, "Arguments": arguments}
        await api.ok(CONFIG, {"Kind": "service-defaults", "Name": "web", "EnvoyExtensions": [lua]})
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 1}]))
        async with open_subscription(site, api) as stream:
            assert (SOMEBODY_MAY in stream.held[PUBLIC], "db:127.0.0.1:1" in stream.held) == (not is_required,) * 2
        assert sum("Envoy extension builtin/lua" in line for line in site.log) == 1

    simulate(scenario)


def test_peer_service_is_not_confused_with_local_one():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(CONFIG, intentions_entry("web", Peer="other"))
        await api.ok(
            REGISTER, web(Upstreams=[{"DestinationName": "db", "DestinationPeer": "other", "LocalBindPort": 1}])
        )
        async with open_subscription(site, api) as stream:
            assert set(stream.held) == {PUBLIC, "db?peer=other:127.0.0.1:1"}
            assert SOMEBODY_MAY not in stream.held[PUBLIC]
            assert ".internal." not in stream.held["db?peer=other:127.0.0.1:1"]

    simulate(scenario)


def test_newer_config_entry_fields_reach_sidecar():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(CONFIG, {"Kind": "mesh", "TLS": {"Incoming": {"CipherSuites": ["TLS_RSA_WITH_AES_256_CBC_SHA"]}}})
        await api.ok(CONFIG, {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "grpc"}})
        await api.ok(CONFIG, {"Kind": "service-defaults", "Name": "web", "MaxInboundConnections": 7})
        destination = {"RetryOn": ["reset"], "ResponseHeaders": {"Add": {"x-route": "1"}}}
        await api.ok(CONFIG, {"Kind": "service-router", "Name": "db", "Routes": [{"Destination": destination}]})
        split = {"Weight": 100, "RequestHeaders": {"Remove": ["x-split"]}}
        await api.ok(CONFIG, {"Kind": "service-splitter", "Name": "db", "Splits": [split]})
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 1}]))
        async with open_subscription(site, api) as stream:
            assert all(word in stream.held[PUBLIC] for word in ("AES256-SHA", "connection_limit", "grpc_stats"))
        async with open_subscription(site, api, kind=xds.ROUTES, more=bytes_field(3, b"db")) as stream:
            assert all(word in stream.held["db"] for word in ("reset", "x-route", "x-split"))

    simulate(scenario)


def test_exposed_check_uses_proxy_with_stable_port():
    async def scenario(site):
        api = await site.server(**ON)
        checks = [{"CheckID": name, "HTTP": f"http://127.0.0.1:80/{name}", "Interval": "1s"} for name in ("a", "b")]
        service = {**web(Expose={"Checks": True}), "Checks": checks}
        await api.ok(REGISTER, service)
        await api.ok(REGISTER, {**service, "Checks": checks[::-1]})
        async with open_subscription(site, api) as stream:
            assert set(stream.held) == {PUBLIC, "exposed_path_a:0.0.0.0:21500", "exposed_path_b:0.0.0.0:21501"}
            check = (await api.ok("GET /v1/agent/checks"))["b"]
            assert (check["ExposedPort"], ":21501/b" in check["Output"]) == (21501, True)
            await api.ok(REGISTER, {**web(), "Checks": checks})
            await asyncio.sleep(5)
            check = (await api.ok("GET /v1/agent/checks"))["b"]
            assert (set(stream.held), check["ExposedPort"], ":80/b" in check["Output"]) == ({PUBLIC}, 0, True)

    simulate(scenario)


BAD_LOG = {"Kind": "proxy-defaults", "Name": "global", "AccessLogs": {"Enabled": True, "Type": "file", "Path": "/no"}}


@pytest.mark.gate
@pytest.mark.parametrize(("proxy", "listener"), [("web-sidecar-proxy", PUBLIC), ("egress", "default:0.0.0.0:8443")])
def test_rejected_listener_is_kept_only_until_intentions_change(proxy, listener):
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, web())
        await api.ok(REGISTER, EGRESS)
        await api.ok(CONFIG, {"Kind": EGRESS["Kind"], "Name": "egress", "Services": [{"Name": "web"}]})
        await api.ok(CONFIG, intentions_entry("web"))
        async with open_subscription(site, api, proxy=proxy) as stream:
            stream.rejects = "FileAccessLog"
            await api.ok(CONFIG, BAD_LOG)
            await asyncio.sleep(40)
            assert SOMEBODY_MAY in stream.held[listener]
            await api.ok(CONFIG, intentions_entry("web", Action="deny"))
            await asyncio.sleep(2)
            assert stream.held == {}
            stream.rejects = None
            await asyncio.sleep(40)
            assert SOMEBODY_MAY not in stream.held[listener]

    simulate(scenario)


@pytest.mark.gate
def test_each_rejected_resource_is_logged_once():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(
            REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": port} for port in range(1, 13)])
        )
        async with open_subscription(site, api) as stream:
            stream.rejects = "FileAccessLog"
            await api.ok(CONFIG, BAD_LOG)
            await asyncio.sleep(200)
            lines = [line for line in site.log if "cannot use that" in line]
            assert sorted(line.partition("resource=")[2].split()[0] for line in lines) == sorted(stream.held)

    simulate(scenario)


@pytest.mark.parametrize("order", [("10.9.9.9", "10.8.8.8"), ("10.8.8.8", "10.9.9.9")])
def test_endpoints_drop_unlinked_gateway_and_deregistered_sidecar(order):
    removals = {
        "10.9.9.9": (CONFIG, {"Kind": EGRESS["Kind"], "Name": "egress"}),
        "10.8.8.8": ("PUT /v1/agent/service/deregister/db",),
    }

    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, {**EGRESS, "Address": "10.9.9.9"})
        await api.ok(CONFIG, {"Kind": EGRESS["Kind"], "Name": "egress", "Services": [{"Name": "db"}]})
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 1}]))
        await api.ok(REGISTER, {"Name": "db", "Address": "10.8.8.8", "Connect": {"SidecarService": {}}})
        name = f"db.default.dc1.internal.{(await api.ok('GET /v1/connect/ca/roots'))['TrustDomain']}"
        async with open_subscription(site, api, kind=xds.ENDPOINTS, more=bytes_field(3, name.encode())) as stream:
            for address in order:
                assert address in stream.held[name]
                await api.ok(*removals[address])
                await asyncio.sleep(2)
                assert address not in stream.held[name]

    simulate(scenario)


def test_ignored_terminating_gateway_settings_are_each_logged_once():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, {**EGRESS, "Proxy": {"Config": {"envoy_gateway_no_default_bind": True}}})
        lua = {"Name": "builtin/lua", "Arguments": {"ProxyType": "connect-proxy", "Listener": "inbound", "Script": "-"}}
        await api.ok(CONFIG, {"Kind": "service-defaults", "Name": "db", "EnvoyExtensions": [lua]})
        await api.ok(CONFIG, {"Kind": EGRESS["Kind"], "Name": "egress", "Services": [{"Name": "db", "SNI": "db.test"}]})
        async with open_subscription(site, api, proxy="egress"):
            for words in ("SNI has no effect", "db: Envoy extension builtin/lua", "without an address"):
                assert sum(words in line for line in site.log) == 1

    simulate(scenario)


def test_wildcard_host_does_not_shadow_default_hosts():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, EDGE)
        await api.ok(CONFIG, {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        services = [{"Name": "web", "Hosts": ["*"]}, {"Name": "db"}]
        await api.ok(CONFIG, {**EDGE, "Listeners": [{"Port": 8080, "Protocol": "http", "Services": services}]})
        async with open_subscription(site, api, proxy="edge", kind=xds.ROUTES, more=bytes_field(3, b"8080")) as stream:
            domains = [bytes_field(2, domain).decode() in stream.held["8080"] for domain in (b"*", b"*:8080")]
            assert domains == [True, False]

    simulate(scenario)
