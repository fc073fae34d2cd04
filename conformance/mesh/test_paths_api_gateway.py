"""Requests through a real Envoy as API gateway. Its callers are outside the mesh, so no peer takes this path."""

from __future__ import annotations

import http.client
import os
import socket
import ssl
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from conformance.clients.installs import python_client
from conformance.mesh.envoy_mesh import ADMIN_PORT, PATIENCE_S, REFUSED, Mesh
from tests.support.api_gateway import Json, certificate, gateway, http_route, listener, route_rule, tcp_route
from tests.support.tiers import in_ci, in_full
from tests.support.waiting import wait_for_value

HTTP, TCP, HTTPS = 8081, 8082, 8443
SUBSETS = {name: {"Filter": f"Service.Meta.id == {name}"} for name in ("one", "two")}
INTENTIONS = [("allow", "one", "db"), ("deny", "403", REFUSED), ("allow", "one", "db"), (None, "403", REFUSED)]
"""The action of the intention from the gateway, and the results over HTTP and TCP."""


class Walk:
    """The gateway `edge` runs at the client agent. It leads to `api` over HTTP, and to `db` over TCP."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh = mesh

    def write(self, *entries: Json) -> None:
        """Write config entries."""
        for entry in entries:
            self.mesh.api("PUT /v1/config", entry)

    def soon(self, step: str, look: Callable[[], object], wanted: object) -> None:
        """Wait until `look` returns this."""
        wait_for_value(look, wanted, step, timeout_s=PATIENCE_S)

    def gives(self, step: str, wanted: str, path: str = "/", port: int = HTTP, **headers: str) -> None:
        """Wait until a request has this result."""
        self.soon(step, lambda: self.mesh.ask("edge", port, path, **headers), wanted)

    def start(self) -> None:
        """Start the services and the gateway."""
        mesh = self.mesh
        policy = mesh.api("GET /v1/acl/policy/name/self")
        mesh.api(f"PUT /v1/acl/policy/{policy['ID']}", policy | {"Rules": policy["Rules"] + '\nmesh = "read"'})
        mesh.entry("service-defaults", "api", Protocol="http")
        self.write(gateway(listener("web", HTTP), listener("sql", TCP, "tcp")))
        self.write(http_route("api", route_rule("api")), tcp_route("db", "db"))
        mesh.add(mesh.server, "api", "one", [])
        mesh.add(mesh.server, "db", "db", [])
        flags = ("-gateway=api", "-register", "-service=edge", f"-address={mesh.next_host()}")
        mesh.run_envoy(mesh.client, "edge", ["edge"], *flags)

    def intend(self, action: str | None, *names: str) -> None:
        """Replace the intentions of services by one from the gateway, or delete them."""
        for name in names:
            if action is None:
                self.mesh.api(f"DELETE /v1/config/service-intentions/{name}")
            else:
                self.mesh.entry("service-intentions", name, Sources=[{"Name": "edge", "Action": action}])

    def intentions(self) -> None:
        """The gateway is a source under its own name."""
        for action, by_http, by_tcp in INTENTIONS:
            self.intend(action, "api", "db")
            self.gives(f"HTTP with the intention {action}", by_http)
            self.gives(f"TCP with the intention {action}", by_tcp, port=TCP)
        self.intend("allow", "api")

    def filters(self) -> None:
        """Matches, and changes to requests and responses."""
        filters = {
            "URLRewrite": {"Path": "/header/"},
            "Headers": [{"Set": {"x-edge": "100%"}, "Remove": ["x-secret"]}],
            "RetryFilter": {"NumRetries": 2, "RetryOnStatusCodes": [403], "RetryOnConnectFailure": True},
            "TimeoutFilter": {"RequestTimeout": "7s", "IdleTimeout": "8s"},
        }
        responses = {"Headers": [{"Add": {"x-served": "edge"}}]}
        exact = {"Path": {"Match": "exact", "Value": "/only"}, "Method": "GET"}
        exact |= {"Headers": [{"Match": "suffix", "Name": "a", "Value": "z"}]}
        exact |= {"Query": [{"Match": "regex", "Name": "q", "Value": "[0-9]+"}]}
        rules = (
            route_rule("api", prefix="/show/", Filters=filters, ResponseFilters=responses),
            route_rule("api", Matches=[exact]),
        )
        self.write(http_route("api", *rules))
        self.gives("a header is set", "100%", "/show/x-edge")
        self.gives("a header is removed", "None", "/show/x-secret", **{"x-secret": "1"})
        config_dump = self.mesh.ask("edge", ADMIN_PORT, "/config_dump?resource=dynamic_route_configs")
        assert ('"timeout": "7s"' in config_dump, '"idle_timeout": "8s"' in config_dump) == (True, True)
        self.gives("all conditions hold", "one/only?q=1", "/only?q=1", a="xyz")
        self.gives("a condition fails", "404", "/only?q=a", a="xyz")
        self.gives("dots do not lead out of a prefix", "404", "/show/../other")
        assert self._response("/show/x-edge").getheader("x-served") == "edge"
        self.intend("deny", "api")
        self.gives("a denied request", "403", "/show/x-edge")
        self.soon("is repeated twice", lambda: self._retries_of("/show/x-edge"), 2)
        self.intend("allow", "api")

    def _response(self, path: str) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection(self.mesh.envoys["edge"].address, HTTP, timeout=PATIENCE_S)
        connection.request("GET", path, headers={"Connection": "close"})
        with connection.getresponse() as response:
            connection.close()
            return response

    def _retries_of(self, path: str) -> int:
        before = self.mesh.count("edge", "api.*internal.*consul.upstream_rq_retry$")
        self.mesh.ask("edge", HTTP, path)
        return self.mesh.count("edge", "api.*internal.*consul.upstream_rq_retry$") - before

    def routers(self) -> None:
        """The service's own router applies, also to its share of a rule with several services."""
        mesh = self.mesh
        mesh.add(mesh.server, "api", "two", [])
        mesh.entry("service-defaults", "next", Protocol="http")
        mesh.add(mesh.server, "next", "next", [])
        self.intend("allow", "next")
        mesh.entry("service-resolver", "api", Subsets=SUBSETS, DefaultSubset="one")
        route = {"Match": {"HTTP": {"PathPrefix": "/admin/"}}, "Destination": {"ServiceSubset": "two"}}
        pattern = {"Match": {"HTTP": {"PathRegex": "/v[0-9]"}}, "Destination": {"ServiceSubset": "two"}}
        mesh.entry("service-router", "api", Routes=[route, pattern])
        rewrite = {"URLRewrite": {"Path": "/"}}
        self.write(
            http_route("api", route_rule("api", prefix="/shop/", Filters=rewrite), route_rule("next", prefix="/next"))
        )
        self.gives("the router sees the rewritten path", "two/admin/x", "/shop/admin/x")
        self.gives("also with an expression", "two/v2?a", "/shop/v2?a")
        self.gives("its default route", "one/x", "/shop/x")
        self.gives("the other service is up", "next/next", "/next")
        weights = [{"Name": "api", "Weight": 1}, {"Name": "next", "Weight": 3}, {"Name": "api", "Weight": 4}]
        self.write(http_route("api", {"Services": weights}))
        self.gives("the new rule has arrived", "one/x", "/x")
        response_counts = Counter(mesh.ask("edge", HTTP, "/admin/x") for _ in range(400))
        assert response_counts.keys() == {"two/admin/x", "next/admin/x"}
        assert 90 < response_counts["next/admin/x"] < 210, "150 are expected, and this is six standard deviations"
        mesh.api("DELETE /v1/config/service-router/api")
        self.soon(
            "weights", lambda: {mesh.ask("edge", HTTP, "/admin/") for _ in range(30)}, {"one/admin", "next/admin"}
        )
        self.write(http_route("api", route_rule("api")))

    def certificates(self, directory: Path) -> None:
        """An inline certificate next to one from files, which is then renewed."""
        shop, blog, renewed_blog = (
            certificate("shop"),
            certificate("blog", "blog.test"),
            certificate("blog", "blog.test"),
        )
        paths = {field: directory / f"{field}.pem" for field in ("Certificate", "PrivateKey")}

        def install(entry: Json) -> None:
            """Replace the symlinks as certbot does, which Envoy does not notice."""
            archive = Path(tempfile.mkdtemp(dir=directory))
            for field, path in paths.items():
                (archive / field).write_text(entry[field])
                path.unlink(missing_ok=True)
                path.symlink_to(archive / field)

        install(blog)
        files = {"Kind": "file-system-certificate", "Name": "blog"}
        tls = {"Certificates": [{"Name": "shop"}, files], "MinVersion": "TLSv1_3"}
        self.write(shop, files | {field: str(path) for field, path in paths.items()})
        self.write(gateway(listener("https", HTTPS, TLS=tls)))
        self.soon("the inline certificate", lambda: self._handshake("shop.test", shop), "TLSv1.3")
        self.soon("the certificate from files", lambda: self._handshake("blog.test", blog), "TLSv1.3")
        assert self._handshake("shop.test", shop, ssl.TLSVersion.TLSv1_2) == REFUSED
        assert self.mesh.count("edge", "update_rejected|deprecated_feature_use") == 0
        install(renewed_blog)
        self.soon("the renewed files", lambda: self._handshake("blog.test", renewed_blog), "TLSv1.3")
        self.mesh.client.kill()
        self.mesh.client.start()
        self.write(shop := certificate("shop"))
        self.soon("a renewal after the agent's restart", lambda: self._handshake("shop.test", shop), "TLSv1.3")

    def _handshake(self, host: str, trusted: Json, highest: Any = ssl.TLSVersion.TLSv1_3) -> str | None:
        context = ssl.create_default_context(cadata=trusted["Certificate"])
        context.maximum_version = highest
        try:
            with (
                socket.create_connection((self.mesh.envoys["edge"].address, HTTPS), PATIENCE_S) as sock,
                context.wrap_socket(sock, server_hostname=host) as secure,
            ):
                return secure.version()
        except OSError:
            return REFUSED


@pytest.mark.parametrize("short", [in_ci(True), in_full(False)])
def test_api_gateway_applies_intentions_routes_and_certificates(short, start, net, tmp_path):
    envoy = os.environ.get("ENVOY") or str(Path(python_client("envoy")).with_name("envoy"))
    with ExitStack() as stack:
        walk = Walk(Mesh(envoy, net, tmp_path, start, stack))
        try:
            walk.start()
            walk.intentions()
            walk.filters()
            if not short:
                walk.routers()
            walk.certificates(tmp_path)
        finally:
            for name, process in walk.mesh.envoys.items():
                print(f"--- Envoy of {name}\n{process.log()[-2500:]}", file=sys.stderr)
