"""Compares the files in `kv/` with the cluster's keys."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Sequence
from functools import partial

from pyconsul_agent.api import command_calls
from pyconsul_agent.api.kv_calls import replace_any_key
from pyconsul_agent.cli.commands.kv_import import too_large
from pyconsul_agent.cli.diffs import printable
from pyconsul_agent.cli.http_api import API, APIError, call, decoded, expect_ok
from pyconsul_agent.cli.rights import allowed, may_read_all
from pyconsul_agent.cli.settings import cluster
from pyconsul_agent.cli.settings.cluster import Document
from pyconsul_agent.cli.settings.directory import KV, Directory, File
from pyconsul_agent.cli.settings.paths import Tree, name_problem
from pyconsul_agent.cli.settings.steps import CREATE, DELETE, UPDATE, Change, Conflict, Plan, Step
from pyconsul_agent.wire.go.documents import MARKS

BATCH_KEYS_MAX = 64
BATCH_BYTES_MAX = 128 * 1024
"""The maximum size of a batch's keys and values. Encoded, it stays below the default `limits.txn_max_req_len`."""

Stored = dict[str, Document]


def value_of(pair: Document) -> bytes:
    """Return the value of a key as the HTTP API shows it."""
    return base64.b64decode(pair.get("Value") or "")


def plan_keys(api: API, directory: Directory, plan: Plan, *, prune: bool) -> None:
    """Add the steps for keys to the plan. Raises APIError."""
    files = {file.name: file for file in directory.files[KV]}
    problems = [f"{file.shown}: not a valid key: {why}" for file in files.values() if (why := name_problem(file.name))]
    problems += [
        f"{printable(each)}: not a valid key prefix: {why}"
        for each in directory.key_prefixes
        if (why := name_problem(each[:-1]))
    ]
    plan.errors += problems
    if problems or not (files or directory.key_prefixes):
        return
    stored = cluster.read_keys(api, [*directory.key_prefixes, *(name for name in files if "/" not in name)])
    expiring = cluster.expiring_keys(api)
    writes = [change for file in files.values() if (change := _write(file, stored, expiring, plan))]
    deletions = list(_deletions(api, directory, stored, expiring, plan)) if prune else []
    if writes:
        sizes = [(change.name, len(change.new)) for change in writes]
        plan.errors += (f"{files[key].shown}: {reason}" for key, reason in too_large(api, sizes, ()))
    forbidden = _forbidden(api, directory.key_prefixes, [change.name for change in writes + deletions])
    for key, is_readable in zip(forbidden, allowed(api, [("key", key, "read") for key in forbidden]), strict=True):
        where = files[key].shown if key in files else f"key {printable(key)}"
        if is_readable:
            plan.denials.append(f"{where}: the token lacks key:write on this key")
        else:  # the key may exist, so not even the diff is reliable
            plan.errors.append(f"{where}: the token lacks key:write and key:read on this key")
    plan.writes += (Step(batch, partial(_commit, api, batch, stored)) for batch in _batches(writes))
    plan.deletions += (Step(batch, partial(_commit, api, batch, stored)) for batch in _batches(deletions))


def _write(file: File, stored: Stored, expiring: set[str], plan: Plan) -> Change | None:
    pair = stored.get(file.name)
    if pair is not None and value_of(pair) == file.data and file.name not in expiring:
        plan.unchanged += 1
        return None
    if file.data.startswith(tuple(MARKS)):
        plan.notes.append(f"{file.shown} starts with a byte order mark, which becomes part of the value")
    if pair is None:
        return Change(CREATE, "key", file.name, new=file.data)
    if pair.get("Session"):
        plan.errors.append(f"{file.shown}: the key is locked by session {pair['Session']}")
    note = "The key will no longer expire" if file.name in expiring else ""
    return Change(UPDATE, "key", file.name, value_of(pair), file.data, note)


def _deletions(api: API, directory: Directory, stored: Stored, expiring: set[str], plan: Plan) -> Iterator[Change]:
    """Yield the keys under the directory's prefixes that have no file, except those that an export leaves out."""
    for prefix in directory.key_prefixes:
        if not may_read_all(api, "key", prefix):
            plan.errors.append(f"Cannot prune {printable(prefix)}: the token may not read all keys with this prefix")
    names = {file.name for file in directory.files[KV]}
    tree, prefixes = Tree(names), tuple(directory.key_prefixes)
    for key, pair in stored.items():
        if key in names or not key.startswith(prefixes):
            continue
        if reason := cluster.runtime_use(pair, expiring) or tree.problem(key):
            plan.notes.append(f"Not pruning key {printable(key)}: {printable(reason)}")
        else:
            yield Change(DELETE, "key", key, old=value_of(pair))


def _forbidden(api: API, prefixes: Sequence[str], keys: Sequence[str]) -> list[str]:
    """Return the keys that the token may not write."""
    trees = ["", *prefixes] if keys else []
    rights = allowed(api, [("key", tree, "write-prefix") for tree in trees])
    writable = tuple(tree for tree, is_allowed in zip(trees, rights, strict=True) if is_allowed)
    doubtful = [key for key in keys if not key.startswith(writable)]
    rights = allowed(api, [("key", key, "write") for key in doubtful])
    return [key for key, is_allowed in zip(doubtful, rights, strict=True) if not is_allowed]


def _batches(changes: Sequence[Change]) -> Iterator[list[Change]]:
    batch: list[Change] = []
    total = 0
    for change in changes:
        size = len(json.dumps(change.name)) + len(change.new)
        if batch and (len(batch) == BATCH_KEYS_MAX or total + size > BATCH_BYTES_MAX):
            yield batch
            batch, total = [], 0
        batch.append(change)
        total += size
    if batch:
        yield batch


def _commit(api: API, batch: Sequence[Change], stored: Stored) -> None:
    """Write a batch if none of its keys has changed since `stored` was read. Keys keep their flags."""
    operations = [_operation(change, stored.get(change.name, {})) for change in batch]
    # A large value is alone in its batch, and might exceed the transaction limit once base64-encoded.
    if len(batch[0].new) > BATCH_BYTES_MAX:
        write = call(replace_any_key, batch[0].name, operations[0]["Index"], batch[0].new, operations[0]["Flags"], {})
        if api.json(write) is not True:
            raise Conflict(str(batch[0]))
        return
    reply = api.reply(command_calls.key_transaction(operations))
    if reply.status != 409:
        expect_ok(reply)
        return
    errors = decoded(reply.body)["Errors"]
    if stale := [str(batch[error["OpIndex"]]) for error in errors if error["What"].endswith("index is stale")]:
        raise Conflict(", ".join(stale))
    raise APIError(f"{batch[errors[0]['OpIndex']]}: {errors[0]['What']}", reply.status)


def _operation(change: Change, pair: Document) -> Document:
    return {
        "Verb": "delete-cas" if change.action == DELETE else "cas",
        "Key": change.name,
        "Index": pair.get("ModifyIndex", 0),
        "Flags": pair.get("Flags", 0),
        "Value": base64.b64encode(change.new).decode(),
    }
