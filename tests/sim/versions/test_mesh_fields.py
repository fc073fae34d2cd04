"""`Contains`, `IgnoreCase` and the other mesh fields after Consul 1.16, with servers and agents that lack them."""

import asyncio
import json
from types import SimpleNamespace

import pytest

from pyconsul_agent.capabilities import VersionGate
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.config_requests import ConfigEntryListAllRequest
from pyconsul_agent.structs.header_patterns import source_for_older_agents
from pyconsul_agent.structs.intention import (
    Intention,
    IntentionHTTPHeaderPermission,
    IntentionHTTPPermission,
    IntentionPermission,
    deny_if_unknown,
)
from pyconsul_agent.structs.intention_requests import IntentionMatchEntry, IntentionQueryMatch, IntentionQueryRequest
from pyconsul_agent.wire import xds
from pyconsul_agent.wire.protobuf import bytes_field
from tests.sim.xds_support import ON, REGISTER, open_subscription, web
from tests.support.acl_cluster import ROOT, simulate

CONFIG = "PUT /v1/config"
HTTP = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}


def header_permissions(**header):
    return [
        {"Action": "deny", "HTTP": {"Header": [{"Name": "x-role", **header}]}},
        {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
    ]


def header_intentions(**header):
    return {
        "Kind": "service-intentions",
        "Name": "web",
        "Sources": [{"Name": "a", "Permissions": header_permissions(**header)}],
    }


def normalization(**fields):
    return {"Kind": "mesh", "HTTP": {"Incoming": {"RequestNormalization": fields}}}


ENTRIES = {
    "Contains": header_intentions(Contains="admin"),
    "IgnoreCase": header_intentions(Exact="admin", IgnoreCase=True),
    "Incoming": normalization(MergeSlashes=True),
    "ValidateClusters": {"Kind": "mesh", "ValidateClusters": True},
    "DisableAutoHostRewrite": {
        "Kind": "terminating-gateway",
        "Name": "out",
        "Services": [{"Name": "*", "DisableAutoHostRewrite": True}],
    },
}


@pytest.mark.gate
def test_fields_are_accepted_until_older_consul_server_joins(monkeypatch):
    async def scenario(site):
        api = await site.server(**ON)
        client = await site.client(api)
        await api.ok(CONFIG, HTTP)
        for field, entry in ENTRIES.items():
            await client.ok(CONFIG, entry)
            assert f'"{field}"' in json.dumps(await client.ok(f"GET /v1/config/{entry['Kind']}"))
        for entry, words in (
            (header_intentions(Regex="a", IgnoreCase=True), "IgnoreCase only with Exact, Prefix, Suffix, or Contains"),
            (header_intentions(Exact="a", Contains="a"), "only contain one of"),
            (normalization(HeadersWithUnderscoresAction="DROP"), "must be one of ALLOW, REJECT_REQUEST, DROP_HEADER"),
        ):
            assert words in (await client.said(CONFIG, entry))[1]
        monkeypatch.setattr("pyconsul_agent.server.core.VERSION", "")  # hides our tag, so this server is Consul
        await site.agent("old", server=True, present_version="1.16.4", retry_join=[api.node.ip], **ON)
        exact = (
            "PUT /v1/connect/intentions/exact?source=b&destination=web",
            {"Permissions": header_permissions(Contains="a")},
        )
        for field, (line, body) in (*((name, (CONFIG, entry)) for name, entry in ENTRIES.items()), ("Contains", exact)):
            status, message = await client.said(line, body)
            assert status == 400 and f"{field} is not supported by server old, which is Consul 1.16.4" in message

    simulate(scenario)


def test_older_consul_server_blocks_fields():
    def refusal(build):
        server = SimpleNamespace(name="c", build=build, is_ours=False)
        return VersionGate(lambda: [server]).refusal("later_mesh_fields", "Contains")

    assert refusal((1, 16, 4)) == "Contains is not supported by server c, which is Consul 1.16.4"
    assert refusal((1, 20, 1)) is None


def test_older_agents_get_regex_instead_of_fields():
    async def scenario(site):
        api = await site.server(**ON)
        client = await site.client(api, **ON)
        await api.ok(CONFIG, HTTP)
        await api.ok(CONFIG, header_intentions(Contains="a.", IgnoreCase=True))
        expected = IntentionHTTPHeaderPermission(name="x-role", regex=r"\C*[aA]\x2e\C*")
        call = client.node.agent.delegate.call
        for partition in (None, "default"):  # as Consul 1.10 asks, and as Consul 1.16 does
            match = IntentionQueryMatch(
                type="destination", entries=(IntentionMatchEntry(partition=partition, name="web"),)
            )
            reply = await call(
                methods.INTENTION_MATCH, IntentionQueryRequest(datacenter="dc1", token=ROOT, match=match)
            )
            assert reply.matches[0][0].permissions[0].http.header == (expected,)
        request = ConfigEntryListAllRequest(datacenter="dc1", token=ROOT, kinds=("service-intentions",))
        (replicated_entry,) = (await call(methods.CONFIG_ENTRY_LIST_ALL, request)).entries
        assert replicated_entry.sources[0].permissions[0].http.header == (expected,)
        for path in ("config/", "connect/intentions/match?by=destination&name=web"):
            assert '"Contains": "a."' in json.dumps(await client.ok(f"GET /v1/{path}"))
        await client.ok(REGISTER, web())
        await asyncio.sleep(5)
        async with open_subscription(
            site, client, kind=xds.ROUTES, more=bytes_field(3, b"inbound/public_listener")
        ) as stream:
            (routes,) = stream.held.values()
            assert "x-role" in routes and r"\C*" not in routes

    simulate(scenario)


def with_header(**fields):
    http = IntentionHTTPPermission(header=(IntentionHTTPHeaderPermission(name="h", **fields),))
    return Intention(permissions=(IntentionPermission(action="allow", http=http),))


@pytest.mark.parametrize(
    ("fields", "regex"),
    [
        ({"exact": "k1", "ignore_case": True}, "[kK]1"),
        ({"prefix": "k", "ignore_case": True}, r"[kK]\C*"),
        ({"suffix": "k", "ignore_case": True}, r"\C*[kK]"),
        ({"contains": "K|"}, r"\C*K\x7c\C*"),
    ],
)
def test_each_match_type_converts_to_regex(fields, regex):
    assert source_for_older_agents(with_header(**fields, invert=True)) == with_header(regex=regex, invert=True)


@pytest.mark.parametrize("text", ["é", "a" * 65])
def test_unconvertible_match_denies_on_older_agents(text):
    assert source_for_older_agents(with_header(contains=text)) == Intention(action="deny")


def test_intention_with_dropped_header_match_becomes_deny():
    assert deny_if_unknown(with_header()) == replace(with_header(), action="deny", permissions=None)
