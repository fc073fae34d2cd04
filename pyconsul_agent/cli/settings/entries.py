"""Compares the files in `config/` with the cluster's config entries.

It validates and orders the writes with the servers' own rules, on a local copy of the entries.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import cast

from pyconsul_agent.acl.access import enforce
from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.acl.methods import ACCESS_BY_METHOD, authorize_replacement
from pyconsul_agent.acl.visible import can_read_config_entry
from pyconsul_agent.api.endpoints.mesh import ConfigEntries
from pyconsul_agent.cli.commands import config_entries
from pyconsul_agent.cli.http_api import API, call
from pyconsul_agent.cli.rights import AgentAuthorizer
from pyconsul_agent.cli.settings import cluster
from pyconsul_agent.cli.settings.cluster import Document
from pyconsul_agent.cli.settings.directory import CONFIG, Directory, File
from pyconsul_agent.cli.settings.scope import Scope
from pyconsul_agent.cli.settings.steps import (
    CREATE,
    DELETE,
    ENTRY,
    UPDATE,
    Change,
    Conflict,
    Plan,
    Step,
    encode_json_file,
)
from pyconsul_agent.errors import DecodeError, PermissionDenied, RPCError
from pyconsul_agent.interfaces.http.config import decode_entry, entry_json
from pyconsul_agent.state import config_entry
from pyconsul_agent.state.config_rules import validate_entry
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import is_identical
from pyconsul_agent.structs.config_api_gateway import HIDDEN_KEY
from pyconsul_agent.structs.config_kinds import ConfigEntry, Rights, permissions_for_kind
from pyconsul_agent.structs.config_requests import ConfigEntryRequest
from pyconsul_agent.structs.methods import CONFIG_ENTRY_APPLY, CONFIG_ENTRY_DELETE
from pyconsul_agent.wire.go import gojson

DERIVED_FIELDS = ("CreateIndex", "ModifyIndex", "Hash", "Status")
LEGACY_FIELDS = ("LegacyID", "LegacyMeta", "LegacyCreateTime", "LegacyUpdateTime")
ATTEMPTS_MAX = 5
KIND_WRITE_ORDER = (
    "mesh",
    "proxy-defaults",
    "service-defaults",
    "service-resolver",
    "service-splitter",
    "service-router",
)
"""The kinds to write first. Entries mostly depend on earlier kinds, so this order needs the fewest attempts."""

Identity = tuple[str, str]
"""A config entry's kind and lowercase name, which is how servers identify it."""
ParsedEntries = dict[Identity, tuple[File, Document]]


@dataclass(frozen=True)
class _EntryWrite:
    """A change to one config entry. `entry` and `file` are None for a deletion."""

    change: Change
    document: Document
    entry: ConfigEntry | None = None
    file: File | None = None

    def error(self, reason: object) -> str:
        return self.file.error(reason) if self.file else f"Cannot prune {self.change}: {reason}"


def identity(document: Document) -> Identity:
    """Return the kind and lowercase name that identify a config entry."""
    return document["Kind"], str(document["Name"]).lower()


def to_exported_form(document: Document) -> Document:
    """Return an entry without the fields that the servers derive, or that only the older intention API can write."""
    exported_form = {name: value for name, value in document.items() if name not in DERIVED_FIELDS}
    if sources := _intention_sources(document):
        exported_form["Sources"] = [
            {name: source[name] for name in source if name not in LEGACY_FIELDS} for source in sources
        ]
    return exported_form


def _intention_sources(document: Document) -> list[Document]:
    """Return the sources of an intentions entry in the form that the API and `export` use, if it has that form."""
    sources = document.get("Sources")
    return sources if isinstance(sources, list) and all(isinstance(source, dict) for source in sources) else []


def read_files(directory: Directory, errors: list[str]) -> ParsedEntries:
    """Parse the config entry files, adding a message to `errors` for each invalid file."""
    entries: ParsedEntries = {}
    for file in directory.files[CONFIG]:
        warnings: list[str] = []
        try:
            document = config_entries.parse_entry(file.text(), warnings)
        except (DecodeError, config_entries.BadEntry) as error:
            errors.append(file.error(error))
            continue
        errors += map(file.error, warnings)
        if not document["Name"] and document["Kind"] == "proxy-defaults":
            document["Name"] = "global"
        if not document["Name"] or not isinstance(document["Name"], str):
            errors.append(file.error('the entry needs a "Name"'))
        elif (duplicate := entries.get(identity(document))) is not None:
            errors.append(
                file.error(f'{document["Kind"]} "{document["Name"]}" is also defined in {duplicate[0].display_path}')
            )
        else:
            entries[identity(document)] = file, document
    return entries


