"""API gateways in virtual time: the leader's controller, private keys and resources. Real Envoys: conformance/mesh."""

import asyncio
from types import SimpleNamespace

import pytest

from pyconsul_agent.capabilities import VersionGate
from pyconsul_agent.interfaces.http.config import decode_entry
from pyconsul_agent.interfaces.xds import RESEND_INTERVAL_S
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.config_api_gateway import HTTPFilters
from pyconsul_agent.structs.config_effect import required_feature
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.wire import xds
from pyconsul_agent.wire.protobuf import bytes_field, number_field
from tests.sim.xds_support import ON, REGISTER, fetch_resources, open_subscription
from tests.support.acl_cluster import rule, simulate
from tests.support.api_gateway import HTTP_EVERYWHERE, certificate, gateway, http_route, listener, route_rule, tcp_route

EDGE = {"Name": "edge", "Kind": "api-gateway"}
READS_MESH = 'mesh = "read"\n' + rule("service_prefix", "", "read") + rule("node_prefix", "", "read")
BOUND_REASONS = {"Accepted": "Accepted", "Bound": "Bound"}
FILES = {"Kind": "file-system-certificate", "Name": "disk", "Certificate": "/c.pem", "PrivateKey": "/k.pem"}


async def write(api, *entries):
    for entry in entries:
        await api.ok("PUT /v1/config", entry)
    await asyncio.sleep(2)


async def get_conditions(api, path):
    return (await api.ok(f"GET /v1/config/{path}"))["Status"]["Conditions"] or []


async def condition_reasons(api, path):
    return {condition["Type"]: condition["Reason"] for condition in await get_conditions(api, path)}


async def condition_messages(api, path):
    return " ".join(condition["Message"] for condition in await get_conditions(api, path))


async def bound(api):
    listeners = (await api.ok("GET /v1/config/bound-api-gateway/edge"))["Listeners"]
    return {
        bound_listener["Name"]: [route["Name"] for route in bound_listener["Routes"] or ()]
        for bound_listener in listeners
    }


async def table_index(api):
    return (await api.ask("GET /v1/config/http-route")).headers["x-consul-index"]


