"""Commands and flags that came after Consul 1.10, against an agent in this process."""

import hashlib
import json
import signal
import socket
import sys
import tarfile

import pytest

from pyconsul_agent.sync import Agent
from pyconsul_agent.version import VERSION
from pyconsul_agent.wire.snapshot import Checksums, decode_meta, encode_meta
from tests.unit.cli.golden_support import CLOSED, server
from tests.unit.cli.snapshot_support import SNAP_B
from tests.unit.cli.versioned_support import consul


@pytest.fixture(scope="module")
def address():
    with Agent(node_name="n1") as agent:
        yield str(agent.http)


def test_version_prints_presented_and_pyconsul_versions(monkeypatch):
    assert consul(CLOSED, "version", PYCONSUL_PRESENT_VERSION="1.16.4")[1].startswith("Consul v1.16.4\nBuild Date")
    assert "Must be one of" in consul(CLOSED, "version", PYCONSUL_PRESENT_VERSION="3")[2]
    monkeypatch.setattr(sys, "argv", ["/usr/bin/pyconsul"])
    assert consul(CLOSED, "version")[1].startswith(f"Consul v1.22.0\npyconsul v{VERSION}\n")
    assert json.loads(consul(CLOSED, "version", "-format=json")[1])["PyconsulVersion"] == VERSION


def test_members_are_filtered(address):
    assert "\nn1 " in consul(address, "members", "-filter", "Tags.role == consul and Status == 1")[1]
    assert consul(address, "members", "-filter", "Name != n1") == (2, "", "")
    assert 'Selector "Bogus" is not valid' in consul(address, "members", "-filter", "Bogus == 1")[2]


def test_watch_applies_filter(address, monkeypatch):
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    for name, expected in (("consul", {"consul": []}), ("web", {})):
        assert json.loads(consul(address, "watch", "-type=services", f"-filter=ServiceName=={name}")[1]) == expected


def test_snapshot_saved_with_append_filename_can_be_decoded(address, tmp_path):
    consul(address, "kv", "put", "k", "v")
    (tmp_path / "web.json").write_text('{"Kind": "service-defaults", "Name": "web"}')
    consul(address, "config", "write", tmp_path / "web.json")
    assert consul(address, "snapshot", "save", "-append-filename=status,node,dc,version", tmp_path / "b.snap")[0] == 0
    lines = consul(CLOSED, "snapshot", "decode", tmp_path / "b-1.22.0-dc1-n1-leader.snap")[1].splitlines()
    records = {record["Type"]: record["Data"] for record in map(json.loads, lines)}
    assert (records["KVS"]["Key"], records["KVS"]["Value"]) == ("k", "dg==")
    assert (records["Register"]["Node"], records["ConfigEntry"]["Entry"]["Name"]) == ("n1", "web")


def test_snapshot_decode_prints_records_and_rejects_damage(tmp_path):
    header, *records = map(json.loads, consul(CLOSED, "snapshot", "decode", SNAP_B)[1].splitlines())
    inspection = json.loads(consul(CLOSED, "snapshot", "inspect", "-format=json", SNAP_B)[1])
    assert (header["Type"], header["Data"]["ID"]) == ("SnapshotHeader", inspection["Meta"]["ID"])
    assert len(records) == sum(stat["Count"] for stat in inspection["Stats"])
    (tmp_path / "cut").write_bytes(SNAP_B.read_bytes()[:-40])
    assert consul(CLOSED, "snapshot", "decode", tmp_path / "cut")[:2] == (1, "")


def test_snapshot_inspect_reads_and_verifies_a_raft_state_file(tmp_path):
    with tarfile.open(SNAP_B) as archive:
        meta, _ = decode_meta(archive.extractfile("meta.json").read())
        state = archive.extractfile("state.bin").read()
    expected = consul(CLOSED, "snapshot", "inspect", SNAP_B)

    def inspect(content):
        (tmp_path / "state.bin").write_bytes(content)
        return consul(CLOSED, "snapshot", "inspect", tmp_path / "state.bin")

    assert inspect(SNAP_B.read_bytes()) == expected, "an archive may have any name"
    assert "meta.json" in inspect(state)[2]
    (tmp_path / "meta.json").write_bytes(encode_meta(meta, Checksums(sha256=hashlib.sha256(state).digest())))
    assert inspect(state) == expected
    assert "is damaged" in inspect(state[:-1])[2]


def test_ports_are_reported_open_or_closed(address):
    host, _, port = address.rpartition(":")
    with socket.socket() as unused_socket:
        unused_socket.bind((host, 0))
        closed = unused_socket.getsockname()[1]
        assert consul(address, "troubleshoot", "ports", f"-ports={port},{closed}")[1].splitlines() == [
            f"TCP: Port {port} on {host} is open.",
            f"TCP: Port {closed} on {host} is closed, unreachable, or the connection timed out.",
        ]


