"""`connect envoy -bootstrap` at a -dev agent whose gRPC port was in use."""

import json
import socket
import subprocess

import pytest

from testbed.addresses import own
from testbed.certificates import ServerFiles
from testbed.processes import OURS, ROOT, AgentProcess
from testbed.waiting import wait_for

ADDRESS = own("127.0.31.31")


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


def test_the_bootstrap_names_the_port_that_was_taken_and_xds_is_loaded_only_for_a_connection(agent):
    printed = json.loads(command("-bootstrap", "-sidecar-for=web").stdout)
    assert {"tag_name": "a", "fixed_value": "b"} in printed["stats_config"]["stats_tags"]
    (cluster,) = printed["static_resources"]["clusters"]
    at = cluster["loadAssignment"]["endpoints"][0]["lbEndpoints"][0]["endpoint"]["address"]["socket_address"]
    assert at["address"] == ADDRESS
    assert at["port_value"] != 8502
    modules = ("pyconsul_agent.xds", "pyconsul_agent.wire.xds", "h2.connection")
    assert not any(name in agent.log() for name in modules)
    with socket.create_connection((ADDRESS, at["port_value"]), timeout=60) as connection:
        assert connection.recv(1)
    assert all(name in agent.log() for name in modules)


def test_a_file_with_a_byte_order_mark_is_given_as_text_and_others_by_name(agent, tmp_path):
    files = ServerFiles(tmp_path)
    text = files.certificate.read_text()
    files.certificate.write_text(text, "utf-8-sig", newline="\r\n")
    flags = (f"-grpc-ca-file={files.ca}", f"-client-cert={files.certificate}", f"-client-key={files.key}")
    printed = json.loads(command("-bootstrap", "-sidecar-for=web", f"-grpc-addr=https://{ADDRESS}:8503", *flags).stdout)
    (cluster,) = printed["static_resources"]["clusters"]
    assert cluster["transport_socket"]["typed_config"]["common_tls_context"]["tls_certificates"] == [
        {"certificate_chain": {"inline_string": text}, "private_key": {"filename": str(files.key)}}
    ]


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ("-gateway=mesh", "gateways are not supported"),
        ("-proxy-id=web", "is not a proxy"),
        ("-sidecar-for=odd", "envoy_tracing_json is not JSON"),
        ("-sidecar-for=web -admin-bind=19000", "Invalid -admin-bind"),
        (f"-sidecar-for=web -grpc-addr=https://{ADDRESS}:8503", "needs -ca-file"),
        ("-sidecar-for=web", "Couldn't find envoy binary"),
    ],
    ids=lambda text: text.replace(ADDRESS, "agent"),
)
def test_a_mistake_is_one_line_that_names_it(agent, flags, words):
    done = command("-envoy-binary=/missing", *flags.split())
    assert (done.returncode, done.stdout, done.stderr.count("\n")) == (1, "", 1)
    assert words in done.stderr
