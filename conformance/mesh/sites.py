"""Clusters with default-deny ACLs, a mesh gateway and Envoy sidecars. Each agent can run pyconsul or Consul."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

from conformance.mesh.envoy_mesh import ENVOY_FLAGS
from tests.support.acl import MANAGEMENT
from tests.support.agents import Agent, Program, Start
from tests.support.processes import OURS, AgentProcess
from tests.support.waiting import wait_for

PATIENCE_S = 60.0
APP_PORT, ADMIN_PORT, PROXY_PORT, LAN_PORT, WAN_PORT = 8080, 19000, 21000, 8443, 9443
CLOSED = "closed"
PASSING = {"TTL": "1h", "Status": "passing"}
GATEWAY_RULES = """
mesh = "write"
peering = "read"
service "gateway" { policy = "write" }
service_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
"""


@dataclass
class Lab:
    """The resources that the sites in one test share."""

    envoy: str
    net: str
    directory: Path
    start: Start
    stack: ExitStack
    envoys: dict[str, AgentProcess] = field(default_factory=dict)
    hosts: int = 0

    def host(self) -> str:
        """Return an unused address."""
        self.hosts += 1
        return f"{self.net}.{self.hosts}"

    def print_logs(self) -> None:
        """Show the end of each Envoy's log, which pytest prints for a failed test."""
        for name, process in self.envoys.items():
            print(f"--- Envoy {name}\n{process.log()[-1500:]}", file=sys.stderr)


