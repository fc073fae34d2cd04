"""The machines of `outages`: real processes, or simulated agents."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from conformance.differences.applications import Api, Failed
from conformance.differences.outages import CLIENT, REMOTE_SERVER, SERVERS, Site, configuration
from pyconsul_agent.env.real_net import RealNet
from pyconsul_agent.sim.cluster import DATA_DIR, Cluster
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.world import World
from scripts.lib.host.network import go_offline
from tests.support import programs
from tests.support.processes import AgentProcess, words_of
from tests.support.waiting import eventually

NAMES = (*SERVERS, CLIENT, REMOTE_SERVER)
LAST_PACKETS_S = 0.005
"""How long a machine stays up after its agent has exited."""


def _addresses(subnet: str) -> dict[str, str]:
    return {name: f"{subnet}.{number}" for number, name in enumerate(NAMES, 11)}


class RealMachines:
    """Runs `program` on five addresses of a loopback subnet."""

    def __init__(self, program: Sequence[str], subnet: str, directory: Path) -> None:
        addresses = _addresses(subnet)
        self.site = Site(RealNet(), addresses)
        self._processes = {}
        if not go_offline():
            raise programs.Missing("silent addresses need root and a network namespace")
        self._table = f"outages_{directory.name}"
        self._nft(f"add table ip {self._table} {{ chain input {{ type filter hook input priority 0; }}; }}")
        directory.mkdir()
        for name, address in addresses.items():
            file = directory / f"{name}.json"
            file.write_text(json.dumps(configuration(name, addresses)))
            words = words_of(program, name, address, directory / name, f"-config-file={file}")
            self._processes[name] = AgentProcess(words, address, directory / f"{name}.log").start()

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()
        self._nft(f"delete table ip {self._table}")

    async def start(self, name: str) -> None:
        self._nft(f"flush chain ip {self._table} input")
        self._processes[name].start()

    async def stop(self, name: str) -> None:
        self._processes[name].signal(signal.SIGTERM)
        await self._go_silent_after_exit(name)

    async def leave(self, name: str) -> None:
        try:
            await Api(self.site.net, self.site.addresses[name]).call("PUT", "/v1/agent/leave")
        except Failed as error:  # Consul may exit before it has sent the response
            print(error)
        await self._go_silent_after_exit(name)

    async def crash(self, name: str) -> None:
        self._processes[name].kill()

    def pause(self, name: str) -> None:
        self._processes[name].signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self._processes[name].signal(signal.SIGCONT)

    async def _go_silent_after_exit(self, name: str) -> None:
        await eventually(lambda: not self._processes[name].runs, timeout_s=60, what=f"the exit of {name}")
        self._nft(f"add rule ip {self._table} input ip daddr {self.site.addresses[name]} drop")

    def _nft(self, command: str) -> None:
        subprocess.run([programs.program("nft"), command], check=True)


class SimulatedMachines:
    """Runs pyconsul in virtual time. Idle clients bring the first datacenter up to `agent_count` agents."""

    def __init__(self, world: World, agent_count: int = 4, *, has_remote_server: bool = True) -> None:
        addresses = _addresses("10.0.0")
        if not has_remote_server:
            del addresses[REMOTE_SERVER]
        client_count = agent_count - len(SERVERS)
        addresses |= {f"client{number}": f"10.0.0.{20 + number}" for number in range(2, client_count + 1)}
        self.site = Site(make_env(world, world.host("10.0.0.200")).net, addresses)
        self.cluster = Cluster(world)
        for name, address in addresses.items():
            settings = {"ports": {"dns": 8600}} | configuration(name, addresses)
            self.cluster.add(name, address, **settings)
        self.cluster.start(interval_s=4 / agent_count)

    async def start(self, name: str) -> None:
        self._set_machine_up(name, is_up=True)
        self.cluster.nodes[name].start()

    async def stop(self, name: str) -> None:
        await self.cluster.nodes[name].stop()
        await self._go_silent(name)

    async def leave(self, name: str) -> None:
        assert await self.cluster.nodes[name].leave()
        await self._go_silent(name)

    async def crash(self, name: str) -> None:
        self.cluster.nodes[name].kill()

    def pause(self, name: str) -> None:
        self.cluster.nodes[name].process.pause()

    def resume(self, name: str) -> None:
        self.cluster.nodes[name].process.resume()

    async def _go_silent(self, name: str) -> None:
        await asyncio.sleep(LAST_PACKETS_S)
        self._set_machine_up(name, is_up=False)

    def _set_machine_up(self, name: str, *, is_up: bool) -> None:
        self.cluster.world.network.set_up(self.cluster.nodes[name].host, is_up)


class EnrolledMachines(SimulatedMachines):
    """The cluster of the production guide, in virtual time. Call `enroll` first."""

    def __init__(self, world: World) -> None:
        self.cluster = Cluster(world)

    async def enroll(self) -> None:
        """Create the cluster on the first server, and join the other machines with tokens."""
        world = self.cluster.world
        addresses = _addresses("10.0.0")
        settings = {"ports": {"dns": 8600}}
        first = self.cluster.add(SERVERS[0], addresses[SERVERS[0]], server=True, **settings)
        first.init = True
        first.start()
        files = make_env(world, first.host).files
        await self.cluster.until("admin.token", lambda: files.exists(f"{DATA_DIR}/admin.token"), 30)
        token = files.read(f"{DATA_DIR}/admin.token").decode().strip()
        self.site = Site(make_env(world, world.host("10.0.0.200")).net, addresses, token)
        api = Api(self.site.net, first.ip, token=token)
        for name in (*SERVERS[1:], CLIENT):
            role = "client" if name == CLIENT else "server"
            created = await api.json("POST", "/v1/operator/enrollment/tokens", {"Subject": role, "TTL": 3600})
            node = self.cluster.add(name, addresses[name], server=role == "server", retry_join=[first.ip], **settings)
            node.join_token = created["Token"]
            node.start()

    async def restart(self, name: str, *, down_s: float = 0.0) -> None:
        """Restart an agent as our unit does, except that no sockets are kept."""
        await self.cluster.nodes[name].stop(for_restart=True)
        await asyncio.sleep(down_s)
        await self.start(name)
