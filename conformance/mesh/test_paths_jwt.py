"""JWTs, header conditions, normalization and `troubleshoot`, through real Envoys. `web` calls `api`."""

from __future__ import annotations

import base64
import hmac
import http.client
import json
import os
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer
from typing import Any

import pytest

from conformance.clients.installs import python_client
from conformance.mesh.envoy_mesh import ADMIN_PORT, APP_PORT, PATIENCE_S, PROXY_PORT, REFUSED, Mesh
from pyconsul_agent.structs.header_patterns import source_for_older_agents
from pyconsul_agent.structs.intention import SourceIntention
from pyconsul_agent.wire.go import mapstructure
from tests.support.processes import OURS
from tests.support.tiers import in_ci, in_full
from tests.support.waiting import wait_for

API, SHOP, KEYS_PORT = 9191, 9192, 9443
KEY, OTHER_KEY = b"k" * 32, b"o" * 32
ISSUER = "https://login.example"
LOGIN = {"Providers": [{"Name": "login"}]}
PASSES, DENIED = "200", "403"
Headers = Sequence[tuple[str, str | bytes]]


def encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def token(key: bytes = KEY, **claims: Any) -> str:
    claims = {"iss": ISSUER, "aud": "shop", "exp": int(time.time()) + 3600, **claims}
    signing_input = ".".join(encoded(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, claims))
    return f"{signing_input}.{encoded(hmac.digest(key, signing_input.encode(), 'sha256'))}"


def bearer(key: bytes = KEY, **claims: Any) -> Headers:
    return [("Authorization", f"Bearer {token(key, **claims)}")]


def key_set(key: bytes) -> bytes:
    return json.dumps({"keys": [{"kty": "oct", "alg": "HS256", "k": encoded(key)}]}).encode()


def local(key: bytes) -> dict[str, Any]:
    return {"Local": {"JWKS": base64.b64encode(key_set(key)).decode()}}


