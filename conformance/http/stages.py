"""Environments for running a recorded scenario: loopback processes, or a simulation in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import io
import json
import shutil
import tempfile
import threading
import time
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

from conformance.http.agent import (
    POLL_S,
    READY_TIMEOUT_S,
    Answer,
    Exchange,
    NotReady,
    ScenarioAgent,
    agent_ports,
    configuration,
    fill,
    make_answer,
    raw_answer,
    readiness_probes,
    send,
)
from conformance.recordings import RECORDED_VERSION
from pyconsul_agent.config.sources import Sources
from pyconsul_agent.env.base import Env, open_stream
from pyconsul_agent.errors import NetError
from pyconsul_agent.runtime.raft.memory_storage import MemoryRaftStorage, RaftDisk
from pyconsul_agent.sim.cluster import Cluster, Node
from pyconsul_agent.sim.disk import SimFiles
from pyconsul_agent.sim.world import World

Address = tuple[str, int]


class Pending:
    """A request running in a background thread, which a later step joins."""

    def __init__(self, address: tuple[str, int], exchange: Exchange) -> None:
        self._address = address
        self._exchange = exchange
        self._answer: Answer | None = None
        self._error: Exception | None = None
        self._took_s = 0.0
        self._began = time.monotonic()
        self._thread = threading.Thread(target=self._work, daemon=True)
        self._thread.start()

    def _work(self) -> None:
        try:
            self._answer = send(self._address, self._exchange)
        except (OSError, http.client.HTTPException) as error:
            self._error = error
        self._took_s = time.monotonic() - self._began

    def result(self, timeout_s: float) -> tuple[Answer, float]:
        """Return the response and its duration. Raises the request's exception, or TimeoutError."""
        self._thread.join(timeout_s)
        if self._error is not None:
            raise self._error
        if self._answer is None:
            raise TimeoutError("no answer yet")
        return self._answer, self._took_s


class Processes:
    """Runs agents as processes, in real time."""

    now = staticmethod(time.monotonic)
    sleep = staticmethod(time.sleep)
    send = staticmethod(send)
    begin = Pending

    @cached_property
    def root(self) -> Path:
        return Path(tempfile.mkdtemp(prefix="golden-"))

    def agent(self, name: str, place: int, spec: Mapping[str, Any], port_base: int) -> ScenarioAgent:
        return ScenarioAgent(name, place, spec, self.root, port_base)

    def close(self) -> None:
        shutil.rmtree(self.root, ignore_errors=True)


class Simulation:
    """Agents that report the recorded version, on one machine. Time passes only while the scenario waits."""

    def __init__(self, environ: Mapping[str, str] | None = None) -> None:
        self.root = Path("/scenario")
        self.environ = dict(environ or {})
        self.world = World(1)
        self.cluster = Cluster(self.world)
        self.host = self.world.network.add_host("10.0.0.1", name="machine")
        self.user = self.world.process(self.host, lambda env: asyncio.Event().wait(), name="user")

    def agent(self, name: str, place: int, spec: Mapping[str, Any], port_base: int) -> SimulatedAgent:
        return SimulatedAgent(self, name, place, spec, port_base)

    def now(self) -> float:
        return self.world.loop.time()

    def sleep(self, span_s: float) -> None:
        self.world.run(asyncio.sleep(span_s))

    def begin(self, address: Address, exchange: Exchange) -> SimulatedRequest:
        return SimulatedRequest(self, address, exchange)

    def send(self, address: Address, exchange: Exchange) -> Answer:
        return self.begin(address, exchange).result(exchange.timeout_s)[0]

    def close(self) -> None:
        self.world.close()


