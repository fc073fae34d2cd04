"""Real Envoys as sidecars and gateways, started by `connect envoy`. $ENVOY names another than the pinned one."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from conformance.clients.installs import python_client
from conformance.mesh.envoy_gateways import Gateways
from conformance.mesh.envoy_mesh import ADMIN_PORT, APP_PORT, PATIENCE_S, PROXY_PORT, REFUSED, Mesh
from tests.support.processes import OURS
from tests.support.tiers import in_ci, in_full
from tests.support.waiting import wait_for

API, QUERY, IMPOSTOR, HTTP2, EXPOSED = 9191, 9192, 9193, 9194, 21500
SECRETS = "/config_dump?resource=dynamic_active_secrets"
SUBSETS = {name: {"Filter": f"Service.Meta.id == {name}"} for name in ("one", "two")}


class Walk:
    """`web` calls the instances `one` and `two` of `api`. Only `one` is registered at the server."""

    def __init__(self, mesh: Mesh) -> None:
        self.mesh = mesh

    def gives(
        self, step: str, *expected: str, port: int = API, path: str = "/", method: str = "GET", **headers: str
    ) -> None:
        """Soon, ten requests in a row have just these answers."""
        responses: set[str] = set()

        def look() -> bool:
            nonlocal responses
            responses = {self.mesh.ask("web", port, path, method, **headers) for _ in range(10)}
            return responses == set(expected)

        wait_for(look, step, detail=lambda: responses)

    def intend(self, **source: Any) -> None:
        """Replace the intention from `web` to `api`."""
        self.mesh.entry("service-intentions", "api", Sources=[{"Name": "web", **source}])

    def counts(self, step: str, identity: str, port: int, counter: str) -> None:
        """A connection is refused, for the reason that an Envoy's counter names."""
        mesh = self.mesh
        wait_for(lambda: mesh.ask("web", port) == REFUSED and mesh.count(identity, counter), step)

    def start(self) -> None:
        """Three sidecars."""
        mesh = self.mesh
        mesh.add(mesh.server, "api", "one", [])
        mesh.add(mesh.client, "api", "two", [])
        mesh.api("POST /v1/query", {"Name": "first", "Service": {"Service": "api", "ServiceMeta": {"id": "one"}}})
        lenient = {
            "passive_health_check": {"max_failures": 100_000, "interval": "1s"},
            "limits": {"max_connections": 99},
        }
        upstreams: list[dict[str, Any]] = [
            {"DestinationName": "api", "LocalBindPort": API, "Config": lenient},
            {"DestinationName": "first", "DestinationType": "prepared_query", "LocalBindPort": QUERY},
            {"DestinationName": "bank", "LocalBindPort": IMPOSTOR},
            {"DestinationName": "api", "Datacenter": "dc1", "LocalBindPort": HTTP2, "Config": {"protocol": "http2"}},
        ]
        mesh.add(mesh.client, "web", "web", upstreams)
        wait_for(
            lambda: all("public_listener" in mesh.ask(name, ADMIN_PORT, "/listeners") for name in mesh.envoys),
            timeout_s=PATIENCE_S,
            every_s=0.2,
            what="listeners",
        )
        words = [*OURS, "connect", "envoy", "-bootstrap", "-sidecar-for=web"]
        bootstrap = subprocess.run(words, env=os.environ | mesh.environs["web"], capture_output=True, text=True).stdout
        assert "PRIVATE KEY" in bootstrap, "a printed bootstrap has the certificate that the port asks for"
        wait_for(
            lambda: 'consul_destination_service="api"' in mesh.ask("web", 9102, "/metrics"), "Prometheus can scrape"
        )

    def tcp(self) -> None:
        """Intentions, identities, health."""
        mesh = self.mesh
        self.counts("without an intention the default denies", "one", API, "rbac.denied")
        self.intend(Action="allow")
        self.gives("an intention allows TCP to both instances", "one", "two")
        self.gives("a prepared query is an upstream", "one", port=QUERY)
        assert mesh.ask("one", PROXY_PORT) == REFUSED, "the public listener takes no plain text"
        bank = {"Service": "bank", "Port": PROXY_PORT, "Connect": {"Native": True}}
        mesh.api("PUT /v1/catalog/register", {"Node": "x", "Address": mesh.envoys["one"].address, "Service": bank})
        self.counts("an instance with another service's certificate is refused", "web", IMPOSTOR, "fail_verify_san")
        sources = [{"Name": "web", "Action": "deny"}, {"Name": "*", "Action": "allow"}]
        mesh.entry("service-intentions", "api", Sources=sources)
        self.gives("a denial goes before a wildcard", REFUSED)
        mesh.entry("service-intentions", "api", Sources=[{"Name": "eb", "Action": "deny"}, sources[1]])
        self.gives("the wildcard allows the others", "one", "two")
        mesh.api("PUT /v1/agent/check/fail/two", at=mesh.client)
        self.gives("a critical instance gets nothing", "one")
        mesh.api("PUT /v1/agent/check/pass/two", at=mesh.client)

    def permissions(self) -> None:
        """HTTP by central configuration, exposed paths, L7 intentions."""
        mesh = self.mesh
        paths = [{"Path": "/health", "ListenerPort": EXPOSED, "LocalPathPort": APP_PORT}]
        mesh.entry("service-defaults", "api", Protocol="http", Expose={"Paths": paths})
        wait_for(lambda: mesh.ask("one", EXPOSED, "/health") == "one/health", "a path is exposed")
        assert mesh.ask("one", EXPOSED, "/admin") == "404", "and no other"
        self.intend(
            Permissions=[
                {"Action": "allow", "HTTP": {"Header": [{"Name": "role", "Exact": "admin"}]}},
                {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
                {"Action": "allow", "HTTP": {"PathRegex": "/.*", "Methods": ["GET", "HEAD"]}},
            ]
        )
        for path in ("/admin", "//admin", "/x/../admin", "/%61dmin", "/%2Fadmin"):
            self.gives(f"a permission denies {path}", "403", path=path)
        self.gives("an earlier permission wins", "one/admin", "two/admin", path="/admin", role="admin")
        self.gives("a later one allows the rest", "one", "two")
        self.gives("the default holds where none matches", "403", method="DELETE")
        self.gives("an upstream can override the protocol", "one", "two", port=HTTP2)
        assert mesh.count("one", "public_listener.downstream_cx_http2_total"), "and then speaks HTTP/2"
        updates = mesh.count("one", "listener_modified")
        self.intend(Action="allow")
        self.gives("another intention holds", "one/admin", "two/admin", path="/admin")
        assert mesh.count("one", "listener_modified") == updates, "and no connection has to drain for it"

    def routing(self) -> None:
        """Subsets, failover, splits, routes, hashing."""
        mesh = self.mesh
        mesh.entry(
            "service-resolver", "api", Subsets=SUBSETS, DefaultSubset="two", Failover={"two": {"ServiceSubset": "one"}}
        )
        self.gives("a resolver selects a subset", "two")
        mesh.api("PUT /v1/agent/check/fail/two", at=mesh.client)
        self.gives("and fails over", "one")
        mesh.api("PUT /v1/agent/check/pass/two", at=mesh.client)
        self.gives("and back", "two")
        splits = [{"Weight": 20, "ServiceSubset": "one"}, {"Weight": 80, "ServiceSubset": "two"}]
        mesh.entry("service-splitter", "api", Splits=splits)
        self.gives("a splitter reaches both subsets", "one", "two")
        shares = Counter(mesh.ask("web", API) for _ in range(200))
        assert 10 <= shares["one"] <= 75 and len(shares) == 2, ("by their weights", shares)  # 5 sigma
        match = {"PathPrefix": "/old/", "QueryParam": [{"Name": "q", "Present": True}], "Methods": ["GET"]}
        retries = {"NumRetries": 2, "RetryOnConnectFailure": True, "RetryOnStatusCodes": [503], "RequestTimeout": "50s"}
        destination = {"ServiceSubset": "one", "PrefixRewrite": "/new/", **retries}
        mesh.entry("service-router", "api", Routes=[{"Match": {"HTTP": match}, "Destination": destination}])
        self.gives("a router matches and rewrites", "one/new/x?q=1", path="/old/x?q=1")
        for kind in ("router", "splitter"):
            mesh.api(f"DELETE /v1/config/service-{kind}/api")
        hash_policies = [{"Field": field, "FieldValue": "user"} for field in ("header", "cookie", "query_parameter")]
        balancer = {"Policy": "ring_hash", "RingHashConfig": {"MinimumRingSize": 64}, "HashPolicies": hash_policies}
        mesh.entry("service-resolver", "api", LoadBalancer=balancer)
        wait_for(lambda: "two.api." not in mesh.ask("web", ADMIN_PORT, "/clusters"), "unused clusters go")
        wait_for(
            lambda: {mesh.ask("web", API, user="u") for _ in range(30)} in ({"one"}, {"two"}),
            "a hash keeps a user at one instance",
        )
        mesh.api("DELETE /v1/config/service-resolver/api")
        self.gives("without entries both instances serve", "one", "two", user="u")

    def _leaf(self, identity: str) -> Any:
        """The certificate that Envoy presents on new connections."""
        secrets = json.loads(self.mesh.ask(identity, ADMIN_PORT, SECRETS))["configs"]
        (leaf,) = (secret["secret"] for secret in secrets if secret["name"] == "leaf")
        return leaf["tls_certificate"]["certificate_chain"]

    def _renews(self, step: str, before: dict[str, Any]) -> None:
        """Traffic runs until these Envoys have a new leaf; the prepared query makes a handshake each time."""
        answers: Counter[str] = Counter()

        def look() -> bool:
            is_done = all(self._leaf(name) != leaf for name, leaf in before.items())
            answers.update(self.mesh.ask("web", port) for port in (API, QUERY) * 3)
            return is_done

        wait_for(look, step, timeout_s=PATIENCE_S, detail=lambda: answers, tolerate=())
        assert answers.keys() <= {"one", "two"}, ("and no request fails meanwhile", answers)

    def rotation(self, *, short: bool) -> None:
        """Agents spread renewals over 30 s; `short` does not wait for them."""
        mesh, before = self.mesh, {name: self._leaf(name) for name in self.mesh.envoys}
        config = {"PrivateKeyType": "ec", "PrivateKeyBits": 384}
        mesh.api("PUT /v1/connect/ca/configuration", {"Provider": "consul", "Config": config})
        if short:
            (root,) = (
                ca_root["RootCert"] for ca_root in mesh.api("GET /v1/connect/ca/roots")["Roots"] if ca_root["Active"]
            )
            line = root.splitlines()[-3]
            wait_for(
                lambda: all(line in mesh.ask(name, ADMIN_PORT, SECRETS) for name in mesh.envoys),
                "a new root reaches every Envoy",
            )
        else:
            self._renews("a new root gives every Envoy a new leaf", before)

    def restart(self) -> None:
        """The agent of `web` and `two` is killed. Their next leaves are of the new root."""
        self.mesh.client.kill()
        self.gives("traffic goes on without the agent", "one", "two")
        before = {name: self._leaf(name) for name in ("web", "two")}
        self.mesh.client.start()
        self._renews("Envoys return to the restarted agent", before)
        self.intend(Action="deny")
        self.gives("and follow changes again", "403")

    def rejection(self) -> None:
        """An invalid rule neither leaves older intentions in force nor affects the other rules."""
        mesh = self.mesh
        assert sum(mesh.count(name, "update_rejected") for name in mesh.envoys) == 0, "nothing was rejected so far"
        self.intend(Action="allow")
        self.gives("allowed again", "one", "two")
        invalid = {"Action": "allow", "HTTP": {"PathRegex": "/|/(?=a)"}}
        self.intend(Permissions=[invalid])
        self.gives("an invalid regular expression allows nothing", "403")
        assert "invalid regular expression" in mesh.server.log(), "the agent logs why"
        self.intend(Permissions=[invalid, {"Action": "allow", "HTTP": {"PathPrefix": "/"}}])
        self.gives("the next permission applies", "one", "two")
        self.intend(Action="allow")


@pytest.mark.parametrize("short", [in_ci(True), in_full(False)])
def test_envoy_applies_mesh_changes(short, start, net, tmp_path):
    envoy = os.environ.get("ENVOY") or str(Path(python_client("envoy")).with_name("envoy"))
    with ExitStack() as stack:
        walk = Walk(Mesh(envoy, net, tmp_path, start, stack))
        try:
            walk.start()
            walk.tcp()
            walk.permissions()
            walk.routing()
            walk.rotation(short=short)
            walk.restart()
            walk.rejection()
            Gateways(walk.mesh).walk()
        finally:
            for name, process in walk.mesh.envoys.items():
                print(f"--- Envoy of {name}\n{process.log()[-2500:]}", file=sys.stderr)
