"""Compares pyconsul's HTTP responses with Consul's, on restored snapshots and for each call in a recorded log.

Everything runs in this process, without a network or clock. The HTTP handlers call the endpoints, the endpoints read
the restored store, and their proposals are recorded instead of replicated.
"""

from __future__ import annotations

import json
import tarfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from conformance.vectors.bench import Bench, RecordedLog
from conformance.vectors.case import Case, assert_same, load
from conformance.vectors.check_calls import select_check
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.acl import ACLAuthMethodListStub, ACLPolicyListStub, ACLTokenListStub
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.go import gojson

SNAPSHOTS = {"snapA": "dc1", "snapB": "dc-x"}
"""Maps each snapshot to its datacenter. Consul rejects the third snapshot, which spells a node name in two ways."""
NOT_OF_THE_STATE = ("/v1/operator/raft/", "/v1/catalog/datacenters")
"""Paths that are served from the Raft configuration or from gossip instead of the state store."""
TOKEN = "aaaaaaaa-bbbb-cccc-dddd-eeeeeeeeeeee"
"""The token used in the recorded calls."""
LATER_FIELDS = {
    *("AccessLogs", "Hash", "Locality", "Peer", "PeerName"),
    *("ResultsFilteredByACLs", "SamenessGroup", "ServiceLocality", "Targets"),
}
"""Fields that Consul has added since 1.10.11, which made these recordings."""
LATER_TEXTS = {
    "Must provide service name with ID": "Must provide service name (Service.Service) when service ID is provided",
}


# --- restored snapshots -------------------------------------------------------------------------------------------


def restore_bench(folder: Path, name: str) -> Bench:
    """Return a `Bench` with a recorded snapshot restored."""
    bench = Bench(SNAPSHOTS[name], connect_enabled=name == "snapA")
    with tarfile.open(folder / f"{name}.snap") as archive:
        file = archive.extractfile("state.bin")
        assert file is not None
        bench.machine.restore([file.read()])()
    return bench


def check_response(bench: Bench, path: str, recording: dict[str, Any]) -> None:
    """Check that a response's status, index and body match the recording."""
    status, headers, body = bench.ask("GET", path)
    assert_same(status, recording["status"], f"status of {body[:200]!r}")
    index = recording["index"]
    if path == "/v1/catalog/nodes":  # since 1.10.11, services also count
        index = max(int(index), bench.store.index("services"))
    if index is not None:
        assert_same(headers.get("X-Consul-Index"), str(index), "index")
    text = body.decode()
    value = json.loads(text) if text[:1] in ("[", "{") else text
    value = without_later_fields(value, recording["body"])
    assert_same(without_order(value, path), without_order(recording["body"], path), "body")


def without_later_fields(ours: Any, recorded: Any) -> Any:
    """Remove the LATER_FIELDS that the recording lacks, at any depth."""
    if isinstance(ours, list) and isinstance(recorded, list) and len(ours) == len(recorded):
        return list(map(without_later_fields, ours, recorded, strict=True))
    if isinstance(ours, dict) and isinstance(recorded, dict):
        return {
            name: without_later_fields(value, recorded.get(name))
            for name, value in ours.items()
            if name in recorded or name not in LATER_FIELDS
        }
    return ours


def without_order(value: Any, path: str) -> Any:
    """Sort service tags and instances with the same name, whose order is unspecified."""
    if path == "/v1/catalog/services" and isinstance(value, dict):
        return {name: sorted(tags) for name, tags in value.items()}
    return value


def acl_rows(bench: Bench, path: str) -> Any:
    """Return the rows that an ACL path would show if ACLs were enabled, reading them directly from the store."""
    tables = bench.store.tables
    kind, _, row_id = path.removeprefix("/v1/acl/").partition("/")
    if kind == "token":
        return next(row for row in tables.acl_tokens.scan() if row.accessor_id == row_id)
    if kind == "policy":
        return next(row for row in tables.acl_policies.scan() if row.id == row_id)
    if kind == "auth-method":
        return next(row for row in tables.acl_auth_methods.scan() if row.name == row_id)
    if kind == "tokens":
        return [stub(ACLTokenListStub, row, legacy=row.rules != "") for row in tables.acl_tokens.scan()]
    if kind == "policies":
        return [stub(ACLPolicyListStub, row) for row in tables.acl_policies.scan()]
    if kind == "auth-methods":
        return [stub(ACLAuthMethodListStub, row) for row in tables.acl_auth_methods.scan()]
    return {"roles": tables.acl_roles, "binding-rules": tables.acl_binding_rules}[kind].scan()


def stub(form: Any, row: Any, **fields: Any) -> Any:
    """Reduce a row to the fields that appear in list responses."""
    return form(**{name: getattr(row, name) for name in form.__struct_fields__ if hasattr(row, name)}, **fields)


def acl_shown(bench: Bench, path: str, recording: dict[str, Any]) -> None:
    """Check an ACL table's rows and index against the recording."""
    assert_same(json.loads(gojson.encode(acl_rows(bench, path))), recording["body"], "body")
    kind = path.split("/")[3]
    table = f"acl-{kind if kind.endswith('s') else {'policy': 'policies'}.get(kind, kind + 's')}"
    assert_same(bench.store.index(table), int(recording["index"]), "index")


