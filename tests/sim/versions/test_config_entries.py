"""Kinds and fields of config entries that came after Consul 1.10, through the HTTP API."""

import json

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.http.config import decode_entry
from pyconsul_agent.state.config_rules import validate_entry
from pyconsul_agent.structs.config_effect import first_newer_part
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.structs.methods import CONFIG_ENTRY_APPLY
from tests.sim.peering_support import exports_entry
from tests.sim.single import send, with_agents
from tests.support.acl_cluster import ROOT, simulate

CHECK = {"PassiveHealthCheck": {"EnforcingConsecutive5xx": 0}}
COOKIE = {"Field": "cookie", "FieldValue": "id", "CookieConfig": {"TTL": 20_000_000}}


def test_newer_fields_round_trip_and_defaults_are_filterable():
    async def scenario(run):
        for entry in (
            {"Kind": "service-defaults", "Name": "a", "MaxInboundConnections": 5},
            {"Kind": "service-defaults", "Name": "b", "UpstreamConfig": {"Defaults": CHECK}},
            {"Kind": "service-resolver", "Name": "a", "LoadBalancer": {"Policy": "maglev", "HashPolicies": [COOKIE]}},
        ):
            assert await send(run, "/v1/config", entry, node="client1") == (200, "true")
        _, b = await run.json("client1", "/v1/config/service-defaults")
        assert b["UpstreamConfig"]["Defaults"]["PassiveHealthCheck"] == CHECK["PassiveHealthCheck"]
        assert await send(run, f"/v1/config?cas={b['ModifyIndex']}", b) == (200, "true"), "with its hash"
        [a] = await run.json("client1", "/v1/config/service-defaults?filter=MaxInboundConnections==5")
        assert a["Name"] == "a"
        assert json.dumps(COOKIE) in json.dumps(await run.json("client1", "/v1/config/service-resolver/a"))
        assert await run.json("client1", "/v1/config/jwt-provider") == []

    with_agents(scenario)


@pytest.mark.parametrize(
    ("service", "part"),
    [
        ({"TLS": {}, "RequestHeaders": {}, "ResponseHeaders": {}}, ""),
        ({"RequestHeaders": {"Remove": ["a"]}}, "IngressService.RequestHeaders"),
    ],
)
def test_empty_blocks_sent_by_nomad_do_not_count_as_newer_fields(service, part):
    listener = {"Port": 80, "Services": [{"Name": "api", **service}]}
    assert first_newer_part(decode_entry({"Kind": "ingress-gateway", "Name": "in", "Listeners": [listener]})) == part


@pytest.mark.parametrize(
    ("kind", "fields", "words"),
    [
        ("service-defaults", {"MutualTLSMode": "loose"}, "Invalid MutualTLSMode"),
        ("service-defaults", {"Destination": {"Addresses": ["*.a"], "Port": 1}}, "address '\\*.a' is invalid"),
        ("service-defaults", {"EnvoyExtensions": [{"Name": "own"}]}, "not a built-in extension"),
        ("proxy-defaults", {"AccessLogs": {"Type": "file"}}, "path must be specified"),
        ("mesh", {"TLS": {"Incoming": {"TLSMinVersion": "1.2"}}}, "incoming TLS configuration: no matching"),
        ("service-router", {"Routes": [{"Destination": {"RetryOn": ["never"]}}]}, "invalid retry condition"),
        ("service-resolver", {"Redirect": {"Service": "b", "Peer": "p", "Datacenter": "d"}}, "Peer cannot be set"),
        ("service-intentions", {"Sources": [{"Name": "b", "Peer": "*", "Action": "deny"}]}, "wildcard"),
        ("jwt-provider", {}, "JSONWebKeySet is required"),
        ("api-gateway", {"Listeners": [{"Name": "l", "Port": 1, "Protocol": "udp"}]}, "unsupported listener protocol"),
        ("tcp-route", {"Services": [{"Name": "a"}, {"Name": "b"}]}, "only supports one service"),
        ("exported-services", {}, 'Name must be "default"'),
        ("sameness-group", {}, "enterprise-only"),
    ],
)
def test_entry_validation_matches_consul(kind, fields, words):
    with pytest.raises(RPCError, match=words):
        validate_entry(decode_entry({"Kind": kind, "Name": "global" if kind == "proxy-defaults" else "a", **fields}))


