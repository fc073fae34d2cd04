"""Generates a seed's sequence, including the family-specific writes for local services and post-1.10 fields."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Any

from conformance.differences import tokens
from conformance.differences.api_gateway_writes import APIGatewayWriter
from conformance.differences.families import FAMILIES, GATEWAYS, NODES, SERVICES
from conformance.differences.local_writes import NEVER, LocalWriter
from conformance.differences.messages import JUST_BEFORE, PEER, SECRETS, SNAPSHOT, Json, Request
from conformance.differences.shrink import smaller
from conformance.differences.site_writes import SiteWriter
from conformance.differences.transparent_writes import TransparentWriter

NOT_RESTORED = re.compile("serfHealth")
"""Matches the check whose nodes a newly established leader reaps at an unpredictable time."""


class Writer(APIGatewayWriter, LocalWriter, SiteWriter, TransparentWriter):
    """Generates the requests for one seed."""

    def sequence(self) -> list[Request]:
        """Return the seed's requests."""
        family = FAMILIES[self.family]
        pairs = [word.split(":") for word in family.writes.split()]
        names = [name for name, weight in pairs for _ in range(int(weight))]
        if self.family == "local":
            return self.local_sequence(names, family.length)
        steps = [Request("PUT", "/v1/catalog/register", {"Node": node, "Address": "10.0.0.1"}) for node in NODES]
        if self.family == "envoy" and self.random.random() < 0.7:  # routers, splitters and permissions need it
            defaults = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
            steps.append(Request("PUT", "/v1/config", defaults))
        if self.family == "jwt":
            steps += tokens.first_steps(self)
        if self.family == "api":
            steps += self.api_start()
        if family.is_peered:
            steps.append(self.export())
        restores = not (family.is_local or family.is_peered)
        while len(steps) < family.length:
            draw, earlier_step = self.random.random(), self.one(*steps[-12:])
            if draw < 0.02 and restores and not NOT_RESTORED.search(str(steps)):
                steps.append(Request("PUT", SNAPSHOT, JUST_BEFORE))
            elif draw < 0.2 and not earlier_step.makes:  # repeat an earlier request, possibly with one field removed
                body = (
                    earlier_step.body if family.is_local else self.one(earlier_step.body, *smaller(earlier_step.body))
                )
                steps.append(replace(earlier_step, body=self.one(earlier_step.body, body)))
            else:
                name = self.one(*names)
                token = self.one("", *SECRETS) if self.family == "acl" and name != "acl" else ""
                steps.append(replace(getattr(self, name)(), token=token))
        if family.is_local and '"Limits"' in " ".join(map(str, steps)):  # the manual says how the two are merged
            steps = [replace(step, body=_without(step.body, {"limits"})) for step in steps]
        return steps

    def jwt_provider(self) -> Request:
        return tokens.provider(self, self.one(*tokens.PROVIDERS))

    def jwt_intentions(self) -> Request:
        return tokens.write_intentions(self)

    def export(self) -> Request:
        """Replace the exports to the cluster peer, or delete them."""
        if self.random.random() < 0.1:
            return Request("DELETE", "/v1/config/exported-services/default")
        names = self.one(["*"], SERVICES, self.few(SERVICES, 1))
        services = [{"Name": name, "Consumers": [{"Peer": PEER}]} for name in names]
        return Request("PUT", "/v1/config", {"Kind": "exported-services", "Name": "default", "Services": services})

    # --- services of the agent ------------------------------------------------------------------------------------

    def probe(self, name: str) -> Json:
        """Return a check that targets the agent itself and never runs.

        Each type has its own ID, because Consul keeps running the old check when its type changes. The `local` family
        covers that difference.
        """
        targets = [{"HTTP": "http://<self>:8500/v1/status/leader"}, {"GRPC": "<self>:8502/a"}, {"TCP": "<self>:8500"}]
        check = self.one({"TTL": NEVER}, *({"Interval": NEVER} | target for target in targets))
        check["CheckID"] = f"{name}-{list(check)[-1].lower()}"
        return check | self.some(0.5, Status="passing") | self.some(0.15, Notes="note", Timeout="3s")

    def local_proxy(self, name: str) -> Json:
        config = self.some(0.4, connect_timeout_ms=9, protocol="http", limits={"max_connections": 2})
        upstreams = [
            {"DestinationName": other, "LocalBindPort": 9000 + offset} | self.some(0.2, Config=config)
            for offset, other in enumerate(self.few([service for service in SERVICES if service != name], 1))
        ]
        path = {"Path": "/a", "LocalPathPort": 80, "ListenerPort": 9100} | self.some(0.3, Protocol="http2")
        expose = self.some(0.6, Checks=True, Paths=[path])
        config = self.some(0.5, protocol="http", local_request_timeout_ms=7, bind_port=9200)
        return {"Upstreams": upstreams} | self.some(0.35, Expose=expose) | self.some(0.2, Config=config)

    def local(self) -> Request:
        name = self.one("web", "web", "web", "db", *GATEWAYS)
        body: Json = {"Name": name, "Port": 80, "Address": "<self>"}
        body |= self.some(0.2, Tags=["v1"], Meta={"v": "1"}, Weights={"Passing": 5, "Warning": 1})
        if name in GATEWAYS:
            body["Kind"] = "ingress-gateway" if name == "in" else "terminating-gateway"
        else:  # a check of its own keeps the sidecar from being probed
            sidecar = {"Proxy": self.local_proxy(name), "Check": {"TTL": NEVER, "Status": "passing"}}
            body |= {"Connect": {"SidecarService": sidecar}} | self.some(0.6, Check=self.probe(name))
        return Request("PUT", "/v1/agent/service/register" + self.one("", "", "?replace-existing-checks"), body)

    def entry(self) -> Request:
        """Write a config entry, omitting three fields where the proxies have documented differences.

        pyconsul also applies a resolver's timeout to a router's routes. The `transparent` family covers the other two
        fields.
        """
        step = super().entry()
        if self.family == "envoy" and step.body:
            for name in ("RequestTimeout", "Mode", "Destination"):
                step.body.pop(name, None)
        return step

    def local_check(self) -> Request:
        """Register, change or remove a local check. The `local` family also varies its `Status`."""
        service = self.one("web", "web", "db", "")
        check = self.probe(f"c{service}")
        name = check.pop("CheckID")
        if self.random.random() < 0.3:
            return Request("PUT", f"/v1/agent/check/deregister/{name}")
        body = check | {"Name": name, "ServiceID": service, "Status": "passing"}
        return Request("PUT", "/v1/agent/check/register", body)

    def local_end(self) -> Request:
        name = self.one("web", "db", "web-sidecar-proxy", *GATEWAYS)
        maintenance = f"maintenance/{name}?enable={self.one('true', 'false')}"
        stays = self.family == "envoy" and name not in GATEWAYS  # Consul's proxies may keep a removed sidecar
        return Request(
            "PUT", f"/v1/agent/service/{maintenance if stays else self.one(f'deregister/{name}', maintenance)}"
        )

    def instance(self) -> Request:
        """Generate a request for an instance on another node.

        The instance is never renamed, because Consul's proxies would keep its old endpoint.
        """
        name, is_proxy = self.one(*SERVICES), self.one(False, True, True)
        identity = f"{name}{int(is_proxy)}"
        service = {"ID": identity, "Service": name, "Port": self.one(81, 82)} | self.some(
            0.4, Meta={"v": "1"}, Weights={"Passing": 5, "Warning": self.one(0, 2)}, Address="10.2.0.1"
        )
        proxy = {"Kind": "connect-proxy", "Service": f"{name}-proxy", "Proxy": {"DestinationServiceName": name}}
        check = {"CheckID": identity, "Name": "check", "ServiceID": identity}
        body = {"Node": self.one(*NODES), "Address": "10.0.0.1", "Service": service | (proxy if is_proxy else {})}
        body |= self.some(0.5, Check=check | {"Status": self.one("passing", "warning", "critical")})
        return Request("PUT", "/v1/catalog/register", body)

    # --- fields after 1.10 ----------------------------------------------------------------------------------------

    def later_register(self) -> Request:
        service, locality = self.service(), {"Region": "r"} | self.some(0.5, Zone="z")
        if "Proxy" in service:
            upstream = {"DestinationName": "db", "LocalBindPort": 1} | self.some(0.5, DestinationPeer="p")
            path = {"Path": "/a", "LocalPathPort": 80, "ListenerPort": 9100}
            service["Proxy"] |= self.some(
                0.3, AccessLogs={"Enabled": True}, MutualTLSMode="strict", Upstreams=[upstream],
                Expose=self.some(0.6, Checks=True, Paths=[path]),
            )  # fmt: skip
        definition = self.one({"UDP": "<self>:8600"}, {"OSService": "a"}, {"TCP": "<self>:8500", "TCPUseTLS": True},
                              {"H2PING": "<self>:8502", "H2PingUseTLS": True})  # fmt: skip
        check = self.check(service["ID"]) | {"Definition": definition} | self.some(0.3, Interval="9s", Timeout="1s")
        body = self.node("NodeMeta") | {"Service": service | self.some(0.3, Locality=locality)}
        return Request("PUT", "/v1/catalog/register", body | self.some(0.4, Check=check, Locality=locality))

    def later_entry(self) -> Request:
        name, other = self.one(*SERVICES), self.one(*SERVICES)
        passive = {"MaxFailures": 2} | self.some(
            0.5, EnforcingConsecutive5xx=50, MaxEjectionPercent=20, BaseEjectionTime="9s"
        )
        upstream = self.some(0.6, PassiveHealthCheck=passive, BalanceOutboundConnections="exact_balance")
        tls = self.some(0.6, TLSMinVersion=self.one("TLSv1_2", "TLSv1_3"), TLSMaxVersion="TLSv1_3")
        headers = self.some(0.6, Add={"a": "b"}, Set={"c": "d"}, Remove=["e"])
        target = {"Service": other} | self.some(0.3, RequestHeaders=headers, ResponseHeaders=headers)
        failover = {"Targets": [{"Service": other} | self.some(0.3, Peer="p")]}
        service = {"Name": other} | self.some(0.3, MaxConnections=3, RequestHeaders=headers, PassiveHealthCheck=passive)
        listener = {"Port": 80, "Protocol": "http", "Services": [service]} | self.some(0.3, TLS={"Enabled": True} | tls)
        retries = self.some(0.4, RetryOn=["reset"], IdleTimeout="2s")
        entries: list[tuple[str, str, Json]] = [
            ("service-defaults", name, {"Protocol": "http"} | self.some(
                0.3, LocalConnectTimeoutMs=5, LocalRequestTimeoutMs=6, BalanceInboundConnections="exact_balance",
                MutualTLSMode=self.one("strict", "permissive"), UpstreamConfig={"Defaults": upstream})),
            ("proxy-defaults", "global", {"Config": {"protocol": "http"}} | self.some(
                0.3, AccessLogs={"Enabled": True} | self.some(0.4, Type="file", Path="/a", TextFormat="a"),
                MutualTLSMode="strict", Expose={"Checks": True}, FailoverPolicy={"Mode": "sequential"})),
            ("mesh", "mesh", self.some(
                0.4, TLS={"Incoming": tls}, HTTP={"SanitizeXForwardedClientCert": True},
                AllowEnablingPermissiveMutualTLS=True, Peering={"PeerThroughMeshGateways": True})),
            ("service-resolver", name, self.one(
                {"Failover": {"*": failover}}, {"Redirect": {"Service": other, "Peer": "p"}},
                {"RequestTimeout": "4s"})),
            ("service-router", name, {"Routes": [{"Destination": target | retries}]}),
            ("service-splitter", name, {"Splits": [{"Weight": 100} | target]}),
            ("ingress-gateway", "in", {"Listeners": [listener]} | self.some(
                0.3, Defaults={"MaxConnections": 2}, TLS=tls)),
            ("service-intentions", name, {"Sources": [{"Name": other} | self.verdict() | self.some(0.5, Peer="p")]}),
            ("exported-services", "default", {"Services": [{"Name": other, "Consumers": [{"Peer": "p"}]}]}),
            ("jwt-provider", "j", {"JSONWebKeySet": {"Local": {"JWKS": "e30="}}} | self.some(0.5, Issuer="i")),
        ]  # fmt: skip
        kind, name, members = self.one(*entries)
        return Request("PUT", "/v1/config", {"Kind": kind} | ({} if kind == "mesh" else {"Name": name}) | members)


def _without(value: Any, members: set[str]) -> Any:
    if isinstance(value, list):
        return [_without(child, members) for child in value]
    if not isinstance(value, dict):
        return value
    return {key: _without(child, members) for key, child in value.items() if key not in members}
