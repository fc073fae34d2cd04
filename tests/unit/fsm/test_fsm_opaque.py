"""Peerings, imported nodes and resources from a leader of Consul. Inputs are derived from 1.16.4, not recorded.

After each command `Follower` also checks that a snapshot restores the same rows under the same keys.
"""

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.apply import Defect
from pyconsul_agent.state import dropped_data
from pyconsul_agent.wire.protobuf import bytes_field
from tests.unit.fsm.fsm_opaque_support import EAST, S1, S2, S3, S4, A, B, proto
from tests.unit.fsm.fsm_snapshot_support import snapshot_bytes
from tests.unit.state.versioned_support import FEATURES, NATIVE, Follower

DELETED = {4: {1: 1_700_000_000}, 6: 5}
IDENTITY = {1: "uid", 2: "web", 3: {1: "catalog", 2: "v1", 3: "Service"}, 4: {1: "default", 2: "default", 3: "local"}}


def after(*commands, state=None):
    state = state or Follower()
    for kind, fields in commands:
        assert state.apply_bytes(kind, proto(fields)) is None
    return state


def peered_state():
    return after((35, {1: EAST, 2: {1: A, 2: {1: S1}}}))


def write(resource):
    return 42, {1: 1, 2: {1: resource}}


def unapplied_findings(state):
    return [line.partition(": ")[2] for line in dropped_data.findings(state.store) if line.startswith("not applied")]


def assert_without_effect(state, apply, *command):
    before, result = snapshot_bytes(state.fsm), apply(*command)
    assert isinstance(result, RPCError)
    assert not isinstance(result, Defect)
    assert snapshot_bytes(state.fsm) == before


def test_new_peering_is_pending_and_keeps_unknown_fields():
    state, unknown = Follower(), bytes.fromhex("a00107 a9010102030405060708 b2010178 bd0101020304")
    state.apply_bytes(35, bytes_field(1, proto(EAST) + unknown))
    assert state.records(35) == [b"\x0a\x24" + A.encode() + b"\x12\x04East\x30\x01\x58\x65\x60\x65" + unknown]
    assert dropped_data.findings(state.store) == state.warnings == []


def test_peering_update_keeps_omitted_fields_and_drops_stream_status():
    state = after((35, {1: EAST | {6: 3, 7: B, 17: {2: "dc2"}}}), (35, {1: EAST | {13: {1: "web"}, 17: {3: {}}}}))
    assert state.records(35) == [proto(EAST | {6: 3, 11: 101, 12: 102, 17: {2: "dc2"}})]


def test_trust_bundle_updates_peering_roots():
    bundle = {1: "domain", 2: "east", 4: ["a", "b\n"]}
    state = after((38, {1: {2: "EAST", 4: "old"}}), (38, {1: bundle}), (39, {1: "west"}), state=peered_state())
    assert state.records(35, 38) == [
        proto(EAST | {6: 1, 8: ["a\n", "b\n"], 11: 101, 12: 103}),
        proto(bundle | {6: 102, 7: 103}),
    ]
    assert state.store.index("peering") == state.store.index("peering-trust-bundles") == 103


def test_active_secret_lasts_until_promotion():
    state = peered_state()
    for step, secrets in [
        ({3: {1: S1, 2: S2}}, {3: {2: S2}}),
        ({2: {1: S3}}, {2: {1: S3}, 3: {2: S2}}),
        ({4: {1: S2}}, {2: {1: S3}, 3: {1: S2}}),
        ({3: {1: S3, 2: S4}}, {3: {1: S2, 2: S4}}),
        ({4: {1: S4}}, {3: {1: S4}}),
    ]:
        assert after((40, {1: A} | step), state=state).records(40) == [proto({1: A} | secrets)]


@pytest.mark.parametrize("addresses", [10, 18])
def test_dialer_stores_received_secret(addresses):
    state = after((35, {1: EAST | {addresses: "peer:8503"}, 2: {1: A, 5: {1: S1}}}))
    assert state.records(40) == [proto({1: A, 3: {1: S1}})]


