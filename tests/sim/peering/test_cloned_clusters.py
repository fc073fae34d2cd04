"""A cluster that is restored from another's snapshot has the same peering secrets. Only one of them is the peer."""

import asyncio

import pytest

from pyconsul_agent.raft import replication
from pyconsul_agent.server.peering.leader import DUPLICATE_DIALER_ERROR
from tests.sim.oracle_support import HEARTBEAT_S
from tests.sim.peering_support import PeerSite, peer, simulate, until


@pytest.fixture(autouse=True)
def few_heartbeats(monkeypatch):
    monkeypatch.setattr(replication, "HEARTBEAT_S", HEARTBEAT_S)


async def snapshot_of_dialer(east, west):
    await west.register("db", port=1)
    await west.export("east", "db")
    await peer(east, west)
    return (await west.api().ask("GET /v1/snapshot", token="")).body


async def restore_clone(lab, snapshot):
    """Return a new cluster with the snapshot's state, whose `db` has the port 2."""
    copy = PeerSite(lab, "copy", 3)
    copy.add(server=True, bootstrap_expect=1)
    await copy.wait_for_leader()
    await copy.ok("PUT /v1/snapshot", snapshot)
    await copy.register("db", port=2)
    return copy


async def imported_ports(site, seconds):
    ports = set()
    for _ in range(seconds * 2):
        await asyncio.sleep(0.5)
        ports |= {port for _, port, _ in site.imports()[1].values()}
    return ports


@pytest.mark.gate
def test_clone_cannot_take_over_or_end_live_peering():
    async def scenario(east, west):
        copy = await restore_clone(east.lab, await snapshot_of_dialer(east, west))
        assert await imported_ports(east, 60) == {1}
        assert DUPLICATE_DIALER_ERROR in (await copy.state("east"))[1]
        await copy.ok("DELETE /v1/peering/east")
        await asyncio.sleep(10)
        west.leader.kill()
        assert await imported_ports(east, 90) == {1}
        assert (await east.state("west"))[0] == "FAILING"

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("restarted", ["east", "west"])
def test_clone_does_not_take_over_during_reconnect(restarted):
    async def scenario(east, west):
        await restore_clone(east.lab, await snapshot_of_dialer(east, west))
        await asyncio.sleep(20)
        site = east if restarted == "east" else west
        server = site.leader
        server.kill()
        await asyncio.sleep(8)
        server.start()
        await site.wait_for_leader()
        assert await imported_ports(east, 60) == {1}
        assert await west.state("east") == ("ACTIVE", "")

    simulate(scenario)


@pytest.mark.gate
@pytest.mark.parametrize(("is_refused_first", "within_s"), [(False, 10), (True, 45)])
def test_restored_cluster_resumes_peering_of_lost_original(is_refused_first, within_s):
    async def scenario(east, west):
        snapshot = await snapshot_of_dialer(east, west)
        if not is_refused_first:
            west.leader.kill()
        copy = await restore_clone(east.lab, snapshot)
        if is_refused_first:
            await asyncio.sleep(20)
            west.leader.kill()
        await until(east, "the imported ports", lambda: imported_ports(east, 1), {2}, within_s)
        assert await copy.state("east") == ("ACTIVE", "")
        assert sum("has taken over a peering" in line for line in east.lab.log) == int(is_refused_first)

    simulate(scenario)


@pytest.mark.gate
def test_new_token_moves_peering_to_clone():
    async def scenario(east, west):
        copy = await restore_clone(east.lab, await snapshot_of_dialer(east, west))
        await asyncio.sleep(20)
        await copy.ok("POST /v1/peering/establish", {"PeerName": "east", "PeeringToken": await east.token_for("west")})
        await asyncio.sleep(5)
        assert await imported_ports(east, 30) == {2}

    simulate(scenario)
