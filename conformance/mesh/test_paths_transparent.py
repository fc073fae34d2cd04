"""Transparent mode through real Envoys, on machines whose traffic `connect redirect-traffic` redirects.

`hub` runs the agent, a terminating gateway and the services outside the mesh. `web` calls, and `api` is called.
Envoy runs as root, so an application calls as another user.
"""

from __future__ import annotations

import json
import os
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import Any

import pytest

from conformance.clients.installs import python_client
from conformance.mesh.envoy_mesh import ENVOY_FLAGS
from conformance.stack.machines import Lan, Machine, create_lan
from conformance.tls.certificates import make_files
from tests.support.acl import MANAGEMENT
from tests.support.waiting import wait_for

pytestmark = pytest.mark.process

HUB, WEB, API, UNUSED = "10.0.0.1", "10.0.0.2", "10.0.0.3", "192.0.2.1"
AS_APPLICATION = "setpriv --reuid=1000"
CLOSED = "closed"
DESTINATIONS = {
    "by-ip": ("tcp", HUB, 7001),
    "by-sni": ("tcp", "pay.example", 7443),
    "by-host": ("http", "news.example", 7080),
}


class Site:
    """One datacenter with ACLs that deny by default."""

    def __init__(self, lan: Lan, stack: ExitStack, name: str = "hub", address: str = HUB) -> None:
        self.lan, self._stack = lan, stack
        self.hub = lan.add(name, address)
        self.envoys: dict[str, Machine] = {}
        config = {
            "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": MANAGEMENT}},
            "connect": {"enabled": True},
            "ports": {"grpc": 8502, "grpc_tls": 8503},
            "performance": {"raft_multiplier": 1},
        }
        config["acl"]["tokens"] |= {"agent": MANAGEMENT, "dns": MANAGEMENT}
        self.hub.write(f"{name}.json", json.dumps(config))
        flags = ("-server", "-bootstrap", f"-bind={address}", "-client=0.0.0.0", "-data-dir=/run/data")
        self.hub.start("agent", "pyconsul", "agent", *flags, f"-config-file={name}.json")
        wait_for(lambda: self.api("GET /v1/connect/ca/roots")["Roots"], "the CA")

    def another(self, name: str, address: str) -> Site:
        """Start a second cluster on the same network."""
        return Site(self.lan, self._stack, name, address)

    def api(self, line: str, body: object = None) -> Any:
        """Return the response to `METHOD path`. Raises ValueError and OSError."""
        reply = self.hub.call(line, None if body is None else json.dumps(body).encode(), token=MANAGEMENT)
        if reply.status != 200:
            raise ValueError(f"{line}: {reply.status} {reply.body!r}")
        return reply.json() if reply.body else None

    def entry(self, kind: str, name: str, **fields: Any) -> None:
        self.api("PUT /v1/config", {"Kind": kind, **({"Name": name} if name else {}), **fields})

    def serve(self, machine: Machine, port: int, text: str, tls: ssl.SSLContext | None = None) -> None:
        """Start a server that responds with `text`. The text `banner` is sent before the client says anything."""

        class Handler(StreamRequestHandler):
            def handle(self) -> None:
                if text == "banner":
                    self.wfile.write(b"banner\n")
                    return
                while self.rfile.readline().strip():
                    pass
                head = f"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {len(text)}\r\n\r\n"
                self.wfile.write((head + text).encode())

        with machine.inside():
            server = self._stack.enter_context(ThreadingTCPServer(("0.0.0.0", port), Handler))
        server.daemon_threads = True
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        self._stack.callback(server.shutdown)

    def sidecar(self, name: str, address: str, text: str = "", **proxy: Any) -> Machine:
        """Start a machine with a service and its sidecar."""
        machine = self.lan.add(f"{name}-of-{self.hub.name}", address)
        self.serve(machine, 8080, text or name)
        sidecar = {"Port": 21000, "Proxy": proxy, "Check": {"TTL": "1h", "Status": "passing"}}
        service = {"Name": name, "Address": address, "Port": 8080, "Connect": {"SidecarService": sidecar}}
        self.api("PUT /v1/agent/service/register", service)
        self.envoy(machine, f"{name}-sidecar-proxy", [name])
        return machine

    def envoy(self, machine: Machine, proxy_id: str, services: list[str] | None, *flags: str) -> None:
        """Start an Envoy with a token of these services, or else with the management token."""
        identities = [{"ServiceName": service} for service in services or ()]
        token = self.api("PUT /v1/acl/token", {"ServiceIdentities": identities})["SecretID"] if services else MANAGEMENT
        agent = (f"-http-addr={self.hub.address}:8500", f"-grpc-addr={self.hub.address}:8502")
        words = (f"-proxy-id={proxy_id}", f"-token={token}", *agent, *flags)
        machine.start("envoy", "pyconsul", "connect", "envoy", *words, "--", *ENVOY_FLAGS)
        self.envoys[proxy_id] = machine

    def redirect(self, machine: Machine, name: str) -> str:
        """Redirect the traffic of a machine, including its DNS queries."""
        agent = f"-http-addr={self.hub.address}:8500 -token={MANAGEMENT}"
        dns = f"-consul-dns-ip={self.hub.address} -consul-dns-port=8600"
        machine.write("/etc/resolv.conf", f"nameserver {self.hub.address}\n")
        return machine.run(
            f"pyconsul connect redirect-traffic {agent} {dns} -proxy-uid=0 -proxy-id={name}-sidecar-proxy"
        )

    def assert_nothing_rejected(self) -> None:
        for proxy_id, machine in self.envoys.items():
            stats = machine.call("GET /stats?usedonly&filter=update_rejected|deprecated_feature_use", port=19000)
            assert stats.body == b"", proxy_id


