"""Checks the recorded calls that the bench cannot replay from their requests, starting from their log entries.

The bench does not handle ACL and CA writes, and agent-local calls reach the log through gossip and anti-entropy. So
each recorded response is checked against the state before and after the call's entries. If a call wrote no entry, the
state must confirm the reason.
"""

from __future__ import annotations

import asyncio
import base64
import json
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qs, urlsplit

from conformance.vectors.bench import Bench, RecordedLog
from conformance.vectors.case import Mismatch, assert_same, assert_true
from pyconsul_agent.errors import RPCError
from pyconsul_agent.interfaces.http import event
from pyconsul_agent.interfaces.http.params import Defaults
from pyconsul_agent.interfaces.http.server import head
from pyconsul_agent.interfaces.http.server.message import Query, Request
from pyconsul_agent.server.node import ServerNode
from pyconsul_agent.state import connect_ca
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.acl import ACL
from pyconsul_agent.wire.go import gojson

NODE = "s3"
"""The agent that received the calls."""
Op = dict[str, Any]
Check = Callable[[RecordedLog, Op], None]


def to_api_json(value: Any) -> Any:
    """Return a row as the API presents it."""
    return json.loads(gojson.encode(value))


def get_json(bench: Bench, path: str) -> Any:
    """Return pyconsul's response for a path."""
    status, _, body = bench.ask("GET", path)
    assert_same(status, 200, f"status of {path}")
    return json.loads(body)


# --- ACLs ---------------------------------------------------------------------------------------------------------


def acl_row(bench: Bench, kind: str, key: str) -> Any:
    """Return the ACL row with this ID, or None."""
    tables = bench.store.tables
    rows, identity = {
        "token": (tables.acl_tokens, "accessor_id"),
        "policy": (tables.acl_policies, "id"),
        "role": (tables.acl_roles, "id"),
        "binding-rule": (tables.acl_binding_rules, "id"),
        "auth-method": (tables.acl_auth_methods, "name"),
    }[kind]
    return next((row for row in rows.scan() if getattr(row, identity) == key), None)


def acl_put(recorded_log: RecordedLog, op: Op) -> None:
    """Check that the created or updated row matches both the response and the request."""
    recorded_log.up_to(op["raft_index_after"])
    answer, kind = json.loads(op["response"]), op["path"].split("/")[3]
    key = answer[{"token": "AccessorID", "auth-method": "Name"}.get(kind, "ID")]
    assert_same(to_api_json(acl_row(recorded_log.bench, kind, key)), answer, kind)
    assert_same(answer["ModifyIndex"], op["raft_index_after"], "index")
    for name in ("Name", "Description", "Rules", "Selector", "BindType", "BindName"):
        request = json.loads(op["body"])
        if name in request:
            assert_same(answer[name], request[name], name)


def acl_delete(recorded_log: RecordedLog, op: Op) -> None:
    """Check that the deleted row existed before the call and is gone afterwards."""
    kind, key = op["path"].split("/")[3:5]
    recorded_log.up_to(op["raft_index_before"])
    assert_true(acl_row(recorded_log.bench, kind, key) is not None, f"{kind} {key} was there")
    recorded_log.up_to(op["raft_index_after"])
    assert_same(acl_row(recorded_log.bench, kind, key), None, f"{kind} {key}")
    assert_same(op["response"], "true", "answer")


def acl_bootstrap_again(recorded_log: RecordedLog, op: Op) -> None:
    """Check that a repeated bootstrap reported the reset index that is in the state."""
    recorded_log.up_to(op["raft_index_before"])
    index = recorded_log.bench.store.index("acl-token-bootstrap")
    text = f"Permission denied: ACL bootstrap no longer allowed (reset index: {index})"
    assert_same((403, text), (op["status"], op["response"]), "answer")


