"""Generates random writes of every kind, using so few names that they overwrite, rename and move each other's rows.

A write may be rejected. The watchers must track the resulting state either way.
"""

from __future__ import annotations

import base64
import random
from collections.abc import Awaitable, Callable
from typing import Any

Write = tuple[str, Any]
"""A write's `METHOD path` and body."""

NODES = ("n1", "n2")
SERVICES = ("web", "web", "Web", "db")
STATUSES = ("passing", "passing", "warning", "critical")
KEYS = ("app/a", "app/b", "other")
READER = "5f1d0c1e-0000-4000-8000-00000000000a"
"""The secret of the watchers' token, whose permissions change."""
READS = 'operator = "read" mesh = "read" peering = "read" service "web" { policy = "write" intentions = "read" } ' + (
    " ".join(
        f'{kind}_prefix "" {{ policy = "read" }}' for kind in ("service", "node", "key", "session", "query", "event")
    )
)
DENIALS = ("", 'service "db" { policy = "deny" }', 'node "n2" { policy = "deny" }', 'key "app/b" { policy = "deny" }')
KUBERNETES = {"Host": "https://kubernetes.invalid", "ServiceAccountJWT": "e30.e30.e30"}


class Writes:
    """Generates random writes. `ids` contains the object IDs that the servers assigned."""

    def __init__(self, draw: random.Random, *, acls: bool) -> None:
        self.ids: dict[str, str] = {}
        self._draw = draw
        self._acls = acls
        self._count = 0

    async def set_up(self, made: Callable[[str, Any], Awaitable[Any]]) -> None:
        """Create the objects that the paths refer to. `made` performs a write and returns its JSON response."""
        ids = self.ids
        for node in NODES:
            await made(*self._registration(node, Service={"ID": "s1", "Service": "web"}))
        for name, kind in (("ingress", "ingress-gateway"), ("egress", "terminating-gateway")):
            await made(*self._registration("n2", Service={"Service": name, "Kind": kind, "Port": 8443}))
        ids["session"] = (await made("PUT /v1/session/create", {"Node": "n1", "NodeChecks": []}))["ID"]
        ids["query"] = (await made("POST /v1/query", {"Name": "q", "Service": {"Service": "web"}}))["ID"]
        if not self._acls:
            return
        ids["rights"] = (await made("PUT /v1/acl/policy", {"Name": "rights", "Rules": READS}))["ID"]
        ids["policy"] = (await made("PUT /v1/acl/policy", {"Name": "policy"}))["ID"]
        ids["role"] = (await made("PUT /v1/acl/role", {"Name": "role", "Policies": [{"ID": ids["policy"]}]}))["ID"]
        ids["token"] = (await made("PUT /v1/acl/token", self._token(SecretID=READER)))["AccessorID"]
        ids["legacy"] = (await made("PUT /v1/acl/create", {"Name": "legacy", "Type": "client"}))["ID"]
        roots = await made("GET /v1/connect/ca/roots", None)
        self._method = {
            "Name": "method", "Type": "kubernetes", "Config": {**KUBERNETES, "CACert": roots["Roots"][0]["RootCert"]},
        }  # fmt: skip
        await made("PUT /v1/acl/auth-method", self._method)
        ids["rule"] = (await made("PUT /v1/acl/binding-rule", self._rule()))["ID"]

    def next(self) -> Write:
        """Return a random write."""
        families = (
            *[self._instance] * 4, *[self._check] * 3, self._node, self._removal, self._proxy, self._gateway,
            self._entry, self._entry, self._intention, self._key, self._key, self._session, self._rare, self.local,
            *[self._acl] * 3 * self._acls,
        )  # fmt: skip
        return self._draw.choice(families)()

    def contended(self) -> Write:
        """Return a write that changes `paths.CONTENDED`."""
        return self._registration(
            "n1", Service={"ID": "s0", "Service": "web", "Port": self._number()}, SkipNodeUpdate=True
        )

    def local(self) -> Write:
        """Return a write that changes a local service on the receiving agent."""
        return "PUT /v1/agent/service/register", {"Name": "local", "Port": self._number()}

    def _number(self) -> int:
        self._count += 1
        return self._count

    def _one(self, *choices: Any) -> Any:
        return self._draw.choice(choices)

    def _registration(self, node: str = "", **parts: Any) -> Write:
        node = node or self._one(*NODES)
        return "PUT /v1/catalog/register", {"Node": node, "Address": "10.1.0.1", "SkipNodeUpdate": True, **parts}

    def _node(self) -> Write:
        meta, address = {"zone": self._one("a", "b")}, f"10.1.0.{self._one(1, 2)}"
        named = {"ID": "5f1d0c1e-0000-4000-8000-000000000002", "Node": self._one("n2", "n2", "n3")}
        return self._registration(NodeMeta=meta, Address=address, SkipNodeUpdate=False, **self._one({}, {}, named))

    def _instance(self) -> Write:
        service = {"ID": self._one("s1", "s2"), "Service": self._one(*SERVICES), "Tags": self._one([], ["a"], ["b"])}
        return self._registration(Service={**service, "Port": 80, "Connect": {"Native": self._one(False, False, True)}})

    def _proxy(self) -> Write:
        proxy = {
            "DestinationServiceName": self._one(*SERVICES),
            "Upstreams": self._one([], [{"DestinationName": self._one("web", "db"), "LocalBindPort": 9000}]),
        }
        name = self._one("proxy", "sidecar")
        return self._registration(
            Service={"ID": "p", "Service": name, "Kind": "connect-proxy", "Port": 81, "Proxy": proxy}
        )

    def _check(self) -> Write:
        check = {"CheckID": self._one("c1", "c2"), "Name": "c", "ServiceID": self._one("", "s1", "s1", "s2")}
        return self._registration(Check={**check, "Status": self._one(*STATUSES)})

    def _removal(self) -> Write:
        part = self._one({"ServiceID": "s1"}, {"ServiceID": "s2"}, {"ServiceID": "p"}, {"CheckID": "c1"}, {})
        return "PUT /v1/catalog/deregister", {"Node": self._one(*NODES), **part}

    def _gateway(self) -> Write:
        listener = {"Port": 8000 + self._number(), "Protocol": "tcp", "Services": [{"Name": self._one("web", "db")}]}
        linked = [{"Name": self._one("*", "db")}]
        return self._one(
            ("PUT /v1/config", {"Kind": "ingress-gateway", "Name": "ingress", "Listeners": [listener]}),
            ("PUT /v1/config", {"Kind": "terminating-gateway", "Name": "egress", "Services": linked}),
            (f"DELETE /v1/config/{self._one('ingress-gateway/ingress', 'terminating-gateway/egress')}", None),
            self._registration(Service={"Service": "mesh", "Kind": "mesh-gateway", "Port": self._number()}),
        )  # fmt: skip

    def _entry(self) -> Write:
        name, protocol = self._one("web", "db"), self._one("tcp", "http")
        kind, body = self._one(
            ("service-defaults", {"Name": name, "Protocol": protocol}),
            ("service-resolver", {"Name": name, "ConnectTimeout": f"{self._number()}s"}),
            ("service-resolver", {"Name": "web", "Redirect": {"Service": "db"}}),
            ("proxy-defaults", {"Name": "global", "Config": {"protocol": protocol}}),
        )
        put = ("PUT /v1/config", {"Kind": kind, **body})
        return self._one(put, put, (f"DELETE /v1/config/{kind}/{body['Name']}", None))

    def _intention(self) -> Write:
        path = f"/v1/connect/intentions/exact?source={self._one('web', 'db', '*')}&destination={self._one('web', 'db')}"
        return self._one(
            (f"PUT {path}", {"Action": "allow"}), (f"PUT {path}", {"Action": "deny"}), (f"DELETE {path}", None)
        )

    def _key(self) -> Write:
        key, value = self._one(*KEYS), base64.b64encode(b"%d" % self._number()).decode()
        return self._one(
            (f"PUT /v1/kv/{key}", self._number()),
            (f"PUT /v1/kv/{key}?{self._one('acquire', 'release')}={self.ids['session']}", self._number()),
            (f"DELETE /v1/kv/{self._one(key, 'app/?recurse')}", None),
            ("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": each, "Value": value}} for each in KEYS[:2]]),
        )

    def _session(self) -> Write:
        create = ("PUT /v1/session/create", {"Node": self._one(*NODES), "NodeChecks": []})
        return self._one(create, create, (f"PUT /v1/session/destroy/{self.ids['session']}", None))

    def _rare(self) -> Write:
        place = {"Vec": [self._number() / 1000] * 8, "Error": 1.0, "Height": 0.001}
        authority = {"Provider": "consul", "Config": {"PrivateKeyType": "ec", "PrivateKeyBits": self._one(256, 384)}}
        return self._one(
            (f"PUT /v1/event/fire/{self._one('deploy', 'deploy', 'other')}", None),
            (f"PUT /v1/query/{self.ids['query']}", {"Name": "q", "Service": {"Service": self._one(*SERVICES)}}),
            ("PUT /v1/coordinate/update", {"Node": "n1", "Coord": place}),
            ("PUT /v1/connect/ca/configuration", authority),
        )

    def _token(self, **more: Any) -> dict[str, Any]:
        policies = [{"ID": self.ids[name]} for name in ("rights", "policy")]
        return {"Description": str(self._number()), "Policies": policies, "Roles": [{"ID": self.ids["role"]}], **more}

    def _rule(self) -> dict[str, Any]:
        return {"AuthMethod": "method", "BindType": "service", "BindName": f"s{self._number()}"}

    def _acl(self) -> Write:
        ids, name = self.ids, self._one("", "-renamed")
        return self._one(
            (f"PUT /v1/acl/policy/{ids['rights']}", {"Name": "rights", "Rules": f"{READS} {self._one(*DENIALS)}"}),
            (f"PUT /v1/acl/policy/{ids['policy']}", {"Name": f"policy{name}", "Description": str(self._number())}),
            (f"PUT /v1/acl/role/{ids['role']}", {"Name": f"role{name}", "Policies": [{"ID": ids["policy"]}]}),
            (f"PUT /v1/acl/token/{ids['token']}", self._token()),
            ("PUT /v1/acl/update", {"ID": ids["legacy"], "Name": str(self._number()), "Type": "client"}),
            ("PUT /v1/acl/auth-method/method", {**self._method, "Description": str(self._number())}),
            (f"PUT /v1/acl/binding-rule/{ids['rule']}", self._rule()),
        )