def test_transfer_leader_sends_target_and_reports_failure(address):
    expected_request = ("POST", "/v1/operator/raft/transfer-leader?id=x")
    with server(lambda method, target, *_: (200, {"Success": (method, target) == expected_request})) as other:
        assert consul(other, "operator", "raft", "transfer-leader", "-id=x") == (0, "Success\n", "")
    assert "there is no other voter" in consul(address, "operator", "raft", "transfer-leader")[2]


def test_usage_error_names_required_version():
    with server(lambda *_: (404, {})) as old:
        code, _, err = consul(old, "operator", "usage", "instances")
    assert code == 1 and "Consul 1.15 or later" in err


def test_multi_datacenter_usage_includes_totals(address):
    assert "Services      Service instances\n1             0\n" in consul(address, "operator", "usage", "instances")[1]
    usage = {"Usage": {f"dc{count}": {"ConnectServiceInstances": {"mesh-gateway": count}} for count in (2, 1)}}
    with server(lambda method, target, *_: (200 if "global" in target else 400, usage)) as other:
        assert consul(other, "operator", "usage", "instances", "-all-datacenters", "-connect")[1].splitlines() == [
            "Connect Services",
            "Datacenter      Type              Service instances",
            "dc1             mesh-gateway      1",
            "dc2             mesh-gateway      2",
            "",
            "Total                             3",
        ]


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("troubleshoot ports -ports=65536", "Invalid port '65536' in -ports"),
        ("troubleshoot ports -host=unix:///x", "A host is required"),
        ("snapshot save -append-filename=day x", "-append-filename cannot contain 'day'"),
        ("operator usage instances -billable -connect", "Cannot specify both"),
        ("operator raft transfer-leader server2", "specify the server with -id"),
        ("watch -type=key -key=k -filter=x", "Invalid parameters: [filter]"),
    ],
)
def test_invalid_flag_value_exits_1_without_contacting_agent(words, text):
    code, out, err = consul(CLOSED, *words.split())
    assert (code, out) == (1, "") and text in err


def test_envoy_bootstrap_without_a_grpc_port_fails_only_with_latest():
    service = {"name": "web", "connect": {"sidecar_service": {}}}
    with Agent(services=[service], ports={"grpc": -1, "grpc_tls": -1}) as agent:
        code, _, err = consul(str(agent.http), "connect", "envoy", "-bootstrap", "-sidecar-for=web")
    assert code == 1
    assert "the agent has no gRPC port" in err


def test_envoy_bootstrap_accepts_an_ipv6_address_without_brackets():
    with Agent(services=[{"name": "web", "connect": {"sidecar_service": {}}}]) as agent:
        words = ("connect", "envoy", "-bootstrap", "-sidecar-for=web", "-grpc-addr=::1:8502")
        code, out, err = consul(str(agent.http), *words)
    assert (code, err) == (0, "")
    assert '"address":"::1","port_value":8502' in "".join(out.split())


def test_keys_with_recurse_lists_the_whole_tree_or_says_how_to():
    with Agent() as agent:

        def get_keys(*flags):
            return consul(str(agent.http), "kv", "get", "-keys", *flags, "shop/")

        consul(str(agent.http), "kv", "put", "shop/db/host", "secret")
        assert get_keys() == (0, "shop/db/\n", "")
        assert get_keys("-recurse", "-separator=") == (0, "shop/db/host\n", "")
        code, out, err = get_keys("-recurse")
        assert (code, out, err) == (0, "shop/db/host\n", "")
        for output_format in ("pretty", "json"):
            details = get_keys("-recurse", "-detailed", f"-format={output_format}")[1]
            assert "shop/db/host" in details and "ModifyIndex" in details
            assert "Value" not in details


@pytest.mark.parametrize(("fields", "is_sent"), [({}, False), ({"PyconsulVersion": "0.12.0"}, True)])
def test_conditional_delete_is_not_sent_to_an_agent_that_would_ignore_the_condition(fields, is_sent):
    methods = []

    def answer(method, *_):
        methods.append(method)
        return 200, {"HumanVersion": "1.10.11", **fields} if method == "GET" else True

    with server(answer) as agent:
        code, _, _ = consul(agent, "config", "delete", "-kind=service-defaults", "-name=web", "-cas", "-modify-index=1")
    assert ("DELETE" in methods, code == 0) == (is_sent, is_sent)


def test_watch_filter_is_refused_if_an_older_consul_would_ignore_it():
    with server(lambda *_: (404, {})) as old:
        code, _, err = consul(old, "watch", "-type=services", "-filter=ServiceName==web")
    assert (code, err) == (1, "-filter needs an agent that is Consul 1.16.1 or later\n")