def secret(bench: Bench, secret_id: str) -> Any:
    """Return the token with this secret, or None."""
    return next((row for row in bench.store.tables.acl_tokens.scan() if row.secret_id == secret_id), None)


def legacy(row: Any) -> Any:
    """Convert a token to the format used before Consul 1.4."""
    return to_api_json(
        ACL(
            id=row.secret_id, name=row.description, type=row.type, rules=row.rules,
            create_index=row.create_index, modify_index=row.modify_index,
        )
    )  # fmt: skip


def legacy_create(recorded_log: RecordedLog, op: Op) -> None:
    """Check that a legacy token exists with the ID from the response."""
    recorded_log.up_to(op["raft_index_after"])
    row = legacy(secret(recorded_log.bench, json.loads(op["response"])["ID"]))
    assert_same({name: row[name] for name in ("Name", "Type", "Rules")}, json.loads(op["body"]), "token")


def legacy_list(recorded_log: RecordedLog, op: Op) -> None:
    """Check the list of legacy tokens."""
    recorded_log.up_to(op["raft_index_after"])
    rows = [legacy(row) for row in recorded_log.bench.store.tables.acl_tokens.scan() if row.type]
    by_id = sorted(rows, key=lambda row: str(row["ID"]))
    assert_same(by_id, sorted(json.loads(op["response"]), key=lambda row: str(row["ID"])), "tokens")


def legacy_destroy(recorded_log: RecordedLog, op: Op) -> None:
    """Check that the legacy token existed before the call and is gone afterwards."""
    key = op["path"].rpartition("/")[2]
    recorded_log.up_to(op["raft_index_before"])
    assert_true(secret(recorded_log.bench, key) is not None, "it was there")
    recorded_log.up_to(op["raft_index_after"])
    assert_same(secret(recorded_log.bench, key), None, "token")


# --- the agent's own ----------------------------------------------------------------------------------------------


def node_checks(bench: Bench) -> dict[str, Any]:
    """Return the node's checks, keyed by ID."""
    return {row["CheckID"]: row for row in get_json(bench, f"/v1/health/node/{NODE}")}


def service_registered(recorded_log: RecordedLog, op: Op) -> None:
    """Verify that the service and its check were added to the catalog."""
    recorded_log.up_to(op["raft_index_after"])
    request = json.loads(op["body"])
    service = get_json(recorded_log.bench, f"/v1/catalog/node/{NODE}")["Services"][request["Name"]]
    assert_same((service["Service"], service["Port"]), (request["Name"], request["Port"]), "service")
    check = node_checks(recorded_log.bench)[f"service:{request['Name']}"]
    assert_same((check["Type"], check["Status"]), ("ttl", "critical"), "check")


def check_passed(recorded_log: RecordedLog, op: Op) -> None:
    """Verify that the check's status and output reached the catalog."""
    recorded_log.up_to(op["raft_index_after"])
    url = urlsplit(op["path"])
    check = node_checks(recorded_log.bench)[url.path.rpartition("/")[2]]
    assert_same((check["Status"], check["Output"]), ("passing", parse_qs(url.query)["note"][0]), "check")


def service_gone(recorded_log: RecordedLog, op: Op) -> None:
    """Verify that the service and its check were removed from the catalog."""
    name = op["path"].rpartition("/")[2]
    recorded_log.up_to(op["raft_index_after"])
    assert_true(name not in get_json(recorded_log.bench, f"/v1/catalog/node/{NODE}")["Services"], "no such service")
    assert_true(f"service:{name}" not in node_checks(recorded_log.bench), "no such check")


def maintenance(recorded_log: RecordedLog, op: Op) -> None:
    """Verify that the node's maintenance check was added or removed."""
    recorded_log.up_to(op["raft_index_after"])
    query = parse_qs(urlsplit(op["path"]).query)
    check = node_checks(recorded_log.bench).get("_node_maintenance")
    if query["enable"] == ["true"]:
        assert_true(check is not None, "the check is there")
        assert_same((check["Status"], check["Notes"]), ("critical", query["reason"][0]), "check")
    else:
        assert_same(check, None, "check")


