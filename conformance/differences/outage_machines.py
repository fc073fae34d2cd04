"""The machines of `outages`: real processes, or simulated agents."""

from __future__ import annotations

import json
import signal
from collections.abc import Sequence
from pathlib import Path

from conformance.differences.applications import Api, Failed
from conformance.differences.outages import CLIENT, REMOTE_SERVER, SERVERS, Site, configuration
from pyconsul_agent.env.real_net import RealNet
from pyconsul_agent.sim.cluster import Cluster
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.world import World
from tests.support.processes import AgentProcess, words_of
from tests.support.waiting import eventually

NAMES = (*SERVERS, CLIENT, REMOTE_SERVER)


def _addresses(subnet: str) -> dict[str, str]:
    return {name: f"{subnet}.{number}" for number, name in enumerate(NAMES, 11)}


class RealMachines:
    """Runs `program` on five addresses of a loopback subnet."""

    def __init__(self, program: Sequence[str], subnet: str, directory: Path) -> None:
        addresses = _addresses(subnet)
        self.site = Site(RealNet(), addresses)
        self._processes = {}
        directory.mkdir()
        for name, address in addresses.items():
            file = directory / f"{name}.json"
            file.write_text(json.dumps(configuration(name, addresses)))
            words = words_of(program, name, address, directory / name, f"-config-file={file}")
            environ = {"PYCONSUL_PRESENT_VERSION": "latest"}
            self._processes[name] = AgentProcess(words, address, directory / f"{name}.log", environ=environ).start()

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()

    async def start(self, name: str) -> None:
        self._processes[name].start()

    async def stop(self, name: str) -> None:
        self._processes[name].signal(signal.SIGTERM)
        await self._wait_for_exit(name)

    async def leave(self, name: str) -> None:
        try:
            await Api(self.site.net, self.site.addresses[name]).call("PUT", "/v1/agent/leave")
        except Failed as error:  # Consul may exit before it has sent the response
            print(error)
        await self._wait_for_exit(name)

    async def crash(self, name: str) -> None:
        self._processes[name].kill()

    def pause(self, name: str) -> None:
        self._processes[name].signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self._processes[name].signal(signal.SIGCONT)

    async def _wait_for_exit(self, name: str) -> None:
        await eventually(lambda: not self._processes[name].runs, timeout_s=60, what=f"the exit of {name}")


class SimulatedMachines:
    """Runs pyconsul in virtual time."""

    def __init__(self, world: World) -> None:
        addresses = _addresses("10.0.0")
        self.site = Site(make_env(world, world.host("10.0.0.200")).net, addresses)
        self.cluster = Cluster(world)
        for name, address in addresses.items():
            settings = {"ports": {"dns": 8600}, "present_version": "latest"} | configuration(name, addresses)
            self.cluster.add(name, address, **settings)
        self.cluster.start()

    async def start(self, name: str) -> None:
        self.cluster.nodes[name].start()

    async def stop(self, name: str) -> None:
        await self.cluster.nodes[name].stop()

    async def leave(self, name: str) -> None:
        assert await self.cluster.nodes[name].leave()

    async def crash(self, name: str) -> None:
        self.cluster.nodes[name].kill()

    def pause(self, name: str) -> None:
        self.cluster.nodes[name].process.pause()

    def resume(self, name: str) -> None:
        self.cluster.nodes[name].process.resume()
