"""A session without `serfHealth` outlives an absence of its node, and ends when the node really leaves."""

import asyncio

import pytest

from pyconsul_agent.server.leader.loop import RECONCILE_INTERVAL_S
from pyconsul_agent.server.leader.session_ttl import UNKNOWN_NODE_WAIT_S_MIN
from pyconsul_agent.structs.raft import Suffrage
from tests.sim.cluster_support import another_leader, run_example

NO_CHECKS = {"Checks": [], "NodeChecks": []}
SERVERS = 4
"""Autopilot removes a dead voter only if that makes the quorum smaller."""


def raft_peers(run):
    """Raft ID -> whether it votes."""
    return {
        server.id: server.suffrage == Suffrage.VOTER for server in run.cluster.leader.raft.configuration()[0].servers
    }


async def session_ids(run):
    return {session["ID"] for session in await run.json(run.cluster.leader.name, "/v1/session/list")}


async def node_names(run, path):
    rows = await run.json(run.cluster.leader.name, path)
    return {row["Node"] if isinstance(row["Node"], str) else row["Node"]["Node"] for row in rows}


async def with_session(run, node, **options):
    await run.cluster.until("all vote", lambda: sum(raft_peers(run).values()) == SERVERS, 30)
    return await run.session(node.name, **NO_CHECKS, **options)


async def kill_until_removed(run, server):
    """Kill a server, and wait until autopilot has removed it and has looked twice more."""
    identity = server.agent.node_id
    server.kill()
    await run.cluster.until("it is out of raft", lambda: identity not in raft_peers(run), 40)
    await asyncio.sleep(21)


@pytest.mark.heavy
@pytest.mark.parametrize("ttl", ["120s", ""])
def test_server_removed_by_autopilot_regains_vote_and_keeps_lock(ttl):
    async def scenario(run):
        holder = run.follower()
        session = await with_session(run, holder, TTL=ttl)
        await run.session(holder.name)
        assert (await run.ask(holder.name, "PUT", f"/v1/kv/primary?acquire={session}")).body.strip() == b"true"
        await kill_until_removed(run, holder)
        assert await session_ids(run) == {session}
        assert run.cluster.leader.statuses()[holder.name] == "failed"
        other_names = {server.name for server in run.cluster.servers} - {holder.name}
        assert await node_names(run, "/v1/health/service/consul?passing") == other_names
        holder.start()
        await run.cluster.until("it votes again", lambda: sum(raft_peers(run).values()) == SERVERS, 40)
        assert (await run.json(holder.name, "/v1/kv/primary"))[0]["Session"] == session
        assert await node_names(run, "/v1/health/service/consul?passing") == {*other_names, holder.name}

    run_example(scenario, servers=SERVERS)


@pytest.mark.gate
def test_health_checked_sessions_do_not_keep_removed_server_in_catalog():
    async def scenario(run):
        await with_session(run, run.nodes["client1"])
        await run.session((holder := run.follower()).name)
        await kill_until_removed(run, holder)
        assert run.cluster.leader.statuses()[holder.name] == "left"
        assert holder.name not in await node_names(run, "/v1/catalog/nodes")

    run_example(scenario, servers=SERVERS)


@pytest.mark.heavy
def test_new_leader_keeps_absent_server_until_session_ends():
    async def scenario(run):
        holder, old = run.follower(), run.cluster.leader
        session = await with_session(run, holder, TTL="30s")
        await kill_until_removed(run, holder)
        await old.process.call(old.raft.transfer_leadership)
        new = await another_leader(run, old)
        await asyncio.sleep(50)
        assert await session_ids(run) == {session}
        await run.cluster.until("it is left", lambda: new.statuses()[holder.name] == "left", 25)
        await asyncio.sleep(1)
        assert await session_ids(run) == set()
        assert holder.name not in await node_names(run, "/v1/catalog/nodes")

    run_example(scenario, servers=SERVERS)


@pytest.mark.heavy
@pytest.mark.parametrize("how", ["leave", "force-leave", "force-leave -prune", "reaping"])
def test_graceful_leave_destroys_sessions(how):
    async def scenario(run):
        holder = run.follower()
        session = await with_session(run, holder)
        if how == "leave":
            await holder.leave()
        else:
            await kill_until_removed(run, holder)
            assert await session_ids(run) == {session}
        if how == "reaping":
            await run.cluster.until("it is reaped", lambda: holder.name not in run.cluster.leader.statuses(), 120)
        elif how != "leave":
            path = f"/v1/agent/force-leave/{holder.name}{'?prune' if 'prune' in how else ''}"
            assert (await run.ask("client1", "PUT", path)).status == 200
        await asyncio.sleep(3)
        assert await session_ids(run) == set()

    run_example(scenario, servers=SERVERS, reconnect_timeout="90s")


@pytest.mark.heavy
def test_same_name_replacement_gets_vote_and_keeps_sessions():
    async def scenario(run):
        holder = run.follower()
        session, former = await with_session(run, holder, TTL="120s"), holder.agent.node_id
        await kill_until_removed(run, holder)
        run.replace(holder)
        holder.start()
        await run.cluster.until("it votes", lambda: sum(raft_peers(run).values()) == SERVERS, 60)
        assert former not in raft_peers(run)
        assert (await run.json(holder.name, f"/v1/catalog/node/{holder.name}"))["Node"]["ID"] == holder.agent.node_id
        assert await session_ids(run) == {session}

    run_example(scenario, servers=SERVERS)


@pytest.mark.heavy
@pytest.mark.parametrize("returns", [True, False])
def test_restarted_leader_waits_for_unseen_node(returns):
    async def scenario(run):
        server, client = run.nodes["server1"], run.nodes["client1"]
        await asyncio.sleep(2)
        session = await run.session("client1", **NO_CHECKS)
        await run.session("client1")
        client.kill()
        server.kill()
        server.start()
        await asyncio.sleep(UNKNOWN_NODE_WAIT_S_MIN - 30)
        assert "client1" not in server.statuses()
        assert await session_ids(run) == {session}
        assert await node_names(run, "/v1/health/state/critical") == {"client1"}
        if returns:
            client.start()
        await asyncio.sleep(40 + RECONCILE_INTERVAL_S)
        assert await session_ids(run) == ({session} if returns else set())
        assert ("client1" in await node_names(run, "/v1/catalog/nodes")) == returns

    run_example(scenario, servers=1)