class SimulatedRequest:
    """A simulated request in flight, on its own connection."""

    def __init__(self, stage: Simulation, address: Address, exchange: Exchange) -> None:
        self._stage = stage
        self._exchange = exchange
        self._buffer = b""
        self._began = stage.now()
        self._task = stage.world.loop.create_task(stage.user.call(lambda: self._send_request(address)))

    async def _send_request(self, address: Address) -> float:
        try:
            reader, writer = await open_stream(self._stage.user.env.net, *address, timeout_s=self._exchange.timeout_s)
        except NetError as error:
            raise ConnectionError(str(error)) from error
        with contextlib.closing(writer), contextlib.suppress(ConnectionResetError, TimeoutError):
            writer.write(_encoded(address, self._exchange))
            if self._exchange.raw is not None:
                writer.write_eof()
            async with asyncio.timeout(self._exchange.stream_s or self._exchange.timeout_s):
                while chunk := await reader.read(1 << 20):
                    self._buffer += chunk
        return self._stage.now() - self._began

    def result(self, timeout_s: float) -> tuple[Answer, float]:
        """Return the response and its duration. Raises OSError or HTTPException."""
        took_s = self._stage.world.run(asyncio.wait_for(self._task, timeout_s))
        if self._exchange.raw is not None:
            return raw_answer(self._buffer), took_s
        response = http.client.HTTPResponse(self, method=self._exchange.method)  # type: ignore[arg-type]
        response.begin()
        try:
            return make_answer(response, response.read()), took_s
        except http.client.IncompleteRead as cut:
            if not self._exchange.stream_s:
                raise
            return make_answer(response, cut.partial), took_s

    def makefile(self, mode: str) -> io.BytesIO:
        """Return the received data as a file, so that `http.client` can use this object as a socket."""
        return io.BytesIO(self._buffer)


def _encoded(address: Address, exchange: Exchange) -> bytes:
    if exchange.raw is not None:
        return exchange.raw
    headers = {"Host": f"{address[0]}:{address[1]}", "Connection": "close", **(exchange.headers or {})}
    body = exchange.body or b""
    if exchange.chunked:
        headers["Transfer-Encoding"] = "chunked"
        body = (b"%x\r\n%b\r\n" % (len(body), body) if body else b"") + b"0\r\n\r\n"
    elif exchange.body is not None or exchange.method in ("PUT", "POST"):
        headers.setdefault("Content-Length", str(len(body)))
    lines = [f"{exchange.method} {exchange.path} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join([*lines, "", ""]).encode("latin-1") + body


class _Node(Node):
    config_file = ""

    def _config_sources(self) -> Sources:
        return Sources(flags=self.flags, paths=(self.config_file,))

    def _make_raft_storage(self, env: Env) -> MemoryRaftStorage:
        disk = self.host.disk.store.setdefault(f"raft of {self.name}", RaftDisk())
        assert isinstance(disk, RaftDisk)
        return MemoryRaftStorage(disk, blocking=env.blocking.worker("raft"))


class SimulatedAgent:
    """One agent of a scenario in the simulation."""

    def __init__(self, stage: Simulation, name: str, agent_index: int, spec: Mapping[str, Any], port_base: int) -> None:
        self.spec = spec
        self.directory = stage.root / name
        self.ports = agent_ports(agent_index, port_base)
        self.endpoint = "127.0.0.1", self.ports["http"]
        self._stage = stage
        self._config = configuration(name, agent_index, spec, self.directory, port_base)
        self._node = _Node(stage.cluster, name, "127.0.0.1", {"present_version": RECORDED_VERSION}, stage.host)
        self._node.environ |= stage.environ
        self._node.config_file = str(self.directory / "config.json")
        self._files = SimFiles(stage.host.disk)
        self._files.make_dirs(str(self.directory / "data"))

    def write(self, name: str, content: str) -> None:
        self._files.write_atomic(str(self.directory / name), content.encode())

    def launch(self, command: str, values: Mapping[str, Any]) -> None:
        self.write("config.json", fill(json.dumps(self._config), values))
        self._node.start()

    def stop(self) -> None:
        self._stage.world.run(self._node.stop())

    def wait_ready(self, token: str) -> None:
        """Wait until the agent is ready. Raises NotReady."""
        deadline = self._stage.now() + READY_TIMEOUT_S
        for path, text in readiness_probes(self.spec, self._config["node_name"]):
            request = Exchange(path=path, headers={"X-Consul-Token": token} if token else {})
            while not (self._node.running and text in self._stage.send(self.endpoint, request).body):
                if self._stage.now() > deadline:
                    raise NotReady(f"agent {self._node.name}: {path} never showed {text.decode()!r}")
                self._stage.sleep(POLL_S)
