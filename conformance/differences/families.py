"""The seed families. Each defines the writes to generate and the reads to compare after every write.

In a read, {n} expands to each node, {s} to each service, {g} to each gateway, {k} to each key, {c} to each config entry
kind and {p} to each local proxy. A read that starts with @ is sent with each of two tokens.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from conformance.differences.messages import SECRETS, Request

NODES, SERVICES, GATEWAYS, CHECKS = ["n1", "n2"], ["web", "db", "api"], ["in", "out"], ["c1", "c2", "c3"]
KEYS = ["a", "a/", "a/b", "a/b/c", "a/B", "ab", "b"]
KINDS = [
    "service-defaults",
    "proxy-defaults",
    "service-resolver",
    "service-splitter",
    "service-router",
    "ingress-gateway",
    "terminating-gateway",
    "service-intentions",
    "mesh",
]

MESH_GATEWAY = "mesh"
PROXIES = ["web-sidecar-proxy", "db-sidecar-proxy", *GATEWAYS]

CATALOG_ROWS = "catalog/nodes catalog/node-services/{n} health/state/any session/list"
CATALOG_VIEWS = """catalog/services catalog/services?node-meta=rack:1 catalog/services?filter=ServicePort==80
    catalog/node/{n} catalog/nodes?node-meta=rack:1 catalog/service/{s} catalog/service/web?tag=v1 health/service/{s}
    health/checks/{s} health/service/web?passing health/service/web?tag=v1&tag=v2 health/service/db?node-meta=rack:1
    health/node/{n} health/service/db?filter=Checks.Status==passing health/state/critical
    health/state/passing?node-meta=rack:1 SRV:{s}.service A:v1.web.service A:{n}.node"""
MESH_ROWS = "config/{c} A:{s}.virtual catalog/gateway-services/{g}"
MESH_VIEWS = """catalog/connect/{s} health/connect/{s} health/ingress/{s} health/service/{g} health/service/{s}
    SRV:web.connect A:web.ingress catalog/services health/connect/web?merge-central-config
    catalog/node-services/n1?merge-central-config"""
CHAIN_VIEWS = """discovery-chain/{s} config/service-defaults/web connect/intentions
    connect/intentions/match?by=destination&name={s} connect/intentions/match?by=source&name=web
    connect/intentions/check?source=web&destination={s} connect/intentions/exact?source=web&destination=db"""
QUERY_VIEWS = "query/q1/execute query/q1x/explain query/q2/execute session/node/{n}"
KV_VIEWS = """kv/{k} kv/a?recurse kv/a/?recurse kv/a/b?recurse kv/a/?keys&separator=/ kv/?keys&separator=/"""
ACL_VIEWS = """acl/policy/name/p1 acl/role/name/r1 @acl/token/self @kv/?recurse @kv/a/b @catalog/services
    @catalog/nodes @health/service/web @health/state/any @catalog/node/n1 @session/list @connect/intentions
    @config/service-defaults"""
UI_VIEWS = """internal/ui/services internal/ui/nodes internal/ui/gateway-services-nodes/{g}
    internal/ui/gateway-intentions/{g} internal/ui/service-topology/{s}?kind="""
PEER_VIEWS = """health/service/{s}?peer=p health/service/web?passing&peer=p health/service/web?tag=v1&peer=p
    SRV:{s}.service.p.peer A:{n}.node.p.peer"""


@dataclass(frozen=True)
class Family:
    """A seed family.

    `writes` are weighted `Writer` methods, `rows` are reads of stored rows, and `views` are all other reads.
    """

    writes: str
    rows: str
    views: str
    length: int = 60
    is_local: bool = False
    """Whether the family registers agent-local services, which servers in the same cluster do not share."""
    is_peered: bool = False
    """Whether each server exports to a peer running the same implementation, where imported rows are read."""


ALL_ROWS = f"{CATALOG_ROWS} {MESH_ROWS}"
FAMILIES = {
    "kv": Family("kv:8 session:4 txn:4 register:2 deregister:1 query:1", f"kv/?recurse query {CATALOG_ROWS}", KV_VIEWS),
    "catalog": Family(
        "register:8 deregister:3 txn:5 session:1 query:2", f"query {CATALOG_ROWS}", f"{CATALOG_VIEWS} {QUERY_VIEWS}"
    ),
    "mesh": Family("register:8 deregister:4 txn:1 entry:6 intention:1", ALL_ROWS, MESH_VIEWS),
    "config": Family("entry:10 intention:3", MESH_ROWS, CHAIN_VIEWS),
    "case": Family(
        "register:8 deregister:3 txn:2 session:1 entry:4 intention:1",
        ALL_ROWS,
        f"{CATALOG_VIEWS} health/connect/{{s}} health/service/Web catalog/service/Web {CHAIN_VIEWS}",
    ),
    "ui": Family("register:8 deregister:4 entry:4 intention:2", ALL_ROWS, UI_VIEWS),
    "acl": Family(
        "acl:10 kv:2 register:3 deregister:1 txn:2 session:1 entry:1 intention:1",
        f"acl/policies acl/roles acl/tokens kv/?recurse config/{{c}} {CATALOG_ROWS}",
        ACL_VIEWS,
    ),
    "restore": Family(
        "snapshot:4 register:6 deregister:2 entry:5 intention:1 kv:2 session:1 query:1",
        f"kv/?recurse query {ALL_ROWS}",
        "health/service/{s} health/connect/{s} health/ingress/{s} discovery-chain/{s} connect/intentions",
        length=40,
    ),
    "later": Family(
        "later_register:6 later_entry:8 entry:2 deregister:2",
        f"{ALL_ROWS} config/exported-services config/jwt-provider",
        "discovery-chain/{s} health/connect/{s} health/connect/web?merge-central-config connect/intentions",
        length=40,
    ),
    "agent": Family(
        "local:8 local_check:3 local_end:2 entry:2", "agent/checks", "agent/services", length=25, is_local=True
    ),
    "local": Family(
        "own_service:5 own_check:4 own_removal:2 ttl_report:6 maintenance:2 override:2 reload:3",
        "agent/checks SYNCED:health/state/any SYNCED:catalog/service/web SYNCED:catalog/service/db",
        "agent/services agent/health/service/name/web agent/health/service/id/db",
        length=24,
        is_local=True,
    ),
    "envoy": Family(
        "local:5 local_end:1 entry:8 intention:3 instance:4", "agent/checks", "ENVOY:{p}", length=25, is_local=True
    ),
    "jwt": Family("jwt_provider:1 jwt_intentions:4", "config/jwt-provider", "ENVOY:{p}", length=22, is_local=True),
    "api": Family(
        "http_route:8 tcp_route:2 api_resolver:2 instance:3", "agent/checks", "ENVOY:edge", length=25, is_local=True
    ),
    "sites": Family(
        "mesh_gateway:2 site_sidecar:4 site_entry:9 export:2 instance:3",
        "config/exported-services",
        f"ENVOY:web-sidecar-proxy ENVOY:db-sidecar-proxy ENVOY:{MESH_GATEWAY}",
        length=20,
        is_local=True,
        is_peered=True,
    ),
    "transparent": Family(
        "transparent_sidecar:3 transparent_instance:3 transparent_entry:4 transparent_intention:3 destination:5",
        "agent/checks",
        "ENVOY:{p}",
        length=25,
        is_local=True,
    ),
    "peering": Family(
        "register:8 deregister:3 txn:2 export:2",
        f"config/exported-services {CATALOG_ROWS}",
        PEER_VIEWS,
        length=30,
        is_peered=True,
    ),
}
POOLS = {"{n}": NODES, "{s}": SERVICES, "{g}": GATEWAYS, "{k}": KEYS, "{c}": KINDS, "{p}": PROXIES}


def make_read(text: str, token: str = "") -> Request:
    """Build the read request for `/v1/path`, `A:name`, `SRV:name`, `SYNCED:path` or `ENVOY:proxy`."""
    method, path = ("GET", text) if text.startswith("/") else text.split(":", 1)
    return Request(method, path, token=token, route=text)


def family_reads(family: str) -> list[Request]:
    """Return the reads that follow each write."""
    reads = []
    for is_stored, routes in ((True, FAMILIES[family].rows), (False, FAMILIES[family].views)):
        for route in routes.split():
            bare = re.sub(r"\?.*|/(\{.\}|web|Web|db|n1|any|passing|critical)\b|/\{.\}", "", route)
            mark = next((mark for mark in POOLS if mark in route), "{}")
            for name in POOLS.get(mark, [""]):
                text = ("" if route[0].isupper() else "/v1/") + route.lstrip("@").replace(mark, name)
                tokens = SECRETS if route[0] == "@" else [""]
                reads += [replace(make_read(text, token), route=bare, stored=is_stored) for token in tokens]
    return reads