def test_restored_peering_is_fully_deleted():
    state = Follower(snapshot=snapshot_bytes(after((38, {1: {2: "east"}}), state=peered_state()).fsm))
    state.index = 200
    after((37, {1: A.upper()}), (37, {1: B}), state=state)
    assert state.records(35, 40) == [proto(EAST | {6: 6, 11: 101, 12: 201}), proto({1: A, 2: {1: S1}})]
    assert_without_effect(state, state.apply_bytes, 35, proto({1: EAST | {6: 6}}))
    after((35, {1: EAST | DELETED}), state=state)
    for kind in (35, 38):
        assert_without_effect(state, state.apply_bytes, kind, proto({1: EAST}))
    after((39, {1: "east"}), (36, {1: "east", 2: "default"}), state=state)
    assert state.records(35, 38, 40) == dropped_data.findings(state.store) == []


REJECTED_COMMANDS = {
    "name taken": (35, {1: EAST | {1: B}}),
    "ID taken": (35, {1: EAST | {2: "west"}}),
    "no UUID": (35, {1: {1: "b", 2: "west"}}),
    "no name": (35, {1: {1: B}}),
    "other side dials": (35, {1: EAST | {10: "peer:8503"}}),
    "deleting without a time": (35, {1: EAST | {4: {}, 6: 5}}),
    "created as deleted": (35, {1: {1: B, 2: "west"} | DELETED}),
    "secret in use": (35, {1: {1: B, 2: "west"}, 2: {1: B, 2: {1: S1}}}),
    "has not ended": (36, {1: "east"}),
    "bundle of nobody": (38, {1: {2: "west"}}),
    "secret of nobody": (40, {1: B, 2: {1: S2}}),
    "stale exchange": (40, {1: A, 3: {1: S2, 2: S3}}),
    "nothing pending": (40, {1: A, 4: {1: S2}}),
    "does not dial": (40, {1: A, 5: {1: S2}}),
    "resource exists": write({1: IDENTITY}),
    "resource is missing": write({1: IDENTITY | {2: "db"}, 3: "102"}),
    "other UID": write({1: IDENTITY | {1: "other"}, 3: "102"}),
    "stale deletion": (42, {1: 2, 3: {1: IDENTITY, 2: "7"}}),
}


@pytest.mark.parametrize(("kind", "fields"), REJECTED_COMMANDS.values(), ids=REJECTED_COMMANDS)
def test_command_rejected_by_consul_changes_nothing(kind, fields):
    state = after(write({1: IDENTITY}), state=peered_state())
    assert_without_effect(state, state.apply_bytes, kind, proto(fields))


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (35, {1: EAST, 2: {1: A, 6: {}}}),
        (35, {1: EAST, 4: 1}),
        (36, {1: 7}),
        (42, {1: 3}),
        write({1: IDENTITY | {5: 1}}),
    ],
)
def test_partly_unknown_command_is_reported_and_skipped(kind, fields):
    state = Follower()
    state.apply_bytes(kind, proto(fields))
    [line] = dropped_data.findings(state.store)
    assert line.startswith(f"not applied since index 101: commands of type {kind} ")


def test_resource_key_keeps_case_and_ignores_group_version():
    upper, newer = {1: IDENTITY | {2: "Web"}}, {1: IDENTITY | {3: IDENTITY[3] | {2: "v2"}}, 7: {2: "data"}}
    state = after(write({1: IDENTITY}), write(upper), write(newer | {3: "101"}))
    assert state.records(42) == [proto(upper | {3: "102"}), proto(newer | {3: "103"})]
    assert after((42, {1: 2, 3: {1: IDENTITY, 2: "103"}}), state=state).records(42) == [proto(upper | {3: "102"})]


NODE = {"PeerName": "east", "Node": "n", "ID": A, "Address": "far"}
WEB = {"ID": "web1", "Service": "web", "Tags": ["v1"], "Connect": {"Native": True, "PeerMeta": {"Protocol": "tcp"}}}
DEREGISTRATION = {"PeerName": "east", "Node": "n"}
CHECK = {"Node": "n", "CheckID": "c", "ServiceID": "web1"}
DELETE_NODE = {"Node": {"Verb": "delete", "Node": NODE}}


