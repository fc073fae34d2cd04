"""Agents that come back at other addresses, as containers do.

The rules are in docs/internals/reliability.md, "One cluster".
"""

import asyncio
import itertools

import pytest

from pyconsul_agent.raft import election
from pyconsul_agent.sim.checkers.election_deadline import ElectionDeadlineChecker
from pyconsul_agent.sim.history import Violation
from pyconsul_agent.sim.run import PROFILES, run_seed
from pyconsul_agent.structs.raft import Suffrage
from tests.sim.address_changes_support import IMAGE, server_names, wait_for_one_cluster
from tests.sim.cluster_support import run_example

ADDRESSES = ("10.0.0.11", "10.0.0.12", "10.0.0.13")
ORDERS = list(itertools.permutations(range(3)))[1:]


@pytest.mark.heavy
@pytest.mark.parametrize("order", ORDERS, ids=lambda order: "".join(str(place + 1) for place in order))
def test_t_cluster_survives_swapped_addresses(order):
    """Servers leave one after the other, and return with each other's addresses: the same cluster, all of its data."""

    async def scenario(run):
        for number, node in enumerate(run.cluster.servers):
            await run.put("client1", "key", str(number))
            await node.leave()
        run.nodes["client1"].kill()
        run.cluster.bug_log_lines.clear()
        run.cluster.readdress(
            {name: ADDRESSES[position] for name, position in zip(server_names(run), order, strict=True)}
        )
        for node in run.cluster.servers:
            node.start()
            await asyncio.sleep(0.7)
        await wait_for_one_cluster(run)
        assert await run.get("server1", "key", "&consistent") == "2"
        run.nodes["client1"].start()
        await run.alive(within_s=30)
        await run.equal()

    run_example(scenario, seed=50, **IMAGE)


@pytest.mark.heavy
@pytest.mark.parametrize("first", [0, 1])
def test_t_vote_from_reused_address_is_not_counted(first):
    """Of three that left one after the other the last is missing: its address answers for nobody, the others wait.

    They name the missing one, and take no write; with it everything is there.
    """

    async def scenario(run):
        one, two, last = run.cluster.servers
        await one.leave()
        await run.cluster.ready(5)
        leave_task = asyncio.ensure_future(two.leave())
        while last.statuses()[two.name] == "alive" or not last.is_leader:
            await asyncio.sleep(0.001)
        run.world.network.cut(last.host, two.host, one_way=True)  # it never hears that it was removed
        await leave_task
        run.world.network.heal()
        await run.put(last.name, "key", "last")
        await last.stop()
        run.cluster.bug_log_lines.clear()
        run.cluster.readdress({one.name: last.ip, last.name: one.ip})
        for node in (one, two)[:: -1 if first else 1]:
            node.start()
        leaders = []
        run.cluster.probes.elected.append(lambda node, term: leaders.append(node.name))
        await asyncio.sleep(30)
        assert leaders == []
        for node in (one, two):
            reason = node.server.diagnosis().reason
            assert "server3" in reason, reason
        last.start()
        await wait_for_one_cluster(run)
        assert await run.get("client1", "key", "&consistent") == "last"

    run_example(scenario, seed=51, **IMAGE)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("key", ["", "cHljb25zdWxfYWdlbnRfaw=="], ids=["by ID", "by key"])
def test_t_cluster_survives_network_change(key):
    """All come back in another network, where neither memory nor configuration names anybody."""

    async def scenario(run):
        await run.put("client1", "key", "value")
        for node in run.nodes.values():
            node.kill()
        await asyncio.sleep(1)
        run.cluster.readdress({name: f"10.7.0.{20 + number}" for number, name in enumerate(run.nodes)})
        for node in run.nodes.values():
            node.start()
            await asyncio.sleep(0.5)
        await wait_for_one_cluster(run)
        await run.alive(within_s=10)
        assert await run.get("client1", "key") == "value"

    run_example(scenario, seed=52, search_network=True, **({"encrypt": key} if key else {}), **IMAGE)


