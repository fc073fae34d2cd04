"""What Consul's client agents and servers rely on in our servers' answers and rows, in virtual time."""

import asyncio

import pytest

from pyconsul_agent.errors import UnknownToken
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.acl_methods import TOKEN_READ
from pyconsul_agent.structs.acl_requests import BY_SECRET, ACLTokenGetRequest
from pyconsul_agent.structs.intention_requests import IntentionMatchEntry, IntentionQueryMatch, IntentionQueryRequest
from pyconsul_agent.structs.requests import ServiceSpecificRequest
from tests.sim.single import send, with_agents

ACLS = {"enabled": True, "default_policy": "allow"}


def call(run, method, request):
    client = run.nodes["client1"]
    return client.process.call(lambda: client.agent.delegate.call(method, request))


def test_unknown_token_is_an_error():
    request = ACLTokenGetRequest(datacenter="dc1", token_id="none", token_id_type=BY_SECRET)

    async def scenario(run):
        with pytest.raises(UnknownToken, match="token does not exist: ACL not found"):
            await call(run, TOKEN_READ, request)

    with_agents(scenario, acl=ACLS)


def test_gateway_without_intentions_returns_empty_list():
    async def scenario(run):
        match = IntentionQueryMatch(type="destination", entries=(IntentionMatchEntry(name="gate"),))
        request = IntentionQueryRequest(datacenter="dc1", match=match)
        assert (await call(run, methods.INTERNAL_GATEWAY_INTENTIONS, request)).intentions == ()

    with_agents(scenario)


def test_defaults_only_service_is_transparent_proxy_upstream():
    async def scenario(run):
        await asyncio.sleep(10)  # the leader turns virtual IPs on
        assert await send(run, "/v1/config", {"Kind": "service-defaults", "Name": "db"}) == (200, "true")
        request = ServiceSpecificRequest(datacenter="dc1", service_name="web")
        assert [
            upstream.name for upstream in (await call(run, methods.INTERNAL_INTENTION_UPSTREAMS, request)).services
        ] == ["db"]

    with_agents(scenario)


def test_newer_server_publishes_grpc_port_in_catalog():
    async def scenario(run):
        [row] = await run.json("server1", "/v1/catalog/service/consul")
        assert row["ServiceMeta"].get("grpc_port") == "8502"

    with_agents(scenario, ports={"grpc": 8502})
