"""Configures and runs the agents of a recorded scenario, and sends HTTP requests to them.

Each agent has its own directory, configuration file and block of loopback ports. This module does not check the
responses.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import shlex
import socket
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.processes import AgentProcess

PORTS = ("http", "server", "serf_lan", "serf_wan", "dns")
PORTS_PER_AGENT = 20
READY_TIMEOUT_S = 40.0
POLL_S = 0.1

DEFAULTS: dict[str, Any] = {
    "server": True,
    "bootstrap": True,
    "datacenter": "dc1",
    "bind_addr": "127.0.0.1",
    "client_addr": "127.0.0.1",
    "log_level": "ERR",
    "disable_update_check": True,
    "disable_host_node_id": True,
    "performance": {"raft_multiplier": 1},
    "leave_on_terminate": False,
    "skip_leave_on_interrupt": True,
}

# Recorded requests contain characters that the client library would refuse to send.
http.client._contains_disallowed_url_pchar_re = re.compile("[\x00-\x20]")  # type: ignore[attr-defined]


class NotReady(Exception):
    """An agent exited, or did not become ready in time."""


@dataclass(frozen=True, slots=True)
class Answer:
    """An HTTP response. `status` is a number or, for a raw exchange, the whole status line."""

    status: int | str
    headers: dict[str, str]
    body: bytes


@dataclass(frozen=True, slots=True)
class Exchange:
    """A request to send. `raw` is sent verbatim, and `stream_s` limits how long a streaming response is read."""

    method: str = "GET"
    path: str = "/"
    headers: Mapping[str, str] | None = None
    body: bytes | None = None
    chunked: bool = False
    stream_s: float = 0.0
    raw: bytes | None = None
    timeout_s: float = 35.0


def combine(base: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Merge `overrides` into `base` recursively. A value of None removes the key."""
    out = dict(base)
    for key, value in overrides.items():
        base_value = out.get(key)
        out[key] = combine(base_value, value) if isinstance(value, dict) and isinstance(base_value, dict) else value
    return {key: value for key, value in out.items() if value is not None}


def fill(text: str, values: Mapping[str, Any]) -> str:
    """Replace `${name}` and `${name+1}` with captured values. Unknown names are left unchanged."""

    def one(found: re.Match[str]) -> str:
        name, plus = found[1], found[2]
        if name not in values:
            return found[0]
        return str(int(values[name]) + int(plus)) if plus else str(values[name])

    return re.sub(r"\$\{([\w.]+)([+-]\d+)?\}", one, text)


def agent_ports(agent_index: int, port_base: int) -> dict[str, int]:
    """Return the ports of the scenario's agent with this number."""
    return {port: port_base + agent_index * PORTS_PER_AGENT + offset for offset, port in enumerate(PORTS)}


def configuration(name: str, place: int, spec: Mapping[str, Any], directory: Path, port_base: int) -> dict[str, Any]:
    """Return an agent's configuration, with its placeholders still in place."""
    agent_config = {
        "node_name": f"node-{name}",
        "node_id": f"{place + 1:08d}-1111-2222-3333-444444444444",
        "data_dir": str(directory / "data"),
        "ports": {**agent_ports(place, port_base), "grpc": -1, "https": -1},
    }
    return combine(combine(DEFAULTS, agent_config), spec.get("config", {}))


def readiness_probes(spec: Mapping[str, Any], node: str) -> list[tuple[str, bytes]]:
    """Return the readiness probes: paths, each with the text that its response contains once the agent is ready."""
    probe_specs = spec.get(
        "ready", [[f"/v1/catalog/node/{node}", "consul-network-segment"], [f"/v1/health/node/{node}", "serfHealth"]]
    )
    leader = [] if spec.get("skip_leader") else [("/v1/status/leader", b":")]
    return leader + [(path, text.encode()) for path, text in probe_specs]


