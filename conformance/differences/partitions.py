"""A lock's holder is cut off with its agent, while a rival on the other side waits for the lock."""

from __future__ import annotations

import asyncio
import contextlib
import json
from typing import NamedTuple

from conformance.differences.applications import LONG_WAIT_S, SESSION_TTL_S, Api, Failed, now
from conformance.differences.outage_machines import SimulatedMachines
from conformance.differences.outages import CALM_S, CLIENT, RECOVERY_S, SERVERS
from pyconsul_agent.raft.quorum import voters
from pyconsul_agent.sim.cluster import Cluster

ONE_WAY_CUTS = ("follower, only calls", "client and follower, only calls")
"""Only their connections to the others' server ports are dropped. Raft and gossip still work."""
PARTITIONS = ("leader", "follower", "client", "client and follower", "client and leader", *ONE_WAY_CUTS)
"""Who is cut off. The holder uses the first of these agents."""
SERVER_PORT = 8300
RIVAL_PAUSE_S = 0.1


class Takeover(NamedTuple):
    """The seconds from the cut until the holder's wait fails, and until its rival has the lock."""

    holder_stops_s: float
    rival_starts_s: float


async def cut_off(machines: SimulatedMachines, partition: str) -> Takeover:
    """Cause one of `PARTITIONS` under a lock with default options, and heal it."""
    cluster = machines.cluster
    await cluster.until("a whole cluster", lambda: _is_whole(cluster), RECOVERY_S)
    await asyncio.sleep(CALM_S)
    leader = cluster.leader.name
    names = {"leader": leader, "follower": next(name for name in SERVERS if name != leader), "client": CLIENT}
    minority = [names[role] for role in partition.partition(",")[0].split(" and ")]
    majority = [name for name in cluster.nodes if name not in minority]
    holder, rival = (Api(machines.site.net, machines.site.addresses[side[0]]) for side in (minority, majority))
    path = f"/v1/kv/locks/{partition.replace(' ', '-')}"
    if partition in ONE_WAY_CUTS and CLIENT in minority:  # make the client use this follower
        for name in majority:
            cluster.world.network.block_port(CLIENT, name, SERVER_PORT)
        await asyncio.sleep(CALM_S)
    session = (await holder.json("PUT", "/v1/session/create", {"TTL": f"{SESSION_TTL_S}s"}))["ID"]
    rival_session = (await rival.json("PUT", "/v1/session/create", {}))["ID"]
    assert await holder.json("PUT", f"{path}?acquire={session}")
    async with asyncio.timeout(RECOVERY_S), asyncio.TaskGroup() as group:
        # The holders of a semaphore send identical queries, which their agent merges.
        monitors = [group.create_task(_monitor(holder, path, session)) for _ in range(2)]
        await asyncio.sleep(cluster.world.draw(partition).uniform(1, SESSION_TTL_S / 2))
        for inside in minority:
            for outside in majority:
                if partition in ONE_WAY_CUTS:
                    drop_calls(cluster, inside, outside)
                else:
                    cluster.world.network.cut(inside, outside)
        cut_at = now()
        acquired_at = await _acquire(rival, path, rival_session)
    cluster.heal()
    return Takeover(max(monitor.result() for monitor in monitors) - cut_at, acquired_at - cut_at)


def drop_calls(cluster: Cluster, caller: str, server: str) -> None:
    """Drop the packets of all connections from one agent to a server's port, as a firewall's rule would."""
    cluster.world.network.block_port(caller, server, SERVER_PORT, include_established=False)
    cluster.world.network.stall_connections(caller, server, SERVER_PORT)


def _is_whole(cluster: Cluster) -> bool:
    leader = cluster.leader
    if leader is None or len(voters(leader.raft.configuration()[0])) < len(SERVERS):
        return False
    all_alive = dict.fromkeys(cluster.nodes, "alive")
    return all(node.statuses() == all_alive for node in cluster.nodes.values())


async def _monitor(api: Api, path: str, session: str) -> float:
    """Watch a lock as Go's client does, and return when it counts as lost."""
    index = "0"
    while True:
        try:
            response = await api.call("GET", f"{path}?consistent&index={index}", timeout_s=LONG_WAIT_S)
        except Failed:
            return now()
        if json.loads(response.body)[0].get("Session") != session:
            return now()
        index = response.headers["x-consul-index"]


async def _acquire(api: Api, path: str, session: str) -> float:
    while True:
        with contextlib.suppress(Failed):  # its side may have to elect a leader first
            if await api.json("PUT", f"{path}?acquire={session}"):
                return now()
        await asyncio.sleep(RIVAL_PAUSE_S)