def call(machine: Machine, target: str) -> str:
    """Return the body of a success, or CLOSED."""
    return machine.run(f"{AS_APPLICATION} curl -fsk -m 10 {target} || printf {CLOSED}")


def soon(machine: Machine, wanted: dict[str, str], step: str) -> None:
    """Wait until the calls have these results."""
    actual: dict[str, str] = {}

    def matches() -> bool:
        actual.update({target: call(machine, target) for target in wanted})
        return actual == wanted

    wait_for(matches, step, every_s=0.2, detail=lambda: actual)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    (envoy,) = Path(python_client("envoy")).parents[1].glob("lib/*/site-packages/envoy/_bin/envoy")
    with create_lan(tmp_path) as lan, ExitStack() as stack:
        lan.provide("envoy", os.environ.get("ENVOY") or envoy)
        yield Site(lan, stack)


def start_destinations(site: Site) -> dict[str, str]:
    """Start the gateway and what is behind it. Return each call with its result."""
    certs = site.lan.folder / "certs"
    make_files(certs, HUB)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certs / "server.pem", certs / "server-key.pem")
    site.hub.run("echo 127.0.0.1 pay.example news.example >> /etc/hosts")
    for name, (protocol, address, port) in DESTINATIONS.items():
        site.serve(site.hub, port, name, tls if name == "by-sni" else None)
        site.entry("service-defaults", name, Protocol=protocol, Destination={"Addresses": [address], "Port": port})
    site.entry("terminating-gateway", "egress", Services=[{"Name": name} for name in DESTINATIONS])
    site.api("PUT /v1/agent/service/register", {"Name": "egress", "Kind": "terminating-gateway", "Port": 8443})
    site.envoy(site.hub, "egress", ["egress", *DESTINATIONS], "-gateway=terminating")
    return {
        f"http://{HUB}:7001": "by-ip",
        f"--resolve pay.example:7443:{UNUSED} https://pay.example:7443": "by-sni",
        f"--resolve news.example:7080:{UNUSED} http://news.example:7080": "by-host",
    }


def test_transparent_sidecar_enforces_intentions_on_all_paths(site):
    site.entry("mesh", "", TransparentProxy={"MeshDestinationsOnly": True})
    paths = start_destinations(site)
    api = site.sidecar("api", API, Mode="transparent", TransparentProxy={"DialedDirectly": True})
    web = site.sidecar("web", WEB, Mode="transparent")
    site.redirect(api, "api")
    site.redirect(web, "web")
    rules = web.run("iptables -t nat -S")
    assert "replacing the previous rules" in site.redirect(web, "web")
    assert web.run("iptables -t nat -S") == rules
    paths |= {f"http://api.virtual.consul:{port}": "api" for port in (80, 7001, 7443, 7080)}
    paths[f"http://{API}:8080"] = "api"
    closed = dict.fromkeys(paths, CLOSED)

    def intend(action: str) -> None:
        for name in ("api", *DESTINATIONS):
            site.entry("service-intentions", name, Sources=[{"Name": "web", "Action": action}])

    intend("allow")
    soon(web, paths, "allow")
    intend("deny")
    soon(web, closed, "deny")
    intend("allow")
    soon(web, paths, "allow again")
    site.serve(site.hub, 7002, "outside")
    site.serve(site.hub, 7003, "banner")
    assert call(web, f"http://{HUB}:7002") == CLOSED, "MeshDestinationsOnly"

    site.entry("mesh", "", AllowEnablingPermissiveMutualTLS=True)
    soon(web, {**paths, f"http://{HUB}:7002": "outside", "http://127.0.0.1:15001": CLOSED}, "pass-through")
    greeting = web.run(f"{AS_APPLICATION} bash -c 'read -t 1.5 line < /dev/tcp/{HUB}/7003; echo $line'")
    assert greeting == "banner\n", "a server that speaks first does not wait for a TLS handshake"

    assert call(site.hub, f"http://{API}:8080") == CLOSED, "strict mutual TLS"
    site.entry("service-defaults", "api", MutualTLSMode="permissive")
    soon(site.hub, {f"http://{API}:8080": "api", f"http://{API}:21000": CLOSED}, "permissive mutual TLS")
    site.entry("service-defaults", "api", MutualTLSMode="strict")
    soon(site.hub, {f"http://{API}:8080": CLOSED}, "strict again")

    site.entry("mesh", "", TransparentProxy={"MeshDestinationsOnly": True})
    for name in ("api", *DESTINATIONS):
        site.api(f"DELETE /v1/config/service-intentions/{name}")
    soon(web, closed, "no intention")
    site.assert_nothing_rejected()


