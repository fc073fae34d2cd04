"""Fields that current client libraries send and read, on whole agents in virtual time."""

import asyncio

from tests.sim.single import send, with_agents
from tests.support.acl_cluster import simulate


def test_agents_include_last_index_in_raft_config():
    async def scenario(run):
        await send(run, "/v1/kv/k")
        (entry,) = await run.json("server1", "/v1/kv/k")
        await asyncio.sleep(5)  # autopilot asks the servers at intervals
        (server,) = (await run.json("client1", "/v1/operator/raft/configuration"))["Servers"]
        assert server["LastIndex"] >= entry["ModifyIndex"]

    with_agents(scenario)


def test_policy_lookup_accepts_double_escaped_slash():
    async def scenario(site):
        api = await site.server()
        for slash in ("/", "%2F", "%252F"):
            policy = await api.ok(f"GET /v1/acl/policy/name/builtin{slash}global-read-only")
            assert policy["Name"] == "builtin/global-read-only"

    simulate(scenario)
