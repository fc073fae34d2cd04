"""An agent on a copy of a running agent's data directory stops; the original and agents that only moved do not."""

import asyncio
import contextlib

import pytest

from pyconsul_agent.errors import IDTaken
from pyconsul_agent.sim.cluster import DATA_DIR, Cluster
from pyconsul_agent.sim.disk import SimFiles
from tests.support.loops import run_sim

COPY_IP = "10.0.0.99"
COPIED_FILES = ("node-id", "serf/local.snapshot", "serf/servers.json")


async def example(world, lines):
    cluster = Cluster(world, verbose=lines.append)
    cluster.add_example_nodes(performance={"raft_multiplier": 1})
    cluster.start()
    await cluster.ready()
    await cluster.until(
        "all have met", lambda: all(n.running and len(n.statuses()) == 4 for n in cluster.nodes.values()), 30
    )
    await asyncio.sleep(2)
    return cluster


def clone_node(cluster, original, **changes):
    flags = {**original.flags, "bind_addr": COPY_IP, "client_addr": COPY_IP, **changes}
    clone = cluster.add("copy", COPY_IP, **flags)
    source, target = SimFiles(original.host.disk), SimFiles(clone.host.disk)
    target.make_dirs(f"{DATA_DIR}/serf")
    for name in COPIED_FILES:
        target.write_atomic(f"{DATA_DIR}/{name}", source.read(f"{DATA_DIR}/{name}"))
    return clone


@pytest.mark.heavy
@pytest.mark.parametrize("joins", [[], ["10.0.0.11"]], ids=["by memory", "retry_join"])
@pytest.mark.parametrize("renamed", [False, True], ids=["same name", "another name"])
@pytest.mark.parametrize("name", ["server3", "client1"])
def test_clone_stops_within_30s_with_reason(name, renamed, joins):
    async def scenario(world):
        lines = []
        cluster = await example(world, lines)
        original = cluster.nodes[name]
        clone = clone_node(
            cluster, original, node_name="other" if renamed else name, retry_join=joins, retry_interval="30s"
        )
        clone.start()
        await cluster.until("the copy stops", lambda: clone.exit_codes, 30)
        assert clone.exit_codes == [1]
        assert any(f"Member '{name}' at {original.ip}:8301 has this agent's node ID" in line for line in lines)
        await asyncio.sleep(10)
        assert original.running
        await cluster.stop()

    run_sim(3, scenario)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("name", ["server1", "other"])
def test_original_survives_joining_its_clone(name):
    async def scenario(world):
        cluster = await example(world, [])
        original = cluster.nodes["server1"]
        clone = clone_node(cluster, original, node_name=name)
        clone.start()
        await asyncio.sleep(0.5)
        with contextlib.suppress(IDTaken):  # the join is refused under another name
            await original.process.call(lambda: original.agent.delegate.join_lan([COPY_IP]))
        await asyncio.sleep(15)
        assert (clone.exit_codes, original.exit_codes) == ([1], [])
        await cluster.stop()

    run_sim(3, scenario)


@pytest.mark.heavy
@pytest.mark.parametrize("renamed", [False, True], ids=["same name", "another name"])
def test_agent_moved_with_volume_keeps_running(renamed):
    async def scenario(world):
        cluster = await example(world, [])
        original = cluster.nodes["client1"]
        moved_node = clone_node(cluster, original, node_name="other" if renamed else "client1")
        original.kill()
        moved_node.start()
        await asyncio.sleep(40)
        assert moved_node.running
        assert len(moved_node.statuses()) >= 4
        await cluster.stop()

    run_sim(3, scenario)
