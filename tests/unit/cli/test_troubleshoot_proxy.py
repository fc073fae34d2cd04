"""`troubleshoot proxy` and `troubleshoot upstreams` against responses of Envoy's admin API."""

import json

import pytest

from pyconsul_agent.tls.issuing import load_certificate
from tests.support.api_gateway import certificate
from tests.unit.cli.golden_support import CLOSED, server
from tests.unit.cli.versioned_support import consul


def listener(identifier, *chains, host="127.0.0.1", direction="OUTBOUND"):
    body = {
        "name": f"{identifier}:{host}:1",
        "address": {"socket_address": {"address": host, "port_value": 1}},
        "traffic_direction": direction,
        "filter_chains": chains,
    }
    return {"name": body["name"], "active_state": {"listener": body}}


def chain(*addresses, **config):
    ranges = [{"address_prefix": address} for address in addresses]
    return {"filter_chain_match": {"prefix_ranges": ranges}, "filters": [{"typed_config": config}]}


def cluster_status(name, **health):
    return {"name": name, "host_statuses": [{"health_status": health}]}


SPLIT = {"route": {"weighted_clusters": {"clusters": [{"name": "up"}, {"name": "ejected"}]}}}
LISTENERS = [
    listener("public_listener", chain(cluster="local_app"), direction="INBOUND"),
    listener("prepared_query:db", chain(cluster="both"), host="::1"),
    listener("split", chain(rds={"route_config_name": "split"})),
    listener("unrouted", chain(rds={"route_config_name": "absent"})),
    listener("outbound_listener", chain("240.0.0.1", cluster="up"), chain("10.0.0.9", cluster="passthrough~up")),
    {"name": "busy:127.0.0.1:2", "error_state": {"details": "cannot bind"}},
]
CLUSTERS = [
    {"name": "up"},
    {"name": "ejected"},
    {"name": "both", "cluster_type": {"typed_config": {"clusters": ["ejected", "up"]}}},
    {"name": "passthrough~up", "type": "ORIGINAL_DST"},
]
ADMIN = {
    "/config_dump": {
        "configs": [
            {"dynamic_active_clusters": [{"cluster": cluster} for cluster in CLUSTERS]},
            {"dynamic_listeners": LISTENERS},
            {"dynamic_route_configs": [{"route_config": {"name": "split", "virtual_hosts": [{"routes": [SPLIT]}]}}]},
        ]
    },
    "/clusters": {
        "cluster_statuses": [
            cluster_status("up", eds_health_status="HEALTHY"),
            cluster_status("ejected", eds_health_status="HEALTHY", failed_outlier_check=True),
        ]
    },
    "/certs": {"certificates": [{"cert_chain": [{"expiration_time": "2020-01-01T00:00:00Z"}]}]},
    "/stats": {"stats": [{"name": "listener_manager.lds.update_rejected", "value": 2}, {"histograms": {}}]},
}


def troubleshoot(*words, responses=ADMIN):
    with server(lambda method, target, *_: (200, responses.get(target.partition("?")[0], []))) as admin:
        return consul(CLOSED, "troubleshoot", *words, f"-envoy-admin-endpoint={admin}")


def test_upstreams_are_listed_by_id_and_by_address():
    assert troubleshoot("upstreams")[1].splitlines() == [
        "==> Upstreams (explicit upstreams only) (3)",
        "prepared_query:db",
        "split",
        "unrouted",
        "",
        "==> Upstream IPs (transparent proxy only) (2)",
        "IPs        Virtual  Cluster Names",
        "240.0.0.1  true     up",
        "10.0.0.9   false    passthrough~up",
    ]


@pytest.mark.parametrize(
    ("flag", "failures"),
    [
        ("-upstream-envoy-id=prepared_query:db", []),
        ("-upstream-ip=240.0.0.1", []),
        ("-upstream-ip=10.0.0.9", []),
        ("-upstream-ip=240.0.0.2", ['No listener for upstream "240.0.0.2"']),
        ("-upstream-envoy-id=split", ['No healthy endpoints for cluster "ejected" for upstream "split"']),
        ("-upstream-envoy-id=unrouted", ['No route for upstream "unrouted"', "No clusters found on route or listener"]),
    ],
)
def test_each_broken_component_is_reported(flag, failures):
    code, out, _ = troubleshoot("proxy", flag, "-format=json")
    assert code == 1 and ("Upstream resources are valid" in out) == (not failures)
    assert [result["Message"] for result in json.loads(out) if not result["Success"]] == [
        "Certificate chain expired at 2020-01-01T00:00:00Z",
        "Envoy is not connected to its agent, so it gets no updates",
        "Envoy has 2 rejected configurations",
        'Listener "busy:127.0.0.1:2" was rejected: cannot bind',
        *failures,
    ]


def test_missing_upstream_or_wrong_admin_endpoint_exits_1_with_reason():
    for (code, out, err), words in (
        (troubleshoot("proxy"), "-upstream-envoy-id OR -upstream-ip is required"),
        (troubleshoot("upstreams", responses={}), "is not Envoy's admin API"),
        (troubleshoot("upstreams", responses={"/config_dump": {}}), "is not Envoy's configuration"),
        (consul(CLOSED, "troubleshoot", "upstreams", "-envoy-admin-endpoint=19000"), "is not host:port"),
    ):
        assert (code, out) == (1, "") and words in err