def leaf(recorded_log: RecordedLog, op: Op) -> None:
    """Check that a certificate has the serial number most recently allocated in the log."""
    recorded_log.up_to(op["raft_index_after"])
    serial = recorded_log.bench.store.index("connect-ca-builtin-serial")
    # The recorded response is truncated, so only its beginning can be read.
    number = op["response"].split('"SerialNumber":"', 1)[1].split('"', 1)[0]
    assert_same(serial, int(number, 16), "serial number")


def ca_configured(recorded_log: RecordedLog, op: Op) -> None:
    """Check that the CA configuration matches the request."""
    recorded_log.up_to(op["raft_index_after"])
    config = connect_ca.config(recorded_log.bench.store, WatchSet())[1]
    if config is None:
        raise Mismatch("no configuration")
    row, request = to_api_json(config), json.loads(op["body"])
    assert_same((row["Provider"], row["Config"]), (request["Provider"], request["Config"]), "configuration")


# --- without a command --------------------------------------------------------------------------------------------


def left_nothing(recorded_log: RecordedLog, op: Op) -> Bench:
    """Return the state at the time of a call that wrote no log entry."""
    assert_same(op["raft_index_after"], op["raft_index_before"], "index after")
    recorded_log.up_to(op["raft_index_before"])
    return recorded_log.bench


def unknown_service(recorded_log: RecordedLog, op: Op) -> None:
    """Verify the rejection of a check for a missing service. With ACLs on, Consul rejected it before writing."""
    bench, request = left_nothing(recorded_log, op), json.loads(op["body"])
    check = request["Check"]
    services = get_json(bench, f"/v1/catalog/node/{request['Node']}")["Services"]
    assert_true(check["ServiceID"] not in services, "no such service")
    assert_same(op["response"], f"Unknown service '{check['ServiceID']}' for check '{check['CheckID']}'", "answer")


def unknown_session(recorded_log: RecordedLog, op: Op) -> None:
    """Check that an unknown session gets the recorded response. With ACLs on, Consul looked it up before writing."""
    bench = left_nothing(recorded_log, op)
    assert_same(get_json(bench, f"/v1/session/info/{op['path'].rpartition('/')[2]}"), [], "sessions")
    bench.proposals.commit = lambda: None
    status, _, body = bench.ask(op["method"], op["path"])
    assert_same((status, body.decode()), (op["status"], op["response"]), "answer")


def unknown_member(recorded_log: RecordedLog, op: Op) -> None:
    """Check that force-leave of an unknown node fails with the recorded message."""
    bench, name = left_nothing(recorded_log, op), op["path"].rpartition("/")[2]
    node_names = [row["Node"] for row in get_json(bench, "/v1/catalog/nodes")]
    assert_true(node_names and name not in node_names, "no such node")
    pool = SimpleNamespace(member=lambda node: node if node in node_names else None)
    server: Any = SimpleNamespace(_lan=pool, _wan=None, _config=SimpleNamespace(datacenter="dc1"))
    try:
        asyncio.run(ServerNode.force_leave(server, name))
    except RPCError as error:
        assert_same(str(error), op["response"], "answer")
    else:
        raise Mismatch("it was made to leave")


def lock_refused(recorded_log: RecordedLog, op: Op) -> None:
    """Check that a held lock is refused.

    Consul does this in its state machine, and pyconsul before the log (see KeyValues).
    """
    before, after = op["raft_index_before"], op["raft_index_after"]
    recorded_log.up_to(before)
    bench = recorded_log.bench
    bench.proposals.made.clear()
    status, _, body = bench.ask(op["method"], op["path"], op["body"].encode())
    assert_same((status, body.decode()), (op["status"], op["response"].strip()), "answer")
    assert_same(bench.proposals.made, [], "commands")
    index = bench.store.index("kvs")
    assert_same(recorded_log.up_to(after), False, "result of the recorded command")
    assert_same(bench.store.index("kvs"), index, "index, which that command leaves alone")


