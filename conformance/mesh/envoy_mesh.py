"""A small mesh of real Envoys: a server and a client agent with ACLs, and services that answer with their ID."""

from __future__ import annotations

import http.client
import json
import ssl
import threading
from collections.abc import Callable
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

from conformance.tls.certificates import make_files
from tests.support.acl import MANAGEMENT
from tests.support.agents import Agent
from tests.support.processes import OURS, AgentProcess
from tests.support.waiting import wait_for

PATIENCE_S = 60.0
APP_PORT, ADMIN_PORT, PROXY_PORT = 8080, 19000, 21000
REFUSED = "refused"
ENVOY_FLAGS = ("--concurrency", "1", "--log-level", "warn")
"""Many Envoys share the test machine, so each gets one worker and a short log. Neither setting affects xDS."""


class Mesh:
    """A test mesh.

    The server offers unencrypted xDS, and the client uses mutual TLS. Each service has its own address.
    """

    def __init__(self, envoy: str, net: str, folder: Path, start: Callable[..., Agent], stack: ExitStack) -> None:
        self._envoy, self._net, self._folder, self._stack = envoy, net, folder, stack
        self.environs: dict[str, dict[str, str]] = {}
        self.envoys: dict[str, AgentProcess] = {}
        self.certs = certs = folder / "certs"
        make_files(certs, f"{net}.2")
        tokens = {"initial_management": MANAGEMENT, "agent": MANAGEMENT}
        pair = {"cert_file": f"{certs}/server.pem", "key_file": f"{certs}/server-key.pem"}
        config = {
            "acl": {"enabled": True, "default_policy": "deny", "token_ttl": "3s", "tokens": tokens},
            "connect": {"enabled": True},
            "performance": {"raft_multiplier": 1},
            "tls": {"grpc": {"ca_file": f"{certs}/ca.pem", "verify_incoming": True, **pair}},
        }
        (folder / "agent.json").write_text(json.dumps(config))
        config_flag = f"-config-file={folder}/agent.json"
        self.server = start(OURS, "server", f"{net}.1", config_flag, "-server", "-bootstrap", "-grpc-port=8502")
        wait_for(lambda: self.api("GET /v1/acl/token/self"), timeout_s=PATIENCE_S)
        joining = (f"-retry-join={net}.1", "-retry-interval=200ms")
        self.client = start(OURS, "client", f"{net}.2", config_flag, *joining, "-grpc-tls-port=8503")
        wait_for(lambda: self.api("GET /v1/connect/ca/roots", at=self.client)["Roots"], timeout_s=PATIENCE_S)
        self.api("PUT /v1/acl/policy", {"Name": "self", "Rules": 'agent_prefix "" { policy = "read" }'})

    def api(self, line: str, body: object = b"", *, at: Agent | None = None) -> Any:
        """Send `METHOD path` and return the response. Raises ValueError if the request fails."""
        method, path = line.split()
        answer = (at or self.server).request(method, path, body, Authorization=f"Bearer {MANAGEMENT}")
        if answer.status != 200:
            raise ValueError(f"{line}: {answer.status} {answer.body}")
        return answer.body

    def entry(self, kind: str, name: str, **fields: Any) -> None:
        """Write a config entry."""
        self.api("PUT /v1/config", {"Kind": kind, "Name": name, **fields})

    def add(self, agent: Agent, name: str, identity: str, upstreams: list[dict[str, Any]]) -> None:
        """Start an instance, register it, and run its Envoy with a token for that service."""
        host = self.next_host()
        self.serve(host, APP_PORT, identity)
        proxy = {
            "LocalServiceAddress": host,
            "Upstreams": [{**upstream, "LocalBindAddress": host} for upstream in upstreams],
            "Config": {"envoy_prometheus_bind_addr": f"{host}:9102"},
        }
        sidecar = {"Port": PROXY_PORT, "Proxy": proxy, "Check": {"CheckID": identity, "TTL": "1h", "Status": "passing"}}
        service = {"Name": name, "ID": identity, "Address": host, "Port": APP_PORT, "Meta": {"id": identity}}
        self.api("PUT /v1/agent/service/register", {**service, "Connect": {"SidecarService": sidecar}}, at=agent)
        self.run_envoy(agent, identity, [name], f"-sidecar-for={identity}")

    def next_host(self) -> str:
        """Return the address for the next Envoy."""
        return f"{self._net}.{10 + len(self.envoys)}"

    def run_envoy(self, agent: Agent, identity: str, names: list[str], *flags: str) -> None:
        """Run an Envoy with a token for the named services."""
        host = self.next_host()
        rights = {"ServiceIdentities": [{"ServiceName": name} for name in names], "Policies": [{"Name": "self"}]}
        environ = {
            "CONSUL_HTTP_ADDR": f"{agent.address}:{agent.http_port}",
            "CONSUL_HTTP_TOKEN": self.api("PUT /v1/acl/token", rights)["SecretID"],
            "CONSUL_GRPC_CACERT": f"{self.certs}/ca.pem",
            "CONSUL_CLIENT_CERT": f"{self.certs}/server.pem",
            "CONSUL_CLIENT_KEY": f"{self.certs}/server-key.pem",
        }
        self.environs[identity] = environ
        words = [
            *OURS, "connect", "envoy", *flags, f"-admin-bind={host}:{ADMIN_PORT}",
            f"-envoy-binary={self._envoy}", "--", *ENVOY_FLAGS,
        ]  # fmt: skip
        envoy = AgentProcess(words, host, self._folder / f"{identity}.log", environ=environ)
        self.envoys[identity] = envoy.start()
        self._stack.callback(envoy.kill)

    def serve(self, host: str, port: int, identity: str, tls: ssl.SSLContext | None = None) -> None:
        """Run an application that responds with its ID and the path or, under /header/, with the named header."""

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                body = identity + self.path.rstrip("/")
                if self.path.startswith("/header/"):
                    body = str(self.headers[self.path.removeprefix("/header/")])
                self.close_connection = True
                head = f"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
                self.wfile.write((head + body).encode())

        server = self._stack.enter_context(ThreadingTCPServer((host, port), Handler, bind_and_activate=False))
        server.allow_reuse_address = server.daemon_threads = True
        server.server_bind()
        server.server_activate()
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        self._stack.callback(server.shutdown)

    def ask(self, identity: str, port: int, path: str = "/", method: str = "GET", **headers: str) -> str:
        """Send a request to an Envoy's port. Return the body on success, and otherwise the status or REFUSED."""
        connection = http.client.HTTPConnection(self.envoys[identity].address, port, timeout=PATIENCE_S)
        try:
            connection.request(method, path, headers=headers)
            answer = connection.getresponse()
            return answer.read().decode() if answer.status == 200 else str(answer.status)
        except ConnectionError, http.client.HTTPException:
            return REFUSED
        finally:
            connection.close()

    def count(self, identity: str, pattern: str) -> int:
        """Return the sum of an Envoy's counters whose names match the pattern."""
        rows = json.loads(self.ask(identity, ADMIN_PORT, f"/stats?format=json&filter={pattern}"))["stats"]
        return sum(row.get("value", 0) for row in rows)
