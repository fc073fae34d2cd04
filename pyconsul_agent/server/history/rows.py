"""Derives the journal's rows from the changes that a commit made to the state. Does no I/O.

`row_types` describes the layout of the rows. They are built here as plain tuples, because every write pays for that.

Reports on external checks are rewritten every minute, so only their creation and deletion produce rows.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Sequence
from operator import attrgetter
from typing import Any

from pyconsul_agent.server.history import fields
from pyconsul_agent.server.history.row_types import (
    ACL,
    CATALOG_ROW_TYPES,
    CHECK,
    CONFIG,
    FORGET,
    FORM,
    INDEX,
    KEY,
    KEY_SET,
    KEYS_DELETED,
    NODE,
    RESTORE,
    SERVICE,
    CatalogRow,
    KeysDeletedRow,
    KeySetRow,
    NamedRow,
    Row,
    Version,
    VersionColumns,
    as_catalog,
    as_key_set,
    as_keys_deleted,
    as_named,
    with_temporary_keys,
)
from pyconsul_agent.state.keys import node_prefix
from pyconsul_agent.state.recorder import ClearedRows, ReplacedRow
from pyconsul_agent.state.schema import Tables
from pyconsul_agent.state.table import Table, fold
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.wire.external_checks import REPORTS_PREFIX

KeepPredicate = Callable[[int, bytes], bool]
"""A predicate that takes a change's index and key, and returns whether to keep the change's values."""

KEYS_PER_ROW = 256
ROW_OVERHEAD_BYTES = 160
"""The estimated memory of a row, not counting its strings."""
KEY_BYTES = VERSION_BYTES = 48
OUTPUT_CHARACTERS_MAX = 1024
SNAPSHOT_ID_CHARACTERS = 64
RESTORE_NOTE_PREFIX = "restore:"
FORGET_TREE_NOTE = "forget-tree:"

_ROW_TYPE_BY_TABLE = {"kvs": KEY_SET, "nodes": NODE, "services": SERVICE, "checks": CHECK, "config-entries": CONFIG}
_ROW_TYPE_BY_TABLE |= dict.fromkeys(fields.ACL_TYPES, ACL)
_V1_ROW_LENGTHS = {KEY_SET: 8, KEYS_DELETED: 5, NODE: 12, SERVICE: 12, CHECK: 12}
_ALL_BUT_OUTPUT = attrgetter("status", "node", "name", "notes", "service_id", "service_tags", "definition")
_SERVICE_NAME_POSITION = 2
"""The position of the service name in the tuple that `_catalog_names` returns."""
_NO_VERSION: Version = (0, 0, b"")
_VALUE_COLUMN = KeySetRow._fields.index("value")
_PREVIOUS_COLUMN = KeySetRow._fields.index("previous")
_VERSIONS_COLUMN = KeysDeletedRow._fields.index("previous")
_ENTRY_COLUMN = NamedRow._fields.index("entry")
_CATALOG_TEXT_COLUMNS = slice(CatalogRow._fields.index("node"), CatalogRow._fields.index("node_services"))
_NAMED_TEXT_COLUMNS = slice(NamedRow._fields.index("type"), _ENTRY_COLUMN)


class CommitRowBuilder:
    """Builds the rows of one transaction. Values under `kept_prefixes` are kept until they take `value_bytes_max`."""

    def __init__(
        self,
        index: int,
        time_ns: int,
        kept_prefixes: tuple[bytes, ...],
        value_bytes_max: int,
        actor: str,
        tables: Tables,
    ) -> None:
        self._actor = actor
        self._tables = tables
        self.rows: list[Row] = []
        self.size = 0
        """The total size of the rows according to `row_size`, summed while each row is still in the CPU cache."""
        self.has_omitted_values = False
        """Whether a value that should be kept did not fit in `value_bytes_max`."""
        self._index = index
        self._time_ns = time_ns
        self._kept_prefixes = kept_prefixes
        self._value_bytes_left = value_bytes_max

    def derive(
        self, replaced_rows: Sequence[ReplacedRow], cleared_rows: Sequence[ClearedRows], expiring: Container[bytes] = ()
    ) -> list[Row]:
        """Return one row for each object that the transaction changed. `expiring` has the keys that had an expiry."""
        before: dict[tuple[str, bytes], ReplacedRow] = {}
        for write in replaced_rows:
            table, key, _ = write
            if table.name in _ROW_TYPE_BY_TABLE:
                before.setdefault((table.name, key), write)
        trees = [(keys, rows) for table, keys, rows, _ in cleared_rows if table.name == "kvs"]
        keys, rows = _merge_deleted_trees(trees, copy=bool(before))
        deleted_entries: list[DirEntry] = []
        for table, key, old in before.values():
            row_type = _ROW_TYPE_BY_TABLE[table.name]
            new = table.rows.get(key)
            if row_type & CATALOG_ROW_TYPES:
                self._add_catalog(row_type, old, new)
                continue
            if row_type != KEY_SET:
                self._add_config_or_acl(row_type, table, old, new)
                continue
            # The transaction deleted a tree that contained this key, and also wrote the key. Report only the net
            # change, from the version that existed before the transaction.
            while keys and (position := bisect_left(keys, key)) < len(keys) and keys[position] == key:
                del keys[position]
                previous = rows.pop(position)
                old = old or (previous if previous.modify_index < self._index else None)
            if new is not None:
                self._add_kv_write(old, new, expiring)
            elif old is not None:
                deleted_entries.append(old)
        if deleted_entries:
            rows = sorted(rows + deleted_entries, key=attrgetter("key"))
            keys = [row.key for row in rows]
        for position in range(0, len(keys), KEYS_PER_ROW):
            self._add_keys_deleted(
                keys[position : position + KEYS_PER_ROW], rows[position : position + KEYS_PER_ROW], expiring
            )
        return self.rows

    def _add_kv_write(self, old: DirEntry | None, new: DirEntry, expiring_keys: Container[bytes]) -> None:
        if old is not None and new.key.startswith(REPORTS_PREFIX):
            return
        should_keep_value = new.key.startswith(self._kept_prefixes)
        if should_keep_value and self._value_bytes_left <= 0:
            should_keep_value = False
            self.has_omitted_values = True
        row = key_set_row(self._time_ns, old, new, should_keep_value, self._actor)
        size = self._add(with_temporary_keys(row, (new.key,)) if new.key in expiring_keys else row)
        self._value_bytes_left -= size if should_keep_value else 0

    def _add(self, row: Row) -> int:
        self.rows.append(row)
        self.size += (size := row_size(row))
        return size

    def _add_keys_deleted(
        self, keys: Sequence[bytes], rows: Sequence[DirEntry], expiring_keys: Container[bytes]
    ) -> None:
        versions = self._previous_versions(rows) if self._kept_prefixes else ()
        temp_keys = [row.key for row in rows if row.session or row.key in expiring_keys]
        self._add(
            with_temporary_keys((self._index, self._time_ns, KEYS_DELETED, keys, versions, self._actor), temp_keys)
        )

    def _previous_versions(self, rows: Sequence[DirEntry]) -> VersionColumns:
        """Return the previous versions of deleted keys: all that are kept, or none if they exceed the budget."""
        if self._value_bytes_left <= 0:
            if not self.has_omitted_values:
                self.has_omitted_values = any(row.key.startswith(self._kept_prefixes) for row in rows)
            return ()
        prefixes = self._kept_prefixes
        values: list[bytes | None]
        # The rows are sorted. If the first and the last key have a prefix, so do all keys between them.
        if any(rows[0].key.startswith(prefix) and rows[-1].key.startswith(prefix) for prefix in prefixes):
            values = [row.value or b"" for row in rows]
        else:
            values = [(row.value or b"") if row.key.startswith(prefixes) else None for row in rows]
            if all(value is None for value in values):
                return ()
        columns = [row.modify_index for row in rows], [row.flags for row in rows], values
        self._value_bytes_left -= _versions_size(columns)
        self.has_omitted_values |= self._value_bytes_left < 0
        return columns if self._value_bytes_left >= 0 else ()

    def _add_catalog(self, row_type: int, old: Any, new: Any) -> None:
        old_names = _catalog_names(row_type, old)
        now = _catalog_names(row_type, new)
        if old is not None and (new is None or old_names[_SERVICE_NAME_POSITION] != now[_SERVICE_NAME_POSITION]):
            # An instance or check that moves to another service is recorded as a deletion and a creation. That way, a
            # reader who may see only one of the two services learns nothing about the other.
            last_status = old.status if row_type == CHECK else ""
            role = fields.removed_role(old.service) if row_type == SERVICE else b""
            self._add_catalog_row(row_type, old_names, "delete", previous=last_status, changed_fields=role)
            old = None
        if new is None or (row_type == CHECK and old is not None and _ALL_BUT_OUTPUT(old) == _ALL_BUT_OUTPUT(new)):
            return
        action = "create"
        diff = b""
        if old is not None:
            action = "update"
            diff = fields.diff_registration(*((old.service, new.service) if row_type == SERVICE else (old, new)))
        status = new.status if row_type == CHECK else ""
        previous = old.status if row_type == CHECK and old is not None else ""
        output = new.output[:OUTPUT_CHARACTERS_MAX] if status != previous else ""
        self._add_catalog_row(row_type, now, action, status, previous, output, diff)

    def _add_catalog_row(
        self,
        row_type: int,
        names: tuple[str, ...],
        action: str,
        status: str = "",
        previous: str = "",
        output: str = "",
        changed_fields: bytes = b"",
    ) -> None:
        node, service_id, service_name, _ = names
        services: tuple[str, ...] = ()
        if row_type == CHECK and not service_id:
            services = tuple(sorted({row.service.service for row in self._tables.services.scan(node_prefix(node))}))
        head = self._index, self._time_ns, row_type, action == "delete"
        folded_names = fold(node), fold(service_name)
        self._add(
            (*head, *names, status, previous, *folded_names, action, output, changed_fields, services, self._actor)
        )

    def _add_config_or_acl(self, row_type: int, table: Table[Any], old: Any, new: Any) -> None:
        """Add the row of a config entry or an ACL object."""
        if old is None and new is None:
            return
        if old is None:
            action = "create"
        elif new is None:
            action = "delete"
        else:
            action = "update"
        latest_row = new or old
        entry = previous = None
        if row_type == ACL:
            names = fields.acl_names(table.name, latest_row)
            diff = fields.diff_acl(old, new)
        else:
            names = fields.config_names(latest_row)
            diff = fields.diff_config_entry(old, new)
            if self._value_bytes_left > 0:
                entry, old_body = (None if row is None else fields.config_body(row) for row in (new, old))
                previous = None if old_body is None else (old.modify_index, old_body)
            else:
                self.has_omitted_values = True
        self._value_bytes_left -= self._add(
            (self._index, self._time_ns, row_type, new is None, *names, action, diff, entry, previous, self._actor)
        )


def _catalog_names(row_type: int, row: Any) -> tuple[str, ...]:
    """Return the node, service ID, service name and check ID of a catalog object."""
    if row is None:
        return ()
    if row_type == CHECK:
        return row.node, row.service_id, row.service_name, row.check_id
    return (row.node, row.service.id, row.service.service, "") if row_type == SERVICE else (row.node, "", "", "")


def _merge_deleted_trees(
    trees: Sequence[tuple[list[bytes], list[DirEntry]]], *, copy: bool
) -> tuple[list[bytes], list[DirEntry]]:
    """Merge the keys and entries of all deleted trees, sorted by key."""
    if not trees:
        return [], []
    if len(trees) == 1:
        keys, rows = trees[0]
        return (keys.copy(), rows.copy()) if copy else (keys, rows)
    rows = sorted((row for _, rows in trees for row in rows), key=attrgetter("key"))
    return [row.key for row in rows], rows


def key_set_row(time_ns: int, old: DirEntry | None, new: DirEntry, keep_value: bool, actor: str) -> Row:
    """Return the row for a write of a key. It includes the new and previous value if `keep_value` is true."""
    holder = None if old is None else old.session
    if not keep_value:
        return new.modify_index, time_ns, KEY_SET, new.key, new.flags, new.session, None, None, holder, actor
    previous = None if old is None else (old.modify_index, old.flags, old.value or b"")
    return (
        new.modify_index,
        time_ns,
        KEY_SET,
        new.key,
        new.flags,
        new.session,
        new.value or b"",
        previous,
        holder,
        actor,
    )


def restore_note(actor: str, snapshot_id: str) -> str:
    """Build the annotation for the empty transaction that follows a restore.

    It is stored in the entry's actor field.
    """
    return f"{RESTORE_NOTE_PREFIX}{actor} {snapshot_id[:SNAPSHOT_ID_CHARACTERS]}"


def restore_row(index: int, time_ns: int, note: str) -> Row:
    """Build the journal row for a log entry that is annotated with a `restore_note`."""
    actor, _, snapshot_id = note.removeprefix(RESTORE_NOTE_PREFIX).partition(" ")
    return index, time_ns, RESTORE, False, "snapshot", snapshot_id, "", "restore", b"", None, None, actor


def forget_tree_note(actor: str, prefix: bytes) -> str:
    """Build the annotation for the empty transaction that forgets a prefix. It is stored in the entry's actor field."""
    return f"{FORGET_TREE_NOTE}{actor} {prefix.hex()}"