def event_fired(recorded_log: RecordedLog, op: Op) -> None:
    """Check that firing an event returns the recorded response and writes nothing, since events use gossip."""
    left_nothing(recorded_log, op)
    answer, calls = json.loads(op["response"]), []

    async def call(method: Any, rpc_request: Any) -> None:
        calls.append((method.name, rpc_request.name))

    caller: Any = SimpleNamespace(call=call)
    events: Any = None
    handlers = event.EventEndpoints(caller, events, lambda: str(answer["ID"]), Defaults("dc1", NODE))
    body = op["body"].encode()
    response = asyncio.run(
        handlers.fire(Request(op["method"], op["path"], Query(""), {}, body, "127.0.0.1", len(body)))
    )
    assert_same(json.loads(response.body), answer, "answer")
    assert_same(calls, [("Internal.EventFire", answer["Name"])], "calls")
    assert_same(base64.b64decode(answer["Payload"]), body, "payload")


def too_big(recorded_log: RecordedLog, op: Op) -> None:
    """Check that an oversized body is rejected based on its declared length."""
    bench = left_nothing(recorded_log, op)
    limit, setting = bench.body_limit(op["path"])
    assert_true(op["body_len"] > limit, "the limit is below")
    refusal = head.body_too_large_error(op["body_len"], limit, setting)
    text = op["response"].replace("options.html", "config/config-files")  # the page has moved since 1.10.11
    assert_same((refusal.status, refusal.body.decode()), (op["status"], text), "answer")


def coordinate_sent(recorded_log: RecordedLog, op: Op) -> None:
    """Check that the coordinate appears in the next batch update."""
    before, after = op["raft_index_before"], op["raft_index_after"]
    recorded_log.up_to(before)
    bench = recorded_log.bench
    bench.proposals.made.clear()
    bench.proposals.commit = lambda: None
    status, _, body = bench.ask(op["method"], op["path"], op["body"].encode())
    assert_same((status, body), (op["status"], b""), "answer")
    assert_same(bench.proposals.made, [], "commands at once")
    asyncio.run(bench.coordinates.flush())
    recorded_commands = [recorded_log.data(index - 1, index) for index in range(before + 1, after + 1)]
    assert_same(len(bench.proposals.made), 1, "commands of the batch")
    assert_true(bench.proposals.made[0] in recorded_commands, "the command is among the recorded ones")


ACL_PUTS = ("policy", "role", "token", "auth-method", "binding-rule")
BY_LABEL: dict[str, Check] = {
    "acl bootstrap again": acl_bootstrap_again,
    "acl legacy create": legacy_create,
    "acl legacy list": legacy_list,
    "legacy acl destroy": legacy_destroy,
    "agent service register": service_registered,
    "agent ttl pass": check_passed,
    "agent service deregister": service_gone,
    "agent maint": maintenance,
    "agent maint off": maintenance,
    "force-leave unknown": unknown_member,
    "leaf": leaf,
    "leaf 2": leaf,
    "ca config set": ca_configured,
    "ca rotate key type": ca_configured,
    "register check for missing service": unknown_service,
    "session destroy missing": unknown_session,
    "lock acquire other fails": lock_refused,
    "user event": event_fired,
    "kv too big": too_big,
    "coordinate update": coordinate_sent,
}


def select_check(op: Op) -> Check | None:
    """Return the check for a call, or None if the call is replayed from its request."""
    if labeled_check := BY_LABEL.get(op["label"]):
        return labeled_check
    if op["path"].startswith(tuple(f"/v1/acl/{kind}" for kind in ACL_PUTS)):
        return acl_delete if op["method"] == "DELETE" else acl_put
    return None
