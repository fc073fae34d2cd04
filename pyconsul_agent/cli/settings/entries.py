"""Compares the files in `config/` with the cluster's config entries.

It validates and orders the writes with the servers' own rules, on a local copy of the entries.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from pyconsul_agent.api.mesh import ConfigEntries
from pyconsul_agent.cli.commands import config_entries
from pyconsul_agent.cli.http_api import API, call
from pyconsul_agent.cli.rights import allowed
from pyconsul_agent.cli.settings import cluster
from pyconsul_agent.cli.settings.cluster import Document
from pyconsul_agent.cli.settings.directory import CONFIG, Directory, File
from pyconsul_agent.cli.settings.steps import CREATE, DELETE, UPDATE, Change, Conflict, Plan, Step, json_file
from pyconsul_agent.errors import DecodeError, RPCError
from pyconsul_agent.interfaces.http.config import entry_json, entry_of
from pyconsul_agent.state import config_entry
from pyconsul_agent.state.config_rules import checked
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.config_api_gateway import HIDDEN_KEY
from pyconsul_agent.structs.config_kinds import ConfigEntry
from pyconsul_agent.wire.go import gojson

DERIVED = ("CreateIndex", "ModifyIndex", "Hash", "Status")
FIRST_KINDS = ("mesh", "proxy-defaults", "service-defaults", "service-resolver", "service-splitter", "service-router")
"""The kinds to write first. Entries mostly depend on earlier kinds, so this order needs the fewest attempts."""

Identity = tuple[str, str]
"""A config entry's kind and lowercase name, which is how servers identify it."""
Written = dict[Identity, tuple[File, Document]]


@dataclass(frozen=True)
class _Write:
    """A change to one config entry. `entry` and `file` are None for a deletion. `index` is the stored entry's index."""

    change: Change
    document: Document
    index: int
    entry: ConfigEntry | None = None
    file: File | None = None

    def error(self, reason: object) -> str:
        return self.file.error(reason) if self.file else f"Cannot prune {self.change}: {reason}"


def identity(document: Document) -> Identity:
    """Return the kind and lowercase name that identify a config entry."""
    return document["Kind"], str(document["Name"]).lower()


def exported(document: Document) -> Document:
    """Return a stored entry without the fields that the servers derive."""
    return {name: value for name, value in document.items() if name not in DERIVED}


def read_files(directory: Directory, errors: list[str]) -> Written:
    """Parse the config entry files, adding a message to `errors` for each invalid file."""
    found: Written = {}
    for file in directory.files[CONFIG]:
        doubts: list[str] = []
        try:
            document = config_entries.entry_of(file.text(), doubts)
        except (DecodeError, config_entries.BadEntry) as error:
            errors.append(file.error(error))
            continue
        errors += map(file.error, doubts)
        if not document["Name"] and document["Kind"] == "proxy-defaults":
            document["Name"] = "global"
        if not document["Name"] or not isinstance(document["Name"], str):
            errors.append(file.error('the entry needs a "Name"'))
        elif (other := found.get(identity(document))) is not None:
            errors.append(file.error(f'{document["Kind"]} "{document["Name"]}" is also defined in {other[0].shown}'))
        else:
            found[identity(document)] = file, document
    return found


def has_hidden_key(stored: Document) -> bool:
    """Return whether this is a certificate whose private key the token may not read."""
    return stored.get("PrivateKey") == HIDDEN_KEY


def _parsed(document: Document) -> ConfigEntry | None:
    try:
        return entry_of(exported(document))
    except ValueError:
        return None


def is_same(document: Document, stored: Document) -> bool:
    """Return whether writing a document would leave a stored entry unchanged."""
    if has_hidden_key(stored):  # a certificate matches only one key, so comparing certificates is enough
        stored = {**stored, "PrivateKey": getattr(_parsed(document), "private_key", HIDDEN_KEY)}
    return document == exported(stored) or _comparable(document) == _comparable(stored)


def _comparable(document: Document) -> bytes:
    """Return an entry with its defaults filled in, or unchanged if this version cannot read it."""
    try:
        entry = config_entry.content(checked(entry_of(exported(document))))
    except (ValueError, RPCError):
        return json_file(exported(document))
    return json_file(exported(json.loads(gojson.encode(entry_json(entry)))))


