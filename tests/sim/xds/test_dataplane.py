"""A server answers the gRPC call that consul-k8s waits for, and explains the calls that it does not support."""

from urllib.parse import unquote

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, TrailersReceived

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.wire.grpc import Status
from tests.support.acl_cluster import ROOT, simulate

FEATURES = "dataplane.DataplaneService/GetSupportedDataplaneFeatures"
PORTS = {"grpc": 8502}
EMPTY_MESSAGE = bytes(5)


async def call(site, api, method, token=""):
    """Send an empty request, and return the status, its text and the body."""
    reader, writer = await open_stream(site.env.net, api.node.ip, PORTS["grpc"])
    h2 = H2Connection(H2Configuration(header_encoding="ascii"))
    h2.initiate_connection()
    head = {":method": "POST", ":scheme": "http", ":path": f"/hashicorp.consul.{method}", ":authority": "agent"}
    h2.send_headers(1, [*head.items(), ("content-type", "application/grpc"), ("x-consul-token", token)])
    h2.send_data(1, EMPTY_MESSAGE, end_stream=True)
    writer.write(h2.data_to_send())
    body = b""
    while data := await reader.read(65536):
        for event in h2.receive_data(data):
            if isinstance(event, DataReceived):
                body += event.data
            elif isinstance(event, ResponseReceived | TrailersReceived) and event.stream_ended:
                writer.close()
                headers = dict(event.headers)
                return int(headers["grpc-status"]), unquote(headers.get("grpc-message", "")), body
    pytest.fail("the connection ended without a status")


def test_any_valid_token_gets_an_empty_list_of_features():
    async def scenario(site):
        api = await site.server(ports=PORTS, tokens={"default": ROOT})
        without_permissions = (await api.ok("PUT /v1/acl/token", {}))["SecretID"]
        assert await call(site, api, FEATURES, without_permissions) == (Status.OK, "", EMPTY_MESSAGE)
        assert await call(site, api, FEATURES, "unknown") == (Status.UNAUTHENTICATED, "ACL not found", b"")
        for anonymous in ("", "anonymous"):
            status, text, _ = await call(site, api, FEATURES, anonymous)
            assert (status, text.startswith("An ACL token must be provided")) == (Status.UNAUTHENTICATED, True)

    simulate(scenario)


def test_no_token_is_needed_without_acls():
    async def scenario(site):
        api = await site.server(ports=PORTS, acl={"enabled": False})
        assert await call(site, api, FEATURES) == (Status.OK, "", EMPTY_MESSAGE)

    simulate(scenario)


def test_dataplane_and_login_are_refused_with_the_reason():
    async def scenario(site):
        api = await site.server(ports=PORTS)
        for method, reason in (
            ("dataplane.DataplaneService/GetEnvoyBootstrapParams", "Consul Dataplane is not supported"),
            ("acl.ACLService/Login", "static ACL token"),
        ):
            status, text, _ = await call(site, api, method, ROOT)
            assert (status, reason in text) == (Status.UNIMPLEMENTED, True)

    simulate(scenario)


def test_client_agent_does_not_pass_for_a_server():
    async def scenario(site):
        api = await site.client(await site.server(), ports=PORTS)
        assert (await call(site, api, FEATURES, ROOT))[0] == Status.UNIMPLEMENTED

    simulate(scenario)
