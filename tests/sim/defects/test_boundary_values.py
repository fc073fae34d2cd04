"""What an agent accepts, it can sync and store. Each write is valid, except for one boundary value."""

import asyncio
import copy
import hashlib
import json
import random

import pytest

from pyconsul_agent.sim.cluster import DATA_DIR
from pyconsul_agent.sim.env import make_env
from tests.support.acl_cluster import simulate

NUMBERS = [0, -1, 2**31, 2**63 - 1, 2**63, 2**64, -(2**63) - 1, 10**20 + 1, 10**300, 0.5, 1e308, 5e-324, None]
NUMBERS += [json.loads("[" * depth + "]" * depth) for depth in (90, 600)]
TEXTS = [
    "",
    " ",
    "\0",
    "\n",
    "é",
    "\ud800",
    "\U0001f600",
    "a" * 5000,
    "../a",
    "2562047h",
    "2562048h",
    "-1s",
    "1ns",
    None,
]
PARAMETERS = ["", "%E9", "%00", "%0A", "%ED%A0%80", "%F0%9F%98%80", "-1", str(2**63), str(2**64), "a" * 5000]
FREE_FORM = {"number": 1, "nested": {"list": [1, "a"]}}
PROXY = {
    "Kind": "connect-proxy",
    "Port": 1,
    "Tags": ["a"],
    "Meta": {"a": "b"},
    "Weights": {"Passing": 1, "Warning": 1},
    "TaggedAddresses": {"lan": {"Address": "10.0.0.1", "Port": 1}},
    "Proxy": {
        "DestinationServiceName": "db",
        "Config": FREE_FORM,
        "Upstreams": [{"DestinationName": "api", "LocalBindPort": 2, "Config": FREE_FORM}],
    },
}
TTL_CHECK = {"TTL": "1h", "Notes": "a", "OutputMaxSize": 100, "DeregisterCriticalServiceAfter": "1h"}
HTTP_CHECK = {"HTTP": "http://10.0.0.11:8500/", "Interval": "5s", "Timeout": "1s", "Header": {"a": ["b"]}, "Body": "a"}
BODIES = [
    ("agent/service/register", {"Name": "odd", **PROXY, "Check": TTL_CHECK}),
    ("agent/check/register", {"Name": "odd", "ServiceID": "other", "FailuresBeforeCritical": 1, **HTTP_CHECK}),
    ("agent/check/update/service:other", {"Status": "critical", "Output": "a"}),
    ("catalog/register", {"Node": "external", "Address": "10.0.0.1", "Service": {"Service": "odd", **PROXY}}),
    ("config", {"Kind": "proxy-defaults", "Name": "global", "Config": FREE_FORM}),
    ("config", {"Kind": "service-defaults", "Name": "db", "UpstreamConfig": {"Defaults": {"ConnectTimeoutMs": 1}}}),
    ("session/create", {"Name": "a", "TTL": "1h", "LockDelay": 1}),
    ("acl/token", {"Description": "a", "ExpirationTTL": 3600 * 10**9}),
    ("operator/autopilot/configuration", {"MaxTrailingLogs": 250, "LastContactThreshold": "1s"}),
    ("coordinate/update", {"Node": "client", "Coord": {"Vec": [0] * 8, "Error": 1, "Height": 1}}),
    ("connect/intentions/exact?source=a&destination=b", {"Action": "allow", "Meta": {"a": "b"}}),
    ("txn", [{"KV": {"Verb": "set", "Key": "a", "Flags": 1, "Index": 1}}]),
]
TARGETS = [
    "agent/check/fail/service:other?note=",
    "agent/service/maintenance/other?enable=true&reason=",
    "kv/a",
    "kv/a?flags=",
    "kv/a?cas=",
    "event/fire/a?tag=",
]
WRITES_PER_SEED = 6


