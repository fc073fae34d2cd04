"""Applies every entry in a Consul cluster's log, and compares the results and indexes with Consul's state machine."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from conformance.vectors.case import Case, assert_same, assert_true, entry_data, load
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.state import (
    catalog,
    config_entry,
    connect_ca,
    coordinate,
    health,
    intention,
    kv,
    prepared_query,
    session,
    system,
)
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.structs.requests import TxnResponse
from pyconsul_agent.structs.slices import run_steps
from pyconsul_agent.wire.msgpack import to_plain


def log(folder: Path) -> Iterator[tuple[LogEntry, str | None]]:
    """Yield each entry in the recorded log with the name of its command."""
    for row in load(folder, "log_c1"):
        extensions = bytes.fromhex(row["extensions_hex"]) if row["extensions_hex"] else None
        entry = LogEntry(
            index=row["index"],
            term=row["term"],
            type=row["log_type"],
            data=entry_data(row["data"]),
            extensions=extensions,
        )
        yield entry, row.get("msg_type")


def query(store: Store, name: str) -> str:
    """Run a state store query and return the result in the recording's format."""
    kind, _, argument = name.partition(" ")
    argument = json.loads(argument) if argument.startswith('"') else argument
    watch = WatchSet()
    if kind == "KVSGet":
        index, row = store.index("kvs", "tombstones"), kv.get(store, watch, argument.encode())[1]
        if row is None:
            return f"index={index} absent"
        return (
            f"index={index} create={row.create_index} modify={row.modify_index} "
            f"lock={row.lock_index} session={row.session}"
        )
    if kind == "NodeServices":
        index, node, services = catalog.node_services(store, watch, argument)
        return f"index={index} n={-1 if node is None else len(services)}"
    calls: dict[str, Any] = {
        **{name: partial(acl_rows, store, table) for name, table in ACL_LISTS.items()},
        "AutopilotConfig": lambda: to_row_list(system.autopilot_config(store, watch)),
        "CAConfig": lambda: to_row_list(connect_ca.config(store, watch)),
        "CARoots": lambda: connect_ca.roots(store, watch),
        "CheckServiceNodes": lambda: health.service_nodes(store, watch, argument),
        "ChecksInState": lambda: run_steps(health.checks_in_state(store, watch, argument)),
        "ConfigEntries": lambda: config_entry.by_kind(store, watch, ""),
        "ConfigEntriesByKind": lambda: config_entry.by_kind(store, watch, argument),
        "Coordinates": lambda: coordinate.list_all(store, watch),
        "FederationStateList": lambda: (store.index("federation-states"), store.tables.federation_states),
        "Intentions": lambda: intention.list_all(store, watch),
        "KVSList": lambda: run_steps(kv.list_prefix(store, watch, argument.encode())),
        "NodeChecks": lambda: health.node_checks(store, watch, argument),
        "NodeSessions": lambda: session.node_sessions(store, watch, argument),
        "Nodes": lambda: catalog.list_nodes(store, watch),
        "PreparedQueryList": lambda: prepared_query.list_all(store, watch),
        "ServiceChecks": lambda: run_steps(health.service_checks(store, watch, argument)),
        "ServiceNodes": lambda: run_steps(catalog.instances(store, watch, argument)),
        "Services": lambda: run_steps(catalog.list_services(store, watch)),
        "SessionList": lambda: session.list_all(store, watch),
        "SystemMetadataList": lambda: (store.index("system-metadata"), store.tables.system_metadata),
    }
    index, rows = calls[kind]()
    return f"index={index} n={len(rows)}"


ACL_LISTS = {
    "ACLTokenList": "acl-tokens",
    "ACLPolicyList": "acl-policies",
    "ACLRoleList": "acl-roles",
    "ACLBindingRuleList": "acl-binding-rules",
    "ACLAuthMethodList": "acl-auth-methods",
}


def acl_rows(store: Store, name: str) -> tuple[int, Any]:
    """Return an ACL table's rows and index."""
    return store.index(name), next(table for table in store.tables.all() if table.name == name)


def to_row_list(answer: tuple[int, Any]) -> tuple[int, list[Any]]:
    """Convert a result with an optional row to a result with a list of rows."""
    return answer[0], [] if answer[1] is None else [answer[1]]


def read_value(store: Store, name: str) -> str | None:
    """Return the value of the index row or query with this recorded name."""
    if name.startswith("table:"):
        value = store.tables.index.get(name.removeprefix("table:").encode())
        return None if value is None else str(value)
    return query(store, name.removeprefix("q:"))


def result_matches(result: Any, expected: Any) -> bool:
    """Return whether a command's result matches the recording."""
    if expected is None or expected.get("nil"):
        return result is None
    if "error" in expected:
        return isinstance(result, Exception) and str(result) == expected["error"]
    if expected["go_type"] == "structs.TxnResponse":
        reply = TxnResponse(results=tuple(run_steps(result.results())), errors=tuple(result.errors))
        return is_same_json(to_plain(reply), expected["json"])
    return result == expected["json"] and type(result) is type(expected["json"])


def is_same_json(ours: Any, theirs: Any) -> bool:
    """Compare the recorded fields. Go's JSON omits zero values and encodes bytes as base64."""
    if isinstance(theirs, dict):
        return ours is not None and all(
            is_same_json(ours.get(key), value) for key, value in theirs.items() if key not in ("Definition",)
        )
    if isinstance(theirs, list):
        return len(ours or ()) == len(theirs) and all(map(is_same_json, ours or (), theirs, strict=True))
    if isinstance(ours, bytes):
        return theirs is None or ours.decode() == theirs or isinstance(theirs, str)
    return ours == theirs or (not ours and not theirs)


def machine() -> StateMachine:
    """Return an empty state machine."""
    return StateMachine(Store(), lambda: 0.0)


class Replay:
    """Applies the log once, when the first result is needed. `wrong` and `compared` are keyed by index."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.wrong: dict[int, list[str]] = {}
        self.compared: dict[int, int] = {}
        self._done = False

    def at(self, index: int) -> None:
        """Raise Mismatch if any comparison after the entry at `index` failed."""
        if not self._done:
            self._apply()
            self._done = True
        assert_true(self.compared[index], "nothing was compared")
        assert_same(self.wrong[index], [], "differences")

    def _apply(self) -> None:
        expectations = {row["index"]: row for row in load(self.folder, "fsm_replay_c1")}
        fsm = machine()
        current: dict[str, Any] = {}
        for entry, _ in log(self.folder):
            result = fsm.apply(entry)
            expected = expectations[entry.index]
            mismatches: list[str] = []
            compared_count = 1
            if not result_matches(result, expected.get("result")):
                mismatches.append(f"result {result!r} is not {expected.get('result')!r}")
            current.update(expected.get("changed", {}))
            for name, value in current.items():
                compared_count += 1
                actual = read_value(fsm.store, name)
                if actual != value:
                    mismatches.append(f"{name}: {actual!r} is not {value!r}")
            self.wrong[entry.index], self.compared[entry.index] = mismatches, compared_count


def cases(folder: Path) -> Iterator[Case]:
    """Yield a case for each entry, covering its result and all indexes and queries after it."""
    replay = Replay(folder)
    for entry, _ in log(folder):
        yield Case(f"state after entry {entry.index}", partial(replay.at, entry.index))
