"""Rows of the journal, and how they follow from the rows of the state that a commit changed. Pure.

A row is a plain tuple, which is cheap to make and is written to disk as it is. All begin with index, time (nanoseconds
since 1970) and form:

    KEY_SET               key, flags, session, value or None, previous version or None,
                          previous session (None: the key is new; False: not known)
    KEYS_DELETED          keys, their previous versions as three columns (none if no value is kept)
    NODE, SERVICE, CHECK  deleted, node, service ID, service name, check ID, status, previous status,
                          node and service name as they are compared,
                          action, output, fields, and for a check of a node the services on it
    CONFIG, ACL           deleted, type, name, ID, action, fields, entry or None, previous (index, entry) or None
    RESTORE               as CONFIG, with the snapshot's ID as its name, so that earlier releases can index it.
                          Also `kv forget`, with the action FORGET, the type "key" or "prefix", and that as its name

and end with the actor, which is empty if it is not known. Rows of the first format lack it, and what stands on the last
line of their form.

A previous version is (index, flags, value). It is stored with the change that ends it, so that a key which was left
alone for longer than the journal lasts can still be rolled back. The deleted keys of a commit are its last rows, in
order: a reader can go on behind any of them.

A report on external checks is written anew every minute: only its creation and deletion make rows.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any

from pyconsul_agent.server.history import fields
from pyconsul_agent.state.recorder import Cleared, Replaced
from pyconsul_agent.state.store import Tables, node_prefix
from pyconsul_agent.state.table import Table, fold
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.wire.external_checks import REPORTS

Row = tuple[Any, ...]
Version = tuple[int, int, bytes]
Columns = tuple[Sequence[Any], ...]
"""Indexes, flags, and values or None: a tuple for each of 100,000 keys would hold the loop."""
Keeps = Callable[[int, bytes], bool]
"""Whether the values stay of the change of a key at an index."""

KEY_SET, KEYS_DELETED, NODE, SERVICE, CHECK, CONFIG, ACL, RESTORE = 1, 2, 4, 8, 16, 32, 64, 128
"""Forms are bits, so that a set of them is a number."""
KEYS = KEY_SET | KEYS_DELETED
CATALOG = NODE | SERVICE | CHECK
FORMS = {"kv": KEYS, "node": NODE, "service": SERVICE, "check": CHECK, "config": CONFIG, "acl": ACL, "restore": RESTORE}
FORGET = "forget"
"""A kind of changes that shares the form RESTORE, because a set of forms is one byte."""

KEYS_PER_ROW = 256
ROW_BYTES = 160
"""What a row is taken to need in memory, beside its texts."""
KEY_BYTES = VERSION_BYTES = 48
OUTPUT_CHARACTERS = 1024
SNAPSHOT_ID_CHARACTERS = 64
RESTORE_NOTE = "restore:"
FORGET_TREE_NOTE = "forget-tree:"

_TABLES = {"kvs": KEY_SET, "nodes": NODE, "services": SERVICE, "checks": CHECK, "config-entries": CONFIG}
_TABLES |= dict.fromkeys(fields.ACL_TYPES, ACL)
_FIRST_LENGTHS = {KEY_SET: 8, KEYS_DELETED: 5, NODE: 12, SERVICE: 12, CHECK: 12}
_ALL_BUT_OUTPUT = attrgetter("status", "node", "name", "notes", "service_id", "service_tags", "definition")


class Commit:
    """The rows of one transaction. Values are kept under `prefixes`, until they take `value_bytes_max`."""

    def __init__(
        self, index: int, time_ns: int, prefixes: tuple[bytes, ...], value_bytes_max: int, actor: str, tables: Tables
    ) -> None:
        self._actor = actor
        self._tables = tables
        self.rows: list[Row] = []
        self.size = 0
        """Their `size_of`, taken while each is in the processor's cache."""
        self._head = (index, time_ns)
        self._prefixes = prefixes
        self._room = value_bytes_max

    def derive(self, replaced: Sequence[Replaced], cleared: Sequence[Cleared]) -> list[Row]:
        """One row for each thing that differs from what it was before the transaction."""
        before: dict[tuple[str, bytes], Replaced] = {}
        for each in replaced:
            if each[0].name in _TABLES:
                before.setdefault((each[0].name, each[1]), each)
        trees = [(keys, rows) for table, keys, rows, _ in cleared if table.name == "kvs"]
        keys, rows = _joined(trees, copy=bool(before))
        deleted: list[DirEntry] = []
        for table, key, old in before.values():
            form, new = _TABLES[table.name], table.rows.get(key)
            if form & CATALOG:
                self._catalog(form, old, new)
                continue
            if form != KEY_SET:
                self._named(form, table, old, new)
                continue
            while keys and (at := bisect_left(keys, key)) < len(keys) and keys[at] == key:
                del keys[at]
                was = rows.pop(at)
                old = old or (was if was.modify_index < self._head[0] else None)
            if new is not None:
                self._key_set(old, new)
            elif old is not None:
                deleted.append(old)
        if deleted:
            rows = sorted(rows + deleted, key=attrgetter("key"))
            keys = [row.key for row in rows]
        for at in range(0, len(keys), KEYS_PER_ROW):
            self._keys_deleted(keys[at : at + KEYS_PER_ROW], rows[at : at + KEYS_PER_ROW])
        return self.rows

    def _key_set(self, old: DirEntry | None, new: DirEntry) -> None:
        if old is not None and new.key.startswith(REPORTS):
            return
        kept = self._room > 0 and new.key.startswith(self._prefixes)
        row = key_set(self._head[1], old, new, kept, self._actor)
        size = self._add(row)
        self._room -= size if kept else 0

    def _add(self, row: Row) -> int:
        self.rows.append(row)
        self.size += (size := size_of(row))
        return size

    def _keys_deleted(self, keys: Sequence[bytes], rows: Sequence[DirEntry]) -> None:
        self._add((*self._head, KEYS_DELETED, keys, self._versions(rows) if self._prefixes else (), self._actor))

    def _versions(self, rows: Sequence[DirEntry]) -> Columns:
        """Those that are kept; all of these rows or none, by the room that is left."""
        if self._room <= 0:
            return ()
        prefixes = self._prefixes
        values: list[bytes | None]
        if any(rows[0].key.startswith(each) and rows[-1].key.startswith(each) for each in prefixes):  # so all between
            values = [row.value or b"" for row in rows]
        else:
            values = [(row.value or b"") if row.key.startswith(prefixes) else None for row in rows]
            if all(value is None for value in values):
                return ()
        columns = [row.modify_index for row in rows], [row.flags for row in rows], values
        self._room -= _bytes_of(columns)
        return columns if self._room >= 0 else ()

    def _catalog(self, form: int, old: Any, new: Any) -> None:
        was, now = _names(form, old), _names(form, new)
        if old is not None and (new is None or was[2] != now[2]):
            # Also what passes to another service: who may see only one of the two learns nothing of the other.
            self._catalog_row(form, was, "delete", previous=old.status if form == CHECK else "")
            old = None
        if new is None or (form == CHECK and old is not None and _ALL_BUT_OUTPUT(old) == _ALL_BUT_OUTPUT(new)):
            return
        action, changed = "create", b""
        if old is not None:
            action = "update"
            changed = fields.of_registration(*((old.service, new.service) if form == SERVICE else (old, new)))
        status = new.status if form == CHECK else ""
        previous = old.status if form == CHECK and old is not None else ""
        output = new.output[:OUTPUT_CHARACTERS] if status != previous else ""
        self._catalog_row(form, now, action, status, previous, output, changed)

    def _catalog_row(
        self, form: int, names: tuple[str, ...], action: str,
        status: str = "", previous: str = "", output: str = "", changed: bytes = b"",
    ) -> None:  # fmt: skip
        services: tuple[str, ...] = ()
        if form == CHECK and not names[1]:
            services = tuple(sorted({row.service.service for row in self._tables.services.scan(node_prefix(names[0]))}))
        self._add(
            (
                *self._head, form, action == "delete", *names, status, previous, fold(names[0]), fold(names[2]),
                action, output, changed, services, self._actor,
            )
        )  # fmt: skip

    def _named(self, form: int, table: Table[Any], old: Any, new: Any) -> None:
        """A config entry or an ACL object."""
        if old is None and new is None:
            return
        action, present = "create" if old is None else "delete" if new is None else "update", new or old
        entry = previous = None
        if form == ACL:
            names, changed = fields.acl_names(table.name, present), fields.of_acl(old, new)
        else:
            names, changed = fields.config_names(present), fields.of_config_entry(old, new)
            if self._room > 0:
                entry, was = (None if each is None else fields.config_body(each) for each in (new, old))
                previous = None if was is None else (old.modify_index, was)
        self._room -= self._add((*self._head, form, new is None, *names, action, changed, entry, previous, self._actor))


