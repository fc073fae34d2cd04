"""A token's write concerns only the watchers that use this token."""

import asyncio
from unittest.mock import patch

import pytest

from pyconsul_agent.server.acl.resolver import ServerTokens
from pyconsul_agent.server.grpc.feeds import Feeds, Reader
from tests.support.acl_cluster import rule, simulate

pytestmark = pytest.mark.gate

READER = rule("service_prefix", "", "read") + rule("node_prefix", "", "read")
WAIT = "GET /v1/health/service/consul?index=1000"


def spy(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def test_other_tokens_watchers_are_neither_woken_nor_resolved_again_but_its_own_end_at_once():
    async def scenario(site):
        server = await site.server()
        client = await site.client(server)
        secret = await server.token(READER)
        waits = [asyncio.create_task(api.ask(WAIT, token=secret)) for api in (server, client)]
        await asyncio.sleep(2.5)
        with spy(ServerTokens, "resolve_token") as resolutions, spy(Reader, "take") as wake_ups:
            created = await server.ok("PUT /v1/acl/token", {})
            await server.ok(f"DELETE /v1/acl/token/{created['AccessorID']}")
            await asyncio.sleep(2)
        assert (resolutions.call_count, wake_ups.call_count) == (0, 0)
        with spy(Feeds, "_on_no_readers") as ended_subscriptions:
            await server.revoke(secret)
            await asyncio.sleep(0.01)
        assert (waits[0].done(), ended_subscriptions.call_count) == (True, 1)
        assert [response.status for response in await asyncio.gather(*waits)] == [403, 403]

    simulate(scenario)


def test_change_of_the_anonymous_token_applies_to_requests_without_a_token():
    async def scenario(site):
        server = await site.server()
        path = "/v1/acl/token/00000000-0000-0000-0000-000000000002"
        for policies, status in (([], 403), ([{"Name": "global-management"}], 200), ([], 403)):
            await server.ok(f"PUT {path}", {"Policies": policies})
            assert (await server.ask("GET /v1/agent/self", token="")).status == status

    simulate(scenario)


@pytest.mark.parametrize("by_secret", [True, False])
def test_blocking_read_of_a_token_waits_for_that_token(by_secret):
    async def scenario(site):
        server = await site.server()
        token = await server.ok("PUT /v1/acl/token", {"Policies": [{"Name": "global-management"}]})
        name = "self" if by_secret else token["AccessorID"]
        options = {"token": token["SecretID"]} if by_secret else {}
        wait = asyncio.create_task(server.ok(f"GET /v1/acl/token/{name}?index={token['ModifyIndex']}", **options))
        await asyncio.sleep(1)
        await server.ok("PUT /v1/acl/token", {})
        await asyncio.sleep(1)
        assert not wait.done()
        await server.ok(f"PUT /v1/acl/token/{token['AccessorID']}", {"Description": "edited"})
        await asyncio.sleep(0.01)
        assert wait.result()["Description"] == "edited"

    simulate(scenario)
