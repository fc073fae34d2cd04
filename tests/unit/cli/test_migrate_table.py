"""`migrate check` knows every refusal: both read `Unsupported`."""

import ast
import re
from pathlib import Path

import pytest

import pyconsul_agent
from pyconsul_agent.server.ca.vault_login import REQUIRED_PARAMS
from pyconsul_agent.state.migration import (
    CATALOG_SYNC_WARNING,
    PRECEDENCE_WARNING,
    REFUSED_ROUTES,
    uncertain_features,
    unsupported_features,
)
from pyconsul_agent.state.schema import ServiceRow
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.acl import ACLAuthMethod, ACLToken
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.config_api_gateway import HTTPRouteConfigEntry
from pyconsul_agent.structs.config_jwt import JWTProviderConfigEntry
from pyconsul_agent.structs.connect_ca import CAConfiguration
from pyconsul_agent.structs.intention import Intention, ServiceIntentionsConfigEntry
from pyconsul_agent.structs.prepared_query import PreparedQuery
from pyconsul_agent.structs.unsupported import SUPPORTED_VAULT_LOGINS, Unsupported
from pyconsul_agent.wire.go.gojson_reader import decode

PACKAGE = Path(pyconsul_agent.__file__).parent
ID = "00000000-0000-4000-8000-000000000001"
JUDGES = ("acl", "agent", "interfaces", "query", "server", "state", "xds", "cli/commands/connect_envoy.py")
"""What judges the contents of a state. Configuration files are judged by the start's own code."""
OF_SETTINGS = ("agent/cloud/", "agent/outgoing/")
REFUSAL = re.compile(r"not supported|not support |too old|Missing mesh:write", re.IGNORECASE)
OTHER_REFUSALS = {
    "Consul has the same": (
        "Tag filtering", "on this endpoint", "filtering not supported", "Wildcard name", "Associating hosts",
        "exporting to all peers", "when using TCP", "Network segments", "Bad LoadBalancer policy",
    ),
    "of a request, not of the state": ("this server does not support", "-node-name", "HTTP Version"),
}  # fmt: skip


def sidecar(address="10.0.0.1", kind="connect-proxy", **proxy):
    service = decode(NodeService, {"Kind": kind, "Service": "web", "Address": address, "Proxy": proxy})
    return "services", ServiceRow("n1", service)


def ca(provider, **config):
    return "ca_config", CAConfiguration(provider=provider, config=config)


def query(**fields):
    return "prepared_queries", decode(PreparedQuery, {"ID": ID, "Name": "q", **fields})


def provider(**cluster):
    keys = {"Remote": {"URI": "https://login.example/keys", "JWKSCluster": cluster}}
    return "config_entries", decode(JWTProviderConfigEntry, {"Name": "login", "JSONWebKeySet": keys})


EXAMPLES = {
    "GATEWAY_KIND": sidecar(kind="later-gateway"),
    "PEER_QUERY": query(Service={"Failover": {"Targets": [{"Peer": "other"}]}}),
    "WAN_FEDERATION": (
        "services",
        ServiceRow("n1", NodeService(kind="mesh-gateway", meta={"consul-wan-federation": "1"})),
    ),
    "EXTENSION": sidecar(EnvoyExtensions=[{"Name": "builtin/lua"}]),
    "PROXY_KEY": sidecar(Config={"envoy_bootstrap_json_tpl": "{}"}),
    "HOST_NAME": sidecar(address="web.test"),
    "JWT_WITHOUT_HTTP": (
        "config_entries",
        decode(ServiceIntentionsConfigEntry, {"Name": "db", "JWT": {"Providers": [{"Name": "login"}]}}),
    ),
    "JWT_KEY_SERVER": provider(DiscoveryType="EDS"),
    "JWT_STRICTER": provider(),
    "CA_PROVIDER": ca("aws-pca"),
    "VAULT_KEY": ca("vault", RootPKINamespace="a"),
    "VAULT_LOGIN": ca("vault", auth_method=[{"type": "aws"}]),
    "AUTH_METHOD": ("acl_auth_methods", ACLAuthMethod(name="iam", type="aws-iam")),
    "ENVOY_JSON": sidecar(Upstreams=[{"Config": {"envoy_cluster_json": "{}"}}]),
    "OLD_ENVOY": sidecar(),
    "DATAPLANE": sidecar(),
    "GRPC_LOGIN": (
        "services",
        ServiceRow("k8s-sync", NodeService(service="a", meta={"external-source": "kubernetes"})),
    ),
    "TEMPLATE": query(Template={"Type": "name_prefix_match"}),
}
TOKEN = "acl_tokens", ACLToken(accessor_id=ID, secret_id=ID)


