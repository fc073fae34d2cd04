"""Central configuration between agents and servers of 1.10 and 1.16. Messages are derived, not recorded."""

import pytest

from pyconsul_agent.server.calls.unsupported_requests import decode_call
from pyconsul_agent.state.service_config import resolve
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.catalog import ConnectProxyConfig, NodeService, Upstream
from pyconsul_agent.structs.central_config import merged_proxy, request_for
from pyconsul_agent.structs.config_requests import ServiceConfigRequest, ServiceConfigResponse
from pyconsul_agent.structs.methods import CONFIG_ENTRY_RESOLVE_SERVICE_CONFIG
from pyconsul_agent.wire.msgpack import decode, encode, pack, unpack
from tests.unit.state.versioned_support import Follower

HTTP = {b"protocol": b"http"}


def peered_service_name(name, peer=b""):
    return {b"ServiceName": {b"Name": name}, b"Peer": peer}


def row(name, config, peer=b""):
    return {b"Upstream": peered_service_name(name, peer), b"Config": config}


def gateway(mode):
    return {b"mesh_gateway": {b"Mode": mode}}


def answer(defaults, **fields):
    state, body = Follower(), pack({"Name": "web", **fields})
    state.entry("service-defaults", "db", Protocol="http")
    state.entry("service-defaults", "web", **defaults)
    decode_call(CONFIG_ENTRY_RESOLVE_SERVICE_CONFIG, body)
    forwarded_body = encode(decode(ServiceConfigRequest, body))
    reply = resolve(state.store, WatchSet(), decode(ServiceConfigRequest, forwarded_body))
    return unpack(unpack(encode(reply)))[b"UpstreamConfigs"]


@pytest.mark.parametrize(("own", "mode"), [("", b"local"), ("remote", b"remote")])
def test_named_upstreams_are_listed_and_inherit_gateway_mode(own, mode):
    overrides = [{"Name": "far", "MeshGateway": {"Mode": "none"}}]
    defaults = {"MeshGateway": {"Mode": "local"}, "UpstreamConfig": {"Overrides": overrides}}
    assert answer(
        defaults,
        UpstreamServiceNames=[peered_service_name(b"db"), peered_service_name(b"plain")],
        MeshGateway={"Mode": own},
    ) == [
        row(b"db", HTTP | gateway(mode)),
        row(b"far", gateway(b"none")),
        row(b"plain", gateway(mode)),
        row(b"*", gateway(mode)),
    ]


def test_transparent_proxy_response_uses_agent_format():
    defaults = {"Mode": "transparent", "UpstreamConfig": {"Defaults": {"Protocol": "http"}}}
    assert answer(defaults, UpstreamServiceNames=None) == [row(b"*", HTTP)]
    assert answer(defaults, Upstreams=None) == answer(defaults, Upstreams=[], UpstreamServiceNames=None) == {b"*": HTTP}


def test_peer_service_is_not_confused_with_local_one():
    defaults = {"UpstreamConfig": {"Overrides": [{"Name": "db", "Peer": "east", "Protocol": "grpc"}]}}
    at_peer = {b"Upstream": peered_service_name(b"db", b"east"), b"Config": {b"protocol": b"grpc"}}
    assert answer(defaults, UpstreamServiceNames=[peered_service_name(b"db")]) == [row(b"db", HTTP), at_peer]
    assert answer(defaults, UpstreamServiceNames=[peered_service_name(b"db", b"east")]) == [at_peer]


@pytest.mark.parametrize(
    "reply",
    [
        {"UpstreamConfigs": {"db": HTTP}},
        {"UpstreamIDConfigs": [{"Upstream": {"ID": "db"}, "Config": HTTP}]},
        {"UpstreamConfigs": [row(b"db", HTTP), row(b"db", {"protocol": "grpc"}, b"east")]},
    ],
)
def test_agent_sends_and_reads_both_formats(reply):
    proxy = ConnectProxyConfig(upstreams=(Upstream(destination_name="db"),))
    request = unpack(encode(request_for(NodeService(proxy=proxy))))
    assert (request[b"Upstreams"], request[b"UpstreamServiceNames"]) == ([b"db"], [peered_service_name(b"db")])
    central = decode(ServiceConfigResponse, pack(pack(reply)))
    assert merged_proxy(proxy, central).upstreams[0].config == {"protocol": "http"}