class Walk:
    """`api` is registered at the client agent, which must get the intentions and providers from the server."""

    def __init__(self, mesh: Mesh, stack: ExitStack) -> None:
        self.mesh, self._stack = mesh, stack
        mesh.entry("proxy-defaults", "global", Config={"protocol": "http"})
        mesh.add(mesh.client, "api", "api", [])
        lenient = {"passive_health_check": {"max_failures": 100_000, "interval": "1s"}}
        ports = {"api": API, "shop": SHOP}
        upstreams = [
            {"DestinationName": name, "LocalBindPort": port, "Config": lenient} for name, port in ports.items()
        ]
        mesh.add(mesh.server, "web", "web", upstreams)

    def status(self, headers: Headers, path: str, port: int) -> str:
        """Send one request. A header may be repeated, and may be any bytes."""
        with closing(http.client.HTTPConnection(self.mesh.envoys["web"].address, port, timeout=PATIENCE_S)) as client:
            try:
                client.putrequest("GET", path)
                for name, value in headers:
                    client.putheader(name, value)
                client.endheaders()
                return str(client.getresponse().status)
            except ConnectionError, http.client.HTTPException:
                return REFUSED

    def expect(self, step: str, *rows: tuple[str, Headers, str], port: int = API) -> None:
        """Wait until all rows (path, headers, status) hold at once."""
        statuses: list[str] = []

        def holds() -> bool:
            statuses[:] = [self.status(headers, path, port) for path, headers, _ in rows]
            return statuses == [status for _, _, status in rows]

        wait_for(holds, step, detail=lambda: statuses)

    def provide(self, keys: dict[str, Any], name: str = "login", **fields: Any) -> None:
        self.mesh.entry("jwt-provider", name, **{"Issuer": ISSUER, "JSONWebKeySet": keys, **fields})

    def intend(self, *permissions: dict[str, Any], **fields: Any) -> None:
        self.mesh.entry("service-intentions", "api", Sources=[{"Name": "web", "Permissions": permissions}], **fields)

    def findings(self) -> str:
        all_findings = self.mesh.api("GET /v1/status/diagnosis", at=self.mesh.client)["Findings"]
        return "\n".join(
            f"{finding['Kind']}: {finding['Summary']}"
            for finding in all_findings
            if finding["Kind"].startswith("proxy-")
        )

    def table(self) -> None:
        """A valid token does not replace an intention, and an intention does not replace the token."""
        self.provide(local(KEY), Audiences=["shop"])
        for step, source, status in (
            ("allow", {"Name": "web", "Action": "allow"}, PASSES),
            ("deny", {"Name": "web", "Action": "deny"}, DENIED),
            ("allow by a wildcard", {"Name": "*", "Action": "allow"}, PASSES),
            ("no intention", {"Name": "other", "Action": "allow"}, DENIED),
            ("allow again", {"Name": "web", "Action": "allow"}, PASSES),
            ("only a peer's service of that name", {"Name": "web", "Peer": "west", "Action": "allow"}, DENIED),
        ):
            self.mesh.entry("service-intentions", "api", Sources=[source], JWT=LOGIN)
            invalid = ([], bearer(OTHER_KEY), bearer(iss="other"), bearer(aud="other"), bearer(exp=1))
            self.expect(step, ("/", bearer(), status), *(("/", invalid_headers, DENIED) for invalid_headers in invalid))

    def open_connections(self) -> None:
        """The first requirement and a new key reach the connection that the sidecars keep open."""
        mesh = self.mesh
        mesh.entry("service-intentions", "api", Sources=[{"Name": "web", "Action": "allow"}])
        self.expect("no requirement", ("/", [], PASSES))
        connection_count = mesh.count("api", "http.public_listener.downstream_cx_total")
        self.provide(local(OTHER_KEY))
        mesh.entry("service-intentions", "api", Sources=[{"Name": "web", "Action": "allow"}], JWT=LOGIN)
        self.expect("the first requirement", ("/", [], DENIED), ("/", bearer(OTHER_KEY), PASSES))
        self.provide(local(KEY))
        self.expect("a revoked key", ("/", bearer(OTHER_KEY), DENIED), ("/", bearer(), PASSES))
        assert mesh.count("api", "http.public_listener.downstream_cx_total") == connection_count

    def permissions(self) -> None:
        """Two providers with one issuer, nested claims, and a later permission that allows everything."""
        self.provide(local(OTHER_KEY), "staff")
        admin = {"Name": "staff", "VerifyClaims": [{"Path": ["perms", "role"], "Value": "admin"}]}
        self.intend(
            {"Action": "allow", "HTTP": {"PathPrefix": "/admin"}, "JWT": {"Providers": [admin]}},
            {"Action": "allow", "HTTP": {"PathPrefix": "/any"}, "JWT": {"Providers": [admin, {"Name": "login"}]}},
            {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
        )
        is_admin = {"role": "admin"}
        self.expect(
            "claims",
            ("/admin", bearer(OTHER_KEY, perms=is_admin), PASSES),
            ("/admin", bearer(OTHER_KEY, perms={"role": "clerk"}), DENIED),
            ("/admin", bearer(KEY, perms=is_admin), DENIED),
            ("/admin", [], DENIED),
            ("//admin", [], DENIED),
            ("/any", bearer(KEY), PASSES),
            ("/any", bearer(OTHER_KEY, perms=is_admin), PASSES),
            ("/open", [("Authorization", "Bearer nonsense")], PASSES),
        )

    def locations(self) -> None:
        """Where tokens are read, what the application gets, and the tolerance for clocks."""
        places = [
            {"Header": {"Name": "x-token", "ValuePrefix": "T ", "Forward": True}},
            {"QueryParam": {"Name": "t"}},
            {"Cookie": {"Name": "session"}},
        ]
        fields = {"Forwarding": {"HeaderName": "x-payload"}, "ClockSkewSeconds": 900, "CacheConfig": {"Size": 10}}
        self.provide(local(KEY), Locations=places, **fields)
        self.mesh.entry("service-intentions", "api", Sources=[{"Name": "web", "Action": "allow"}], JWT=LOGIN)
        now = int(time.time())
        self.expect(
            "locations",
            ("/", [("x-token", f"T {token()}")], PASSES),
            (f"/?t={token()}", [], PASSES),
            ("/", [("Cookie", f"a=b; session={token()}")], PASSES),
            ("/", bearer(), DENIED),
            (f"/?t={token(exp=now - 300)}", [], PASSES),
            (f"/?t={token(exp=now - 1200)}", [], DENIED),
        )
        valid = token()
        headers = {"x-token": f"T {valid}", "x-payload": "forged"}
        assert self.mesh.ask("web", API, "/header/x-payload", **headers) == valid.split(".")[1]
        assert self.mesh.ask("web", API, "/header/x-token", **headers) == f"T {valid}"
        self.intend(
            {"Action": "allow", "HTTP": {"PathPrefix": "/a"}, "JWT": LOGIN},
            {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
        )
        self.expect("a path without a requirement", ("/", [], PASSES))
        assert self.mesh.ask("web", API, "/header/x-payload", **{"x-payload": "forged"}) == "None"
        self.mesh.entry("service-intentions", "api", Sources=[{"Name": "web", "Action": "allow"}], JWT=LOGIN)

    def remote_keys(self) -> None:
        """Keys are fetched again after `CacheDuration`, and only from a server with the right certificate."""
        mesh, keys = self.mesh, [KEY]
        self._serve_keys(keys)

        def provide(ca: str) -> None:
            remote = {
                "URI": f"https://{mesh.client.address}:{KEYS_PORT}/keys",
                "RequestTimeoutMs": 5500,
                "CacheDuration": "1s",
                "RetryPolicy": {"NumRetries": 1, "RetryPolicyBackOff": {"MaxInterval": "100ms"}},
                "JWKSCluster": {"TLSCertificates": {"TrustedCA": {"Filename": f"{mesh.certs}/{ca}.pem"}}},
            }
            self.provide({"Remote": remote})

        provide("ca")
        self.expect("remote keys", ("/", bearer(), PASSES), ("/", bearer(OTHER_KEY), DENIED))
        keys[0] = OTHER_KEY
        self.expect("a rotation", ("/", bearer(), DENIED), ("/", bearer(OTHER_KEY), PASSES))
        provide("other-ca")
        self.expect("a key server of another CA", ("/", bearer(OTHER_KEY), DENIED))
        assert mesh.count("api", "jwks_cluster_login.ssl.fail_verify_error")

    def _serve_keys(self, keys: list[bytes]) -> None:
        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = key_set(keys[0])
                self.wfile.write(
                    b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n" % len(body) + body
                )

        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.mesh.certs / "server.pem", self.mesh.certs / "server-key.pem")
        server = self._stack.enter_context(ThreadingTCPServer((self.mesh.client.address, KEYS_PORT), Handler))
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        self._stack.callback(server.shutdown)

    def rejection(self) -> None:
        """A key file that is missing denies, also for the previous keys, and is a finding until it is fixed."""
        self.provide(local(KEY))
        self.expect("local keys", ("/", bearer(), PASSES))
        wait_for(lambda: self.findings() == "", "no finding so far", detail=self.findings)
        self.provide({"Local": {"Filename": f"{self.mesh.certs}/absent.json"}})
        self.expect("a missing file", ("/", bearer(), DENIED))
        wait_for(lambda: "absent.json" in self.findings(), "the finding", detail=self.findings)
        assert self.findings().startswith(
            "proxy-config-rejected: The Envoy proxy api-sidecar-proxy rejects jwt_authn/api"
        )
        (self.mesh.certs / "keys.json").write_bytes(key_set(KEY))
        self.provide({"Local": {"Filename": f"{self.mesh.certs}/keys.json"}})
        self.expect("a file", ("/", bearer(), PASSES))
        wait_for(lambda: self.findings() == "", "the finding is gone", detail=self.findings)

    def headers(self) -> None:
        """CVE-2024-10006: a denied value is found in any case and among other values, also in the rewritten form."""
        denial = {"Action": "deny", "HTTP": {"Header": [{"Name": "x-role", "Contains": "ad.min", "IgnoreCase": True}]}}
        source_intention, _ = mapstructure.decode(SourceIntention, {"Permissions": [denial]})
        (rewritten,) = source_for_older_agents(source_intention).permissions or ()
        assert rewritten.http is not None and rewritten.http.header is not None
        as_regex = {"Action": "deny", "HTTP": {"Header": [{"Name": "x-role", "Regex": rewritten.http.header[0].regex}]}}
        evasions: list[Headers] = [
            [("x-role", "ad.min")],
            [("X-Role", "AD.min")],
            [("x-role", "user"), ("x-role", "ad.min")],
            [("x-role", "user, Ad.Min, guest")],
            [("x-role", b"\xff,ad.min")],
        ]
        for path, permission in (("/fields", denial), ("/regex", as_regex)):
            self.intend(permission, {"Action": "allow", "HTTP": {"PathExact": path}})
            harmless = [
                (path, request_headers, PASSES)
                for request_headers in ([], [("x-role", "adxmin")], [("x-role", b"\xff")])
            ]
            self.expect(path, *harmless, *((path, request_headers, DENIED) for request_headers in evasions))

    def normalization(self) -> None:
        """The `mesh` entry decides what intentions and the application see."""
        self.intend({"Action": "allow", "HTTP": {"PathExact": "/a/b"}})
        underscore = [("x_role", "admin")]
        self.expect("defaults", ("/a/x/../b", underscore, PASSES), ("/a//b", [], DENIED), ("/a%2Fb", [], DENIED))

        def normalize(**fields: Any) -> None:
            self.mesh.entry("mesh", "mesh", ValidateClusters=True, HTTP={"Incoming": {"RequestNormalization": fields}})

        normalize(
            MergeSlashes=True,
            PathWithEscapedSlashesAction="UNESCAPE_AND_FORWARD",
            HeadersWithUnderscoresAction="REJECT_REQUEST",
        )
        self.expect("merged", ("/a//b", [], PASSES), ("/a%2Fb", [], PASSES), ("/a/b", underscore, "400"))
        normalize(InsecureDisablePathNormalization=True, PathWithEscapedSlashesAction="REJECT_REQUEST")
        self.expect("as written", ("/a/b", [], PASSES), ("/a/x/../b", [], DENIED), ("/a%2Fb", [], "400"))
        assert '"validate_clusters": true' in self.mesh.ask("web", ADMIN_PORT, "/config_dump")

    def troubleshoot(self) -> None:
        """`api` works, `shop` has no instance, and `bank` is no upstream."""

        def run(*words: str) -> str:
            admin = f"-envoy-admin-endpoint={self.mesh.envoys['web'].address}:{ADMIN_PORT}"
            command = [*OURS, "troubleshoot", *words, admin]
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=PATIENCE_S)
            assert done.returncode == (" ! " in done.stdout), done
            return done.stdout

        assert run("upstreams").splitlines()[:3] == ["==> Upstreams (explicit upstreams only) (2)", "api", "shop"]
        working = run("proxy", "-upstream-envoy-id=api")
        print(working)
        assert " ! " not in working and "✓ Upstream resources are valid" in working
        assert '! No healthy endpoints for cluster "shop.default.dc1' in run("proxy", "-upstream-envoy-id=shop")

    def terminating_gateway(self) -> None:
        """It checks tokens too, and rewrites `Host` unless that is disabled."""
        mesh, host = self.mesh, self.mesh.next_host()
        mesh.serve("127.0.0.1", APP_PORT + 1, "shop")
        service = {"Service": "shop", "Address": "localhost", "Port": APP_PORT + 1}
        mesh.api("PUT /v1/catalog/register", {"Node": "outside", "Address": "127.0.0.1", "Service": service})
        mesh.entry("terminating-gateway", "egress", Services=[{"Name": "shop"}])
        mesh.entry("service-intentions", "shop", Sources=[{"Name": "web", "Action": "allow"}], JWT=LOGIN)
        gateway = {"Kind": "terminating-gateway", "Name": "egress", "Address": host, "Port": PROXY_PORT}
        mesh.api("PUT /v1/agent/service/register", gateway, at=mesh.client)
        mesh.run_envoy(mesh.client, "egress", ["egress", "shop"], "-gateway=terminating", "-proxy-id=egress")
        self.expect("behind a gateway", ("/", bearer(), PASSES), ("/", [], DENIED), port=SHOP)

        def seen_host() -> str:
            return mesh.ask("web", SHOP, "/header/Host", Host="given.example", Authorization=f"Bearer {token()}")

        assert seen_host() == "localhost"
        mesh.entry("terminating-gateway", "egress", Services=[{"Name": "shop", "DisableAutoHostRewrite": True}])
        wait_for(lambda: seen_host() == "given.example", "Host is kept", detail=seen_host)

    def tcp(self) -> None:
        """A TCP service cannot check a token, so it denies and says so. So does the endpoint for native services."""
        mesh = self.mesh
        mesh.entry("service-intentions", "api", Sources=[{"Name": "web", "Action": "allow"}])
        mesh.entry("service-defaults", "api", Protocol="tcp")
        self.expect("TCP", ("/", [], PASSES))
        mesh.entry("service-intentions", "api", Sources=[{"Name": "web", "Action": "allow"}], JWT=LOGIN)
        self.expect("TCP with a JWT", ("/", bearer(), REFUSED))
        wait_for(lambda: "require a JWT deny" in self.findings(), "the finding", detail=self.findings)
        body = {"Target": "api", "ClientCertURI": "spiffe://x.consul/ns/default/dc/dc1/svc/web"}
        assert not mesh.api("POST /v1/agent/connect/authorize", body, at=mesh.client)["Authorized"]


@pytest.fixture
def walk(start, net, tmp_path) -> Iterator[Walk]:
    envoy = os.environ.get("ENVOY") or str(Path(python_client("envoy")).with_name("envoy"))
    with ExitStack() as stack:
        mesh = Mesh(envoy, net, tmp_path, start, stack)
        yield Walk(mesh, stack)
        for name, process in mesh.envoys.items():
            print(f"--- Envoy of {name}\n{process.log()[-2500:]}", file=sys.stderr)


@pytest.mark.parametrize("short", [in_ci(True), in_full(False)])
def test_envoy_enforces_jwt_and_header_rules(short, walk):
    walk.open_connections()
    walk.table()
    walk.permissions()
    walk.locations()
    walk.rejection()
    walk.headers()
    walk.normalization()
    walk.troubleshoot()
    if not short:
        walk.terminating_gateway()
        walk.mesh.entry("service-intentions", "api", Sources=[{"Name": "web", "Action": "allow"}], JWT=LOGIN)
        walk.remote_keys()
        walk.tcp()
