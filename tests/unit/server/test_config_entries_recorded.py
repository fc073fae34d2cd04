"""The recorded scenario of routers, splitters and resolvers: what is taken or refused, and the compiled chains."""

import json
from pathlib import Path

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.http.config import decode_entry
from pyconsul_agent.state import config_entry
from pyconsul_agent.state.config_rules import validate_entry
from pyconsul_agent.state.discovery_chain import CompileRequest
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.discovery_chain import DiscoveryChainRequest
from pyconsul_agent.wire.go import gojson, mapstructure

GOLDEN = Path(__file__).resolve().parents[3] / "conformance" / "golden" / "http"
NAME = "config/discovery-chain"


def recorded_steps():
    scenario = json.loads((GOLDEN / "scenarios" / f"{NAME}.json").read_text())["steps"]
    transcript = json.loads((GOLDEN / "transcripts" / f"{NAME}.json").read_text())["steps"]
    return list(zip([step for step in scenario if "do" in step], transcript, strict=True))


def trust_domain(chain):
    name = next(iter(chain["Targets"].values()))["Name"]
    return name.partition(".internal.")[2]


def write(store, index, method, path, body):
    """The text of a refusal, or "" when it was taken."""
    try:
        with store.begin(index) as txn:
            if method == "PUT":
                config_entry.put(txn, validate_entry(decode_entry(body)))
            else:
                config_entry.delete(txn, *path.removeprefix("/v1/config/").split("/"))
    except (RPCError, ValueError) as error:
        return str(error)
    return ""


def compile_chain(store, path, body, chain):
    overrides, _ = mapstructure.decode(DiscoveryChainRequest, body or {})
    name, _, query = path.removeprefix("/v1/discovery-chain/").partition("?")
    compile_request = CompileRequest(
        service=name,
        datacenter="dc2" if "compile-dc=dc2" in query else "dc1",
        trust_domain=trust_domain(chain),
        mesh_gateway=overrides.override_mesh_gateway.mode,
        protocol=overrides.override_protocol,
        connect_timeout=overrides.override_connect_timeout,
        with_partitions=True,
    )
    return json.loads(gojson.encode(config_entry.discovery_chain(store, WatchSet(), compile_request)[1]))


def test_chain_compilation_and_validation_match_recording():
    store, compared_count, rejected_count = Store(), 0, 0
    for index, (step, recording) in enumerate(recorded_steps(), 10):
        method, path = step["do"].split(" ", 1)
        if path.startswith("/v1/config") and method in ("PUT", "DELETE"):
            text = write(store, index, method, path, step.get("json"))
            if recording["status"] == 200 or "is not a valid expression" in recording["body"]["text"]:
                assert text == "", step  # the endpoint checks filters, not the store
            elif "circular" in text:
                assert text.startswith("detected circular resolver redirect: [loop")
            else:
                assert text == recording["body"]["text"]
                rejected_count += 1
        elif "discovery-chain" in path and isinstance((recording["body"] or {}).get("json"), dict):
            chain = recording["body"]["json"]["Chain"]
            del chain["AutoVirtualIPs"], chain["ManualVirtualIPs"]  # the HTTP API adds them
            assert compile_chain(store, path, step.get("json"), chain) == chain
            compared_count += 1
    assert (compared_count, rejected_count) == (9, 9)


def test_stored_entry_matches_recording():
    store, compared_count = Store(), 0
    for index, (step, recording) in enumerate(recorded_steps(), 10):
        method, path = step["do"].split(" ", 1)
        if method == "PUT" and path == "/v1/config":
            write(store, index, method, path, step["json"])
        elif method == "GET" and path.startswith("/v1/config/") and recording["status"] == 200:
            _, entry = config_entry.get(store, WatchSet(), *path.removeprefix("/v1/config/").split("/"))
            ours, theirs = json.loads(gojson.encode(entry)), recording["body"]["json"]
            for row in (ours, theirs):
                row.pop("CreateIndex"), row.pop("ModifyIndex")
            del theirs["Hash"]  # the endpoint adds it, and conformance/http compares it
            assert ours == theirs
            assert list(ours) == list(theirs)
            compared_count += 1
    assert compared_count == 4


def splitter_chain(count):
    entries = [{"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}]
    entries += [
        {"Kind": "service-splitter", "Name": f"s{level}", "Splits": [{"Weight": 100, "Service": f"s{level + 1}"}]}
        for level in reversed(range(count))
    ]
    return entries


@pytest.mark.gate
def test_deep_splitter_chain_is_rejected_before_stack_overflow():
    store, texts = Store(), set()
    for index, body in enumerate(splitter_chain(150), 1):
        texts.add(write(store, index, "PUT", "", body))
    assert len(texts) == 2
    assert all("too many splitters in a row" in text for text in texts if text)


@pytest.mark.heavy
def test_exponential_splits_are_rejected():
    store = Store()
    assert write(store, 1, "PUT", "", splitter_chain(0)[0]) == ""
    texts = []
    for level in reversed(range(30)):
        halves = [{"Weight": 50, "Service": f"s{level + 1}"}, {"Weight": 50, "Service": f"t{level + 1}"}]
        for name in ("s", "t"):
            body = {"Kind": "service-splitter", "Name": f"{name}{level}", "Splits": halves}
            texts.append(write(store, 100 - level, "PUT", "", body))
    assert any("has too many splits" in text for text in texts)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({"Kind": "service-router", "Name": "r", "Routes": [{"Destination": {"PrefixRewrite": "/"}}]},
         "Route[0] cannot make use of PrefixRewrite without configuring either PathExact or PathPrefix"),
        ({"Kind": "service-router", "Name": "r", "Routes": [{"Match": {"HTTP": {"Methods": ["get", "GET"]}}}]},
         'Route[0] Methods contains "GET" more than once'),
        ({"Kind": "service-splitter", "Name": "s", "Splits": [{"Weight": 50}, {"Weight": 50, "Service": "s"}]},
         'split destination occurs more than once: service="s", subset="", namespace="", partition=""'),
        ({"Kind": "service-resolver", "Name": "r", "Failover": {"v9": {"Service": "x"}}},
         'Bad Failover["v9"]: not a valid subset subset'),
        ({"Kind": "service-resolver", "Name": "r", "LoadBalancer": {"Policy": "x"}},
         'Bad LoadBalancer policy: "x" is not supported'),
        ({"Kind": "ingress-gateway", "Name": "g", "Listeners": [{"Port": 1, "Services": [{"Name": "*"}]}]},
         "Wildcard service name is only valid for protocol = 'http' (listener on port 1)"),
        ({"Kind": "terminating-gateway", "Name": "g", "Services": [{"Name": "a"}, {"Name": "a"}]},
         'Service "a" was specified more than once within a namespace'),
        ({"Kind": "service-intentions", "Name": "d", "Sources": [{"Name": "a", "Action": "maybe"}]},
         "Sources[0].Action must be set to 'allow' or 'deny'"),
        ({"Kind": "service-intentions", "Name": "d"}, "At least one source is required"),
        ({"Kind": "service-defaults", "Name": "*"},
         "service-defaults name must be the name of a service, and not a wildcard"),
        ({"Kind": "mesh", "Meta": {"k" * 129: "v"}},
         f'1 error occurred:\n\t* Meta key "{"k" * 129}" exceeds maximum length 128\n\n'),
    ],
)  # fmt: skip
def test_invalid_entry_errors_match_consul(body, text):
    with pytest.raises(RPCError) as refusal:
        validate_entry(decode_entry(body))
    assert str(refusal.value) == text
