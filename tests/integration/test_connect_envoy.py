"""`connect envoy -bootstrap` at a -dev agent whose gRPC port was in use."""

import json
import socket
import subprocess

import pytest

from tests.support.addresses import worker_ip
from tests.support.certificates import ServerFiles
from tests.support.platforms import needs_loopback_addresses
from tests.support.processes import OURS, ROOT, AgentProcess
from tests.support.waiting import wait_for

pytestmark = needs_loopback_addresses

ADDRESS = worker_ip("127.0.31.31")


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    words = [*OURS, "agent", "-dev", f"-bind={ADDRESS}", f"-client={ADDRESS}"]
    log = tmp_path_factory.mktemp("envoy") / "log"
    with socket.create_server((ADDRESS, 8502)):
        process = AgentProcess(words, ADDRESS, log, environ={"PYTHONPROFILEIMPORTTIME": "1"}).start()
        try:
            wait_for(lambda: "agent running" in process.log(), timeout_s=60)
            for name, config in (("web", {"envoy_stats_tags": ["a=b"]}), ("odd", {"envoy_tracing_json": "{"})):
                service = {"Name": name, "Connect": {"SidecarService": {"Proxy": {"Config": config}}}}
                assert process.call("PUT", "/v1/agent/service/register", json.dumps(service).encode()).status == 200
            yield process
        finally:
            process.kill()


def command(*flags):
    words = [*OURS, "connect", "envoy", f"-http-addr={ADDRESS}:8500", *flags]
    return subprocess.run(words, capture_output=True, text=True, cwd=ROOT, timeout=60)


@pytest.mark.heavy
def test_bootstrap_uses_bound_port_and_xds_loads_lazily(agent):
    bootstrap = json.loads(command("-bootstrap", "-sidecar-for=web").stdout)
    assert {"tag_name": "a", "fixed_value": "b"} in bootstrap["stats_config"]["stats_tags"]
    (cluster,) = bootstrap["static_resources"]["clusters"]
    socket_address = cluster["loadAssignment"]["endpoints"][0]["lbEndpoints"][0]["endpoint"]["address"][
        "socket_address"
    ]
    assert socket_address["address"] == ADDRESS
    assert socket_address["port_value"] != 8502
    modules = ("pyconsul_agent.wire.xds", "h2.connection")
    assert not any(name in agent.log() for name in modules)
    with socket.create_connection((ADDRESS, socket_address["port_value"]), timeout=60) as connection:
        assert connection.recv(1)
    assert all(name in agent.log() for name in modules)


@pytest.mark.gate
def test_client_certificate_is_inlined_for_envoy(agent, tmp_path):
    files = ServerFiles(tmp_path)
    text = files.certificate.read_text()
    files.certificate.write_text(text, "utf-8-sig", newline="\r\n")
    flags = (f"-grpc-ca-file={files.ca}", f"-client-cert={files.certificate}", f"-client-key={files.key}")
    bootstrap = json.loads(
        command("-bootstrap", "-sidecar-for=web", f"-grpc-addr=https://{ADDRESS}:8503", *flags).stdout
    )
    (cluster,) = bootstrap["static_resources"]["clusters"]
    assert cluster["transport_socket"]["typed_config"]["common_tls_context"]["tls_certificates"] == [
        {"certificate_chain": {"inline_string": text}, "private_key": {"inline_string": files.key.read_text()}}
    ]


@pytest.mark.gate
def test_socket_bootstrap_omits_scheduler_key(agent, tmp_path):
    files = ServerFiles(tmp_path)
    flags = (f"-grpc-ca-file={files.ca}", f"-client-cert={files.certificate}", f"-client-key={files.key}")
    text = command("-bootstrap", "-sidecar-for=web", "-grpc-addr=unix://alloc/grpc.sock", "-address=:1", *flags).stdout
    assert ("trusted_ca" in text, "private_key" in text, str(tmp_path) in text) == (True, False, False)


@pytest.mark.gate
def test_gateway_is_registered_with_readiness_check(agent):
    flags = ("-gateway=ingress", "-register", "-service=edge", f"-address={ADDRESS}:8888")
    bootstrap = json.loads(command("-bootstrap", *flags).stdout)
    (listener,) = bootstrap["static_resources"]["listeners"]
    assert listener["address"] == {"socket_address": {"address": ADDRESS, "port_value": 8888}}
    service = agent.call("GET", "/v1/agent/service/edge").json()
    assert (service["Kind"], service["Port"], bootstrap["node"]["id"]) == ("ingress-gateway", 8888, "edge")
    assert agent.call("GET", "/v1/agent/checks").json()["service:edge"]["Type"] == "tcp"
    command("-bootstrap", "-gateway=api", "-register", "-service=front")
    check = agent.call("GET", "/v1/agent/checks").json()["service:front:xds"]
    assert (check["Type"], check["Status"]) == ("ttl", "critical")


@pytest.mark.heavy_variants
@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ("-gateway=mesh -register -expose-servers", "WAN federation through mesh gateways is not supported"),
        ("-mesh-gateway", "No mesh-gateway services registered"),
        ("-gateway=terminating", "No terminating-gateway services registered"),
        ("-gateway=ingress -register -address=host", "Invalid -address"),
        ("-proxy-id=web", "is not a proxy"),
        ("-sidecar-for=odd", "envoy_tracing_json is not JSON"),
        ("-sidecar-for=web -admin-bind=19000", "Invalid -admin-bind"),
        (f"-sidecar-for=web -grpc-addr=https://{ADDRESS}:8503", "needs -ca-file"),
        ("-sidecar-for=web", "Couldn't find envoy binary"),
    ],
    ids=lambda text: text.replace(ADDRESS, "agent"),
)
def test_usage_error_is_one_line(agent, flags, words):
    done = command("-envoy-binary=/missing", *flags.split())
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (1, "", 1)
    assert words in done.stderr


@pytest.mark.heavy
def test_only_mesh_gateway_defaults_to_short_drain_time(agent):
    def drain_time(*flags):
        words = command("-envoy-binary=echo", *flags).stdout.split()
        return [words[position + 1] for position, word in enumerate(words) if word == "--drain-time-s"]

    assert drain_time("-gateway=mesh", "-register") == ["30"]
    assert drain_time("-gateway=mesh", "--", "--drain-time-s", "5") == ["5"]
    assert drain_time("-sidecar-for=web") == []
    assert agent.call("PUT", "/v1/agent/service/deregister/mesh-gateway").status == 200
