"""Writes for the `sites` family: a mesh gateway, and upstreams, failover and intentions that refer to a peer."""

from __future__ import annotations

from conformance.differences.families import MESH_GATEWAY, SERVICES
from conformance.differences.messages import PEER, Json, Request
from conformance.differences.state_writes import StateWriter

REGISTER = "/v1/agent/service/register"
PASSING = {"TTL": "9000h", "Status": "passing"}
MODES = ("local", "remote", "none")


def _entry(kind: str, name: str, members: Json) -> Request:
    return Request("PUT", "/v1/config", {"Kind": kind} | ({} if kind == "mesh" else {"Name": name}) | members)


def _in_catalog(service: Json) -> Request:
    return Request("PUT", "/v1/catalog/register", {"Node": "far", "Address": "10.9.0.1", "Service": service})


AT_THE_PEER = [
    _in_catalog(
        {
            "Kind": "mesh-gateway",
            "Service": "gw",
            "Port": 1,
            "TaggedAddresses": {"wan": {"Address": "192.0.2.9", "Port": 443}},
        }
    ),
    *(_in_catalog({"Service": name, "Port": 2, "Connect": {"Native": True}}) for name in ("db", "api")),
    _entry("service-defaults", "api", {"Protocol": "http"}),
    _entry("exported-services", "default", {"Services": [{"Name": "*", "Consumers": [{"Peer": PEER}]}]}),
]
"""The peer offers `db` over TCP and `api` over HTTP."""


class SiteWriter(StateWriter):
    """Generates the writes for the `sites` family, which lists these methods in its `writes`."""

    def mode(self) -> Json:
        return {"Mode": self.one(*MODES)}

    def mesh_gateway(self) -> Request:
        body = {"Kind": "mesh-gateway", "Name": MESH_GATEWAY, "Address": "<self>", "Port": 8443, "Check": PASSING}
        wan = {"wan": {"Address": "192.0.2.1", "Port": 443}}
        return Request(
            "PUT", REGISTER, body | self.some(0.5, TaggedAddresses=wan, Proxy={"Config": {"connect_timeout_ms": 7}})
        )

    def site_sidecar(self) -> Request:
        name = self.one("web", "db")
        upstreams = [
            {"DestinationName": other, "LocalBindPort": 9000 + offset}
            | self.some(0.5, DestinationPeer=PEER)
            | self.some(0.4, MeshGateway=self.mode())
            for offset, other in enumerate(self.few([service for service in SERVICES if service != name], 1))
        ]
        sidecar = {"Proxy": {"Upstreams": upstreams} | self.some(0.3, MeshGateway=self.mode()), "Check": PASSING}
        body = {"Name": name, "Port": 80, "Address": "<self>", "Connect": {"SidecarService": sidecar}}
        return Request("PUT", REGISTER, body | self.some(0.5, Meta={"v": "1"}))

    def site_entry(self) -> Request:
        name, other = self.one(*SERVICES), self.one(*SERVICES)
        subsets = {"v1": {"Filter": "Service.Meta.v == 1"}, "v2": {"OnlyPassing": True}}
        resolver = self.one(
            {"Failover": {"*": {"Targets": [{"Service": "db", "Peer": PEER}]}}},
            {"Redirect": {"Service": "db", "Peer": PEER}},
            {"Redirect": {"Service": other}},
            {"Subsets": subsets} | self.some(0.5, DefaultSubset=self.one("v1", "v2"), ConnectTimeout="3s"),
        )
        sources = [
            {"Name": source} | ({"Peer": peer} if peer else {}) | self.verdict()
            for source, peer in self.few(
                [(source_name, peer) for source_name in ("web", "*") for peer in ("", PEER)], 1
            )
        ]
        route = {"Match": {"HTTP": {"PathPrefix": "/a"}}, "Destination": {"Service": other}}
        return self.one(
            _entry("proxy-defaults", "global", self.some(0.6, MeshGateway=self.mode(), Config={"protocol": "http"})),
            _entry("service-defaults", name, self.some(0.6, MeshGateway=self.mode(), Protocol="http")),
            _entry("service-resolver", name, resolver),
            _entry("service-router", name, {"Routes": [route]}),
            *[_entry("service-intentions", name, {"Sources": sources})] * 2,
        )