@pytest.mark.gate
def test_status_reports_missing_references_until_resolved():
    async def scenario(site):
        api = await site.server(**ON)
        await write(api, http_route("r", route_rule("db", "web")), http_route("empty"))
        assert (await condition_reasons(api, "http-route/empty"))["Accepted"] == "NoUpstreamServicesTargeted"
        await write(api, {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
        assert await condition_reasons(api, "http-route/r") == {
            "Accepted": "InvalidDiscoveryChain",
            "Bound": "GatewayNotFound",
        }
        assert 'service "db" has protocol "tcp"' in await condition_messages(api, "http-route/r")
        await write(api, HTTP_EVERYWHERE, gateway(listener("https", 443, "http", "shop")))
        assert await condition_reasons(api, "http-route/r") == {"Accepted": "Accepted", "Bound": "FailedToBind"}
        assert 'certificate "shop" not found' in await condition_messages(api, "api-gateway/edge")
        assert await bound(api) == {"https": []}
        await write(api, certificate("shop"))
        assert await condition_reasons(api, "http-route/r") == BOUND_REASONS
        assert await bound(api) == {"https": ["r"]}
        around = await api.ok("GET /v1/internal/ui/service-topology/edge?kind=api-gateway")
        assert around["Protocol"] == "http"
        await api.ok("DELETE /v1/config/api-gateway/edge")
        await asyncio.sleep(2)
        assert (await condition_reasons(api, "http-route/r"))["Bound"] == "GatewayNotFound"
        assert await api.ok("GET /v1/config/bound-api-gateway") == []

    simulate(scenario)


def test_status_reports_unsupported_rewrite():
    def router(regex):
        routes = [{"Match": {"HTTP": {"PathRegex": regex}}, "Destination": {"Service": "admin"}}]
        return {"Kind": "service-router", "Name": "web", "Routes": routes}

    async def scenario(site):
        api = await site.server(**ON)
        rules = (
            route_rule("web", prefix="/plain/"),
            route_rule("web", prefix="/shop/", Filters={"URLRewrite": {"Path": "/v2/"}}),
        )
        await write(api, HTTP_EVERYWHERE, gateway(listener("a", 80)), http_route("r", *rules), router(".*/admin"))
        assert await condition_reasons(api, "http-route/r") == BOUND_REASONS
        text = await condition_messages(api, "http-route/r")
        assert "but Rule[1] responds with 503: service web: the service router's PathRegex .*/admin cannot" in text
        assert "Rule[0]" not in text
        await write(api, router("/v2/.*/admin"))
        assert "503" not in await condition_messages(api, "http-route/r")

    simulate(scenario)


def test_gateway_without_config_entry_logs_missing_entry_name():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, EDGE)
        async with open_subscription(site, api, proxy="edge"):
            assert "the config entry api-gateway/edge does not exist" in "".join(site.log)

    simulate(scenario)


def test_route_binds_only_to_matching_listeners():
    async def scenario(site):
        api = await site.server(**ON)
        await write(
            api,
            {"Kind": "service-defaults", "Name": "web", "Protocol": "http"},
            gateway(listener("a", 80, Hostname="*.shop.test"), listener("b", 81), listener("sql", 5432, "tcp")),
            http_route("below", route_rule("web"), Hostnames=["WWW.shop.test"]),
            http_route("alike", route_rule("web"), Hostnames=["myshop.test"]),
            http_route("wrong", route_rule("web"), section="sql"),
            http_route("typo", route_rule("web"), section="c"),
            tcp_route("one", "db"),
        )
        assert await bound(api) == {"a": ["below"], "b": ["below", "alike"], "sql": ["one"]}
        assert await condition_reasons(api, "http-route/alike") == BOUND_REASONS
        assert "listener sql is not a http listener" in await condition_messages(api, "http-route/wrong")
        assert "with listener 'c'" in await condition_messages(api, "http-route/typo")
        await api.ok(REGISTER, EDGE)
        async with open_subscription(site, api, proxy="edge") as stream:
            assert set(stream.held) == {"http:0.0.0.0:80", "http:0.0.0.0:81", "db:0.0.0.0:5432"}
            await write(api, tcp_route("two", "db"))
            assert "db:0.0.0.0:5432" not in stream.held
        assert "only support binding a single route" in await condition_messages(api, "api-gateway/edge")
        assert "has more than one route" in await condition_messages(api, "tcp-route/one")

    simulate(scenario)


@pytest.mark.gate
def test_controller_makes_no_redundant_writes():
    async def scenario(site):
        api = await site.server(**ON)
        await write(api, HTTP_EVERYWHERE, gateway(listener("web", 80)))
        await api.ok("PUT /v1/config", http_route("r", route_rule("web")))
        early_archive = (await api.ask("GET /v1/snapshot")).body  # before the controller has seen the route
        await asyncio.sleep(2)
        index, before = await table_index(api), await get_conditions(api, "http-route/r")
        await write(api, http_route("r", route_rule("web")))
        api.node.kill()
        api.node.start()
        await asyncio.sleep(70)
        assert (await table_index(api), await get_conditions(api, "http-route/r")) == (index, before)
        await api.ok("DELETE /v1/config/http-route/r")
        await asyncio.sleep(2)
        assert await bound(api) == {"web": []}
        await api.ok("PUT /v1/snapshot", early_archive)
        await asyncio.sleep(5)
        assert (await condition_reasons(api, "http-route/r"), await bound(api)) == (BOUND_REASONS, {"web": ["r"]})
        assert (await get_conditions(api, "http-route/r"))[0]["LastTransitionTime"] != before[0]["LastTransitionTime"]

    simulate(scenario)


@pytest.mark.gate
def test_private_key_is_visible_only_to_writers_and_its_gateways():
    async def scenario(site):
        api = await site.server(**ON)
        client, shop = await site.client(api), certificate("shop")
        await write(api, shop, gateway(listener("web", 80), name="other"))
        reader, writer = await api.token(READS_MESH), await api.token('mesh = "write"')
        edge, other = [await api.token(READS_MESH + rule("service", name, "write")) for name in ("edge", "other")]

        async def sees(token):
            paths = ("/inline-certificate/shop", "/inline-certificate", "/")
            texts = [(await client.said(f"GET /v1/config{path}", token=token))[1] for path in paths]
            assert all("BEGIN CERTIFICATE" in text for text in texts)
            (is_visible,) = {"PRIVATE KEY" in text for text in texts}
            return is_visible

        assert [await sees(secret) for secret in (reader, writer, edge, other)] == [False, True, False, False]
        path = f"GET /v1/config/inline-certificate/shop?index={await table_index(api)}"
        watch = asyncio.create_task(client.ok(path, token=edge))
        await asyncio.sleep(1)
        await write(api, gateway(listener("https", 443, "http", "shop")))
        assert watch.result()["PrivateKey"] == shop["PrivateKey"]
        assert [await sees(secret) for secret in (reader, edge, other)] == [False, True, False]
        redacted_entry = await api.ok("GET /v1/config/inline-certificate/shop", token=reader)
        assert "PrivateKey is hidden" in (await api.said("PUT /v1/config", redacted_entry))[1]

    simulate(scenario)


@pytest.mark.gate
def test_listener_applies_tls_versions_and_requires_certificate():
    async def scenario(site):
        api = await site.server(**ON)
        tls = {"Certificates": [{"Name": "shop"}, {"Kind": FILES["Kind"], "Name": "disk"}], "MinVersion": "TLSv1_3"}
        shop = certificate("shop")
        await write(
            api, HTTP_EVERYWHERE, shop, FILES, gateway(listener("a", 443, TLS=tls)), http_route("r", route_rule("web"))
        )
        await api.ok(REGISTER, EDGE)
        token = await api.token(READS_MESH + rule("service", "edge", "write"))
        names = bytes_field(3, b"inline-certificate/shop") + bytes_field(3, b"file-system-certificate/disk")
        async with open_subscription(site, api, "edge", token, kind=xds.SECRETS, more=names) as stream:
            assert shop["PrivateKey"] in stream.held["inline-certificate/shop"]
            assert bytes_field(1, b"/k.pem").decode() in stream.held["file-system-certificate/disk"]
            stream.rejects = bytes_field(1, b"/new.pem").decode()  # as Envoy does while the file is missing
            await write(api, FILES | {"Certificate": "/new.pem"})
            await asyncio.sleep(RESEND_INTERVAL_S)
            assert "/./new.pem" in stream.held["file-system-certificate/disk"], "it is offered in another spelling"
        async with open_subscription(site, api, "edge", token) as stream:
            assert bytes_field(1, number_field(1, 4) + number_field(2, 4)).decode() in stream.held["http:0.0.0.0:443"]
            await write(api, gateway(listener("a", 443, TLS=tls), listener("plain", 443)))
            assert stream.held == {}
            await write(api, gateway(listener("a", 443, TLS=tls)))
            assert len(stream.held) == 1
            await api.ok("DELETE /v1/config/inline-certificate/shop")
            await asyncio.sleep(2)
            assert stream.held == {}
        assert any("must agree on TLS use" in line for line in site.log)
        async with open_subscription(site, api, "edge", await api.token(rule("service", "edge", "write"))):
            assert any("the gateway's token needs mesh:read" in line for line in site.log)

    simulate(scenario)


@pytest.mark.gate
def test_certificate_files_are_resent_for_envoy_to_reload():
    async def scenario(site):
        api = await site.server(**ON)
        tls = {"Certificates": [{"Kind": FILES["Kind"], "Name": "disk"}]}
        await write(
            api, HTTP_EVERYWHERE, FILES, gateway(listener("a", 443, TLS=tls)), http_route("r", route_rule("web"))
        )
        await api.ok(REGISTER, EDGE)
        name = "file-system-certificate/disk"
        async with open_subscription(site, api, "edge", kind=xds.SECRETS, more=bytes_field(3, name.encode())) as stream:
            for _ in range(3):
                before = stream.held[name]
                await asyncio.sleep(RESEND_INTERVAL_S)
                assert stream.held[name] != before

    simulate(scenario)


def test_certificate_files_are_sent_one_per_response(monkeypatch):
    responses = []
    encode = xds.DeltaResponse.encode

    def record(response):
        responses.append(list(response.resources))
        return encode(response)

    monkeypatch.setattr(xds.DeltaResponse, "encode", record)

    async def scenario(site):
        api = await site.server(**ON)
        tls = {"Certificates": [{"Kind": FILES["Kind"], "Name": name} for name in ("disk", "other")]}
        entries = (
            FILES,
            FILES | {"Name": "other"},
            gateway(listener("a", 443, TLS=tls)),
            http_route("r", route_rule("web")),
        )
        await write(api, HTTP_EVERYWHERE, *entries)
        await api.ok(REGISTER, EDGE)
        names = ["file-system-certificate/disk", "file-system-certificate/other"]
        subscription = b"".join(bytes_field(3, name.encode()) for name in names)
        async with open_subscription(site, api, "edge", kind=xds.SECRETS, more=subscription):
            assert sorted(responses) == [[name] for name in names]

    simulate(scenario)


def test_missing_certificate_closes_only_its_listener():
    async def scenario(site):
        api = await site.server(**ON)
        listeners = listener("plain", 80), listener("good", 443, "http", "shop"), listener("bad", 443, "http", "shpo")
        await write(api, HTTP_EVERYWHERE, certificate("shop"), gateway(*listeners), http_route("r", route_rule("web")))
        await api.ok(REGISTER, EDGE)
        assert await bound(api) == {"plain": ["r"], "good": ["r"], "bad": []}
        async with open_subscription(site, api, "edge") as stream:
            assert set(stream.held) == {"http:0.0.0.0:80", "http:0.0.0.0:443"}
        assert any("listener bad is closed, because the inline-certificate shpo does" in line for line in site.log)

    simulate(scenario)


def test_unknown_service_returns_503_only_for_its_rule():
    async def scenario(site):
        api = await site.server(**ON)
        http = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}
        await write(
            api,
            http,
            gateway(listener("a", 80)),
            http_route("r", route_rule("web"), route_rule("admn", prefix="/admin")),
        )
        await api.ok(REGISTER, EDGE)
        assert await condition_reasons(api, "http-route/r") == BOUND_REASONS
        assert "Rule[1] responds with 503" in await condition_messages(api, "http-route/r")
        (host,) = (await fetch_resources(site.env.net, api.node.ip, "edge"))[xds.ROUTES]["80"]["virtual_hosts"]
        closed, served_route = host["routes"]
        assert (closed["match"]["prefix"], closed["direct_response"]["status"]) == ("/admin", 503)
        assert served_route["route"]["cluster"].startswith("web.")

    simulate(scenario)


