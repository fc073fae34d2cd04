"""A request that could kill or stall a server is refused before it reaches Raft, unless the operator allows it."""

import pytest

from pyconsul_agent.env.memory import AgentMemory
from pyconsul_agent.server.quota import oversized
from tests.support.acl_cluster import simulate

MIB = 2**20
SET = {"KV": {"Verb": "set", "Key": "done", "Value": "MQ=="}}


def get_tree(prefix):
    return {"KV": {"Verb": "get-tree", "Key": prefix}}


@pytest.mark.parametrize(
    ("line", "body"),
    [
        ("PUT /v1/agent/service/register", {"Name": "web", "Checks": [{"TTL": "1m"}] * 3}),
        ("PUT /v1/catalog/register", {"Node": "db", "Address": "10.1.1.1", "Checks": [{"Name": n} for n in "abc"]}),
    ],
)
@pytest.mark.parametrize(("limit", "status"), [(2, 413), (3, 200), (0, 200)])
def test_checks_in_one_registration_are_limited(line, body, limit, status):
    async def scenario(site):
        reply = await (await site.server(limits={"registration_max_checks": limit})).ask(line, body)
        assert reply.status == status
        assert (b"has 3 checks, and the limit is 2" in reply.body) == (status == 413)

    simulate(scenario)


@pytest.mark.parametrize("writes", [[], [SET]])
def test_transaction_may_not_multiply_a_large_tree(writes, monkeypatch):
    monkeypatch.setattr(oversized, "REPEATED_BYTES_MAX", 25_000)

    async def scenario(site):
        server = await site.server()
        for key in ("a/1", "a/2", "b/1", "b/2", "b/3"):
            await server.ok(f"PUT /v1/kv/{key}", "x" * 10_000)
        repeating = [get_tree("b/"), get_tree("b"), *writes]
        last_index = server.node.raft.last_index
        status, text = await server.said("PUT /v1/txn", repeating)
        assert status == 500 and "get-tree operations overlap" in text
        assert server.node.raft.last_index == last_index
        await server.ok("PUT /v1/txn", [get_tree("a/"), get_tree("b/"), get_tree("a/"), *writes])
        server.node.server.set_state_limit(-1)
        await server.ok("PUT /v1/txn", repeating)

    simulate(scenario)


def test_snapshot_that_cannot_fit_is_refused_and_changes_nothing(monkeypatch):
    monkeypatch.setattr(AgentMemory, "second_state_bytes_max", lambda *_: 150_000)

    async def scenario(site):
        server = await site.server()
        small = (await server.ask("GET /v1/snapshot")).body
        for key in "ab":
            await server.ok(f"PUT /v1/kv/{key}", "x" * 100_000)
        large = (await server.ask("GET /v1/snapshot")).body
        assert (await server.ask("PUT /v1/snapshot", small)).status == 200
        status, text = await server.said("PUT /v1/snapshot", large)
        assert status == 500 and text.startswith("nothing was restored, because the snapshot's state takes more than")
        assert (await server.ask("GET /v1/kv/a")).status == 404
        assert await server.ok("PUT /v1/kv/c", "1") is True
        server.node.server.set_state_limit(-1)
        assert (await server.ask("PUT /v1/snapshot", large)).status == 200
        assert (await server.ask("GET /v1/kv/a")).status == 200

    simulate(scenario)


@pytest.mark.parametrize(
    ("state_mib", "used_mib", "room_mib"), [(0, 0, 152), (0, 50, 182), (0, 240, 152), (68, 0, 84), (140, 0, 68)]
)
def test_room_for_a_snapshot_under_256_mib(state_mib, used_mib, room_mib):
    assert AgentMemory(256 * MIB).second_state_bytes_max(state_mib * MIB, used_mib * MIB) // MIB == room_mib
