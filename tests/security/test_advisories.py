"""Consul's advisories that no other test covers, and the list in SECURITY.md."""

import asyncio
import re
from pathlib import Path

import pytest

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire import msgpack, netrpc, xds
from tests.sim.xds_support import ON, REGISTER, subscribed, web
from tests.support.acl_cluster import rule, simulate

TESTS = Path(__file__).resolve().parents[1]
HOST = {"Node": "host", "Address": "10.9.0.1"}


def test_every_test_that_the_list_of_advisories_names_exists():
    named = re.findall(r"`([a-z/]+/test_\w+\.py)::(test_\w+)`", (TESTS.parent / "SECURITY.md").read_text())
    assert len(named) > 30
    assert [name for file, name in named if f"def {name}(" not in (TESTS / file).read_text()] == []


def test_a_route_without_a_destination_is_compiled_and_served():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok("PUT /v1/config", {"Kind": "service-defaults", "Name": "db", "Protocol": "http"})
        routes = [{"Match": {"HTTP": {"PathPrefix": "/bare"}}}]
        await api.ok("PUT /v1/config", {"Kind": "service-router", "Name": "db", "Routes": routes})
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 9000}]))
        chain = (await api.ok("GET /v1/discovery-chain/db"))["Chain"]
        assert chain["Nodes"][chain["StartNode"]]["Routes"][0]["NextNode"].startswith("resolver:db.")
        async with subscribed(site, api) as stream:
            assert (stream.status, [name for name in stream.held if name.startswith("db")]) == (
                None,
                ["db:127.0.0.1:9000"],
            )

    simulate(scenario)


def test_a_sidecar_checks_the_identity_of_its_upstream():
    async def scenario(site):
        api = await site.server(**ON)
        await api.ok(REGISTER, web(Upstreams=[{"DestinationName": "db", "LocalBindPort": 9000}]))
        async with subscribed(site, api, kind=xds.CLUSTERS) as stream:
            (cluster,) = (body for name, body in stream.held.items() if name.startswith("db."))
            assert "/dc/dc1/svc/db" in cluster

    simulate(scenario)


def test_the_configuration_of_the_ca_is_not_for_who_may_only_read_as_operator():
    async def scenario(site):
        api = await site.server(**ON)
        for level, status in (("read", 403), ("write", 200)):
            token = await api.token(f'operator = "{level}"')
            assert (await api.said("GET /v1/connect/ca/configuration", token=token))[0] == status

    simulate(scenario)


def test_a_transaction_needs_the_rights_of_its_single_operations():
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


def test_a_deregistration_that_names_a_peer_removes_nothing_that_the_token_may_not_write():
    async def scenario(site):
        api = await site.server()
        await api.ok("PUT /v1/catalog/register", HOST | {"Service": {"Service": "bank"}})
        token = await api.token(rule("service", "mine", "write"))
        await api.said(
            "PUT /v1/catalog/deregister", {"Node": "host", "ServiceID": "bank", "PeerName": "p"}, token=token
        )
        assert await api.ok("GET /v1/catalog/service/bank")

    simulate(scenario)


def test_the_agents_health_routes_need_the_right_to_read_the_service():
    async def scenario(site):
        api = await site.server()
        await api.ok(REGISTER, {"Name": "bank", "Meta": {"vault": "tiger"}})
        for path in ("id/bank", "name/bank"):
            status, text = await api.said(f"GET /v1/agent/health/service/{path}", token="")
            assert (status in (403, 404), "tiger" in text) == (True, False)

    simulate(scenario)


def test_scripts_are_not_taken_over_http_by_default():
    async def scenario(site):
        api = await site.server(enable_local_script_checks=True)
        status, text = await api.said("PUT /v1/agent/check/register", {"Name": "c", "Args": ["id"], "Interval": "1s"})
        assert (status != 200, "Scripts are disabled" in text) == (True, True)

    simulate(scenario)


@pytest.mark.parametrize("use_cache", [True, False])
def test_reads_fill_the_cache_only_where_it_is_on(use_cache):
    async def scenario(site):
        client = await site.client(await site.server(**ON), http_config={"use_cache": use_cache})
        for path in ("catalog/services", "health/service/consul", "discovery-chain/web"):
            assert (await client.ask(f"GET /v1/{path}?cached")).status == 200
        await asyncio.sleep(1)
        assert (len(client.node.agent._cache) > 0) is use_cache

    simulate(scenario)


def test_the_header_of_a_call_is_bounded():
    decoder = netrpc.MessageReader(netrpc.RequestHeader)
    decoder.feed(msgpack.pack({"ServiceMethod": "x" * netrpc.HEADER_BYTES_MAX, "Seq": 1}))
    with pytest.raises(DecodeError):
        decoder.next()