def test_gateway_forwards_client_address_and_ignores_host_port():
    async def scenario(site):
        api = await site.server(**ON)
        await write(
            api, HTTP_EVERYWHERE, gateway(listener("a", 80)), http_route("r", route_rule("web"), Hostnames=["a.test"])
        )
        await api.ok(REGISTER, EDGE | {"Proxy": {"Config": {"envoy_gateway_trusted_hops": 2}}})
        resources = await fetch_resources(site.env.net, api.node.ip, "edge")
        http = resources[xds.LISTENERS]["http:0.0.0.0:80"]["filter_chains"][0]["filters"][0]["typed_config"]
        assert (http["use_remote_address"], http["xff_num_trusted_hops"]) == (True, 2)
        assert resources[xds.ROUTES]["80"]["ignore_port_in_host_matching"]

    simulate(scenario)


def test_route_for_host_with_port_does_not_affect_other_hosts():
    async def scenario(site):
        api = await site.server(**ON)
        await write(
            api,
            HTTP_EVERYWHERE,
            gateway(listener("a", 80)),
            http_route("plain", route_rule("web"), Hostnames=["a.test"]),
            http_route("with-port", route_rule("web"), Hostnames=["b.test:81"]),
        )
        await api.ok(REGISTER, EDGE)
        table = (await fetch_resources(site.env.net, api.node.ip, "edge"))[xds.ROUTES]["80"]
        assert not table.get("ignore_port_in_host_matching")
        assert [host["domains"] for host in table["virtual_hosts"]] == [["a.test", "a.test:*"], ["b.test:81"]]

    simulate(scenario)