def variants(value):
    """Yield copies of a JSON value in which one number or text is replaced."""
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            for variant in variants(item):
                changed = copy.copy(value)
                changed[key] = variant
                yield changed
    else:
        yield from TEXTS if isinstance(value, str) else NUMBERS


WRITES = [(path, variant) for path, body in BODIES for variant in variants(body)]
WRITES += [(target + value, None) for target in TARGETS for value in PARAMETERS]


async def restart(site, api):
    await api.node.stop()
    api.node.start()
    await site.cluster.until("the agent runs", lambda: api.node.running, 30)
    await asyncio.sleep(2)


async def registrations(api):
    checks = await api.ok("GET /v1/agent/checks")
    return sorted(await api.ok("GET /v1/agent/services")), sorted(checks), checks["service:other"]["Status"]


def assert_harmless(writes):
    async def scenario(site):
        server = await site.server(connect={"enabled": True})
        client = await site.client(server, connect={"enabled": True})
        for name in ("web", "other"):
            await client.ok("PUT /v1/agent/service/register", {"Name": name, "Check": {"TTL": "100h"}})
        for path, body in writes:
            await client.ok("PUT /v1/agent/check/pass/service:other")
            status, text = await client.said(f"PUT /v1/{path}", body)
            assert "internal error" not in text, (path, body)
            for word, expected_status in (("pass", "passing"), ("fail", "critical")):
                await client.ok(f"PUT /v1/agent/check/{word}/service:web")
                (row,) = await server.ok("GET /v1/health/checks/web")
                assert row["Status"] == expected_status, (path, body)
            if status == 200 and path.startswith("agent/"):
                registered = await registrations(client)
                await restart(site, client)
                assert await registrations(client) == registered, (path, body)
                assert client.node.agent._sync.refusals() == {}, (path, body)
            assert site.cluster.bug_log_lines == [], (path, body)
        services = await server.ok("GET /v1/catalog/services")
        assert (await server.ask("GET /v1/snapshot")).status == 200
        await restart(site, server)
        assert await server.ok("GET /v1/catalog/services") == services

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(3))
def test_random_boundary_values_do_no_harm(seed):
    assert_harmless(random.Random(seed).sample(WRITES, WRITES_PER_SEED))


@pytest.mark.heavy
@pytest.mark.parametrize("part", range(8))
def test_all_boundary_values_do_no_harm(part):
    assert_harmless(WRITES[part::8])


def test_failure_with_a_latin_1_note_survives_a_restart():
    assert_harmless([("agent/check/fail/service:other?note=%E9chec", None)])


@pytest.mark.gate
@pytest.mark.parametrize("source", ["http", "configuration", "data directory"])
def test_number_beyond_64_bits_is_a_float_as_in_go(source):
    config = {"limits": [10**20 + 1, 2**63 - 1]}

    async def scenario(site):
        service = {"Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "db", "Config": config}}
        api = await site.server(acl={"default_policy": "allow"})
        if source == "http":
            await api.ok("PUT /v1/agent/service/register", {"Name": "odd", **service})
        elif source == "configuration":
            proxy = f'proxy {{ destination_service_name = "db" config {{ limits = {config["limits"]} }} }}'
            api.node.init_flags = {
                "fragments": (f'service {{ name = "odd" kind = "connect-proxy" port = 1 {proxy} }}',)
            }
            await restart(site, api)
        else:  # as 0.9.0 stored it
            files = make_env(site.world, api.node.host).files
            files.make_dirs(f"{DATA_DIR}/services")
            stored = json.dumps({"Service": {"ID": "odd", "Service": "odd", **service}}).encode()
            files.write_atomic(f"{DATA_DIR}/services/{hashlib.sha256(b'odd').hexdigest()}", stored, mode=0o600)
            await restart(site, api)
        await asyncio.sleep(5)
        (row,) = await api.ok("GET /v1/catalog/service/odd")
        assert row["ServiceProxy"]["Config"] == {"limits": [1e20, 2**63 - 1]}

    simulate(scenario)
