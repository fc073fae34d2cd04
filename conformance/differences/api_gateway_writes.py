"""Random config entries for the API gateway `edge`.

A route keeps its kind, parent and hosts throughout a sequence, and the gateway keeps its listeners. Consul 1.16.4 keeps
serving parts of the old entry after such changes, so it cannot serve as a reference for them.
"""

from __future__ import annotations

from conformance.differences.messages import Json, Request
from conformance.differences.state_writes import StateWriter

HTTP_SERVICES = ("web", "api")
ROUTES = {
    "r1": ("any", []),
    "r2": ("any", ["a.test", "b.test"]),
    "r3": ("below", ["a.test", "a.other"]),
    "r4": ("below", ["a.test"]),
}
"""The section of each route's parent, and its hosts."""


def _write(kind: str, name: str, **members: object) -> Request:
    return Request("PUT", "/v1/config", {"Kind": kind, "Name": name, **members})


class APIGatewayWriter(StateWriter):
    """Generates the writes for the `api` family."""

    def api_start(self) -> list[Request]:
        """Return the first steps: the protocols, the gateway's entry and its registration."""
        listeners = [
            {"Name": "any", "Port": 9300, "Protocol": "http"},
            {"Name": "below", "Port": 9301, "Protocol": "http", "Hostname": self.one("*.test", "a.test")},
            {"Name": "sql", "Port": 9302, "Protocol": "tcp"} | self.some(0.3, TLS={"MinVersion": "TLSv1_2"}),
        ]
        registration = {"Kind": "api-gateway", "Name": "edge", "Address": "<self>"}
        return [
            *(_write("service-defaults", name, Protocol="http") for name in HTTP_SERVICES),
            _write("api-gateway", "edge", Listeners=listeners),
            Request("PUT", "/v1/agent/service/register", registration),
        ]

    def http_route(self) -> Request:
        """Write or delete a route. Each route's paths have a distinct length, because Consul orders ties randomly."""
        name = self.one(*ROUTES)
        if self.random.random() < 0.2:
            return Request("DELETE", f"/v1/config/http-route/{name}")
        section, hosts = ROUTES[name]
        rules = [self._rule("/" + letter * int(name[1])) for letter in self.few("abc", 1)]
        parents = [{"Name": "edge", "SectionName": section}]
        return _write("http-route", name, Parents=parents, Hostnames=hosts, Rules=rules)

    def _rule(self, path: str) -> Json:
        def condition(*kinds: str) -> list[Json]:
            return [{"Match": self.one("present", "exact", "regex", *kinds), "Name": "a", "Value": "b"}]

        match = {"Path": {"Match": self.one("prefix", "prefix", "exact", "regex"), "Value": path}}
        match |= self.some(0.3, Method="post", Headers=condition("prefix", "suffix"), Query=condition())
        services = [{"Name": name} | self.some(0.5, Weight=self.one(1, 3)) for name in self.few(HTTP_SERVICES, 1)]
        return {"Matches": [match], "Services": services, "Filters": self.some(0.3, URLRewrite={"Path": "/new"})}

    def tcp_route(self) -> Request:
        """Write or delete the route of the TCP listener."""
        if self.random.random() < 0.3:
            return Request("DELETE", "/v1/config/tcp-route/sql")
        return _write("tcp-route", "sql", Parents=[{"Name": "edge"}], Services=[{"Name": "db"}])

    def api_resolver(self) -> Request:
        """Change the cluster of a service behind the gateway."""
        members = self.some(0.5, ConnectTimeout="3s", LoadBalancer={"Policy": self.one("maglev", "random")})
        return _write("service-resolver", self.one(*HTTP_SERVICES, "db"), **members)