def test_zero_weight_gets_no_traffic_unless_all_are_zero():
    async def scenario(site):
        api = await site.server(**ON)
        await write(api, HTTP_EVERYWHERE, gateway(listener("web", 80)))
        await api.ok(REGISTER, EDGE)
        await write(api, http_route("r", route_rule("old")))
        async with open_subscription(site, api, "edge", kind=xds.ROUTES, more=bytes_field(3, b"80")) as stream:
            for old, new, is_used in (
                ({}, {"Weight": 0}, False),
                ({"Weight": 3}, {}, True),
                (*[{"Weight": 0}] * 2, True),
            ):
                await write(api, http_route("r", {"Services": [{"Name": "old", **old}, {"Name": "new", **new}]}))
                assert ("old." in stream.held["80"], "new." in stream.held["80"]) == (True, is_used)
            await api.ok("DELETE /v1/config/http-route/r")
            await asyncio.sleep(2)
            assert "old." not in stream.held["80"], "open connections lose a deleted route"

    simulate(scenario)


def test_unsupported_restriction_closes_route_or_port():
    async def scenario(site):
        api = await site.server(**ON)
        await write(
            api, HTTP_EVERYWHERE, gateway(listener("a", 80), listener("b", 81)), http_route("r", route_rule("web"))
        )
        await api.ok(REGISTER, EDGE)
        policy = {"JWT": {"Providers": [{"Name": "okta"}]}}
        edge, route = (
            decode_entry(gateway(listener("a", 80), listener("b", 81))),
            decode_entry(http_route("r", route_rule("web"))),
        )
        edge = replace(edge, listeners=(edge.listeners[0], replace(edge.listeners[1], unknown={"Override": policy})))
        route = replace(route, rules=(replace(route.rules[0], filters=HTTPFilters(unknown=policy)),))
        for entry in (edge, route):
            request = ConfigEntryRequest(op="upsert", entry=entry)
            await propose(api.node.raft, CommandType.CONFIG_ENTRY, request)
        async with open_subscription(site, api, "edge") as stream:
            assert set(stream.held) == {"http:0.0.0.0:80"}
        async with open_subscription(site, api, "edge", kind=xds.ROUTES, more=bytes_field(3, b"80")) as stream:
            assert "web." not in stream.held["80"]
        assert any("field HTTPFilters.JWT cannot be honored" in line for line in site.log)

    simulate(scenario)