def snapshot_cases(folder: Path) -> Iterator[Case]:
    """Yield a case for each response recorded from the two snapshots."""
    for name in SNAPSHOTS:
        bench = restore_bench(folder, name)
        for path, recording in load(folder, f"{name}.api")["api"].items():
            if path.startswith(NOT_OF_THE_STATE):
                continue
            check = acl_shown if path.startswith("/v1/acl/") and recording["status"] == 200 else check_response
            yield Case(f"{name}.api {path}", partial(check, bench, path, recording))


# --- calls and the commands that they became ----------------------------------------------------------------------

TIMES = (b"LegacyCreateTime", b"LegacyUpdateTime", b"CreatedAt", b"UpdatedAt")


def request_body(op: dict[str, Any]) -> bytes:
    """Return a recorded call's request body."""
    if "body_hex" in op:
        return bytes.fromhex(op["body_hex"])
    if "body_fill" in op:
        return op["body_fill"].encode() * op["body_len"]
    return (op.get("body") or "").encode()


def assert_same_command(ours: bytes, theirs: bytes) -> None:
    """Check that two commands are equal, ignoring timestamps."""
    assert_same(ours[0], theirs[0], "command")
    for path, our_value, recorded_value in find_differences(shape(ours), shape(theirs), ""):
        assert_same(our_value, recorded_value, path)


def shape(command: bytes) -> Any:
    """Decode a command for comparison. Config entry commands have their own nested encoding."""
    if command[0] == CommandType.CONFIG_ENTRY:
        request = msgpack.decode(ConfigEntryRequest, command[1:])
        return replace(request, entry=replace(request.entry, hash=0))  # see LATER_FIELDS
    return msgpack.unpack(command[1:])


def id_made(command: bytes) -> str:
    """Return the ID that the server generated for a new object, or an empty string."""
    raw_id: Any = b""
    if command[:1] == bytes([CommandType.SESSION]):
        raw_id = msgpack.unpack(command[1:])[b"Session"][b"ID"]
    elif command[:1] == bytes([CommandType.PREPARED_QUERY]):
        raw_id = msgpack.unpack(command[1:])[b"Query"][b"ID"]
    elif command[:1] == bytes([CommandType.INTENTION]):
        raw_id = msgpack.unpack(command[1:])[b"Mutation"][b"Value"]
        raw_id = raw_id[b"LegacyID"] if raw_id else b""
    return str(raw_id, "ascii")


def find_differences(ours: Any, theirs: Any, path: str) -> Iterator[tuple[str, Any, Any]]:
    """Find the paths at which two values differ, ignoring timestamps."""
    if isinstance(ours, dict) and isinstance(theirs, dict) and ours.keys() == theirs.keys():
        for name, value in ours.items():
            if name not in TIMES:
                yield from find_differences(value, theirs[name], f"{path}.{name}")
    elif isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        for index, (our_item, their_item) in enumerate(zip(ours, theirs, strict=True)):
            yield from find_differences(our_item, their_item, f"{path}[{index}]")
    elif ours != theirs:
        yield path, ours, theirs


def replay_call(recorded_log: RecordedLog, op: dict[str, Any]) -> None:
    """Replay a call on the state just before its log entry, and compare the command and the response."""
    before, after = op["raft_index_before"], op["raft_index_after"]
    recorded_log.up_to(before)
    bench = recorded_log.bench
    bench.next_id = id_made(recorded_log.data(before, after))
    bench.proposals.made.clear()
    bench.proposals.commit = lambda: recorded_log.up_to(after)
    status, _, body = bench.ask(op["method"], op["path"], request_body(op), TOKEN)
    recorded_commands = [recorded_log.data(before, after)] if after > before else []
    assert_same(len(bench.proposals.made), len(recorded_commands), f"commands of {body!r}")
    for ours, theirs in zip(bench.proposals.made, recorded_commands, strict=True):
        assert_same_command(ours, theirs)
    assert_same(status, op["status"], "status")
    recorded_text = op["response"].strip()
    for old_text, text in LATER_TEXTS.items():
        recorded_text = recorded_text.replace(old_text, text)
    if op["path"].startswith("/v1/txn") and recorded_text.startswith("{"):
        recorded = json.loads(recorded_text)
        assert_same(without_later_fields(json.loads(body), recorded), recorded, "body")
    else:
        assert_same(body.decode().strip(), recorded_text, "body")


def op_cases(folder: Path) -> Iterator[Case]:
    """Yield a case for each call to the recorded cluster, in order."""
    recorded_log = RecordedLog(folder)
    for op in load(folder, "http_ops_c1"):
        title = f"http_ops_c1 {op['raft_index_before']} {op['label']}"
        yield Case(title, partial(select_check(op) or replay_call, recorded_log, op))


def cases(folder: Path) -> Iterator[Case]:
    """Yield all HTTP cases."""
    yield from snapshot_cases(folder)
    yield from op_cases(folder)
