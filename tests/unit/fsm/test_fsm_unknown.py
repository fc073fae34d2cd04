"""What later servers and agents send that we do not know. Inputs are derived, not recorded."""

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.server.calls.unsupported_requests import decode_call
from pyconsul_agent.server.divergence import divergence_risks
from pyconsul_agent.state import dropped_data, intention
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.intention import enforceable_intentions
from pyconsul_agent.wire.config_entry import unpack_request
from pyconsul_agent.wire.msgpack import pack, unpack
from tests.unit.fsm.fsm_snapshot_support import SNAPSHOTS, read_state_stream, snapshot_bytes
from tests.unit.state.versioned_support import FEATURES, Follower, entry_request, stream

UNSET = {
    "PeerName": "",
    "Proxy": {"AccessLogs": {"Enabled": False}, "Upstreams": [{"DestinationPartition": "default"}]},
}
EXTENDED_SERVICE = {"Proxy": {"Upstreams": [{"DestinationPort": "admin"}]}}


def config_entries(state):
    return [unpack_request(value)[1] for value in state.records(22)]


@pytest.mark.parametrize("name", SNAPSHOTS)
def test_recorded_snapshot_has_no_unknown_data(name):
    assert Follower(snapshot=read_state_stream(name)).warnings == []


def test_dropped_field_or_command_is_reported_once_per_start():
    state = Follower()
    state.register("web", **UNSET)
    state.apply(41, "")
    assert state.warnings == []
    for _ in range(2):
        state.register("web", **EXTENDED_SERVICE)
        state.apply(35, "")
    assert dropped_data.findings(state.store) == [
        "not applied since index 104: commands of type 35 (peering write)",
        "not applied since index 103: field Upstream.DestinationPort",
    ]
    assert len(state.warnings) == 2
    assert Follower(snapshot=snapshot_bytes(state.fsm)).warnings == state.warnings[::-1]


def test_snapshot_loss_reports_are_bounded():
    state = Follower(snapshot=stream((0, {"Node": "n", **{f"F{number}\n" * 50: 1 for number in range(200)}})))
    assert len(state.warnings) == dropped_data.NOTES_MAX
    assert all(len(line) < 200 and line.isprintable() for line in state.warnings)


def test_peer_node_is_distinct_from_local_node_of_same_name():
    imported_node = {"Node": "n", "Address": "far", "PeerName": "east"}
    state = Follower(snapshot=stream((0, {"Node": "n", "Address": "near"}), (0, imported_node), (42, "r"), (35, "p")))
    _, peer_record, *other_records = state.records(0, 35, 42)
    assert unpack(pack(imported_node)).items() <= peer_record.items() and other_records == [b"p", b"r"]
    for kind in (0, 1):
        assert state.apply(kind, imported_node) is None
        assert [node.address for node in state.store.tables.nodes.scan()] == ["near"]
    assert state.records(0, 35, 42)[1:] == [b"p", b"r"]


def test_unknown_entry_kind_is_preserved_in_snapshots():
    state = Follower()
    state.entry("udp-route", "r", Hostnames=["a"])
    assert state.entry("udp-route", "r", "upsert-with-status-cas", Status="bound", ModifyIndex=101) is True
    assert state.entry("udp-route", "r", "delete-cas", ModifyIndex=101) is False
    state.entry("udp-route", "r", Hostnames=["b"], Status="")
    [record] = config_entries(state)
    assert [record[key] for key in (b"Hostnames", b"Status", b"CreateIndex", b"ModifyIndex")] == [
        [b"b"],
        b"bound",
        101,
        104,
    ]
    assert "config entries of kind udp-route" in state.warnings[0]
    state.entry("udp-route", "r", "delete")
    assert config_entries(state) == dropped_data.findings(state.store) == []


@pytest.mark.parametrize("op", ["upsert", "delete"])
@pytest.mark.parametrize(("kind", "name"), [("service-defaults", "web"), ("proxy-defaults", "global")])
def test_unknown_config_entry_field_is_kept_until_entry_is_replaced(kind, name, op):
    state = Follower()
    state.entry(kind, name, Mode="direct", NewMode="strict")
    state.entry(kind, name, "upsert-cas", NewMode="permissive")
    assert [row.mode for row in state.store.tables.config_entries.scan()] == ["direct"]
    assert [record[b"NewMode"] for record in config_entries(state)] == [b"strict"]
    state.entry(kind, name, op, Hash=7)
    assert dropped_data.findings(state.store) == []


