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

from conformance.vectors.bench import Bench, Recorded
from conformance.vectors.case import Case, load, same
from conformance.vectors.check_calls import check_of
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


# --- restored snapshots -------------------------------------------------------------------------------------------


def restored(folder: Path, name: str) -> Bench:
    """Return a `Bench` with a recorded snapshot restored."""
    bench = Bench(SNAPSHOTS[name], connect_enabled=name == "snapA")
    with tarfile.open(folder / f"{name}.snap") as archive:
        file = archive.extractfile("state.bin")
        assert file is not None
        bench.machine.restore([file.read()])()
    return bench


def answered(bench: Bench, path: str, recorded: dict[str, Any]) -> None:
    """Check that a response's status, index and body match the recording."""
    status, headers, body = bench.ask("GET", path)
    same(status, recorded["status"], f"status of {body[:200]!r}")
    if recorded["index"] is not None:
        same(headers.get("X-Consul-Index"), str(recorded["index"]), "index")
    text = body.decode()
    value = json.loads(text) if text[:1] in ("[", "{") else text
    same(without_order(value, path), without_order(recorded["body"], path), "body")


def without_order(value: Any, path: str) -> Any:
    """Sort service tags and instances with the same name, whose order is unspecified."""
    if path == "/v1/catalog/services" and isinstance(value, dict):
        return {name: sorted(tags) for name, tags in value.items()}
    return value


def acl_rows(bench: Bench, path: str) -> Any:
    """Return the rows that an ACL path would show if ACLs were enabled, reading them directly from the store."""
    tables = bench.store.tables
    what, _, wanted = path.removeprefix("/v1/acl/").partition("/")
    if what == "token":
        return next(row for row in tables.acl_tokens.scan() if row.accessor_id == wanted)
    if what == "policy":
        return next(row for row in tables.acl_policies.scan() if row.id == wanted)
    if what == "auth-method":
        return next(row for row in tables.acl_auth_methods.scan() if row.name == wanted)
    if what == "tokens":
        return [stub(ACLTokenListStub, row, legacy=row.rules != "") for row in tables.acl_tokens.scan()]
    if what == "policies":
        return [stub(ACLPolicyListStub, row) for row in tables.acl_policies.scan()]
    if what == "auth-methods":
        return [stub(ACLAuthMethodListStub, row) for row in tables.acl_auth_methods.scan()]
    return {"roles": tables.acl_roles, "binding-rules": tables.acl_binding_rules}[what].scan()


def stub(form: Any, row: Any, **more: Any) -> Any:
    """Reduce a row to the fields that appear in list responses."""
    return form(**{name: getattr(row, name) for name in form.__struct_fields__ if hasattr(row, name)}, **more)


def acl_shown(bench: Bench, path: str, recorded: dict[str, Any]) -> None:
    """Check an ACL table's rows and index against the recording."""
    same(json.loads(gojson.encode(acl_rows(bench, path))), recorded["body"], "body")
    kind = path.split("/")[3]
    table = f"acl-{kind if kind.endswith('s') else {'policy': 'policies'}.get(kind, kind + 's')}"
    same(bench.store.index(table), int(recorded["index"]), "index")


def snapshot_cases(folder: Path) -> Iterator[Case]:
    """Yield a case for each response recorded from the two snapshots."""
    for name in SNAPSHOTS:
        bench = restored(folder, name)
        for path, recorded in load(folder, f"{name}.api")["api"].items():
            if path.startswith(NOT_OF_THE_STATE):
                continue
            check = acl_shown if path.startswith("/v1/acl/") and recorded["status"] == 200 else answered
            yield Case(f"{name}.api {path}", partial(check, bench, path, recorded))


# --- calls and the commands that they became ----------------------------------------------------------------------

TIMES = (b"LegacyCreateTime", b"LegacyUpdateTime", b"CreatedAt", b"UpdatedAt")


def body_of(op: dict[str, Any]) -> bytes:
    """Return a recorded call's request body."""
    if "body_hex" in op:
        return bytes.fromhex(op["body_hex"])
    if "body_fill" in op:
        return op["body_fill"].encode() * op["body_len"]
    return (op.get("body") or "").encode()


def same_command(ours: bytes, theirs: bytes) -> None:
    """Check that two commands are equal, ignoring timestamps."""
    same(ours[0], theirs[0], "command")
    for path, mine, recorded in differences(shape(ours), shape(theirs), ""):
        same(mine, recorded, path)


def shape(command: bytes) -> Any:
    """Decode a command for comparison. Config entry commands have their own nested encoding."""
    if command[0] == CommandType.CONFIG_ENTRY:
        return msgpack.decode(ConfigEntryRequest, command[1:])
    return msgpack.unpack(command[1:])


def id_made(command: bytes) -> str:
    """Return the ID that the server generated for a new object, or an empty string."""
    found: Any = b""
    if command[:1] == bytes([CommandType.SESSION]):
        found = msgpack.unpack(command[1:])[b"Session"][b"ID"]
    elif command[:1] == bytes([CommandType.PREPARED_QUERY]):
        found = msgpack.unpack(command[1:])[b"Query"][b"ID"]
    elif command[:1] == bytes([CommandType.INTENTION]):
        found = msgpack.unpack(command[1:])[b"Mutation"][b"Value"]
        found = found[b"LegacyID"] if found else b""
    return str(found, "ascii")


def differences(ours: Any, theirs: Any, path: str) -> Iterator[tuple[str, Any, Any]]:
    """Find the paths at which two values differ, ignoring timestamps."""
    if isinstance(ours, dict) and isinstance(theirs, dict) and ours.keys() == theirs.keys():
        for name, value in ours.items():
            if name not in TIMES:
                yield from differences(value, theirs[name], f"{path}.{name}")
    elif isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        for at, (mine, recorded) in enumerate(zip(ours, theirs, strict=True)):
            yield from differences(mine, recorded, f"{path}[{at}]")
    elif ours != theirs:
        yield path, ours, theirs


def replayed(recorded: Recorded, op: dict[str, Any]) -> None:
    """Replay a call on the state just before its log entry, and compare the command and the response."""
    before, after = op["raft_index_before"], op["raft_index_after"]
    recorded.up_to(before)
    bench = recorded.bench
    bench.next_id = id_made(recorded.data(before, after))
    bench.proposals.made.clear()
    bench.proposals.commit = lambda: recorded.up_to(after)
    status, _, body = bench.ask(op["method"], op["path"], body_of(op), TOKEN)
    written = [recorded.data(before, after)] if after > before else []
    same(len(bench.proposals.made), len(written), f"commands of {body!r}")
    for ours, theirs in zip(bench.proposals.made, written, strict=True):
        same_command(ours, theirs)
    same(status, op["status"], "status")
    same(body.decode().strip(), op["response"].strip(), "body")


def op_cases(folder: Path) -> Iterator[Case]:
    """Yield a case for each call to the recorded cluster, in order."""
    recorded = Recorded(folder)
    for op in load(folder, "http_ops_c1"):
        title = f"http_ops_c1 {op['raft_index_before']} {op['label']}"
        yield Case(title, partial(check_of(op) or replayed, recorded, op))


def cases(folder: Path) -> Iterator[Case]:
    """Yield all HTTP cases."""
    yield from snapshot_cases(folder)
    yield from op_cases(folder)