def plan_entries(api: API, written: Written, plan: Plan, *, prune: bool) -> None:
    """Add the steps for config entries to the plan. Raises APIError."""
    if not written:
        return
    stored = {identity(each): each for each in cluster.read_entries(api)}
    errors_before = len(plan.errors)
    writes = [
        write for key, (file, document) in written.items() if (write := _write(file, document, stored.get(key), plan))
    ]
    writes.sort(key=lambda write: (*FIRST_KINDS, write.document["Kind"]).index(write.document["Kind"]))
    if prune:
        writes += _deletions(api, written, stored, plan)
    if not writes or len(plan.errors) > errors_before:
        return
    _check_rights(api, writes, plan)
    ordered, refused = _in_valid_order(list(stored.values()), writes)
    # An entry that is hidden from the token can make a write valid. Then only the servers can decide.
    if refused and cluster.sees_all_entries(api, "service-defaults"):
        plan.errors += (write.error(reason) for write, reason in refused)
    ordered += (write for write, _ in refused)
    plan.writes += (Step([write.change], partial(_perform, api, write)) for write in ordered)


def _write(file: File, document: Document, stored: Document | None, plan: Plan) -> _Write | None:
    if stored is not None and is_same(document, stored):
        plan.unchanged += 1
        return None
    try:
        entry = checked(entry_of(document))
    except (ValueError, RPCError) as error:
        plan.errors.append(file.error(error))
        return None
    if stored is None:
        change = Change(CREATE, "config entry", _name(document), new=_comparable(document))
        return _Write(change, document, 0, entry, file)
    change = Change(UPDATE, "config entry", _name(document), _comparable(stored), _comparable(document))
    return _Write(change, document, stored["ModifyIndex"], entry, file)


def _deletions(api: API, written: Written, stored: dict[Identity, Document], plan: Plan) -> list[_Write]:
    kinds = sorted({kind for kind, _ in written})
    for kind in kinds:
        if not cluster.sees_all_entries(api, kind):
            plan.errors.append(f"Cannot prune {kind}: the token may not read all entries of this kind")
    surplus = [document for key, document in stored.items() if key[0] in kinds and key not in written]
    return [
        _Write(Change(DELETE, "config entry", _name(each), old=_comparable(each)), each, each["ModifyIndex"])
        for each in surplus
    ]


def _name(document: Document) -> str:
    return f"{document['Kind']}/{document['Name']}"


def _check_rights(api: API, writes: Sequence[_Write], plan: Plan) -> None:
    rights = allowed(api, [_needed_right(write.document) for write in writes])
    for write in (each for each, is_allowed in zip(writes, rights, strict=True) if not is_allowed):
        resource, name, _ = _needed_right(write.document)
        message = write.error(f"the token lacks {resource}:write for this entry")
        # An entry that the token cannot read may exist, so not even the diff is reliable.
        is_visible = write.index or allowed(api, [(resource, name, "read")])[0]
        (plan.denials if is_visible else plan.errors).append(message)


def _needed_right(document: Document) -> tuple[str, str, str]:
    kind = document["Kind"]
    if kind == "service-intentions":
        return "intention", document["Name"], "write"
    if kind.startswith("service-"):
        return "service", document["Name"], "write"
    return "mesh", "", "write"


def _in_valid_order(stored: Sequence[Document], writes: list[_Write]) -> tuple[list[_Write], list[tuple[_Write, str]]]:
    """Order the writes so that each is valid when applied.

    Also return the writes that are invalid in any order, each with the reason.
    """
    store = Store()
    for document in stored:
        with suppress(ValueError), store.begin(1) as txn:  # skip entries from a later version
            config_entry.insert(txn, entry_of(exported(document)))
    ordered: list[_Write] = []
    while True:
        refused = []
        for write in writes:
            try:
                with store.begin(len(ordered) + 2) as txn:
                    if write.entry is None:
                        config_entry.delete(txn, write.document["Kind"], write.document["Name"])
                    else:
                        config_entry.put(txn, write.entry)
                ordered.append(write)
            except RPCError as error:
                refused.append((write, str(error)))
        if len(refused) == len(writes):
            return ordered, refused
        writes = [write for write, _ in refused]


def _perform(api: API, write: _Write) -> None:
    if write.entry is None:
        request = call(ConfigEntries.delete, write.document["Kind"], write.document["Name"])
    else:
        request = call(ConfigEntries.put, {}).with_body(write.document)
    if api.body(request.with_query({"cas": write.index})).strip() == b"false":
        raise Conflict(str(write.change))