def test_failed_redirect_leaves_rules_unchanged(tmp_path):
    command = "pyconsul connect redirect-traffic -proxy-uid=1 -proxy-inbound-port=21000"
    with create_lan(tmp_path) as lan:
        machine = lan.add("web", WEB)
        machine.run(f"iptables -t nat -A OUTPUT -d {UNUSED} -j RETURN; ip netns add inner")
        before = machine.run("iptables -t nat -S")
        with pytest.raises(ValueError, match="No rule was changed: this command needs root"):
            machine.run(f"setpriv --bounding-set=-net_admin {command}")
        machine.run(f"{command} -netns=/run/netns/inner -exclude-outbound-port=8000:8100")
        assert "--dport 8000:8100 -j RETURN" in machine.run("ip netns exec inner iptables -t nat -S")
        assert machine.run("iptables -t nat -S") == before
        machine.run(f"{command} -consul-dns-ip={HUB}; {command}")
        after = machine.run("iptables -t nat -S")
        assert f"-d {UNUSED}/32 -j RETURN" in after, "other rules stay"
        assert "--dport 53" not in after, "the rules of an earlier run go"


def test_redirect_preserves_open_connections(tmp_path):
    """One of them is Envoy's stream from the agent, whose next packet may be an inbound one."""
    with create_lan(tmp_path) as lan, ExitStack() as stack:
        hub, web = lan.add("hub", HUB), lan.add("web", WEB)
        with hub.inside():
            listener = stack.enter_context(socket.create_server((HUB, 8502)))
        with web.inside():
            client = stack.enter_context(socket.create_connection((HUB, 8502), timeout=10))
        server_socket = stack.enter_context(listener.accept()[0])
        web.run("pyconsul connect redirect-traffic -proxy-uid=0 -proxy-inbound-port=21000")
        server_socket.sendall(b"update")
        assert client.recv(10) == b"update"


@pytest.mark.long
def test_peer_service_is_reachable_by_virtual_ip(site):
    """Both clusters have `web` and `api`. The import is older than the first transparent proxy."""
    peer_site = site.another("far", "10.0.0.21")
    peer_site.sidecar("api", "10.0.0.22", "far api")
    peer_site.api("PUT /v1/agent/service/register", {"Name": "gw", "Kind": "mesh-gateway", "Port": 8443})
    peer_site.envoy(peer_site.hub, "gw", None, "-gateway=mesh")
    peer_site.entry("exported-services", "default", Services=[{"Name": "api", "Consumers": [{"Peer": "near"}]}])
    token = wait_for(lambda: peer_site.api("POST /v1/peering/token", {"PeerName": "near"}), "a peering token")
    wait_for(lambda: site.api("POST /v1/peering/establish", {"PeerName": "far", **token}) is not None, "the peering")
    wait_for(lambda: site.api("GET /v1/health/connect/api?peer=far"), "the import")
    site.entry("mesh", "", TransparentProxy={"MeshDestinationsOnly": True})
    site.entry("service-intentions", "api", Sources=[{"Name": "web", "Action": "allow"}])
    site.sidecar("api", API)
    web = site.sidecar("web", WEB, Mode="transparent")
    site.redirect(web, "web")
    local, imported_url = "http://api.virtual.consul", "http://api.virtual.far.consul"
    from_near = {"Name": "web", "Peer": "near", "Action": "allow"}
    for step, sources, expected in (
        ("allow", [from_near], "far api"),
        ("deny", [{**from_near, "Action": "deny"}], CLOSED),
        ("allow again", [from_near], "far api"),
        ("only the peer's own web is allowed", [{"Name": "web", "Action": "allow"}], CLOSED),
        ("allow once more", [from_near], "far api"),
    ):
        peer_site.entry("service-intentions", "api", Sources=sources)
        soon(web, {local: "api", imported_url: expected}, step)
    peer_site.api("DELETE /v1/config/service-intentions/api")
    soon(web, {local: "api", imported_url: CLOSED}, "no intention")
    peer_site.api("DELETE /v1/config/exported-services/default")
    wait_for(lambda: b".far." not in web.call("GET /clusters", port=19000).body, "the upstream goes with its export")
    site.assert_nothing_rejected()