def read_forget_tree_note(note: str) -> tuple[str, bytes]:
    """Return the actor and the prefix of a `forget_tree_note`."""
    actor, _, prefix = note.removeprefix(FORGET_TREE_NOTE).rpartition(" ")
    return actor, bytes.fromhex(prefix)


def forget_row(index: int, time_ns: int, key: bytes, actor: str, *, is_prefix: bool) -> Row:
    """Build the row that records who erased the values of a key or a prefix."""
    scope = "prefix" if is_prefix else "key"
    name = key.decode("utf-8", "surrogateescape")
    return index, time_ns, RESTORE, False, scope, name, "", FORGET, b"", None, None, actor


def key_action(row: KeySetRow) -> str:
    """Return the action that a write performed on its key, or "" if an old-format row does not record it."""
    if row.previous_session is False:
        return ""
    if row.session != (row.previous_session or ""):
        return "lock" if row.session else "release"
    return "create" if row.previous_session is None else "update"


def is_v1_row(row: Row) -> bool:
    """Return whether a row was written by a release that did not record actors."""
    return len(row) == _V1_ROW_LENGTHS.get(row[FORM])


def upgrade_row(row: Row) -> Row:
    """Convert a row from the original file format to the current one."""
    if row[FORM] == KEY_SET:
        key_set = as_key_set(row)
        is_new = key_set.value is not None and key_set.previous is None
        return *row, None if is_new else False, ""
    if row[FORM] == KEYS_DELETED:
        return *row, ""
    change = as_catalog(row)
    if change.deleted:
        action = "delete"
    elif change.form == CHECK:
        action = "update" if change.previous_status else "create"
    else:
        action = ""
    return *row, action, "", b"", (), ""