def _names(form: int, row: Any) -> tuple[str, ...]:
    """Node, service ID, service name, check ID."""
    if row is None:
        return ()
    if form == CHECK:
        return row.node, row.service_id, row.service_name, row.check_id
    return (row.node, row.service.id, row.service.service, "") if form == SERVICE else (row.node, "", "", "")


def _joined(trees: Sequence[tuple[list[bytes], list[DirEntry]]], *, copy: bool) -> tuple[list[bytes], list[DirEntry]]:
    """Keys and rows of all deleted trees, in order."""
    if not trees:
        return [], []
    if len(trees) == 1:
        keys, rows = trees[0]
        return (keys.copy(), rows.copy()) if copy else (keys, rows)
    rows = sorted((row for _, rows in trees for row in rows), key=attrgetter("key"))
    return [row.key for row in rows], rows


def key_set(time_ns: int, old: DirEntry | None, new: DirEntry, kept: bool, actor: str) -> Row:
    """The row of a key that was written; `kept`: with its values."""
    holder = None if old is None else old.session
    if not kept:
        return new.modify_index, time_ns, KEY_SET, new.key, new.flags, new.session, None, None, holder, actor
    was = None if old is None else (old.modify_index, old.flags, old.value or b"")
    return new.modify_index, time_ns, KEY_SET, new.key, new.flags, new.session, new.value or b"", was, holder, actor