JWT = {"JWT": {"Providers": [{"Name": "p"}]}}


@pytest.mark.parametrize(("more", "action"), [({}, "allow"), (JWT, "deny"), ({"Hours": "9-17"}, "deny")])
def test_intention_with_unknown_fields_is_preserved_but_enforced_as_deny(more, action):
    state = Follower()
    state.apply(12, {"Op": "delete-all"})
    state.entry("jwt-provider", "p")
    state.entry("service-defaults", "db", Protocol="http")
    http = {"PathPrefix": "/"}
    sources = [
        {"Name": "a", "Action": "allow"},
        {"Name": "b", "Action": "allow", "Peer": "east"},
        {"Name": "c", "Permissions": [{"Action": "allow", "HTTP": http, **JWT}]},
        {"Name": "d", "Permissions": [{"Action": "allow", "HTTP": http | {"Body": "x"}}]},
        {"Name": "e", "Action": "allow", "Network": "10.0.0.0/8"},
    ]
    state.entry("service-intentions", "db", Sources=sources, **more)
    mutation = {"Destination": {"Name": "db"}, "Source": {"Name": "f"}, "Value": {"Name": "f", "Action": "deny"}}
    assert state.apply(12, {"Op": "upsert", "Mutation": mutation}) is None
    restored = Follower(snapshot=snapshot_bytes(state.fsm))
    rows = enforceable_intentions(intention.list_all(restored.store, WatchSet())[1])
    actions = {row.source_name: row.action or row.permissions[0].action for row in rows}
    assert actions == {"a": action, "c": "deny", "d": "deny", "e": "deny", "f": "deny"}
    record = config_entries(restored)[-1]
    _, peer, token, body, network, _ = record[b"Sources"]
    assert (peer[b"Peer"], network[b"Network"]) == (b"east", b"10.0.0.0/8")
    assert body[b"Permissions"][0][b"HTTP"][b"Body"] == b"x"
    assert token[b"Permissions"][0][b"JWT"][b"Providers"][0][b"Name"] == b"p"
    assert all(name.encode() in record for name in more)
    assert "stored, but has no effect here: field SourceIntention.Network" in dropped_data.findings(restored.store)


@pytest.mark.parametrize(
    ("method", "taken", "refused", "name"),
    [
        (methods.CATALOG_REGISTER, {"Service": UNSET}, {"Service": EXTENDED_SERVICE}, "Upstream.DestinationPort"),
        (methods.HEALTH_SERVICE_NODES, {"SamenessGroup": "", "New": 1}, {"SamenessGroup": "e"}, "SamenessGroup"),
        (
            methods.CONFIG_ENTRY_APPLY,
            entry_request("service-resolver", "web", Failover={"*": {"Service": "db"}}),
            entry_request("service-resolver", "web", Failover={"*": {"Regions": ["a"]}}),
            "Failover.Regions",
        ),
    ],
    ids=["write", "read", "entry"],
)
def test_partly_unknown_request_is_rejected(method, taken, refused, name):
    decode_call(method, pack(taken))
    with pytest.raises(RPCError, match=f"does not support .*{name}$"):
        decode_call(method, pack(refused))


@pytest.mark.parametrize(
    ("build", "is_ours", "features", "words"),
    [
        ((1, 8, 7), False, (), []),
        ((1, 10, 11), True, FEATURES, []),
        ((1, 10, 11), False, FEATURES, ["lacks virtual IPs"]),
        ((1, 16, 4), False, FEATURES, []),
    ],
)
def test_divergence_risks_depend_on_server_version(build, is_ours, features, words):
    server = ServerInfo(name="s", id="", address="", port=1, datacenter="", build=build, is_ours=is_ours)
    risks = divergence_risks(server, Follower(*features).store)
    assert all(phrase in line for phrase, line in zip(words, risks, strict=True))