class Site:
    """One cluster. Its proxies are registered at a client agent if there is one, and else at the first server."""

    management = MANAGEMENT

    def __init__(
        self, lab: Lab, name: str, program: Program, *, client: Program | None = None, servers: int = 1, **config: Any
    ) -> None:
        self.lab, self.name = lab, name
        self.hosts: dict[str, str] = {}
        tokens = {"initial_management": MANAGEMENT, "agent": MANAGEMENT, "replication": MANAGEMENT}
        self._config = {
            "acl": {"enabled": True, "default_policy": "deny", "enable_token_replication": True, "tokens": tokens},
            "connect": {"enabled": True},
            "disable_update_check": True,
            "performance": {"raft_multiplier": 2},
            "ports": {"grpc": 8502},
            "retry_interval": "1s",
        }
        role = {"server": True, "bootstrap_expect": servers, **config}
        self.server = self._agent(program, "server", role)
        joining = {"retry_join": [self.server.ip]}
        self.servers = [self.server, *(self._agent(program, f"s{n}", role | joining) for n in range(1, servers))]
        self.agent = self.server if client is None else self._agent(client, "client", joining)
        self._program = client or program
        wait_for(lambda: self.api("GET /v1/acl/token/self"), timeout_s=PATIENCE_S)
        wait_for(lambda: self.api("GET /v1/connect/ca/roots")["Roots"], timeout_s=PATIENCE_S)
        self.roots = self.api("GET /v1/connect/ca/roots")
        self.domain = self.roots["TrustDomain"]

    def _agent(self, program: Program, name: str, config: dict[str, Any]) -> Agent:
        file = self.lab.directory / f"{self.name}-{name}.json"
        file.write_text(json.dumps(self._config | config))
        return self.lab.start(program, f"{self.name}-{name}", self.lab.host(), f"-config-file={file}")

    def api(self, line: str, body: object = b"") -> Any:
        """Return the response to `METHOD path`. Raises ValueError unless it is a success."""
        method, path = line.split()
        response = self.agent.request(method, path, body, Authorization=f"Bearer {self.management}")
        if response.status != 200:
            raise ValueError(f"{line} at {self.name}: {response.status} {response.body}")
        return response.body

    def entry(self, kind: str, name: str, **fields: Any) -> None:
        """Write a config entry, with retries because a new Consul leader briefly rejects intentions."""
        body = {"Kind": kind, **({} if kind == "mesh" else {"Name": name}), **fields}
        wait_for(lambda: self.api("PUT /v1/config", body), f"{kind} {name}")

    def intend(self, service: str, *sources: dict[str, Any]) -> None:
        """Replace the intentions of a destination."""
        if sources:
            self.entry("service-intentions", service, Sources=sources)
        else:
            self.api(f"DELETE /v1/config/service-intentions/{service}")

    def export(self, services: list[str], *peers: str) -> None:
        """Replace the exports."""
        consumers = [{"Peer": peer} for peer in peers]
        self.entry(
            "exported-services", "default", Services=[{"Name": service, "Consumers": consumers} for service in services]
        )

    def peer_with(self, dialer: Site) -> None:
        """Create a peering in which each site is known by its name."""
        token = wait_for(lambda: self.api("POST /v1/peering/token", {"PeerName": dialer.name}), "a token")
        body = {"PeerName": self.name, "PeeringToken": token["PeeringToken"]}
        # A gateway may not have its route yet, and a new Consul server may not have its certificate.
        wait_for(lambda: dialer.api("POST /v1/peering/establish", body) is not None, "a peering", timeout_s=PATIENCE_S)

    def add_gateway(self) -> None:
        """Run a mesh gateway that listens at one port for this site, and at another for the others."""
        host = self.hosts["gateway"] = self.lab.host()
        tagged_addresses = {"lan": {"Address": host, "Port": LAN_PORT}, "wan": {"Address": host, "Port": WAN_PORT}}
        service = {
            "Kind": "mesh-gateway",
            "Name": "gateway",
            "Address": host,
            "Port": LAN_PORT,
            "Check": {"CheckID": "gateway", **PASSING},
        }
        proxy = {"Config": {"envoy_gateway_bind_tagged_addresses": True, "envoy_gateway_no_default_bind": True}}
        self.api("PUT /v1/agent/service/register", {**service, "TaggedAddresses": tagged_addresses, "Proxy": proxy})
        self.api("PUT /v1/acl/policy", {"Name": f"gateway-{self.name}", "Rules": GATEWAY_RULES})
        self._run_envoy("gateway", {"Policies": [{"Name": f"gateway-{self.name}"}]}, "-gateway=mesh")

    def add(self, name: str, upstreams: dict[int, dict[str, Any]] | None = None, *, identity: str = "") -> None:
        """Run an instance that responds with `<ID>@<site>`, and its sidecar. `upstreams` are keyed by local port."""
        identity = identity or name
        host = self.hosts[identity] = self.lab.host()
        self._serve(host, f"{identity}@{self.name}")
        bound = [
            {**upstream, "LocalBindAddress": host, "LocalBindPort": port}
            for port, upstream in (upstreams or {}).items()
        ]
        proxy = {"LocalServiceAddress": host, "Upstreams": bound}
        sidecar = {"Port": PROXY_PORT, "Proxy": proxy, "Check": {"CheckID": identity, **PASSING}}
        service = {"Name": name, "ID": identity, "Address": host, "Port": APP_PORT, "Meta": {"id": identity}}
        self.api("PUT /v1/agent/service/register", {**service, "Connect": {"SidecarService": sidecar}})
        self._run_envoy(identity, {"ServiceIdentities": [{"ServiceName": name}]}, f"-sidecar-for={identity}")

    def add_external(self, name: str) -> None:
        """Run an instance without a sidecar, and a terminating gateway for it."""
        host = self.hosts["egress"] = self.lab.host()
        self._serve(host, f"{name}@{self.name}")
        self.api("PUT /v1/agent/service/register", {"Name": name, "Address": host, "Port": APP_PORT})
        gateway = {"Kind": "terminating-gateway", "Name": "egress", "Address": host, "Port": LAN_PORT}
        self.api("PUT /v1/agent/service/register", {**gateway, "Check": {"CheckID": "egress", **PASSING}})
        self.entry("terminating-gateway", "egress", Services=[{"Name": name}])
        rights = {"ServiceIdentities": [{"ServiceName": service_name} for service_name in (name, "egress")]}
        self._run_envoy("egress", rights, "-gateway=terminating")

    def _run_envoy(self, identity: str, rights: dict[str, Any], *role: str) -> None:
        lab, host, agent = self.lab, self.hosts[identity], self.agent
        if "-register" not in role:
            self.api(f"PUT /v1/agent/check/pass/{identity}")  # only a reported status outlives a restart of the agent
        token = self.api("PUT /v1/acl/token", rights)["SecretID"]
        wait_for(lambda: agent.request("GET", "/v1/acl/token/self", Authorization=f"Bearer {token}").status == 200)
        environ = {"CONSUL_HTTP_ADDR": f"{agent.ip}:{agent.http_port}", "CONSUL_HTTP_TOKEN": token}
        flags = [*role, f"-grpc-addr={agent.ip}:8502", f"-admin-bind={host}:{ADMIN_PORT}", f"-envoy-binary={lab.envoy}"]
        if self._program != OURS:
            flags.append("-ignore-envoy-compatibility")  # this Envoy is newer than Consul 1.16.4
        words = [*self._program, "connect", "envoy", *flags, "--", *ENVOY_FLAGS]
        name = f"{self.name}-{identity}"
        lab.envoys[name] = AgentProcess(words, host, lab.directory / f"{name}.log", environ=environ).start()
        lab.stack.callback(lab.envoys[name].kill)

    def _serve(self, host: str, text: str) -> None:
        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.close_connection = self.path != "/keep-alive"
                closing = "Connection: close\r\n" if self.close_connection else ""
                body = str(self.headers["x-forwarded-client-cert"]) if self.path == "/caller" else text
                head = f"HTTP/1.1 200 OK\r\n{closing}Content-Length: {len(body)}\r\n\r\n"
                self.wfile.write((head + body).encode())

        server = self.lab.stack.enter_context(ThreadingTCPServer((host, APP_PORT), Handler, bind_and_activate=False))
        server.allow_reuse_address = server.daemon_threads = True
        server.server_bind()
        server.server_activate()
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        self.lab.stack.callback(server.shutdown)

    def call(self, port: int, path: str = "/", *, at: str = "web") -> str:
        """Call a port of one of this site's Envoys."""
        return fetch(self.hosts[at], port, path)

    def leaf_serials(self, identity: str) -> set[str]:
        """Return the serial numbers of the certificates that an Envoy presents."""
        contexts = json.loads(self.call(ADMIN_PORT, "/certs", at=identity))["certificates"]
        return {leaf["serial_number"] for context in contexts for leaf in context["cert_chain"]}

    def count(self, identity: str, pattern: str) -> int:
        """Return the sum of an Envoy's counters whose names match."""
        rows = json.loads(self.call(ADMIN_PORT, f"/stats?format=json&filter={pattern}", at=identity))["stats"]
        return sum(row.get("value", 0) for row in rows)