def restore_note(actor: str, snapshot_id: str) -> str:
    """Return the note of the empty transaction that follows a restore. It takes the place of the entry's actor."""
    return f"{RESTORE_NOTE}{actor} {snapshot_id[:SNAPSHOT_ID_CHARACTERS]}"


def restored(index: int, time_ns: int, note: str) -> Row:
    """Return the row of an entry with a `restore_note`."""
    actor, _, snapshot_id = note.removeprefix(RESTORE_NOTE).partition(" ")
    return index, time_ns, RESTORE, False, "snapshot", snapshot_id, "", "restore", b"", None, None, actor


def forget_tree_note(actor: str, prefix: bytes) -> str:
    """Return the note of the empty transaction that forgets a prefix. It takes the place of the entry's actor."""
    return f"{FORGET_TREE_NOTE}{actor} {prefix.hex()}"


def read_forget_tree_note(note: str) -> tuple[str, bytes]:
    """Return the actor and the prefix of a `forget_tree_note`."""
    actor, _, prefix = note.removeprefix(FORGET_TREE_NOTE).rpartition(" ")
    return actor, bytes.fromhex(prefix)


def forgot(index: int, time_ns: int, key: bytes, actor: str, *, is_prefix: bool) -> Row:
    """Return the row that says who erased the values of a key or a prefix."""
    scope, name = "prefix" if is_prefix else "key", key.decode("utf-8", "surrogateescape")
    return index, time_ns, RESTORE, False, scope, name, "", FORGET, b"", None, None, actor


def key_action(row: Row) -> str:
    """What a write did to its key; empty if a row of the first format does not tell."""
    session, previous = row[5], row[8]
    if previous is False:
        return ""
    if session != (previous or ""):
        return "lock" if session else "release"
    return "create" if previous is None else "update"


def is_of_first_format(row: Row) -> bool:
    """Whether a row was written by a release that knew no actors."""
    return len(row) == _FIRST_LENGTHS.get(row[2])


def upgraded(row: Row) -> Row:
    """A row of the first format in today's."""
    if row[2] == KEY_SET:
        return *row, None if row[6] is not None and row[7] is None else False, ""
    if row[2] == KEYS_DELETED:
        return *row, ""
    action = "delete" if row[3] else "" if row[2] != CHECK else "update" if row[9] else "create"
    return *row, action, "", b"", (), ""


def size_of(row: Row) -> int:
    """About how many bytes a row holds."""
    if row[2] == KEY_SET:
        return ROW_BYTES + len(row[3]) + (0 if row[6] is None else len(row[6]) + (len(row[7][2]) if row[7] else 0))
    if row[2] == KEYS_DELETED:
        return ROW_BYTES + KEY_BYTES * len(row[3]) + sum(map(len, row[3])) + _bytes_of(row[4])
    if row[2] & CATALOG:
        return ROW_BYTES + sum(map(len, row[4:15])) + sum(map(len, row[15]))
    return ROW_BYTES + sum(map(len, row[4:9])) + value_bytes_of((row,))


def value_bytes_of(rows: Sequence[Row]) -> int:
    """How many bytes the kept values of keys and the bodies of config entries have."""
    total = 0
    for row in rows:
        if row[2] == KEY_SET:
            if row[6] is not None:
                total += len(row[6]) + (len(row[7][2]) if row[7] else 0)
        elif row[2] == KEYS_DELETED and row[4]:
            total += sum(map(len, filter(None, row[4][2])))
        elif row[2] == CONFIG:
            total += len(row[9] or b"") + (len(row[10][1]) if row[10] else 0)
    return total


def _bytes_of(columns: Columns) -> int:
    return VERSION_BYTES * len(columns[2]) + sum(map(len, filter(None, columns[2]))) if columns else 0


def deleted_version(row: Row, at: int) -> Version | None:
    """The previous version of one key of a row of deleted keys, if it is kept."""
    if not row[4] or row[4][2][at] is None:
        return None
    indexes, flags, values = row[4]
    return indexes[at], flags[at], values[at]


def without_values(rows: Iterable[Row], keeps: Keeps | None) -> list[Row]:
    """The rows, of either format, with the values that `keeps` allows; None: without any, also of config entries."""
    kept = []
    for row in rows:
        if row[2] == KEY_SET and not (keeps and keeps(row[0], row[3])):
            kept.append((*row[:6], None, None, *row[8:]))
        elif row[2] == KEYS_DELETED and row[4]:
            pairs = zip(row[3], row[4][2], strict=True)
            values = [value if keeps and keeps(row[0], key) else None for key, value in pairs]
            kept.append((*row[:4], (*row[4][:2], values) if keeps else (), *row[5:]))
        elif row[2] == CONFIG and keeps is None:
            kept.append((*row[:9], None, None, *row[11:]))
        else:
            kept.append(row)
    return kept