def has_hidden_key(stored_entry: Document) -> bool:
    """Return whether this is a certificate whose private key the token may not read."""
    return stored_entry.get("PrivateKey") == HIDDEN_KEY


def _parse_entry(document: Document) -> ConfigEntry | None:
    try:
        return decode_entry(to_exported_form(document))
    except ValueError:
        return None


def is_same(document: Document, stored_entry: Document) -> bool:
    """Return whether writing a document would leave a stored entry unchanged."""
    if has_hidden_key(stored_entry):  # a certificate matches only one key, so comparing certificates is enough
        stored_entry = {**stored_entry, "PrivateKey": getattr(_parse_entry(document), "private_key", HIDDEN_KEY)}
    return is_identical(document, to_exported_form(stored_entry)) or _comparable(document) == _comparable(stored_entry)


def _comparable(document: Document) -> bytes:
    """Return an entry with its defaults filled in, or unchanged if this version cannot read it."""
    try:
        entry = config_entry.without_local_fields(validate_entry(decode_entry(to_exported_form(document))))
    except ValueError, RPCError:
        return encode_json_file(to_exported_form(document))
    return encode_json_file(to_exported_form(json.loads(gojson.encode(entry_json(entry)))))


def plan_entries(
    api: API, desired_entries: ParsedEntries, scope: Scope, plan: Plan, *, prune: bool, is_stated: bool
) -> None:
    """Add the steps for config entries to the plan. `is_stated` is True if a manifest gave the scope.

    The entries of other kinds are read too, because they decide whether a write is valid. Raises APIError.
    """
    if not (desired_entries or prune) or (is_stated and not scope.kinds):
        return
    stored_entries = {identity(entry): entry for entry in cluster.read_entries(api)}
    prior_error_count = len(plan.errors)
    writes = [
        write
        for key, (file, document) in desired_entries.items()
        if (write := _write(file, document, stored_entries.get(key), plan))
    ]
    writes.sort(key=lambda write: (*KIND_WRITE_ORDER, write.document["Kind"]).index(write.document["Kind"]))
    if prune:
        surplus_entries = [document for key, document in stored_entries.items() if key not in desired_entries]
        writes += _plan_deletions(api, scope, surplus_entries, plan)
        if not is_stated:
            plan.record_unpruned(
                "config entries",
                (_entry_label(entry) for entry in surplus_entries if not scope.owns_kind(entry["Kind"])),
            )
    if not writes or len(plan.errors) > prior_error_count:
        return
    _check_permissions(api, writes, stored_entries, plan)
    ordered_writes, refusals = _in_valid_order(list(stored_entries.values()), writes)
    # An entry that is hidden from the token can make a write valid. Then only the servers can decide.
    if refusals and cluster.may_read_all_entries(api, "service-defaults"):
        plan.errors += (write.error(reason) for write, reason in refusals)
    ordered_writes += (write for write, _ in refusals)
    plan.writes += (Step([write.change], partial(_apply_change, api, write)) for write in ordered_writes)


def _write(file: File, document: Document, stored_entry: Document | None, plan: Plan) -> _EntryWrite | None:
    if stored_entry is not None and is_same(document, stored_entry):
        plan.unchanged += 1
        return None
    document = to_exported_form(document)
    try:
        entry = validate_entry(decode_entry(document))
    except (ValueError, RPCError) as error:
        plan.errors.append(file.error(error))
        return None
    if stored_entry is None:
        change = Change(CREATE, ENTRY, _entry_label(document), new=_comparable(document))
        return _EntryWrite(change, document, entry, file)
    if any(source.get("LegacyID") for source in _intention_sources(stored_entry)):
        plan.notes.append(
            f"Warning: writing {_entry_label(stored_entry)} removes the IDs and Meta of its individual intentions"
        )
    old_content = _comparable(stored_entry)
    new_content = _comparable(document)
    change = Change(
        UPDATE, ENTRY, _entry_label(document), old_content, new_content, replaced_index=stored_entry["ModifyIndex"]
    )
    return _EntryWrite(change, document, entry, file)


