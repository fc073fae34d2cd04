"""Random writes to the servers' state, using only a few names so that they collide."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from typing import Any, TypeVar

from conformance.differences.families import CHECKS, KEYS, KINDS, NODES, SERVICES
from conformance.differences.messages import ACCESSORS, JUST_BEFORE, NODE_IDS, SECRETS, SNAPSHOT, Json, Request

T = TypeVar("T")


class StateWriter:
    """Generates random requests. A family can use any public method that returns a `Request`."""

    def __init__(self, seed: int, family: str) -> None:
        self.random, self.family = random.Random(seed), family
        self.made: Counter[str] = Counter()

    def one(self, *choices: T) -> T:
        return self.random.choice(choices)

    def few(self, choices: Sequence[Any], least: int = 0) -> list[Any]:
        return self.random.sample(choices, self.random.randint(least, 2))

    def some(self, chance: float, **members: Any) -> Json:
        return {name: value for name, value in members.items() if self.random.random() < chance}

    def name(self, pool: Sequence[str], other_case: float = 0.3) -> str:
        name = self.one(*pool)
        return name.capitalize() if self.family == "case" and self.random.random() < other_case else name

    def node_name(self) -> str:
        return self.one(self.name(NODES[:1], 0.1), NODES[1])

    def new(self, what: str) -> str:
        self.made[what] += 1
        return f"<{what}{self.made[what]}>"

    def old(self, what: str) -> str:
        return f"<{what}{max(1, self.made[what] - self.one(0, 0, 1, 2))}>"

    def index(self) -> object:
        return self.one("<current>", "<current>", "<current>", 0, 1)

    def kv(self) -> Request:
        path, session, cas = f"/v1/kv/{self.one(*KEYS)}", self.old("session"), f"?cas={self.index()}"
        if self.random.random() < 0.3:
            return Request("DELETE", self.one(path, path + cas, path + "?recurse", "/v1/kv/a?recurse"))
        option = self.one(
            "", cas, "?flags=7", f"?acquire={session}", f"?acquire={session}&flags=1", f"?release={session}"
        )
        return Request("PUT", path + option, self.one(None, 1, 2))

    def session(self) -> Request:
        if self.random.random() < 0.3:
            return Request("PUT", f"/v1/session/{self.one('destroy', 'destroy', 'renew')}/{self.old('session')}")
        body = {"Node": self.node_name(), "LockDelay": "0s", "NodeChecks": self.one([], [], [self.name(CHECKS)])}
        body |= self.some(0.4, Behavior=self.one("delete", "release"), Name="job", TTL="1h")
        body |= self.some(0.12, ServiceChecks=[{"ID": self.name(CHECKS)}], Checks=[self.name(CHECKS)])
        return Request("PUT", "/v1/session/create", body, makes=self.new("session"))

    def node(self, meta: str) -> Json:
        return (
            {"Node": self.node_name(), "Address": self.one("10.0.0.1", "10.0.0.1", "10.0.0.2")}
            | self.some(
                0.25,
                ID=self.one(*NODE_IDS),
                TaggedAddresses=self.one({}, {"wan": "10.1.0.1"}),
                **{meta: self.one({}, {"rack": "1"}, {"rack": "2"})},
            )
            | self.some(0 if self.family == "restore" else 0.03, Locality={"Region": "r"})
        )

    def service(self) -> Json:
        name, mode = self.name(SERVICES), {"Mode": self.one("local", "remote")}
        body = {"ID": self.name(["s1", "s2", "s3"]), "Service": name, "Port": self.one(80, 80, 81)} | self.some(
            0.25,
            Tags=self.few([self.name(["v1"]), "v2", "v2"]),
            Address=self.one("10.2.0.1", "fd00::1"),
            Meta=self.one({}, {"v": "1"}),
            Weights={"Passing": self.one(1, 5), "Warning": self.one(0, 1)},
        )
        body |= self.some(0.08, EnableTagOverride=True, TaggedAddresses={"wan": {"Address": "10.3.0.1", "Port": 1}})
        body |= self.some(0.02, SocketPath="/s", Locality={"Region": "r"})
        upstreams = [
            {"DestinationName": other, "LocalBindPort": 9000 + offset}
            | self.some(
                0.1, Datacenter="dc2", DestinationType="prepared_query", Config={"protocol": "http"}, MeshGateway=mode
            )
            for offset, other in enumerate(self.few(SERVICES))
        ]
        proxy = {"DestinationServiceName": name, "Upstreams": upstreams} | self.some(
            0.15, DestinationServiceID="s1", LocalServicePort=80, Mode="transparent", Config={"a": 1}, MeshGateway=mode
        )
        sidecar = {"Kind": "connect-proxy", "Service": f"{name}-proxy", "Proxy": proxy}
        forms: list[Json] = [
            *[{}, sidecar] * 3,
            {"Connect": {"Native": True}},
            {"Kind": "ingress-gateway", "Service": "in"},
            {"Kind": "terminating-gateway", "Service": "out"},
        ]
        return body if self.family in ("kv", "catalog", "peering") else body | self.one(*forms)

    def check(self, service: str) -> Json:
        check = "serfHealth" if self.family == "catalog" and self.random.random() < 0.1 else self.name(CHECKS)
        definition = {self.one("HTTP", "TCP", "GRPC"): "<self>:8500", "Interval": "9s"} | self.some(
            0.3, Timeout="1s", Header={"a": ["b"]}, DeregisterCriticalServiceAfter="1h"
        )
        body = {"CheckID": check, "Name": "check", "Status": self.one("passing", "passing", "warning", "critical")}
        return (
            body
            | self.some(0.5, ServiceID=service)
            | self.some(
                0.12, Output="out", Notes="note", Definition=definition, Type="ttl", ServiceName="db", ExposedPort=1
            )
        )

    def register(self) -> Request:
        body = self.node("NodeMeta") | self.some(0.75, Service=self.service()) | self.some(0.4, SkipNodeUpdate=True)
        service = body.get("Service", {}).get("ID", "s1")
        body |= self.some(0.25, Check=self.check(service), Checks=[self.check(service), self.check(service)])
        return Request("PUT", "/v1/catalog/register", body)

    def deregister(self) -> Request:
        service, check = {"ServiceID": self.name(["s1", "s2", "s3"])}, {"CheckID": self.name(CHECKS)}
        return Request(
            "PUT", "/v1/catalog/deregister", {"Node": self.node_name()} | self.one({}, check, *[service] * 3)
        )

    def operation(self) -> Json:
        verb, node = self.one("set", "set", "set", "cas", "cas", "get", "delete", "delete-cas"), self.node_name()
        index = {"ModifyIndex": self.index()} if "cas" in verb else {}
        if self.random.random() < {"kv": 0.85, "acl": 0.4}.get(self.family, 0):
            verb = self.one(
                verb,
                self.one(
                    "lock",
                    "lock",
                    "unlock",
                    "get-tree",
                    "get-or-empty",
                    "delete-tree",
                    "check-index",
                    "check-session",
                    "check-not-exists",
                ),
            )
            return {
                "KV": {"Verb": verb, "Key": self.one(*KEYS), "Index": self.index(), "Session": self.old("session")}
                | self.some(0.5, Value="MQ==", Flags=7)
            }
        return dict(
            self.one(
                {"Node": {"Verb": verb, "Node": self.node("Meta") | index}},
                {"Service": {"Verb": verb, "Node": node, "Service": self.service() | index}},
                {"Check": {"Verb": verb, "Check": self.check("s1") | {"Node": node} | index}},
            )
        )

    def txn(self) -> Request:
        return Request("PUT", "/v1/txn", [self.operation() for _ in range(self.one(1, 1, 2, 3))])

    def entry(self) -> Request:
        mesh = ["ingress-gateway", "terminating-gateway"] * (3 if self.family == "mesh" else 0)
        kind, other = self.one(*KINDS, *KINDS[:3], *mesh), self.name(SERVICES)
        name = {
            "proxy-defaults": "global",
            "mesh": "mesh",
            "ingress-gateway": "in",
            "terminating-gateway": "out",
            "service-intentions": self.name([*SERVICES, "*"]),
        }.get(kind, self.name(SERVICES))
        cas = self.one("", "", "", f"?cas={self.index()}")
        if self.random.random() < 0.22:
            return Request("DELETE", f"/v1/config/{kind}/{name}{cas}")
        protocol, mode = self.one("http", "http", "http", "tcp", "grpc"), {"Mode": self.one("local", "remote", "none")}
        target = {"Service": other} | self.some(0.2, ServiceSubset="v1")
        subsets = {"Subsets": {"v1": {"Filter": "Service.Meta.v == 1"}, "v2": {"OnlyPassing": True}}}
        failover = self.one(target, {"Datacenters": ["dc2"]}, {"Targets": [target, {"Datacenter": "dc2"}]})
        resolvers: list[Json] = [
            {},
            subsets,
            subsets | {"DefaultSubset": "v1"},
            subsets | {"Failover": {"*": failover}},
            {"Redirect": target | self.some(0.2, Datacenter="dc2")},
        ]
        upstream = self.some(0.4, ConnectTimeoutMs=9, Protocol=protocol, Limits={"MaxConnections": 1}, MeshGateway=mode)
        names = [self.name([service_name]) for service_name in self.few([*SERVICES, "*"], 1)]
        members = {
            "service-defaults": self.some(0.8, Protocol=protocol)
            | self.some(
                0.13,
                MeshGateway=mode,
                ExternalSNI="x.test",
                Mode="transparent",
                MaxInboundConnections=3,
                Destination={"Addresses": ["x.test"], "Port": 443},
                TransparentProxy={"DialedDirectly": True},
                UpstreamConfig=self.one({"Defaults": upstream}, {"Overrides": [{"Name": other} | upstream]}),
            ),
            "proxy-defaults": self.some(0.9, Config={"protocol": protocol})
            | self.some(0.2, MeshGateway=mode, Mode="direct"),
            "service-resolver": self.one(*resolvers)
            | self.some(
                0.15, ConnectTimeout="3s", RequestTimeout="4s", LoadBalancer={"Policy": self.one("maglev", "random")}
            ),
            "service-splitter": {
                "Splits": self.one([{"Weight": 100} | target], [{"Weight": 33.33} | target, {"Weight": 66.67}])
            },
            "service-router": {
                "Routes": [
                    {
                        "Match": {"HTTP": {"PathPrefix": "/a"}},
                        "Destination": target
                        | self.some(0.2, PrefixRewrite="/", NumRetries=2, RequestTimeout="1s", IdleTimeout="2s"),
                    }
                ]
            },
            "ingress-gateway": {
                "Listeners": [
                    {
                        "Port": port,
                        "Protocol": protocol,
                        "Services": [
                            {"Name": service_name} | self.some(0.1, Hosts=["x.test"])
                            for service_name in names[: 1 if protocol == "tcp" else 2]
                        ],
                    }
                    for port in self.few([80, 81], 1)
                ]
            },
            "terminating-gateway": {
                "Services": [
                    {"Name": service_name} | self.some(0.2, SNI="x.test", CAFile="/ca") for service_name in names
                ]
            },
            "service-intentions": {"Sources": [{"Name": service_name} | self.verdict() for service_name in names]},
            "mesh": self.some(0.5, TransparentProxy={"MeshDestinationsOnly": True}),
        }[kind]
        head = {"Kind": kind} | ({} if kind == "mesh" else {"Name": name})
        return Request("PUT", f"/v1/config{cas}", head | members | self.some(0.1, Meta={"a": "b"}))

    def verdict(self) -> Json:
        by_path = self.some(0.2, Permissions=[{"Action": "allow", "HTTP": {"PathPrefix": "/a"}}])
        return (by_path or {"Action": self.one("allow", "deny")}) | self.some(0.2, Description="d")

    def intention(self) -> Request:
        source, destination, path = self.name([*SERVICES, "*"]), self.name([*SERVICES, "*"]), "/v1/connect/intentions"
        exact, by_id = f"{path}/exact?source={source}&destination={destination}", f"{path}/{self.old('intention')}"
        body = {"SourceName": source, "DestinationName": destination} | self.verdict() | self.some(0.2, Meta={"a": "b"})
        if self.random.random() < 0.25:
            return Request("POST", path, body, makes=self.new("intention"))
        return self.one(
            *[Request("PUT", exact, self.verdict())] * 3,
            *[Request("DELETE", exact)] * 2,
            Request("PUT", by_id, body),
            Request("DELETE", by_id),
        )

    def change(self, what: str, create: str, path: str, body: Json) -> Request:
        if self.random.random() < 0.5:
            return Request(create, path, body, makes=self.new(what))
        return self.one(
            *[Request("PUT", f"{path}/{self.old(what)}", body)] * 2, Request("DELETE", f"{path}/{self.old(what)}")
        )

    def query(self) -> Request:
        service = {"Service": self.name(SERVICES)} | self.some(
            0.25,
            OnlyPassing=True,
            Tags=[self.one("v1", "!v1", "V2")],
            NodeMeta={"rack": "1"},
            ServiceMeta={"v": "1"},
            IgnoreCheckIDs=["c1"],
        )
        template = {"Type": "name_prefix_match"} | self.some(0.3, Regexp="^q(.*)$", RemoveEmptyTags=True)
        return self.change(
            "query",
            "POST",
            "/v1/query",
            {"Name": self.one("q1", "q1", "Q1", "q2", "q", ""), "Service": service}
            | self.some(0.25, Session=self.old("session"), Template=template, DNS={"TTL": "5s"}),
        )

    def acl(self) -> Request:
        kind, slot = self.one("policy", "policy", "role", "token", "token"), self.one(0, 1)
        subjects = [
            'key_prefix ""',
            'key_prefix "a/"',
            'key "a/b"',
            'service_prefix ""',
            'service "web"',
            'service "db"',
            'node_prefix ""',
            'node "n1"',
            'session_prefix ""',
        ]
        rules = [
            f'{subject} {{ policy = "{self.one("read", "write", "write", "deny")}" }}'
            for subject in self.random.sample(subjects, 4)
        ]
        links = self.some(
            0.8, Policies=[self.one({"ID": self.old("policy")}, {"Name": name}) for name in self.few(["p1", "p2"], 1)]
        )
        links |= self.some(
            0.2,
            Description="d",
            NodeIdentities=[{"NodeName": "n1", "Datacenter": "dc1"}],
            ServiceIdentities=[
                {"ServiceName": name} | self.some(0.3, Datacenters=self.few(["dc1", "dc2"]))
                for name in self.few(["web", "web", "db"])
            ],
        )
        if kind == "policy":
            body = {"Name": self.one("p1", "p2", "p3"), "Rules": " ".join(rules)}
            return self.change(
                kind, "PUT", "/v1/acl/policy", body | self.some(0.1, Datacenters=self.few(["dc1", "dc2"]))
            )
        if kind == "role":
            return self.change(kind, "PUT", "/v1/acl/role", {"Name": self.one("r1", "r2")} | links)
        links |= self.some(0.3, Roles=[self.one({"ID": self.old("role")}, {"Name": "r1"})]) | self.some(
            0.05, Local=True
        )
        path, ids = f"/v1/acl/token/{ACCESSORS[slot]}", {"AccessorID": ACCESSORS[slot], "SecretID": SECRETS[slot]}
        return self.one(
            *[Request("PUT", "/v1/acl/token", ids | links), Request("PUT", path, links)] * 3,
            Request("DELETE", path),
            Request("PUT", f"{path}/clone", {}),
        )

    def snapshot(self) -> Request:
        if not self.made["snapshot"] or self.random.random() < 0.3:
            return Request("GET", SNAPSHOT, makes=self.new("snapshot"))
        return Request("PUT", SNAPSHOT, self.one(self.old("snapshot"), JUST_BEFORE))
