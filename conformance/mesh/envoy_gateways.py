"""Mesh test steps for gateways, exposed checks and custom Envoy JSON."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from typing import Any

from conformance.mesh.envoy_mesh import APP_PORT, PATIENCE_S, PROXY_PORT, REFUSED, Mesh
from tests.support.waiting import wait_for

HTTP, TCP, SECURE, EXTERNAL_TLS = 8081, 8082, 8443, 9443
ENVOY = "type.googleapis.com/envoy."


class Gateways:
    """The gateway scenario.

    `edge` routes to `api` in the mesh, and through `egress` to `shop` (by address) and `vault` (by name, with TLS).
    """

    def __init__(self, mesh: Mesh) -> None:
        self.mesh = mesh

    def gives(self, step: str, wanted: str, port: int, host: str = "any", path: str = "/", **headers: str) -> None:
        """Wait until the ingress gateway's response contains the wanted text."""
        last_response = [""]

        def look() -> bool:
            last_response[0] = self.mesh.ask("edge", port, path, Host=host, **headers)
            return wanted in last_response[0]

        wait_for(look, step, detail=lambda: last_response[0])

    def intend(self, name: str, **source: Any) -> None:
        """Replace a service's intentions with a single intention from `edge`."""
        self.mesh.entry("service-intentions", name, Sources=[{"Name": "edge", **source}])

    def link(self, sni: str) -> None:
        """Write the terminating gateway's entry."""
        secure = {"Name": "vault", "CAFile": f"{self.mesh.certs}/ca.pem", "SNI": sni}
        self.mesh.entry("terminating-gateway", "egress", Services=[{"Name": "shop"}, secure, {"Name": "absent"}])

    def walk(self) -> None:
        """Run all steps."""
        self.start()
        self.ingress()
        self.terminating()
        self.overrides()
        mesh = self.mesh
        counts = {name: mesh.count(name, "update_rejected|deprecated_feature_use") for name in ("edge", "egress")}
        assert not any(counts.values()), ("the gateways have rejected nothing and call nothing deprecated", counts)

    def start(self) -> None:
        """Start the external services, write the config entries and start both gateways."""
        mesh, host = self.mesh, self.mesh.next_host()
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(mesh.certs / "server.pem", mesh.certs / "server-key.pem")
        mesh.serve(host, APP_PORT, "shop")
        mesh.serve("127.0.0.1", EXTERNAL_TLS, "vault", tls)
        for name, address, port in (("shop", host, APP_PORT), ("vault", "localhost", EXTERNAL_TLS)):
            mesh.api(
                "PUT /v1/catalog/register",
                {"Node": name, "Address": address, "Service": {"Service": name, "Port": port}},
            )
        mesh.entry("service-defaults", "shop", Protocol="http")
        mesh.entry("proxy-defaults", "global", AccessLogs={"Enabled": True, "TextFormat": "logged %RESPONSE_CODE%"})
        self.link("server.dc1.consul")
        changes = {"RequestHeaders": {"Set": {"x-edge": "yes"}, "Remove": ["x-secret"]}, "MaxConnections": 50}
        listeners = [
            {"Port": HTTP, "Protocol": "http", "Services": [{"Name": "*"}, {"Name": "shop"}]},
            {"Port": TCP, "Protocol": "tcp", "Services": [{"Name": "vault"}]},
            {"Port": HTTP + 100, "Protocol": "http", "Services": [{"Name": "api", "Hosts": ["*.example"], **changes}]},
            {"Port": SECURE, "Protocol": "http", "TLS": {"Enabled": True}, "Services": [{"Name": "shop"}]},
        ]
        mesh.entry("ingress-gateway", "edge", Listeners=listeners)
        for name, kind, linked_services in (
            ("egress", "terminating", ["shop", "vault", "absent"]),
            ("edge", "ingress", []),
        ):
            gateway_address = f"{mesh.next_host()}:{PROXY_PORT}"
            flags = (f"-gateway={kind}", "-register", f"-service={name}", f"-address={gateway_address}")
            mesh.run_envoy(mesh.client, name, [name, *linked_services], *flags)

    def ingress(self) -> None:
        """Check the ingress gateway's handling of hosts, wildcards and headers."""
        self.gives("an ingress gateway needs an intention", "403", HTTP, "api.ingress.consul")
        self.intend("api", Action="allow")
        self.gives("a wildcard serves a service by its name", "/x", HTTP, f"api.ingress.dc1.consul:{HTTP}", "/x")
        self.gives("and no other host", "404", HTTP, "api.example")
        self.gives("a host may be a wildcard, and headers are set", "yes", HTTP + 100, "a.example", "/header/x-edge")
        self.gives("or removed", "None", HTTP + 100, "a.example", "/header/x-secret", **{"x-secret": "1"})
        forged_headers = {"x-forwarded-client-cert": "URI=forged"}
        path = "/header/x-forwarded-client-cert"
        self.gives("the application learns who calls", "/svc/edge", HTTP + 100, "a.example", path, **forged_headers)
        assert "forged" not in self.mesh.ask("edge", HTTP + 100, path, Host="a.example", **forged_headers), "and no lie"
        wait_for(lambda: "logged 200" in self.mesh.envoys["edge"].log(), "requests are logged")

    def terminating(self) -> None:
        """Check the terminating gateway's intentions, and TLS on both of its sides."""
        self.gives("a terminating gateway applies the default", "403", HTTP, "shop.ingress.consul")
        self.intend("shop", Permissions=[{"Action": "allow", "HTTP": {"PathRegex": "/[a-z0-9_-]{1,64}"}}])
        self.gives("and permissions, with a service by address", "shop/cart", HTTP, "shop.ingress.consul", "/cart")
        assert self._over_tls() == "shop/cart", "the ingress gateway's certificate has its DNS names"
        self.gives("TCP is denied too", REFUSED, TCP)
        self.intend("vault", Action="allow")
        self.gives("a service by name is reached with its own CA and SNI", "vault", TCP)
        self.link("other.example")
        self.gives("but not under another name", REFUSED, TCP)
        wait_for(
            lambda: self.mesh.ask("edge", TCP) == REFUSED and self.mesh.count("egress", "fail_verify_san"),
            "for that reason",
        )

    def _over_tls(self) -> str:
        roots = "\n".join(root["RootCert"] for root in self.mesh.api("GET /v1/connect/ca/roots")["Roots"])
        connection = http.client.HTTPConnection("shop.ingress.consul", SECURE)
        sock = socket.create_connection((self.mesh.envoys["edge"].address, SECURE), PATIENCE_S)
        with ssl.create_default_context(cadata=roots).wrap_socket(sock, server_hostname=connection.host) as secure:
            connection.sock = secure
            connection.request("GET", "/cart")
            return connection.getresponse().read().decode()

    def overrides(self) -> None:
        """Check a sidecar with a custom public listener, a custom local cluster and an exposed check."""
        mesh, host = self.mesh, self.mesh.next_host()
        mesh.serve(host, APP_PORT, "own")
        lua = {
            "@type": f"{ENVOY}extensions.filters.http.lua.v3.Lua",
            "defaultSourceCode": {"inlineString": 'function envoy_on_request(r) r:headers():add("by", "lua") end'},
        }
        route = {"match": {"prefix": "/"}, "route": {"cluster": "mine", "timeout": "2.5s"}}
        manager = {
            "@type": f"{ENVOY}extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
            "statPrefix": "own",
            "routeConfig": {"virtualHosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
            "httpFilters": [
                {"name": "lua", "typedConfig": lua},
                {"name": "router", "typedConfig": {"@type": f"{ENVOY}extensions.filters.http.router.v3.Router"}},
            ],
        }
        listener = {
            "name": "public_listener",
            "address": {"socketAddress": {"address": host, "portValue": PROXY_PORT}},
            "filterChains": [{"filters": [{"name": "http", "typedConfig": manager}]}],
        }
        endpoint = {"endpoint": {"address": {"socket_address": {"address": host, "port_value": APP_PORT}}}}
        cluster = {
            "name": "mine",
            "load_assignment": {"cluster_name": "mine", "endpoints": [{"lb_endpoints": [endpoint]}]},
        }
        config = {"envoy_public_listener_json": json.dumps(listener), "envoy_local_cluster_json": json.dumps(cluster)}
        proxy = {"LocalServiceAddress": host, "Config": config, "Expose": {"Checks": True}}
        sidecar = {"Port": PROXY_PORT, "Proxy": proxy, "Check": {"TTL": "1h", "Status": "passing"}}
        check = {"CheckID": "own", "HTTP": f"http://127.0.0.1:{APP_PORT}/health", "Interval": "1s"}
        service = {
            "Name": "own",
            "Address": host,
            "Port": APP_PORT,
            "Check": check,
            "Connect": {"SidecarService": sidecar},
        }
        mesh.entry("service-defaults", "own", Protocol="http")
        mesh.api("PUT /v1/agent/service/register", service, at=mesh.client)
        mesh.run_envoy(mesh.client, "own", ["own"], "-sidecar-for=own")
        wait_for(
            lambda: "own/health" in mesh.api("GET /v1/agent/checks", at=mesh.client)["own"]["Output"],
            "a check runs through the sidecar",
        )
        self.gives("a user's public listener gets the intentions", "403", HTTP, "own.ingress.consul")
        self.intend("own", Action="allow")
        self.gives("and runs the user's filters", "lua", HTTP, "own.ingress.consul", "/header/by")
        assert mesh.ask("own", PROXY_PORT) == REFUSED, "but takes no plain text"