def _plan_deletions(api: API, scope: Scope, surplus_entries: list[Document], plan: Plan) -> list[_EntryWrite]:
    for kind in filter(scope.owns_kind, config_entries.KINDS):
        if not cluster.may_read_all_entries(api, kind):
            plan.deny(f"Cannot prune {kind}: the token may not read all entries of this kind", blocks_dry_run=True)
    writes = []
    for stored_entry in surplus_entries:
        if scope.owns_kind(stored_entry["Kind"]):
            index = stored_entry["ModifyIndex"]
            change = Change(
                DELETE, ENTRY, _entry_label(stored_entry), old=_comparable(stored_entry), replaced_index=index
            )
            writes.append(_EntryWrite(change, stored_entry))
    return writes


def _entry_label(document: Document) -> str:
    return f"{document['Kind']}/{document['Name']}"


def _check_permissions(
    api: API, writes: Sequence[_EntryWrite], stored_entries: dict[Identity, Document], plan: Plan
) -> None:
    """Run the servers' permission rules on each write."""
    authorizer = cast(Authorizer, AgentAuthorizer(api))
    for write in writes:
        kind, name = write.document["Kind"], write.document["Name"]
        stored_entry = stored_entries.get(identity(write.document))
        entry = write.entry or decode_entry({"Kind": kind, "Name": name})
        method = CONFIG_ENTRY_APPLY if write.entry else CONFIG_ENTRY_DELETE
        try:
            enforce(ACCESS_BY_METHOD[method.name], authorizer, ConfigEntryRequest(entry=entry))
            authorize_replacement(authorizer, entry, _parse_entry(stored_entry) if stored_entry else None)
        except PermissionDenied as error:
            target = f' on "{error.on!s}"' if error.on else ""
            reason = f"the token lacks {error.lacks}{target} for this entry" if error.lacks else str(error)
            # An entry that the token cannot read may exist, so not even the diff is reliable.
            plan.deny(
                write.error(reason), blocks_dry_run=stored_entry is None and not _is_readable(authorizer, kind, name)
            )


def _is_readable(authorizer: Authorizer, kind: str, name: str) -> bool:
    if permissions_for_kind(kind) is Rights.MESH_OR_ANY_WRITER:
        # The agent cannot say whether a token writes any service.
        return authorizer.mesh_read()
    return can_read_config_entry(authorizer, kind, name)


def _in_valid_order(
    stored_entries: Sequence[Document], writes: list[_EntryWrite]
) -> tuple[list[_EntryWrite], list[tuple[_EntryWrite, str]]]:
    """Order the writes so that each is valid when applied.

    Also return the writes that are invalid in any order, each with the reason.
    """
    store = Store()
    for document in stored_entries:
        with suppress(ValueError), store.begin(1) as txn:  # skip entries from a later version
            config_entry.insert(txn, decode_entry(to_exported_form(document)))
    ordered_writes: list[_EntryWrite] = []
    while True:
        refusals = []
        for write in writes:
            try:
                with store.begin(len(ordered_writes) + 2) as txn:
                    if write.entry is None:
                        config_entry.delete(txn, write.document["Kind"], write.document["Name"])
                    else:
                        config_entry.put(txn, write.entry)
                ordered_writes.append(write)
            except RPCError as error:
                refusals.append((write, str(error)))
        if len(refusals) == len(writes):
            return ordered_writes, refusals
        writes = [write for write, _ in refusals]


def _apply_change(api: API, write: _EntryWrite) -> None:
    kind, name = write.document["Kind"], write.document["Name"]
    if write.entry is None:
        request = call(ConfigEntries.delete, kind, name)
    else:
        request = call(ConfigEntries.put, {}).with_body(write.document)
    # An earlier step of this run may have changed a gateway. The leader then writes a new Status into its routes, which
    # changes their index after the plan read it. That is no conflict as long as the rest of the entry is the same.
    index = write.change.replaced_index
    for _ in range(ATTEMPTS_MAX):
        if api.body(request.with_query({"cas": index})).strip() != b"false":
            return
        current_entry = api.json(call(ConfigEntries.get, kind, name), absent=404)
        if current_entry is None or _comparable({"Kind": kind, "Name": name, **current_entry}) != write.change.old:
            break
        index = current_entry["ModifyIndex"]
    raise Conflict(str(write.change))