def gateway_responses(listeners, clusters, routes=()):
    sections = [
        {"dynamic_active_clusters": [{"cluster": {"name": cluster}} for cluster in clusters]},
        {"dynamic_listeners": listeners},
        {"dynamic_route_configs": [{"route_config": {"name": "80", "virtual_hosts": [{"routes": routes}]}}]},
    ]
    statuses = [
        cluster_status(cluster, eds_health_status="UNHEALTHY" if "sick" in cluster else "HEALTHY")
        for cluster in clusters
    ]
    return {**ADMIN, "/config_dump": {"configs": sections}, "/clusters": {"cluster_statuses": statuses}}


def by_server_name(name, **config):
    return {"filter_chain_match": {"server_names": [name]}, "filters": [{"typed_config": config}]}


SHOP, SICK = "v1.shop.default.dc1.internal.x.consul", "sick.default.dc1.internal.x.consul"
GATEWAYS = {
    "api": gateway_responses(
        [listener("http", chain(rds={"route_config_name": "80"}, stat_prefix="ingress_upstream_80"))],
        [SHOP, SICK],
        [{"route": {"cluster": SHOP}}, {"route": {"cluster": SICK}}, {"direct_response": {"status": 503}}],
    ),
    "mesh": gateway_responses(
        [listener("lan", by_server_name("*.dc1.internal.x.consul", cluster="*.dc1.internal.x.consul"), direction="")],
        [SHOP, SICK, "dc2.internal.x.consul"],
    ),
    "terminating": gateway_responses(
        [listener("default", *(by_server_name(name, cluster=name) for name in (SHOP, SICK)), {}, direction="INBOUND")],
        [SHOP, SICK],
    ),
}


@pytest.mark.parametrize("kind", GATEWAYS)
def test_gateway_upstreams_are_its_services(kind):
    def checked(name):
        return troubleshoot("proxy", f"-upstream-envoy-id={name}", responses=GATEWAYS[kind])[1]

    report = json.loads(troubleshoot("upstreams", "-format=json", responses=GATEWAYS[kind])[1])
    assert report["Upstreams"] == ["sick", "v1.shop"]
    assert "Upstream resources are valid" in checked("shop")
    assert "Upstream resources are valid" in checked("v1.shop")
    assert "No healthy endpoints" in checked("sick")
    assert "No listener" in checked("hop")


@pytest.mark.parametrize(("updates", "words"), [(0, "has received no configuration"), (1, "✓ Envoy is connected")])
def test_envoy_counts_as_connected_only_after_first_config_update(updates, words):
    stats = [
        {"name": "control_plane.connected_state", "value": 1},
        {"name": "cluster_manager.cds.update_success", "value": updates},
    ]
    assert words in troubleshoot("proxy", "-upstream-ip=240.0.0.1", responses={**ADMIN, "/stats": {"stats": stats}})[1]


@pytest.mark.parametrize(("upstream", "code"), [("-upstream-ip=240.0.0.1", 0), ("-upstream-envoy-id=unrouted", 1)])
@pytest.mark.parametrize("output", ["pretty", "json"])
def test_exit_code_says_whether_every_check_has_passed(upstream, code, output):
    stats = [
        {"name": name, "value": 1} for name in ("control_plane.connected_state", "cluster_manager.cds.update_success")
    ]
    dump = json.loads(json.dumps(ADMIN["/config_dump"]).replace('"error_state"', '"ignored"'))
    responses = {**ADMIN, "/stats": {"stats": stats}, "/certs": {"certificates": [{}]}, "/config_dump": dump}
    assert troubleshoot("proxy", upstream, f"-format={output}", responses=responses)[0] == code


def test_only_active_config_certificates_are_checked():
    text = certificate("shop")["Certificate"]
    serial = load_certificate(text).serial_number
    socket = {"typed_config": {"tls_certificates": [{"certificate_chain": {"inline_string": text}}]}}
    tls_gateway = gateway_responses([listener("db", {**chain(cluster="db"), "transport_socket": socket})], ["db"])

    def first_line(responses, *expiries):
        rows = [
            {"path": "<inline>", "serial_number": f"{number:x}", "expiration_time": f"{year}-01-01T00:00Z"}
            for number, year in expiries
        ]
        certs_response = {"certificates": [{"cert_chain": [row]} for row in rows]}
        output = troubleshoot("proxy", "-upstream-envoy-id=db", responses={**responses, "/certs": certs_response})[1]
        return output.splitlines()[1]

    assert first_line(tls_gateway, (serial, 2999), (7, 2020)) == " ✓ Certificates are valid"
    assert "expired" in first_line(tls_gateway, (serial, 2020), (7, 2999))
    assert first_line(tls_gateway) == first_line(gateway_responses([], [])) == " ! No certificates found"
    assert first_line(GATEWAYS["mesh"]) == " ✓ This proxy needs no certificates"