def make_store(*rows):
    store = Store()
    txn = store.begin(1)
    for table, row in rows:
        txn.put(getattr(txn.tables, table), b"row", row)
    txn.commit()
    return store


def read_sources():
    paths = [path for name in JUDGES for path in (PACKAGE.glob(name if "." in name else f"{name}/**/*.py"))]
    paths_by_name = {path.relative_to(PACKAGE).as_posix(): path for path in paths}
    return {name: path.read_text() for name, path in paths_by_name.items() if not name.startswith(OF_SETTINGS)}


@pytest.mark.parametrize("row", Unsupported, ids=lambda row: row.name)
def test_preview_reports_each_applicable_limitation(row):
    store = make_store(TOKEN, EXAMPLES[row.name])
    assert row.effect in [*unsupported_features(store), *uncertain_features(store)]


def test_supported_features_do_not_block():
    supported_rows = provider(), ca("vault", AuthMethod={"Type": "approle"}), sidecar(Upstreams=[{"Datacenter": "dc2"}])
    assert unsupported_features(make_store(TOKEN, *supported_rows)) == {}
    assert unsupported_features(make_store(EXAMPLES["ENVOY_JSON"])) == {}, "without ACLs no right is missing"
    assert sorted(REQUIRED_PARAMS) == sorted(SUPPORTED_VAULT_LOGINS)


@pytest.mark.parametrize(("accepted", "expected"), [("True", {REFUSED_ROUTES: ["http-route/r"]}), ("False", {})])
def test_route_accepted_only_by_consul_is_listed_as_unsupported(accepted, expected):
    status = {"Conditions": [{"Type": "Accepted", "Status": accepted}]}
    route = decode(HTTPRouteConfigEntry, {"Name": "r", "Rules": [{"Services": [{"Name": "tcp"}]}], "Status": status})
    assert unsupported_features(make_store(("config_entries", route))) == expected


@pytest.mark.parametrize(
    ("auth_method", "description", "expected"),
    [
        ("k8s", 'token created via login: {"component":"sync-catalog"}', {CATALOG_SYNC_WARNING: ["orders"]}),
        ("k8s", 'token created via login: {"component":"client"}', {}),
        ("", "sync-catalog", {}),
    ],
)
def test_kubernetes_catalog_sync_is_incompatible_only_if_it_logs_in(auth_method, description, expected):
    synced_service = NodeService(service="orders", meta={"external-source": "kubernetes"})
    token = ACLToken(accessor_id="a", secret_id="s", auth_method=auth_method, description=description)
    store = make_store(("services", ServiceRow("k8s-sync", synced_service)), ("acl_tokens", token))
    assert unsupported_features(store) == expected


@pytest.mark.parametrize(
    ("to_all", "sources_of_web", "expected"),
    [
        ("allow", {"*": "deny"}, {PRECEDENCE_WARNING: ["api => web"]}),
        ("allow", {"*": "allow"}, {}),
        ("allow", {"*": "deny", "api": "allow"}, {}),
        ("deny", {"*": "allow"}, {}),
    ],
)
def test_call_allowed_only_by_consul_gets_intention_precedence_warning(to_all, sources_of_web, expected, monkeypatch):
    rows = [
        Intention(source_name=name, destination_name="web", action=action) for name, action in sources_of_web.items()
    ]
    rows.append(Intention(source_name="api", destination_name="*", action=to_all))
    monkeypatch.setattr("pyconsul_agent.state.intention.list_all", lambda *_: (1, rows))
    assert unsupported_features(Store()) == expected


def test_every_unsupported_feature_row_is_used_in_an_error():
    text = "".join(read_sources().values())
    assert [row.name for row in Unsupported if f"Unsupported.{row.name}.refusal(" not in text] == []


@pytest.mark.gate
def test_unsupported_errors_come_only_from_table():
    allowed_phrases = [words for group in OTHER_REFUSALS.values() for words in group]
    offenders = []
    for name, text in read_sources().items():
        for node in ast.walk(ast.parse(text)) if REFUSAL.search(text) else ():
            if isinstance(node, ast.Raise | ast.Return | ast.Yield | ast.Call | ast.Assign):
                parts = [child.value for child in ast.walk(node) if isinstance(child, ast.Constant)]
                message = " ".join(part for part in parts if isinstance(part, str))
                if REFUSAL.search(message) and not any(words in message for words in allowed_phrases):
                    offenders.append(f"{name}:{node.lineno}")
    assert not offenders, f"add a row to Unsupported, with its finder: {offenders}"
