"""Consul's advisories that no other test covers, and the list in docs/internals/advisories.md."""

import asyncio
import re
from pathlib import Path

import pytest

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire import msgpack, netrpc, xds
from tests.sim.xds_support import ON, REGISTER, open_subscription, web
from tests.support.acl_cluster import rule, simulate

TESTS = Path(__file__).resolve().parents[1]
HOST = {"Node": "host", "Address": "10.9.0.1"}


def test_tests_cited_by_advisories_exist():
    page = (TESTS.parent / "docs/internals/advisories.md").read_text()
    cited_tests = re.findall(r"`([a-z/]+/test_\w+\.py)::(test_\w+)`", page)
    assert len(cited_tests) > 30
    assert [name for file, name in cited_tests if f"def {name}(" not in (TESTS / file).read_text()] == []


def test_route_without_destination_is_compiled_and_served():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
        routes = [{"Match": {"HTTP": {"PathPrefix": "/bare"}}}]
        await api.ok("PUT /v1/config", {"Kind": "service-router", "Name": "db", "Routes": routes})
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 9000}]))
        chain = (await api.ok("GET /v1/discovery-chain/db"))["Chain"]
        assert chain["Nodes"][chain["StartNode"]]["Routes"][0]["NextNode"].startswith("resolver:db.")
        async with open_subscription(site, api) as stream:
            assert (stream.status, [name for name in stream.held if name.startswith("db")]) == (
                None,
                ["db:127.0.0.1:9000"],
            )

    simulate(scenario)


def test_sidecar_verifies_upstream_identity():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 9000}]))
        async with open_subscription(site, api, kind=xds.CLUSTERS) as stream:
            (cluster,) = (body for name, body in stream.held.items() if name.startswith("db."))
            assert "/dc/dc1/svc/db" in cluster

    simulate(scenario)


def test_operator_read_cannot_read_ca_config():
    async def scenario(site):
        api = await site.server(**ON)
        for level, status in (("read", 403), ("write", 200)):
            token = await api.token(f'operator = "{level}"')
            assert (await api.said("GET /v1/connect/ca/configuration", token=token))[0] == status

    simulate(scenario)


def test_transaction_requires_permission_for_each_operation():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok("PUT /v1/catalog/register", HOST)
        token = await api.token(rule("service_prefix", "mine", "write") + rule("node_prefix", "", "read"))
        session = (await api.ok("PUT /v1/session/create", {"Node": "server"}))["ID"]

        def proxy_of(name):
            service = {"Kind": "connect-proxy", "Service": "mine-proxy", "Port": 1}
            service["Proxy"] = {"DestinationServiceName": name}
            return {"Service": {"Verb": "set", "Node": "host", "Service": service}}

        assert "Permission denied" in (await api.said("PUT /v1/txn", [proxy_of("bank")], token=token))[1]
        await api.ok("PUT /v1/txn", [proxy_of("mine")], token=token)
        await api.said("PUT /v1/txn", [{"Session": {"Verb": "delete", "Session": {"ID": session}}}], token=token)
        assert await api.ok(f"GET /v1/session/info/{session}")

    simulate(scenario)


def test_deregistration_with_peer_cannot_bypass_acls():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/catalog/register", HOST | {"Service": {"Service": "bank"}})
        token = await api.token(rule("service", "mine", "write"))
        await api.said(
            "PUT /v1/catalog/deregister", {"Node": "host", "ServiceID": "bank", "PeerName": "p"}, token=token
        )
        assert await api.ok("GET /v1/catalog/service/bank")

    simulate(scenario)


def test_agent_health_routes_require_service_read():
    async def scenario(site):
        api = await site.server()
        await api.ok(REGISTER, {"Name": "bank", "Meta": {"vault": "tiger"}})
        for path in ("id/bank", "name/bank"):
            status, text = await api.said(f"GET /v1/agent/health/service/{path}", token="")
            assert (status in (403, 404), "tiger" in text) == (True, False)

    simulate(scenario)


def test_script_checks_over_http_are_rejected_by_default():
    async def scenario(site):
        api = await site.server(enable_local_script_checks=True)
        status, text = await api.said("PUT /v1/agent/check/register", {"Name": "c", "Args": ["id"], "Interval": "1s"})
        assert (status != 200, "Scripts are disabled" in text) == (True, True)

    simulate(scenario)


@pytest.mark.parametrize("use_cache", [True, False])
def test_disabled_cache_is_not_filled(use_cache):
    async def scenario(site):
        client = await site.client(await site.server(**ON), http_config={"use_cache": use_cache})
        for path in ("catalog/services", "health/service/consul", "discovery-chain/web"):
            assert (await client.ask(f"GET /v1/{path}?cached")).status == 200
        await asyncio.sleep(1)
        assert (len(client.node.agent._cache) > 0) is use_cache

    simulate(scenario)


def test_rpc_header_size_is_bounded():
    decoder = netrpc.MessageReader(netrpc.RequestHeader)
    decoder.feed(msgpack.pack({"ServiceMethod": "x" * netrpc.HEADER_BYTES_MAX, "Seq": 1}))
    with pytest.raises(DecodeError):
        decoder.next()