class ScenarioAgent(AgentProcess):
    """One agent of a scenario."""

    def __init__(self, name: str, agent_index: int, spec: Mapping[str, Any], root: Path, port_base: int) -> None:
        self.name = name
        self.spec = spec
        self.directory = root / name
        (self.directory / "data").mkdir(parents=True)
        self.ports = agent_ports(agent_index, port_base)
        self._config = configuration(name, agent_index, spec, self.directory, port_base)
        super().__init__((), "127.0.0.1", self.directory / "log", http_port=self.ports["http"])

    @property
    def endpoint(self) -> tuple[str, int]:
        """The address of the agent's HTTP interface."""
        return self.address, self.http_port

    def launch(self, command: str, values: Mapping[str, Any]) -> None:
        """Write the agent's files and start it."""
        path = self.directory / "config.json"
        path.write_text(fill(json.dumps(self._config, indent=1), values))
        for name, content in self.spec.get("files", {}).items():
            (self.directory / name).write_text(fill(content, values))
        flags = [fill(flag, values) for flag in self.spec.get("flags", ())]
        self.words = [*shlex.split(command), "agent", f"-config-file={path}", *flags]
        self.start()

    def write(self, name: str, content: str) -> None:
        """Write a file in the agent's directory."""
        (self.directory / name).write_text(content)

    def wait_ready(self, token: str) -> None:
        """Wait until there is a leader and the agent has registered itself in the catalog. Raises NotReady."""
        headers = {"X-Consul-Token": token} if token else {}
        deadline = time.monotonic() + READY_TIMEOUT_S
        for path, text in readiness_probes(self.spec, self._config["node_name"]):
            while not self._shows(path, text, headers):
                if not self.runs:
                    raise NotReady(f"agent {self.name} ended with {self.wait()}: {self.log()[-1500:]}")
                if time.monotonic() > deadline:
                    raise NotReady(f"agent {self.name}: {path} never showed {text.decode()!r}: {self.log()[-1500:]}")
                time.sleep(POLL_S)

    def _shows(self, path: str, text: bytes, headers: Mapping[str, str]) -> bool:
        try:
            answer = send(self.endpoint, Exchange(path=path, headers=headers, timeout_s=5))
        except OSError, http.client.HTTPException:
            return False
        return answer.status == 200 and text in answer.body


def send(address: tuple[str, int], exchange: Exchange) -> Answer:
    """Send one request on a new connection and return the response."""
    if exchange.raw is not None:
        return _send_raw(address, exchange.raw, exchange.timeout_s)
    headers = dict(exchange.headers or {})
    body = exchange.body
    with contextlib.closing(http.client.HTTPConnection(*address, timeout=exchange.timeout_s)) as connection:
        connection.putrequest(exchange.method, exchange.path, skip_host="Host" in headers, skip_accept_encoding=True)
        for name, value in headers.items():
            connection.putheader(name, value)
        if body is not None or exchange.method in ("PUT", "POST"):
            if exchange.chunked:
                connection.putheader("Transfer-Encoding", "chunked")
            elif "Content-Length" not in headers:
                connection.putheader("Content-Length", str(len(body or b"")))
        # Send the headers and body together. Go closes the connection when it rejects the headers, and a body sent
        # after that causes a reset.
        connection.connect()
        connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
        connection.endheaders(body or None, encode_chunked=exchange.chunked and bool(body))
        connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
        response = connection.getresponse()
        data = _read_for(connection, response, exchange.stream_s) if exchange.stream_s else response.read()
        return make_answer(response, data)


def make_answer(response: http.client.HTTPResponse, body: bytes) -> Answer:
    """Build an `Answer` from a response and its body, joining repeated headers."""
    headers: dict[str, str] = {}
    for name, value in response.getheaders():
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    return Answer(response.status, headers, body)


def _read_for(connection: http.client.HTTPConnection, response: http.client.HTTPResponse, span_s: float) -> bytes:
    data = b""
    end = time.monotonic() + span_s
    if connection.sock is not None:
        connection.sock.settimeout(span_s)
    with contextlib.suppress(OSError):
        while time.monotonic() < end and (chunk := response.read1(65536)):
            data += chunk
    return data


def _send_raw(address: tuple[str, int], data: bytes, timeout_s: float) -> Answer:
    """Send raw bytes, and read the response until the server closes the connection."""
    buffer = b""
    with socket.create_connection(address, timeout=timeout_s) as connection:
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        while chunk := connection.recv(65536):
            buffer += chunk
    return raw_answer(buffer)


def raw_answer(data: bytes) -> Answer:
    """Build an `Answer` from the bytes received in a raw exchange."""
    head, _, body = data.partition(b"\r\n\r\n")
    first, *rest = head.decode("latin-1").split("\r\n")
    return Answer(first, dict(line.split(": ", 1) for line in rest if ": " in line), body)
