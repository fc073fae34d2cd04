"""The watched paths, at least one per blocking route. Names in braces are IDs that `writes.set_up` creates."""

CACHED_PATHS = (
    "/v1/catalog/services",
    "/v1/catalog/services?node-meta=zone:a",
    "/v1/catalog/service/web",
    "/v1/catalog/service/db?tag=a",
    "/v1/catalog/connect/web",
    "/v1/health/service/web",
    "/v1/health/service/web?passing",
    "/v1/health/service/Web?tag=a",
    "/v1/health/service/db",
    "/v1/health/service/db?node-meta=zone:a",
    "/v1/health/service/local",
    "/v1/health/connect/web",
    "/v1/health/connect/db",
    "/v1/health/ingress/web",
    "/v1/discovery-chain/web",
)
"""The paths that are also watched with `?cached`."""

OF_SERVERS = (
    "/v1/catalog/gateway-services/ingress",
    "/v1/catalog/gateway-services/egress",
    "/v1/catalog/node-services/n1",
    "/v1/catalog/node/n2",
    "/v1/catalog/nodes",
    "/v1/catalog/nodes?node-meta=zone:a",
    "/v1/config/service-defaults",
    "/v1/config/service-defaults/web",
    "/v1/connect/ca/roots",
    "/v1/connect/intentions",
    "/v1/connect/intentions/match?by=destination&name=web",
    "/v1/coordinate/node/n1",
    "/v1/coordinate/nodes",
    "/v1/health/checks/web",
    "/v1/health/checks/db?node-meta=zone:a",
    "/v1/health/node/n1",
    "/v1/health/state/any",
    "/v1/health/state/critical?node-meta=zone:a",
    "/v1/internal/federation-state/dc1",
    "/v1/internal/federation-states",
    "/v1/internal/federation-states/mesh-gateways",
    "/v1/internal/ui/gateway-intentions/egress",
    "/v1/internal/ui/gateway-services-nodes/egress",
    "/v1/internal/ui/health-summary",
    "/v1/internal/ui/node/n1",
    "/v1/internal/ui/nodes",
    "/v1/internal/ui/service-topology/web?kind=",
    "/v1/internal/ui/services",
    "/v1/kv/app/a",
    "/v1/kv/app/b?raw",
    "/v1/kv/app/?recurse",
    "/v1/kv/?keys",
    "/v1/operator/usage",
    "/v1/query",
    "/v1/query/{query}",
    "/v1/session/info/{session}",
    "/v1/session/list",
    "/v1/session/node/n1",
)

OF_THE_AGENT = (
    "/v1/agent/connect/ca/leaf/web",
    "/v1/agent/connect/ca/roots",
    "/v1/agent/service/local",
    "/v1/event/list",
    "/v1/event/list?name=deploy",
)

PEERING_TESTS = "tests/sim/peering/test_blocking_reads.py"
ALWAYS_EMPTY = {
    "/v1/exported-services": f"{PEERING_TESTS}::test_exports_wake",
    "/v1/imported-services": f"{PEERING_TESTS}::test_imports_wake",
    "/v1/peerings": f"{PEERING_TESTS}::test_peerings_and_bundles_wake",
    "/v1/peering/east": f"{PEERING_TESTS}::test_peerings_and_bundles_wake",
}
"""The paths that the random writes never change, each with the test that it wakes."""

CHANGES = "/v1/changes?kind=kv"
"""The journal's path. Its watcher accumulates all the pages that it receives."""

OF_ACLS = (
    "/v1/acl/auth-method/method",
    "/v1/acl/auth-methods",
    "/v1/acl/binding-rule/{rule}",
    "/v1/acl/binding-rules",
    "/v1/acl/info/{legacy}",
    "/v1/acl/list",
    "/v1/acl/policies",
    "/v1/acl/policy/{policy}",
    "/v1/acl/policy/name/policy",
    "/v1/acl/role/{role}",
    "/v1/acl/role/name/role",
    "/v1/acl/roles",
    "/v1/acl/token/{token}",
    "/v1/acl/token/self",
    "/v1/acl/tokens",
)

CONTENDED = "/v1/health/service/web"
"""A path that has several watchers on the client agent, and is changed twice in quick succession."""

ALL_PATHS = (*CACHED_PATHS, *OF_SERVERS, *OF_THE_AGENT, *ALWAYS_EMPTY, CHANGES, *OF_ACLS)
