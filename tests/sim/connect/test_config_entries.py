"""Config entries on whole agents, in virtual time."""

from tests.sim.single import send, with_agents


def test_config_entry_listing_is_acl_filtered_on_servers_and_clients():
    async def scenario(run):
        kinds = ["service-defaults", "service-resolver"]
        for kind in kinds:
            assert await send(run, "/v1/config?token=root", {"Kind": kind, "Name": "web"}) == (200, "true")
        for node in ("server1", "client1"):
            assert [entry["Kind"] for entry in await run.json(node, "/v1/config/?token=root")] == kinds
            assert await run.json(node, "/v1/config/") == []

    tokens = {"initial_management": "root", "agent": "root"}
    with_agents(scenario, acl={"enabled": True, "default_policy": "deny", "tokens": tokens})
