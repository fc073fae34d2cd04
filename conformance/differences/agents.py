"""Configures and runs an agent process, and manages the connections to it."""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Callable
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from conformance.differences.caller import Caller
from conformance.differences.messages import AGENT_IDS, ROOT, SNAPSHOT, Json, Reply, Request
from conformance.differences.xds_stream import Stream
from conformance.recordings import RECORDED_VERSION
from pyconsul_agent.version import PRESENT_VERSION_VARIABLE
from tests.support.agents import Program
from tests.support.processes import DNS_PORT, HTTP_PORT, OURS, AgentProcess, words_of
from tests.support.waiting import wait_for

CONSUL_VARIABLE = "CONSUL_116"
"""The environment variable that points to Consul's binary."""
GRPC_PORT = 8502
TIMEOUT_S = 30.0


def configuration(*, acl: bool, grpc: bool = True, server: bool = True, number: int = 0) -> Json:
    """Return the configuration shared by all agents, including simulated ones."""
    ports = {"dns": DNS_PORT, "grpc": GRPC_PORT if grpc else -1, "serf_wan": -1, "grpc_tls": -1}
    ports |= {"expose_min_port": 30000, "expose_max_port": 39999}
    tokens = {"initial_management": ROOT, "agent": ROOT, "default": ROOT}
    return {
        "server": server,
        "node_id": AGENT_IDS[number],
        "ports": ports,
        "disable_update_check": True,
        "disable_coordinates": True,
        "check_update_interval": "0s",  # otherwise an output reaches the catalog at a random time
        "log_level": "warn",
        "connect": {"enabled": True, "ca_config": {"cluster_id": ROOT}},
        "autopilot": {"server_stabilization_time": "1s"},
        "limits": {"http_max_conns_per_client": 2000},
        "performance": {"raft_multiplier": 1},
    } | ({"acl": {"enabled": True, "default_policy": "deny", "tokens": tokens}} if acl else {})


def prepare(caller: Caller) -> None:
    """Wait for the leader's one-time initialization, so that every sequence starts from the same state."""
    line = caller.line
    line.wait_for(lambda: b"lan_ipv4" in line.http("GET", "/v1/catalog/nodes").body, "the agent's own node")
    line.wait_for(lambda: b"RootCert" in line.http("GET", "/v1/connect/ca/roots").body, "the CA")

    def takes_intentions() -> bool:
        path = "/v1/connect/intentions/exact?source=first&destination=first"
        return line.http("PUT", path, b'{"Action": "deny"}').status == line.http("DELETE", path).status == 200

    def assigns_virtual_ips() -> bool:
        line.http("PUT", "/v1/config", b'{"Kind": "service-defaults", "Name": "first"}')
        return bool(caller.read(Request("A", "first.virtual")).body)

    line.wait_for(assigns_virtual_ips, "virtual IPs")
    line.wait_for(takes_intentions, "intentions as config entries")


def receive(connection: HTTPConnection) -> Reply:
    """Read the pending response on a connection. Raises OSError."""
    try:
        answer = connection.getresponse()
        return Reply(answer.status, answer.read(), int(answer.getheader("X-Consul-Index") or 0))
    except HTTPException as error:
        raise OSError(repr(error)) from error


class ConsulDeadlock(OSError):
    """Consul hung in a restore. In 1.16.4, a restore and a new subscription take two locks in opposite order."""


class Agent:
    """A running agent, which implements `Line` over a persistent HTTP connection."""

    def __init__(self, program: Program, name: str, address: str, folder: Path, config: Json) -> None:
        self.name, self.address, self._is_ours = name, address, program == OURS
        file = folder / f"{address}.json"
        file.write_text(json.dumps(config))
        self._data_dir = folder / address
        self._definitions = folder / f"{address}-definitions.json"
        self.define("{}")
        flags = [f"-config-file={path}" for path in (file, self._definitions)]
        words = words_of(program, name, address, self._data_dir, *flags)
        environ = {PRESENT_VERSION_VARIABLE: RECORDED_VERSION, "TMPDIR": str(folder)}
        self.process = AgentProcess(words, address, folder / f"{address}.log", environ=environ).start()
        self._connection = self.connect()

    def stop(self) -> None:
        """Stop the agent immediately."""
        self._connection.close()
        self.process.kill()

    def define(self, text: str) -> None:
        self._definitions.write_text(text)

    def restart(self) -> None:
        self.stop()
        self.process.start()
        self.wait_for(lambda: b"8300" in self.http("GET", "/v1/status/leader").body, "a leader")

    def forget_definitions(self) -> None:
        """Empty the file of definitions, and remove the TTL reports that Consul keeps of checks that it once had."""
        self.define("{}")
        if (reply := self.http("PUT", "/v1/agent/reload")).status != 200:
            raise OSError(f"{self.address} does not reload: {reply.body}")
        for path in self._data_dir.glob("checks/state/*"):
            path.unlink(missing_ok=True)

    def connect(self) -> HTTPConnection:
        """Open another connection to the agent's API."""
        return HTTPConnection(self.address, HTTP_PORT, timeout=TIMEOUT_S)

    def http(self, method: str, path: str, data: bytes = b"", token: str = "") -> Reply:
        try:
            self._connection.request(method, path, data or None, {"X-Consul-Token": token} if token else {})
            return receive(self._connection)
        except OSError as error:
            self._connection.close()
            is_deadlock = isinstance(error, TimeoutError) and (method, path) == ("PUT", SNAPSHOT) and not self._is_ours
            raise (ConsulDeadlock if is_deadlock else OSError)(f"{self.address}: {method} {path}: {error!r}") from error

    def datagram(self, question: bytes) -> bytes:
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.settimeout(TIMEOUT_S)
            udp.sendto(question, (self.address, DNS_PORT))
            return udp.recv(4096)

    def converse(self, stream: Stream) -> None:
        with socket.create_connection((self.address, GRPC_PORT), TIMEOUT_S) as tcp, contextlib.suppress(TimeoutError):
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while not stream.is_complete:
                tcp.settimeout(stream.silence_s)
                tcp.sendall(stream.outgoing())
                if not (data := tcp.recv(65536)):
                    raise ConnectionError(f"{self.address} closed an xDS connection")
                stream.feed(data)

    def wait_for(self, look: Callable[[], Any], what: str, every_s: float = 0.1) -> None:
        wait_for(
            lambda: not self.process.runs or look(), every_s=every_s, what=f"{self.address}: {what}", error=OSError
        )
        if not self.process.runs:
            raise OSError(f"{self.address} has ended: {self.process.log()[-500:]}")
