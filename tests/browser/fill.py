"""Fills a running agent with a cluster as operators have one: `python tests/browser/fill.py [http://127.0.0.1:8500]`.

29 nodes, 60 services with about 200 instances (some in trouble), 480 keys, locks, intentions, config entries, queries
and coordinates. The same seed gives the same cluster.
"""

from __future__ import annotations

import argparse
import base64
import json
import random
import urllib.request
from collections.abc import Iterator
from typing import Any

TXN_MAX = 64
"""Operations that one transaction may hold."""

# name:tags:port:instances
SERVICES = [
    "checkout:http,v2:8080:5",
    "cart:http:8081:4",
    "catalog:http,v3:8082:6",
    "search-api:http,v1:8083:4",
    "payments:http,pci:8443:4",
    "invoices:http:8084:2",
    "pricing:grpc:9090:4",
    "recommendations:grpc,canary:9091:3",
    "inventory:http:8085:4",
    "shipping:http:8086:3",
    "accounts:http:8087:4",
    "sessions:http:8088:3",
    "auth:http,oidc:8089:5",
    "mailer:worker:8090:2",
    "sms:worker:8091:2",
    "notifications:http:8092:3",
    "reviews:http:8093:2",
    "images:http,cdn:8094:5",
    "storefront:http,public:3000:8",
    "admin:http,internal:3001:2",
    "api-gateway:http,public:8000:6",
    "websocket:ws,public:8001:4",
    "graphql:http:4000:4",
    "postgres:primary,replica:5432:5",
    "postgres-analytics:replica:5433:2",
    "redis-cache:cache:6379:6",
    "redis-sessions:cache:6380:3",
    "memcached:cache:11211:4",
    "elasticsearch:search:9200:5",
    "kafka:broker:9092:5",
    "zookeeper:quorum:2181:3",
    "rabbitmq:broker:5672:3",
    "minio:s3:9000:4",
    "clickhouse:olap:8123:3",
    "etl:batch:8095:2",
    "scheduler:cron:8096:2",
    "reports:http:8097:2",
    "fraud-scoring:grpc,ml:9092:3",
    "feature-flags:http:8098:3",
    "geoip:http:8099:2",
    "currency:http:8100:2",
    "tax:http:8101:2",
    "coupons:http:8102:2",
    "loyalty:http:8103:2",
    "wishlist:http:8104:2",
    "prometheus:metrics:9090:2",
    "alertmanager:metrics:9093:3",
    "grafana:dashboards:3002:2",
    "loki:logs:3100:3",
    "tempo:traces:3200:2",
    "vault:secrets:8200:3",
    "registry:docker:5000:2",
    "ci-runner:build:8105:4",
    "nginx-edge:http,public:80:4",
    "dns-forwarder:dns:53:3",
    "ntp:time:123:3",
    "backup:batch:8106:2",
    "status-page:http,public:8107:2",
    "docs:http:8108:2",
]
ROLES = {"edge": 4, "app": 14, "data": 7, "infra": 4}
TROUBLE = {
    ("checkout", 2): ("critical", "HTTP GET http://{address}:8080/health: 503 Service Unavailable Output: no payments"),
    ("payments", 1): (
        "critical",
        "HTTP GET http://{address}:8443/health: 503 Service Unavailable Output: "
        '{"status":"down","reason":"card-network: connection refused","since":"14:02:11"}',
    ),
    ("payments", 3): (
        "critical",
        'Get "http://{address}:8443/health": dial tcp {address}:8443: connect: connection refused',
    ),
    ("elasticsearch", 2): ("warning", "cluster status yellow: 14 unassigned shards on 1 node\nheap 81 % of 16 GiB"),
    ("kafka", 4): ("critical", "TCP connect {address}:9092: connection timed out after 10s"),
    ("recommendations", 0): ("warning", "p99 latency 812 ms is above 500 ms\nmodel 2026-11-30 still loading (61 %)"),
    ("postgres", 2): ("warning", "replication lag 48 s (limit 30 s)\nslot standby_3 retains 2.1 GiB of WAL"),
    ("backup", 0): ("critical", "last successful backup 31 h ago (limit 26 h)"),
}


