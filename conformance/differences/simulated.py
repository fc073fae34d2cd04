"""A `Line` to a pyconsul server that runs in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterator
from typing import Any

from conformance.differences.agents import GRPC_PORT, TIMEOUT_S, configuration, prepare
from conformance.differences.caller import Caller
from conformance.differences.messages import SNAPSHOT, Reply
from conformance.differences.xds_stream import Stream
from conformance.recordings import RECORDED_VERSION
from pyconsul_agent.config import build
from pyconsul_agent.env.base import open_stream
from pyconsul_agent.sim.cluster import Cluster, Node
from pyconsul_agent.sim.env import make_env
from pyconsul_agent.sim.http_client import request
from pyconsul_agent.sim.world import World
from tests.support.processes import DNS_PORT, HTTP_PORT


class SimulatedLine:
    """A connection to a simulated agent. Each call runs the simulation until its response arrives."""

    address = "192.0.2.11"

    def __init__(self, world: World, node: Node) -> None:
        self._node = node
        self._world, self._net = world, make_env(world, world.host("192.0.2.200")).net

    def pause(self, seconds: float) -> None:
        """Let virtual time pass."""
        self._world.run(asyncio.sleep(seconds))

    def http(self, method: str, path: str, data: bytes = b"", token: str = "") -> Reply:
        asking = request(self._net, (self.address, HTTP_PORT), method, path, data, timeout_s=TIMEOUT_S, token=token)
        answer = self._world.run(asking)
        return Reply(answer.status, answer.body, int(answer.headers.get("x-consul-index", 0)))

    def datagram(self, question: bytes) -> bytes:
        async def exchange() -> bytes:
            replies: asyncio.Queue[bytes] = asyncio.Queue()
            udp = await self._net.datagrams(lambda data, _: replies.put_nowait(data), "0.0.0.0", 0)
            with contextlib.closing(udp):
                udp.send(question, (self.address, DNS_PORT))
                return await asyncio.wait_for(replies.get(), TIMEOUT_S)

        return self._world.run(exchange())

    def converse(self, stream: Stream) -> None:
        async def exchange() -> None:
            reader, writer = await open_stream(self._net, self.address, GRPC_PORT)
            with contextlib.closing(writer), contextlib.suppress(TimeoutError):
                while not stream.is_complete:
                    writer.write(stream.outgoing())
                    if not (data := await asyncio.wait_for(reader.read(65536), stream.silence_s)):
                        raise ConnectionError("the agent closed an xDS connection")
                    stream.feed(data)

        self._world.run(exchange())

    def define(self, text: str) -> None:
        self._node.flags.update(build.check({"services": [], "checks": []} | json.loads(text))[0])

    def restart(self) -> None:
        self._node.kill()
        self._node.start()
        self.wait_for(lambda: self._node.is_leader, "the restart")

    def wait_for(self, look: Callable[[], Any], what: str) -> None:
        for _ in range(int(TIMEOUT_S)):
            if look():
                return
            self.pause(1)
        raise TimeoutError(what)


@contextlib.contextmanager
def run_simulated_server(*, acl: bool) -> Iterator[SimulatedLine]:
    """Run a simulated server for comparison with Consul.

    It starts in the same state as real agents do for a sequence, and must not log an internal error.
    """
    with World(seed=1) as world:
        cluster = Cluster(world)
        node = cluster.add(
            "server0", SimulatedLine.address, **configuration(acl=acl), present_version=RECORDED_VERSION, bootstrap=True
        )
        line = SimulatedLine(world, node)
        node.start()
        world.run(cluster.until("the server runs", lambda: node.running, TIMEOUT_S))
        prepare(Caller(line))
        assert line.http("PUT", SNAPSHOT, line.http("GET", SNAPSHOT).body).status == 200
        yield line
        world.run(cluster.stop())
        assert cluster.bug_log_lines == []