@pytest.mark.gate
@pytest.mark.parametrize("moves", [False, True], ids=["same address", "new address"])
def test_t_replacement_container_reclaims_name(moves):
    """A client that lost its data and is back within a second, under its old name with a new ID, has the name."""

    async def scenario(run):
        node = run.nodes["client1"]
        old = node.agent.node_id
        await run.offer(node.name, "web", 80)
        await run.registered(node, "web")
        checked_session = await run.session(node.name)
        unchecked_session = await run.session(node.name, NodeChecks=[])
        node.kill()
        run.replace(node)
        if moves:
            run.cluster.readdress({node.name: "10.0.0.31"})
        await asyncio.sleep(0.5)
        node.start()
        await run.cluster.until("it runs", lambda: node.running, 5)
        await run.offer(node.name, "web", 81)
        await run.registered(node, "web", 81)
        assert node.agent.node_id != old
        (row,) = await run.json("server1", "/v1/catalog/service/web")
        assert (row["ID"], row["ServicePort"], row["Address"]) == (node.agent.node_id, 81, node.ip)
        assert await run.json("server1", f"/v1/session/info/{checked_session}") == []
        assert len(await run.json("server1", f"/v1/session/info/{unchecked_session}")) == 1
        await run.alive()
        assert not node.exit_codes

    run_example(scenario, seed=53, **IMAGE)


@pytest.mark.gate
def test_t_renamed_agent_replaces_old_node():
    """An agent that returns under another name, with its ID, at once: it keeps trying, and the old name goes."""

    async def scenario(run):
        node = run.nodes["client1"]
        old = node.agent.node_id
        await run.offer(node.name, "web", 80)
        await run.registered(node, "web")
        node.kill()
        node.flags["node_name"] = "renamed"
        await asyncio.sleep(0.5)
        node.start()
        await run.registered(node, "web", named="renamed")
        assert node.agent.node_id == old
        names = {row["Node"] for row in await run.json("server1", "/v1/catalog/nodes")}
        assert names == {"server1", "server2", "server3", "renamed"}
        assert not node.exit_codes

    run_example(scenario, seed=54, **IMAGE)


@pytest.mark.heavy
def test_t_leave_while_another_is_down():
    """One is down, a second leaves and returns: with the third it is a quorum again, whoever led."""

    async def scenario(run):
        one, two, three = run.cluster.servers
        one.kill()
        await run.cluster.ready(10)
        await run.put(three.name, "key", "value")
        await two.leave()
        await asyncio.sleep(2)
        two.start()
        await run.cluster.ready(10)
        assert await run.get("client1", "key", "&consistent") == "value"
        one.start()
        await wait_for_one_cluster(run)
        await run.equal()

    run_example(scenario, seed=55, **IMAGE)


@pytest.mark.heavy
def test_t_lone_server_is_joinable_after_move():
    """A lone server that returns elsewhere is in raft with its new address at once, and others can join it."""

    async def scenario(run):
        server, other, _ = run.cluster.servers
        for node in run.cluster.servers[1:]:
            await node.leave()
        await server.stop()
        run.cluster.readdress({server.name: "10.0.0.41"})
        server.start()
        await wait_for_one_cluster(run, 2, servers=[server.name])
        assert await run.json(server.name, "/v1/status/leader") == "10.0.0.41:8300"
        other.start()
        await wait_for_one_cluster(run, 5, servers=[server.name, other.name])
        run.cluster.servers[2].start()
        await wait_for_one_cluster(run)

    run_example(scenario, seed=56, **IMAGE)


@pytest.mark.heavy
def test_t_restart_tolerates_reassigned_join_address():
    """Containers that were started with `-join` of an address return when that address is somebody else's."""

    async def scenario(run):
        for node in list(run.nodes.values())[1:]:
            node.flags["start_join"] = node.flags.pop("retry_join")
        await run.put("client1", "key", "value")
        for node in run.nodes.values():
            node.kill()
        run.cluster.readdress({"server1": "10.0.0.21", "client1": "10.0.0.11"})
        for node in reversed(run.nodes.values()):
            node.start()
            await asyncio.sleep(1)
        await wait_for_one_cluster(run)
        await run.alive(within_s=10)
        assert await run.get("client1", "key") == "value"
        assert not any(node.exit_codes for node in run.nodes.values())

    run_example(scenario, seed=57, **IMAGE)