class Agent:
    """Speaks JSON with the agent."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._open = urllib.request.build_opener(urllib.request.ProxyHandler({})).open

    def send(self, path: str, body: Any = None, method: str = "PUT") -> Any:
        data = json.dumps(body).encode() if body is not None else b""
        request = urllib.request.Request(self._address + path, data=data, method=method)
        with self._open(request, timeout=30) as answer:
            text = answer.read()
        return json.loads(text) if text else None

    def store(self, keys: Iterator[tuple[str, bytes]]) -> int:
        """By transactions; how many there were."""
        rows = [{"KV": {"Verb": "set", "Key": key, "Value": base64.b64encode(value).decode()}} for key, value in keys]
        for start in range(0, len(rows), TXN_MAX):
            self.send("/v1/txn", rows[start : start + TXN_MAX])
        return len(rows)


def fill(address: str) -> str:
    """Everything, in an order that works; what there is now, in words."""
    agent, chance = Agent(address), random.Random(7)
    nodes = fill_nodes(agent, chance)
    instances = fill_services(agent, chance, nodes)
    fill_coordinates(agent, chance, nodes)
    keys = agent.store(key_values(chance))
    fill_locks(agent)
    fill_mesh(agent)
    return f"{len(nodes)} nodes, {len(SERVICES)} services, {instances} instances, {keys} keys"


def fill_nodes(agent: Agent, chance: random.Random) -> dict[str, str]:
    """The nodes by name, with their addresses. `data-07` is down, `app-09` has little room left."""
    nodes = {}
    number = 10
    for role, count in ROLES.items():
        for ordinal in range(1, count + 1):
            name, number = f"{role}-{ordinal:02}", number + 1
            nodes[name] = f"10.20.{1 + number % 3}.{number}"
            meta = {"zone": "abc"[number % 3], "role": role, "instance": chance.choice(["m6i.large", "c6i.xlarge"])}
            down, full = name == "data-07", name == "app-09"
            checks = [
                {"CheckID": "host-alive", "Name": "Host answers", "Status": "critical" if down else "passing",
                 "Output": "no answer to 5 of 5 probes" if down else "5 of 5 probes answered, 0.4 ms"},
                {"CheckID": "disk", "Name": "Disk space", "Status": "warning" if full else "passing",
                 "Output": "/var 91 % full, 3.4 GiB left" if full else "/ 41 % full, /var 38 % full"},
            ]  # fmt: skip
            body = {"Node": name, "Address": nodes[name], "NodeMeta": meta,
                    "Checks": [{"Node": name, **check} for check in checks]}  # fmt: skip
            agent.send("/v1/catalog/register", body)
    return nodes


def fill_services(agent: Agent, chance: random.Random, nodes: dict[str, str]) -> int:
    """Every service on as many nodes as it has instances."""
    total = 0
    for line in SERVICES:
        name, tags, port, count = line.split(":")
        for number, node in enumerate(chance.sample(sorted(nodes), int(count))):
            fine = ("passing", "HTTP GET http://{address}:" + port + "/health: 200 OK Output: ok")
            status, output = TROUBLE.get((name, number), fine)
            identity = f"{name}-{number + 1}"
            service_tags = tags.split(",") if name != "postgres" else ["primary" if number == 0 else "replica"]
            version = f"{chance.randint(1, 9)}.{chance.randint(0, 30)}.{chance.randint(0, 9)}"
            service = {"ID": identity, "Service": name, "Port": int(port), "Tags": service_tags, "Address": nodes[node],
                       "Meta": {"version": version}}  # fmt: skip
            check = {"Node": node, "CheckID": f"service:{identity}", "Name": f"{name} answers", "ServiceID": identity,
                     "Status": status, "Output": output.replace("{address}", nodes[node])}  # fmt: skip
            body = {"Node": node, "Address": nodes[node], "SkipNodeUpdate": True, "Service": service, "Checks": [check]}
            agent.send("/v1/catalog/register", body)
            total += 1
    return total


def fill_coordinates(agent: Agent, chance: random.Random, nodes: dict[str, str]) -> None:
    """Three zones, a few hundred microseconds apart."""
    for name, address in nodes.items():
        zone = int(address.split(".")[2])
        vector = [zone * 0.0006 + chance.random() * 0.0002, chance.random() * 0.0003, *[0.0] * 6]
        coordinate = {"Vec": vector, "Error": 0.2, "Adjustment": 0.0, "Height": 0.0001}
        agent.send("/v1/coordinate/update", {"Node": name, "Coord": coordinate})


def key_values(chance: random.Random) -> Iterator[tuple[str, bytes]]:
    """Configuration as people keep it: text, JSON, an image."""
    for line in SERVICES:
        name, tags, port, count = line.split(":")
        settings = {"port": int(port), "workers": int(count) * 2, "tags": tags.split(","),
                    "timeouts": {"connect_ms": 250, "read_ms": 2000}}  # fmt: skip
        yield f"config/{name}/settings.json", json.dumps(settings, indent=2).encode()
        yield f"config/{name}/log-level", chance.choice([b"info", b"info", b"debug", b"warn"])
        yield f"config/{name}/replicas", count.encode()
        for flag in chance.sample(["dark-mode", "new-search", "shortcut", "gift-cards", "bulk-edit"], 3):
            yield f"flags/{name}/{flag}", chance.choice([b"true", b"false", b"25%"])
        yield f"deploy/{name}/current", f"sha-{chance.randrange(16**10):010x}".encode()
        yield f"deploy/{name}/previous", f"sha-{chance.randrange(16**10):010x}".encode()
    yield "assets/logo.png", b"\x89PNG\r\n\x1a\n" + bytes(chance.randrange(256) for _ in range(900))
    yield "motd", b"Freeze from 24 December to 2 January. Ask in #release before you deploy.\n"
    yield "strange/ключ с пробелом", "значение ✓".encode()
    yield "strange/<b>markup</b>", b"<script>alert(1)</script>"
    yield "strange/100%", b"percent"


def fill_locks(agent: Agent) -> None:
    """Leaders of three services hold a key each."""
    for name, node in (("scheduler", "app-02"), ("etl", "data-01"), ("backup", "infra-01")):
        session = {"Name": f"{name} leader", "Node": node, "NodeChecks": [], "Checks": [], "TTL": "86400s"}
        identity = agent.send("/v1/session/create", session)["ID"]
        agent.send(f"/v1/kv/locks/{name}/leader?acquire={identity}", {"node": node, "pid": 4711})


INTENTIONS = (
    ("storefront", "graphql", "allow", "Pages are made from one schema"),
    ("graphql", "catalog", "allow", ""),
    ("graphql", "cart", "allow", ""),
    ("checkout", "payments", "allow", "The only way to the card network"),
    ("*", "payments", "deny", "PCI zone"),
    ("admin", "postgres", "deny", ""),
    ("checkout", "postgres", "deny", "Orders go through cart"),
    ("accounts", "postgres", "allow", ""),
    ("*", "vault", "deny", ""),
    ("checkout", "vault", "allow", ""),
    ("etl", "clickhouse", "allow", ""),
    ("reports", "clickhouse", "allow", ""),
    ("*", "*", "allow", "Until every team has listed its callers"),
)
CONFIG_ENTRIES = (
    {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
    {"Kind": "service-defaults", "Name": "checkout", "Protocol": "http"},
    {"Kind": "service-defaults", "Name": "catalog", "Protocol": "http"},
    {"Kind": "service-resolver", "Name": "catalog", "ConnectTimeout": "5s", "DefaultSubset": "v3",
     "Subsets": {"v3": {"Filter": '"v3" in Service.Tags'}, "v4": {"Filter": '"v4" in Service.Tags'}},
     "Failover": {"v3": {"Datacenters": ["dc2"]}}},
    {"Kind": "service-splitter", "Name": "catalog",
     "Splits": [{"Weight": 90, "ServiceSubset": "v3"}, {"Weight": 10, "ServiceSubset": "v4"}]},
    {"Kind": "service-router", "Name": "catalog",
     "Routes": [{"Match": {"HTTP": {"PathPrefix": "/search", "Methods": ["GET"]}},
                 "Destination": {"Service": "search-api", "PrefixRewrite": "/"}}]},
    {"Kind": "ingress-gateway", "Name": "shop-gateway",
     "Listeners": [{"Port": 8080, "Protocol": "http",
                    "Services": [{"Name": "storefront", "Hosts": ["shop.example.com"]}]}]},
    {"Kind": "terminating-gateway", "Name": "partners", "Services": [{"Name": "payments"}]},
)  # fmt: skip
QUERIES = (
    {"Name": "postgres-primary", "Service": {"Service": "postgres", "Tags": ["primary"], "OnlyPassing": True},
     "DNS": {"TTL": "10s"}},
    {"Name": "payments", "Service": {"Service": "payments", "OnlyPassing": True,
                                     "Failover": {"NearestN": 2, "Datacenters": ["dc2"]}}},
    {"Name": "near-", "Template": {"Type": "name_prefix_match"},
     "Service": {"Service": "${name.suffix}", "Near": "_agent"}},
)  # fmt: skip


UPSTREAMS = {"storefront": ["graphql", "checkout"], "graphql": ["cart", "catalog", "checkout"], "catalog": [],
             "checkout": ["payments", "vault", "cart", "postgres"], "payments": ["kafka"],
             "admin": ["postgres"]}  # fmt: skip
"""Of the proxies beside each service."""


def fill_mesh(agent: Agent) -> None:
    """Proxies, gateways, intentions, config entries and queries."""
    for name, upstream_names in UPSTREAMS.items():
        upstreams = [
            {"DestinationName": other, "LocalBindPort": 9000 + offset} for offset, other in enumerate(upstream_names)
        ]
        for row in agent.send(f"/v1/catalog/service/{name}", method="GET"):
            proxy = {"DestinationServiceName": name, "DestinationServiceID": row["ServiceID"], "Upstreams": upstreams}
            sidecar = {"ID": f"{row['ServiceID']}-sidecar-proxy", "Service": f"{name}-sidecar-proxy", "Proxy": proxy,
                       "Kind": "connect-proxy", "Port": 21000, "Tags": row["ServiceTags"]}  # fmt: skip
            node = {"Node": row["Node"], "Address": row["Address"], "SkipNodeUpdate": True}
            agent.send("/v1/catalog/register", {**node, "Service": sidecar})
    services = [
        {"ID": "shop-gateway-1", "Service": "shop-gateway", "Kind": "ingress-gateway", "Port": 8080},
        {"ID": "partners-1", "Service": "partners", "Kind": "terminating-gateway", "Port": 8443},
    ]
    for service in services:
        node = {"Node": "edge-03", "Address": "10.20.2.13", "SkipNodeUpdate": True}
        agent.send("/v1/catalog/register", {**node, "Service": service})
    for source, destination, action, description in INTENTIONS:
        path = f"/v1/connect/intentions/exact?source={source}&destination={destination}"
        agent.send(path, {"Action": action, "Description": description})
    for entry in CONFIG_ENTRIES:
        agent.send("/v1/config", entry)
    for query in QUERIES:
        agent.send("/v1/query", query, "POST")


def fill_other(address: str, *, large: bool = True, services: int = 1000, keys: int = 100_000) -> str:
    """A second datacenter: an archive; if `large`, services with five instances each, and one folder of many keys."""
    agent = Agent(address)
    archive = {"Node": "vault-01", "Address": "10.30.0.1", "Service": {"Service": "archive", "Port": 9000}}
    agent.send("/v1/catalog/register", archive)
    if not large:
        return "1 service"
    nodes = [f"host-{number:03}" for number in range(100)]
    for number, node in enumerate(nodes):
        agent.send("/v1/catalog/register", {"Node": node, "Address": f"10.40.0.{number}"})
    operations = [
        {"Service": {"Verb": "set", "Node": nodes[(number * 7 + replica) % 100],
                     "Service": {"ID": f"job-{number:04}-{replica}", "Service": f"job-{number:04}", "Port": 8000,
                                 "Tags": [f"team-{number % 20}"]}}}
        for number in range(services) for replica in range(5)
    ]  # fmt: skip
    for start in range(0, len(operations), TXN_MAX):
        agent.send("/v1/txn", operations[start : start + TXN_MAX])
    key_count = agent.store((f"load/item-{number:06}", b"x") for number in range(keys))
    return f"{services} services, {len(operations)} instances, {key_count} keys"


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("agent", nargs="?", default="http://127.0.0.1:8500")
    parser.add_argument("--large", action="store_true", help="1,000 services and 100,000 keys instead")
    options = parser.parse_args()
    print(fill_other(options.agent) if options.large else fill(options.agent))


if __name__ == "__main__":
    main()
