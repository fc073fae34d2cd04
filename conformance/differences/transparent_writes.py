"""Writes for the `transparent` family: transparent sidecars, the services they may call, and destinations."""

from __future__ import annotations

from conformance.differences.families import NODES, SERVICES
from conformance.differences.messages import Json, Request
from conformance.differences.state_writes import StateWriter

DESTINATIONS = {"pay": ["pay.test", "192.0.2.1"], "news": ["news.test", "192.0.2.2"]}
"""Destinations with unique names and addresses. For a shared address, Consul builds a listener that Envoy rejects."""


def _entry(kind: str, name: str, members: Json) -> Request:
    return Request("PUT", "/v1/config", {"Kind": kind} | ({"Name": name} if name else {}) | members)


class TransparentWriter(StateWriter):
    """Generates the writes for the `transparent` family, one request per method."""

    def transparent_sidecar(self) -> Request:
        name = self.one("web", "web", "db")
        upstreams = [{"DestinationName": "api", "LocalBindPort": 9000}]
        proxy = self.some(0.8, Mode="transparent") | self.some(
            0.2, Upstreams=upstreams, TransparentProxy={"OutboundListenerPort": 15002}
        )
        sidecar = {"Proxy": proxy, "Check": {"TTL": "9000h", "Status": "passing"}}
        body = {"Name": name, "Port": 80, "Address": "<self>", "Connect": {"SidecarService": sidecar}}
        return Request("PUT", "/v1/agent/service/register", body)

    def transparent_instance(self) -> Request:
        """Return the proxy of a service on another node. Each has addresses of its own."""
        name, node = self.one(*SERVICES), self.one(*NODES)
        number = SERVICES.index(name) + 1
        proxy = {"DestinationServiceName": name} | self.some(0.4, TransparentProxy={"DialedDirectly": True})
        service = {"Kind": "connect-proxy", "Service": f"{name}-proxy", "Port": 81, "Proxy": proxy}
        service |= {"Address": f"10.2.{NODES.index(node)}.{number}"}
        service |= self.some(0.3, TaggedAddresses={"virtual": {"Address": f"10.96.0.{number}", "Port": 80}})
        return Request("PUT", "/v1/catalog/register", {"Node": node, "Address": "10.0.0.1", "Service": service})

    def transparent_entry(self) -> Request:
        name, other = self.random.sample(SERVICES, 2)
        upstreams = self.one(
            {"Defaults": {"ConnectTimeoutMs": 9}}, {"Overrides": [{"Name": other, "Protocol": "http"}]}
        )
        defaults = self.some(
            0.4, Protocol="http", Mode="transparent", MutualTLSMode="permissive", UpstreamConfig=upstreams
        )
        mesh = self.some(0.8, AllowEnablingPermissiveMutualTLS=True) | self.some(
            0.4, TransparentProxy={"MeshDestinationsOnly": True}
        )
        return self.one(
            _entry("service-defaults", name, defaults),
            _entry("service-defaults", name, defaults),
            _entry("mesh", "", mesh),
            _entry("service-resolver", "api", self.one({"ConnectTimeout": "3s"}, {"Redirect": {"Service": "db"}})),
        )

    def transparent_intention(self) -> Request:
        source = {"Name": self.one("web", "web", "db"), "Action": self.one("allow", "deny")}
        return _entry("service-intentions", self.one(*SERVICES, *DESTINATIONS, "*"), {"Sources": [source]})

    def destination(self) -> Request:
        name = self.one(*DESTINATIONS)
        addresses = {"Addresses": self.few(DESTINATIONS[name], 1), "Port": self.one(80, 443)}
        linked_services = [
            {"Name": service_name} | self.some(0.3, CAFile="/ca", SNI="x.test")
            for service_name in self.few(list(DESTINATIONS), 1)
        ]
        return self.one(
            _entry("service-defaults", name, {"Protocol": self.one("tcp", "http"), "Destination": addresses}),
            _entry("service-defaults", name, {"Protocol": self.one("tcp", "http"), "Destination": addresses}),
            _entry("terminating-gateway", "out", {"Services": linked_services}),
            Request("PUT", "/v1/agent/service/register", {"Name": "out", "Kind": "terminating-gateway", "Port": 80}),
        )