def test_route_invalid_for_envoy_is_rejected():
    async def scenario(site):
        api = await site.server(**ON)
        for entry, words in (
            (
                http_route("r", route_rule("a", Matches=[{"Path": {"Match": "regex", "Value": "(?=a)"}}])),
                "regular expression",
            ),
            (
                http_route("r", route_rule("a", Filters={"Headers": [{"Set": {"Host": "a"}}]})),
                'change the header "Host"',
            ),
            (
                http_route("r", route_rule("a", ResponseFilters={"Headers": [{"Add": {"a": "b\n"}}]})),
                "must be one line",
            ),
            (
                http_route("r", route_rule("a", Filters={"RetryFilter": {"RetryOn": ["always"]}})),
                "invalid retry condition",
            ),
            (http_route("r", route_rule("a", Filters={"TimeoutFilter": {"IdleTimeout": "-1s"}})), "cannot be negative"),
            (FILES | {"PrivateKey": ""}, "PrivateKey is required"),
            (certificate("a") | {"Kind": FILES["Kind"]}, "must be the path of a file"),
        ):
            status, text = await api.said("PUT /v1/config", entry)
            assert (status, words in text) == (500, True), text

    simulate(scenario)


@pytest.mark.parametrize(
    ("entry", "part"),
    [
        (FILES, "config entry kind file-system-certificate"),
        (
            gateway(listener("a", 1, TLS={"Certificates": [{"Kind": FILES["Kind"], "Name": "a"}]})),
            "a file-system-certificate on a listener",
        ),
        (http_route("r", route_rule("a", Filters={"RetryFilter": {}})), "HTTPFilters.RetryFilter"),
        (http_route("r", route_rule("a", Filters={"TimeoutFilter": {"IdleTimeout": 1}})), "HTTPFilters.TimeoutFilter"),
        (
            http_route("r", route_rule("a", ResponseFilters={"Headers": [{"Remove": ["a"]}]})),
            "HTTPRouteRule.ResponseFilters",
        ),
        (http_route("r", route_rule("a", ResponseFilters={"Headers": []})), ""),
    ],
)
def test_newer_fields_are_rejected_with_consul_1_16_server(entry, part):
    gate = VersionGate(lambda: [SimpleNamespace(name="c", build=(1, 16, 4), is_ours=False)])
    refusal = gate.refusal(*required_feature(decode_entry(entry)))
    assert refusal == (f"{part} is not supported by server c, which is Consul 1.16.4" if part else None)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("may_read_keys", [True, False])
def test_secondary_binds_routes_and_skips_redacted_keys(may_read_keys):
    async def scenario(site):
        primary = await site.server(**ON)
        token = await primary.token(READS_MESH + f'acl = "{"write" if may_read_keys else "read"}"')
        joining = {"datacenter": "dc2", "retry_join_wan": [primary.node.ip], "tokens": {"replication": token}}
        secondary = await site.server("secondary", **joining)
        edge = gateway(listener("https", 443, "http", "shop"))
        await write(primary, HTTP_EVERYWHERE, certificate("shop"), edge, http_route("r", route_rule("web")))
        await asyncio.sleep(30)
        assert await bound(primary) == {"https": ["r"]}
        assert await bound(secondary) == {"https": ["r"] if may_read_keys else []}
        assert any("to read the private key" in line for line in site.log) != may_read_keys
        index = await table_index(secondary)
        await asyncio.sleep(130)
        assert await table_index(secondary) == index

    simulate(scenario)