def row_size(row: Row) -> int:
    """Estimate how many bytes a row takes in memory."""
    row_type = row[FORM]
    if row_type == KEY_SET:
        size = ROW_OVERHEAD_BYTES + len(row[KEY])
        if row[_VALUE_COLUMN] is None:
            return size
        _, _, previous_value = row[_PREVIOUS_COLUMN] or _NO_VERSION
        return size + len(row[_VALUE_COLUMN]) + len(previous_value)
    if row_type == KEYS_DELETED:
        deletion = as_keys_deleted(row)
        return (
            ROW_OVERHEAD_BYTES
            + KEY_BYTES * len(deletion.keys)
            + sum(map(len, deletion.keys))
            + _versions_size(deletion.previous)
        )
    if row_type & CATALOG_ROW_TYPES:
        return (
            ROW_OVERHEAD_BYTES
            + sum(map(len, row[_CATALOG_TEXT_COLUMNS]))
            + sum(map(len, as_catalog(row).node_services))
        )
    return ROW_OVERHEAD_BYTES + sum(map(len, row[_NAMED_TEXT_COLUMNS])) + value_bytes_of((row,))


def value_bytes_of(rows: Sequence[Row]) -> int:
    """Return the total size of the key values and config entry bodies that these rows keep."""
    total = 0
    for row in rows:
        if row[FORM] == KEY_SET:
            if row[_VALUE_COLUMN] is not None:
                _, _, previous_value = row[_PREVIOUS_COLUMN] or _NO_VERSION
                total += len(row[_VALUE_COLUMN]) + len(previous_value)
        elif row[FORM] == KEYS_DELETED and row[_VERSIONS_COLUMN]:
            _, _, values = row[_VERSIONS_COLUMN]
            total += sum(map(len, filter(None, values)))
        elif row[FORM] == CONFIG:
            change = as_named(row)
            _, previous_entry = change.previous or (0, b"")
            total += len(change.entry or b"") + len(previous_entry)
    return total


