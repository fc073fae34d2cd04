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
READ_RULES = (
    'operator = "read" mesh = "read" peering = "read" service "web" { policy = "write" intentions = "read" } '
    + (
        " ".join(
            f'{kind}_prefix "" {{ policy = "read" }}'
            for kind in ("service", "node", "key", "session", "query", "event")
        )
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

    async def set_up(self, create: Callable[[str, Any], Awaitable[Any]]) -> None:
        """Create the objects that the paths refer to. `create` performs a write and returns its JSON response."""
        ids = self.ids
        for node in NODES:
            await create(*self._registration(node, Service={"ID": "s1", "Service": "web"}))
        for name, kind in (("ingress", "ingress-gateway"), ("egress", "terminating-gateway")):
            await create(*self._registration("n2", Service={"Service": name, "Kind": kind, "Port": 8443}))
        ids["session"] = (await create("PUT /v1/session/create", {"Node": "n1", "NodeChecks": []}))["ID"]
        ids["query"] = (await create("POST /v1/query", {"Name": "q", "Service": {"Service": "web"}}))["ID"]
        if not self._acls:
            return
        ids["rights"] = (await create("PUT /v1/acl/policy", {"Name": "rights", "Rules": READ_RULES}))["ID"]
        ids["policy"] = (await create("PUT /v1/acl/policy", {"Name": "policy"}))["ID"]
        ids["role"] = (await create("PUT /v1/acl/role", {"Name": "role", "Policies": [{"ID": ids["policy"]}]}))["ID"]
        ids["token"] = (await create("PUT /v1/acl/token", self._token(SecretID=READER)))["AccessorID"]
        ids["legacy"] = (await create("PUT /v1/acl/create", {"Name": "legacy", "Type": "client"}))["ID"]
        roots = await create("GET /v1/connect/ca/roots", None)
        self._method = {
            "Name": "method", "Type": "kubernetes", "Config": {**KUBERNETES, "CACert": roots["Roots"][0]["RootCert"]},
        }  # fmt: skip
        await create("PUT /v1/acl/auth-method", self._method)
        ids["rule"] = (await create("PUT /v1/acl/binding-rule", self._rule()))["ID"]

    def next(self) -> Write:
        """Return a random write."""
        families = (
            *[self._instance] * 4, *[self._check] * 3, self._node, self._removal, self._proxy, self._gateway,
            self._entry, self._entry, self._intention, self._key, self._key, self._session, self._rare, self.local,
            *[self._acl] * 3 * self._acls,
        )  # fmt: skip
        return self._draw.choice(families)()

    def contended_write(self) -> Write:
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

    def _pick(self, *choices: Any) -> Any:
        return self._draw.choice(choices)

    def _registration(self, node: str = "", **parts: Any) -> Write:
        node = node or self._pick(*NODES)
        return "PUT /v1/catalog/register", {"Node": node, "Address": "10.1.0.1", "SkipNodeUpdate": True, **parts}

    def _node(self) -> Write:
        meta, address = {"zone": self._pick("a", "b")}, f"10.1.0.{self._pick(1, 2)}"
        identity = {"ID": "5f1d0c1e-0000-4000-8000-000000000002", "Node": self._pick("n2", "n2", "n3")}
        return self._registration(NodeMeta=meta, Address=address, SkipNodeUpdate=False, **self._pick({}, {}, identity))

    def _instance(self) -> Write:
        service = {"ID": self._pick("s1", "s2"), "Service": self._pick(*SERVICES), "Tags": self._pick([], ["a"], ["b"])}
        return self._registration(
            Service={**service, "Port": 80, "Connect": {"Native": self._pick(False, False, True)}}
        )

    def _proxy(self) -> Write:
        proxy = {
            "DestinationServiceName": self._pick(*SERVICES),
            "Upstreams": self._pick([], [{"DestinationName": self._pick("web", "db"), "LocalBindPort": 9000}]),
        }
        name = self._pick("proxy", "sidecar")
        return self._registration(
            Service={"ID": "p", "Service": name, "Kind": "connect-proxy", "Port": 81, "Proxy": proxy}
        )

    def _check(self) -> Write:
        check = {"CheckID": self._pick("c1", "c2"), "Name": "c", "ServiceID": self._pick("", "s1", "s1", "s2")}
        return self._registration(Check={**check, "Status": self._pick(*STATUSES)})

    def _removal(self) -> Write:
        part = self._pick({"ServiceID": "s1"}, {"ServiceID": "s2"}, {"ServiceID": "p"}, {"CheckID": "c1"}, {})
        return "PUT /v1/catalog/deregister", {"Node": self._pick(*NODES), **part}

    def _gateway(self) -> Write:
        listener = {"Port": 8000 + self._number(), "Protocol": "tcp", "Services": [{"Name": self._pick("web", "db")}]}
        linked_services = [{"Name": self._pick("*", "db")}]
        return self._pick(
            ("PUT /v1/config", {"Kind": "ingress-gateway", "Name": "ingress", "Listeners": [listener]}),
            ("PUT /v1/config", {"Kind": "terminating-gateway", "Name": "egress", "Services": linked_services}),
            (f"DELETE /v1/config/{self._pick('ingress-gateway/ingress', 'terminating-gateway/egress')}", None),
            self._registration(Service={"Service": "mesh", "Kind": "mesh-gateway", "Port": self._number()}),
        )  # fmt: skip

    def _entry(self) -> Write:
        name, protocol = self._pick("web", "db"), self._pick("tcp", "http")
        kind, body = self._pick(
            ("service-defaults", {"Name": name, "Protocol": protocol}),
            ("service-resolver", {"Name": name, "ConnectTimeout": f"{self._number()}s"}),
            ("service-resolver", {"Name": "web", "Redirect": {"Service": "db"}}),
            ("proxy-defaults", {"Name": "global", "Config": {"protocol": protocol}}),
        )
        put = ("PUT /v1/config", {"Kind": kind, **body})
        return self._pick(put, put, (f"DELETE /v1/config/{kind}/{body['Name']}", None))

    def _intention(self) -> Write:
        path = (
            f"/v1/connect/intentions/exact?source={self._pick('web', 'db', '*')}&destination={self._pick('web', 'db')}"
        )
        return self._pick(
            (f"PUT {path}", {"Action": "allow"}), (f"PUT {path}", {"Action": "deny"}), (f"DELETE {path}", None)
        )

    def _key(self) -> Write:
        key, value = self._pick(*KEYS), base64.b64encode(b"%d" % self._number()).decode()
        return self._pick(
            (f"PUT /v1/kv/{key}", self._number()),
            (f"PUT /v1/kv/{key}?{self._pick('acquire', 'release')}={self.ids['session']}", self._number()),
            (f"DELETE /v1/kv/{self._pick(key, 'app/?recurse')}", None),
            ("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": txn_key, "Value": value}} for txn_key in KEYS[:2]]),
        )

    def _session(self) -> Write:
        create = ("PUT /v1/session/create", {"Node": self._pick(*NODES), "NodeChecks": []})
        return self._pick(create, create, (f"PUT /v1/session/destroy/{self.ids['session']}", None))

    def _rare(self) -> Write:
        coordinate = {"Vec": [self._number() / 1000] * 8, "Error": 1.0, "Height": 0.001}
        authority = {"Provider": "consul", "Config": {"PrivateKeyType": "ec", "PrivateKeyBits": self._pick(256, 384)}}
        return self._pick(
            (f"PUT /v1/event/fire/{self._pick('deploy', 'deploy', 'other')}", None),
            (f"PUT /v1/query/{self.ids['query']}", {"Name": "q", "Service": {"Service": self._pick(*SERVICES)}}),
            ("PUT /v1/coordinate/update", {"Node": "n1", "Coord": coordinate}),
            ("PUT /v1/connect/ca/configuration", authority),
        )

    def _token(self, **fields: Any) -> dict[str, Any]:
        policies = [{"ID": self.ids[name]} for name in ("rights", "policy")]
        return {"Description": str(self._number()), "Policies": policies, "Roles": [{"ID": self.ids["role"]}], **fields}

    def _rule(self) -> dict[str, Any]:
        return {"AuthMethod": "method", "BindType": "service", "BindName": f"s{self._number()}"}

    def _acl(self) -> Write:
        ids, name = self.ids, self._pick("", "-renamed")
        return self._pick(
            (
                f"PUT /v1/acl/policy/{ids['rights']}",
                {"Name": "rights", "Rules": f"{READ_RULES} {self._pick(*DENIALS)}"},
            ),
            (f"PUT /v1/acl/policy/{ids['policy']}", {"Name": f"policy{name}", "Description": str(self._number())}),
            (f"PUT /v1/acl/role/{ids['role']}", {"Name": f"role{name}", "Policies": [{"ID": ids["policy"]}]}),
            (f"PUT /v1/acl/token/{ids['token']}", self._token()),
            ("PUT /v1/acl/update", {"ID": ids["legacy"], "Name": str(self._number()), "Type": "client"}),
            ("PUT /v1/acl/auth-method/method", {**self._method, "Description": str(self._number())}),
            (f"PUT /v1/acl/binding-rule/{ids['rule']}", self._rule()),
        )