@pytest.mark.heavy
def test_t_frozen_nonvoter_does_not_cost_quorum():
    """The only voter stays leader when a returning server freezes while it waits for its vote."""

    async def scenario(run):
        leader = run.cluster.leader
        first, second = (node for node in run.cluster.servers if node is not leader)
        await first.leave()
        await second.leave()
        await asyncio.sleep(15)
        first.start()
        await wait_for_one_cluster(run, servers=[leader.name, first.name])
        await asyncio.sleep(9)
        first.process.pause()
        await asyncio.sleep(8)
        assert leader.is_leader
        await run.put(leader.name, "key", "value")
        first.process.resume()
        second.start()
        await wait_for_one_cluster(run, 60)

    run_example(scenario, seed=60, **IMAGE)


@pytest.mark.heavy
def test_t_new_leader_removes_replaced_server():
    """The leader that gives a replacement its vote removes the old server, though another one took the new one in."""

    async def scenario(run):
        first = run.cluster.leader
        replaced_server = next(node for node in run.cluster.servers if node is not first)
        old = replaced_server.agent.node_id

        def suffrages():
            leader = run.cluster.leader
            return {server.id: server.suffrage for server in leader.raft.configuration()[0].servers} if leader else {}

        replaced_server.kill()
        run.replace(replaced_server)
        run.cluster.readdress({replaced_server.name: "10.0.0.31"})
        replaced_server.start()
        await run.cluster.until("it is taken in", lambda: len(suffrages()) == 4, 30)
        await asyncio.sleep(0.05)
        first.kill()
        first.start()
        new = replaced_server.agent.node_id
        await run.cluster.until("it has a vote", lambda: suffrages().get(new) == Suffrage.VOTER, 30)
        await asyncio.sleep(0.5)
        assert old not in suffrages()
        first.kill()
        await run.cluster.ready(10)
        await run.put(replaced_server.name, "key", "value")
        first.start()
        await wait_for_one_cluster(run)

    run_example(scenario, seed=62, **IMAGE)


@pytest.mark.gate
def test_t_join_is_retried_until_server_is_found():
    """A join that succeeded but led to no server is repeated."""

    async def scenario(run):
        passing = run.cluster.add("passing", "10.0.0.31")
        node = run.cluster.add("client2", "10.0.0.32", retry_join=["consul"])
        run.world.network.names["consul"] = [passing.ip]
        passing.start()
        node.start()
        await run.cluster.until("it joins", lambda: node.running and "passing" in node.statuses(), 10)
        await passing.leave()
        del run.nodes["passing"]
        run.world.network.names["consul"] = [ADDRESSES[0]]
        await run.cluster.until("it finds the servers", lambda: node.statuses().get("server1") == "alive", 10)

    run_example(scenario, seed=61)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [117, 139, 721, 1010, 1014, 1020])
def test_restarted_containers_form_one_cluster(seed):
    """Whatever stops them, and at whatever addresses they return."""
    outcome = run_seed(seed, PROFILES["containers"])
    assert not outcome.failure, outcome.line()


@pytest.mark.heavy
def test_missing_leader_is_detected_only_with_quorum_running(monkeypatch):
    async def watch(run, soon):
        for _ in range(30):
            soon.check(run.world.loop.time())
            await asyncio.sleep(0.5)

    async def scenario(run):
        soon = ElectionDeadlineChecker(run.cluster, election_limit_s=10)
        await watch(run, soon)
        with monkeypatch.context() as patch:
            patch.setattr(election, "can_campaign", lambda s: False)
            run.cluster.leader.kill()
            with pytest.raises(Violation, match="no leader for 10"):
                await watch(run, soon)
        leader = await run.cluster.ready()
        other = next(node for node in run.cluster.servers if node.running and node is not leader)
        other.kill()
        await watch(run, soon)

    run_example(scenario, seed=58)