def test_field_that_pyconsul_lacks_is_refused_by_name_unless_it_is_zero():
    def defaults(**fields):
        return {"Kind": "service-defaults", "Name": "a", **fields}

    def limits(rate):
        return {"InstanceLevel": {"RequestsPerSecond": rate, "RequestsMaxBurst": 0, "Routes": None}}

    def proxy(port):
        upstream = {"DestinationName": "db", "LocalBindPort": 2, "DestinationPort": port}
        return {
            "Kind": "connect-proxy",
            "Name": "p",
            "Port": 1,
            "Proxy": {"DestinationServiceName": "a", "Upstreams": [upstream]},
        }

    config, register = "/v1/config", "/v1/agent/service/register"

    async def scenario(run):
        for path, name, zero, other in (
            (config, "RateLimits", defaults(RateLimits=limits(0)), defaults(RateLimits=limits(5))),
            (config, "rate_limits", defaults(rate_limits=[{}]), defaults(rate_limits=[limits(5)])),
            (config, "Partition", defaults(Partition=""), defaults(Partition="team")),
            (config, "Protocl", defaults(Namespace=None), defaults(Protocl="")),
            (register, "AI", {"Name": "a", "AI": {}}, {"Name": "a", "AI": {"Role": "ai-agent"}}),
            (register, "DestinationPort", proxy(""), proxy("admin")),
        ):
            assert (await send(run, path, zero))[0] == 200, name
            status, text = await send(run, path, other)
            assert status == 400 and f'"{name}"' in text

    with_agents(scenario)


def test_fields_of_consul_1_22_are_stored_and_reach_the_proxy():
    remote = {"URI": "https://keys.example.com/", "UseSNI": True}
    defaults = {"Kind": "service-defaults", "Name": "a", "MaxRequestHeadersKB": 96}

    async def scenario(run):
        for entry in (defaults, {"Kind": "jwt-provider", "Name": "p", "JSONWebKeySet": {"Remote": remote}}):
            assert await send(run, "/v1/config", entry, node="client1") == (200, "true")
        assert (await run.json("client1", "/v1/config/jwt-provider/p"))["JSONWebKeySet"]["Remote"]["UseSNI"]
        assert (await run.json("client1", "/v1/config/service-defaults/a"))["MaxRequestHeadersKB"] == 96
        service = {"Name": "a", "Port": 1, "Connect": {"SidecarService": {}}}
        assert (await send(run, "/v1/agent/service/register", service, node="client1"))[0] == 200
        proxy = await run.json("client1", "/v1/agent/service/a-sidecar-proxy")
        assert proxy["Proxy"]["Config"]["max_request_headers_kb"] == 96
        assert "at most 8192" in (await send(run, "/v1/config", defaults | {"MaxRequestHeadersKB": 8193}))[1]

    with_agents(scenario)


@pytest.mark.gate
def test_exports_are_written_only_if_the_request_names_the_primary():
    async def scenario(site):
        primary = await site.server()
        secondary = await site.server(
            "secondary", datacenter="dc2", retry_join_wan=[primary.node.ip], tokens={"replication": ROOT}
        )
        path = "/v1/config/exported-services/default"
        entry = exports_entry("shop", ["db"])
        refusal = (500, "exported-services writes must not target secondary datacenters.")
        assert await secondary.said("PUT /v1/config", entry) == refusal
        assert await primary.said("PUT /v1/config?dc=dc2", entry) == refusal
        without_datacenter = ConfigEntryRequest(entry=decode_entry(entry), token=ROOT)
        with pytest.raises(RPCError, match="must target the primary datacenter explicitly"):
            await secondary.node.server.call(CONFIG_ENTRY_APPLY, without_datacenter)
        assert (await primary.said(f"GET {path}"))[0] == 404

        assert await primary.node.server.call(CONFIG_ENTRY_APPLY, without_datacenter)
        assert await secondary.ok("PUT /v1/config?dc=dc1", exports_entry("shop", ["web"]))
        assert (await primary.ok(f"GET {path}"))["Services"][0]["Name"] == "web"
        assert await secondary.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": "db"})
        await primary.ok("GET /v1/config/service-defaults/db")
        await secondary.ok(f"DELETE {path}")  # as in Consul, a deletion is forwarded
        assert (await primary.said(f"GET {path}"))[0] == 404

    simulate(scenario)