class EnrolledSite(Site):
    """A cluster of one server that `-init` has founded."""

    def __init__(self, lab: Lab, name: str, program: Program = OURS) -> None:
        self.lab, self.name, self.hosts, self._program = lab, name, {}, program
        self.agent = lab.start(
            program, f"{name}-server", lab.host(), "-init", "-grpc-port=8502", "-hcl=connect{enabled=true}"
        )
        file = self.agent.data_dir / "admin.token"
        self.management = wait_for(lambda: file.read_text().strip(), "the admin token", timeout_s=PATIENCE_S)
        wait_for(lambda: self.api("GET /v1/connect/ca/roots")["Roots"], timeout_s=PATIENCE_S)

    def add_gateway(self) -> None:
        """Run a mesh gateway that registers itself, as in the guide."""
        host = self.hosts["gateway"] = self.lab.host()
        self.api("PUT /v1/acl/policy", {"Name": "gateway", "Rules": GATEWAY_RULES})
        flags = "-gateway=mesh", "-register", "-service=gateway", f"-address={host}:{LAN_PORT}"
        self._run_envoy("gateway", {"Policies": [{"Name": "gateway"}]}, *flags)


def fetch(
    host: str, port: int, path: str = "/", *, tls: tuple[Path, str] | None = None, headers: dict[str, str] | None = None
) -> str:
    """Return the body on success, and otherwise the status or CLOSED.

    `tls` is a certificate with its key, and an SNI.
    """
    connection = http.client.HTTPConnection(host, port, timeout=10)
    try:
        if tls is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            context.load_cert_chain(tls[0])
            with socket.create_connection((host, port), 10) as sock:
                connection.sock = context.wrap_socket(sock, server_hostname=tls[1])
        connection.request("GET", path, headers=headers or {})
        response = connection.getresponse()
        return response.read().decode() if response.status == 200 else str(response.status)
    except OSError, http.client.HTTPException:
        return CLOSED
    finally:
        connection.close()


def wait_until_stable(description: str, look: Callable[[], object], expected: object) -> None:
    """Wait until `look` returns the wanted result three times in a row."""
    results: list[object] = []

    def holds() -> bool:
        results[:] = [look() for _ in range(3)]
        return results == [expected] * 3

    wait_for(holds, f"{description}: {expected}", timeout_s=PATIENCE_S, detail=lambda: results)