def _versions_size(columns: VersionColumns) -> int:
    if not columns:
        return 0
    _, _, values = columns
    return VERSION_BYTES * len(values) + sum(map(len, filter(None, values)))


def deleted_version(row: KeysDeletedRow, position: int) -> Version | None:
    """Return the previous version of the deleted key at position `position`, if it is kept."""
    if not row.previous:
        return None
    indexes, flags, values = row.previous
    return None if values[position] is None else (indexes[position], flags[position], values[position])


def without_values(rows: Iterable[Row], should_keep: KeepPredicate | None) -> list[Row]:
    """Return the rows, of either format, with only the key values that `should_keep` allows.

    If `should_keep` is None, remove all values, including the bodies of config entries.
    """
    new_rows = []
    for row in rows:
        if row[FORM] == KEY_SET and not (should_keep and should_keep(row[INDEX], row[KEY])):
            # Clear the value and the previous version.
            new_rows.append((*row[:_VALUE_COLUMN], None, None, *row[_VALUE_COLUMN + 2 :]))
        elif row[FORM] == KEYS_DELETED and row[_VERSIONS_COLUMN]:
            new_rows.append(
                (
                    *row[:_VERSIONS_COLUMN],
                    _kept_versions(as_keys_deleted(row), should_keep),
                    *row[_VERSIONS_COLUMN + 1 :],
                )
            )
        elif row[FORM] == CONFIG and should_keep is None:
            # Clear the entry and the previous entry.
            new_rows.append((*row[:_ENTRY_COLUMN], None, None, *row[_ENTRY_COLUMN + 2 :]))
        else:
            new_rows.append(row)
    return new_rows


def _kept_versions(row: KeysDeletedRow, should_keep: KeepPredicate | None) -> VersionColumns:
    if should_keep is None:
        return ()
    indexes, flags, values = row.previous
    pairs = zip(row.keys, values, strict=True)
    return indexes, flags, [value if should_keep(row.raft_index, key) else None for key, value in pairs]