def state_with_import():
    state = Follower(*FEATURES)
    assert state.apply(0, NODE | {"Service": WEB, "Checks": [CHECK], "Token": "secret"}) is None
    return state


def peer_indexes(state):
    table = state.store.tables.index
    return {key.decode().partition(":")[2]: table.rows[key] for key in table.keys(b"peer.east:")}


def test_imported_rows_are_stored_in_restore_order_and_updated_only_on_change():
    state = state_with_import()
    state.apply(0, NODE | {"Address": "moved", "Service": WEB, "Check": CHECK})
    state.apply(0, NODE | {"SkipNodeUpdate": True})
    rows = state.records(0)
    assert [(row[b"Address"], row[b"CreateIndex"], row[b"ModifyIndex"]) for row in rows] == [(b"moved", 103, 104)] * 3
    service, check = rows[1][b"Service"], rows[2][b"Check"]
    assert (service[b"PeerName"], service[b"ModifyIndex"]) == (b"east", 103)
    assert service[b"Connect"][b"PeerMeta"][b"Protocol"] == b"tcp"
    assert (check[b"Status"], check[b"ServiceTags"], check[b"ModifyIndex"]) == (b"critical", [b"v1"], 103)
    bumped_indexes = dict.fromkeys(["nodes", "node.n", "service.web", "service_kind.typical"], 104)
    assert peer_indexes(state) == bumped_indexes | {"services": 103, "checks": 103}
    assert (unapplied_findings(state), state.store.tables.nodes.scan(), state.store.index("nodes")) == ([], [], 0)
    assert b"secret" not in snapshot_bytes(state_with_import().fsm)


def test_imported_and_local_services_share_virtual_ip_pool():
    state = state_with_import()
    state.apply(0, NODE | {"Service": WEB | {"ID": "web2"}})
    for service_id, local in (("web1", "web"), ("web2", "db")):
        state.apply(1, DEREGISTRATION | {"ServiceID": service_id})
        state.register(local, **NATIVE)
    assert state.ips("web", "db") == ["240.0.0.2", "240.0.0.1"]


@pytest.mark.parametrize(
    ("kind", "command", "left"),
    [
        (1, DEREGISTRATION | {"PeerName": "west"}, 3),
        (1, DEREGISTRATION | {"CheckID": "C"}, 2),
        (1, DEREGISTRATION | {"ServiceID": "web1"}, 1),
        (0, NODE | {"Node": "renamed"}, 1),
        (1, DEREGISTRATION, 0),
        (8, {"Ops": [DELETE_NODE]}, 0),
    ],
)
def test_deleting_imported_row_cascades(kind, command, left):
    state = state_with_import()
    assert state.apply(kind, command) is None
    assert (len(state.records(0)), "service.web" in peer_indexes(state), unapplied_findings(state)) == (
        left,
        left > 1,
        [],
    )


@pytest.mark.parametrize(
    "change",
    [
        {"ID": B},
        {"Check": CHECK | {"ServiceID": "absent"}},
        {"Check": CHECK | {"Node": "other"}},
        {"PeerName": "", "Service": WEB | {"PeerName": "east"}},
    ],
)
def test_import_rejected_by_consul_changes_nothing(change):
    state = state_with_import()
    state.apply(0, NODE | {"Check": {"Node": "n", "CheckID": "serfHealth", "Status": "passing"}})
    assert_without_effect(state, state.apply, 0, NODE | {"Address": "moved"} | change)


def test_unsupported_import_transaction_is_reported_and_skipped():
    state = state_with_import()
    state.apply(8, {"Ops": [DELETE_NODE, {"Node": {"Verb": "set", "Node": NODE}}]})
    assert (len(state.records(0)), unapplied_findings(state)) == (
        3,
        ["transactions on nodes and services of cluster peers"],
    )
