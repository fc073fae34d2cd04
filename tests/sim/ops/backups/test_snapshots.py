"""Snapshots in whole clusters: any agent saves and restores, everybody sees it, and the leader's duties begin anew."""

import asyncio
import gzip
import json

import pytest

from pyconsul_agent.sim.world import World
from tests.sim.cluster_support import Example


async def exchange(example, node, method, path, body=b""):
    answer = await example.ask(node, method, path, body, timeout_s=60.0)
    return answer.status, answer.body


@pytest.mark.heavy
def test_snapshot_saved_via_client_restores_via_follower():
    async def scenario(world):
        example = await Example(world).up()
        for key in ("a", "b"):
            await example.put("server1", key, "old")
        session_reply = await example.ask(
            "server1", "PUT", "/v1/session/create", b'{"TTL": "10s", "Behavior": "delete"}'
        )
        session = json.loads(session_reply.body)["ID"]
        await example.ask("server1", "PUT", f"/v1/kv/lock?acquire={session}", b"held")
        client = next(name for name, node in example.nodes.items() if not node.is_server)
        status, archive = await exchange(example, client, "GET", "/v1/snapshot")
        assert status == 200
        await example.put("server1", "a", "new")
        await example.ask("server1", "DELETE", "/v1/kv/b")
        await example.ask("server1", "PUT", f"/v1/session/destroy/{session}")
        index = (await example.ask("server1", "GET", "/v1/kv/a")).headers["x-consul-index"]
        blocking_read = asyncio.ensure_future(
            example.ask("server1", "GET", f"/v1/kv/a?index={index}&wait=300s", b"", 400.0)
        )
        await asyncio.sleep(1)
        assert not blocking_read.done()
        follower = example.follower().name
        assert await exchange(example, follower, "PUT", "/v1/snapshot", archive) == (200, b"")
        woken = await blocking_read
        assert int(woken.headers["x-consul-index"]) < int(index)  # goes back, as the rows do
        assert [await example.get(name, "a") for name in example.nodes] == ["old"] * len(example.nodes)
        assert await example.get("server1", "b") == "old"
        await example.equal()
        # The restored session has its whole time again, and then ends.
        await asyncio.sleep(12)
        assert await example.get("server1", "lock") == "held"
        await example.cluster.until("session over", lambda: True, 1)
        await asyncio.sleep(15)
        assert (await example.ask("server1", "GET", "/v1/kv/lock")).status == 404
        truncated_reply = await exchange(example, client, "PUT", "/v1/snapshot", archive[:-20])
        assert truncated_reply[0] == 500
        assert await exchange(example, client, "PUT", "/v1/snapshot?stale", archive) == (
            500,
            b"stale not allowed for restore",
        )
        assert await example.get(client, "a") == "old"
        await example.cluster.stop()

    with World(3) as world:
        world.run(scenario(world))


@pytest.mark.gate
def test_leader_crash_during_restore_leaves_consistent_state():
    async def scenario(world):
        example = await Example(world).up()
        await example.put("server1", "a", "old")
        status, archive = await exchange(example, "server1", "GET", "/v1/snapshot")
        assert status == 200
        await example.put("server1", "a", "new")
        leader = example.cluster.leader
        restoring = asyncio.ensure_future(exchange(example, leader.name, "PUT", "/v1/snapshot", archive))
        await asyncio.sleep(0.01)
        leader.kill()
        await asyncio.gather(restoring, return_exceptions=True)
        await example.cluster.ready()
        leader.start()
        await example.cluster.until("back", lambda: leader.running, 20)
        await example.alive(*(node.name for node in example.cluster.servers))
        await example.put("server1", "b", "after")
        await example.equal()
        await example.cluster.stop()

    with World(5) as world:
        world.run(scenario(world))


@pytest.mark.gate
def test_stale_snapshot_has_every_applied_write_or_is_refused():
    async def save(example):
        status, body = await exchange(example, "server1", "GET", "/v1/snapshot?stale")
        return status, gzip.decompress(body) if status == 200 else body

    async def scenario(world):
        example = await Example(world).up()
        survivor, *others = example.cluster.servers
        await example.put("server1", "orders/monday", "1")
        await example.equal()
        assert (await save(example))[0] == 200  # Raft's newest snapshot lacks the next write
        await example.put("server1", "orders/tuesday", "2")
        await example.equal()
        for node in others:
            node.kill()
        await asyncio.sleep(30)
        await survivor.stop()
        survivor.start()
        await asyncio.sleep(10)
        status, text = await save(example)
        assert status == 500 and b"`cluster recover`" in text and b"`operator recover`" in text

        saving = asyncio.ensure_future(save(example))  # it waits for the election
        others[0].start()
        status, state = await saving
        assert status == 200 and b"orders/tuesday" in state

        await example.put("server1", "orders/friday", "3")
        await example.equal("server1", others[0].name)
        others[0].kill()
        await asyncio.sleep(30)
        status, state = await save(example)
        assert status == 200 and b"orders/friday" in state
        await example.cluster.stop()

    with World(3) as world:
        world.run(scenario(world))
