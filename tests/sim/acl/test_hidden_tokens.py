"""A token from `set-agent-token` that is persisted hides the configured one, and the agent says so."""

from tests.support.acl_cluster import ROOT, simulate
from tests.support.journal_api import restart


def test_hidden_token_is_named_at_each_reload_and_start():
    async def scenario(site):
        server = await site.server(acl={"enable_token_persistence": True})
        other_secret = await server.token('node_prefix "" { policy = "write" }')

        def warnings():
            return [line for line in site.log if "the configured token is ignored" in line]

        await server.ok("PUT /v1/agent/token/agent", {"Token": ROOT})
        await server.ok("PUT /v1/agent/reload")
        assert warnings() == []
        await server.ok("PUT /v1/agent/token/agent", {"Token": other_secret})
        await server.ok("PUT /v1/agent/reload")
        await restart(site, server)
        assert ["token=agent" in line and other_secret not in line for line in warnings()] == [True, True]

    simulate(scenario)
