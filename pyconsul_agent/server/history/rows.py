"""Rows of the journal, and how they follow from the rows of the state that a commit changed. Pure.

A row is a plain tuple, which is cheap to make and is written to disk as it is. All begin with index, time (nanoseconds
since 1970) and form:

    KEY_SET               key, flags, session, value or None, previous version or None
    KEYS_DELETED          keys, their previous versions as three columns (none if no value is kept)
    NODE, SERVICE, CHECK  deleted, node, service ID, service name, check ID, status, previous status,
                          node and service name as they are compared

A previous version is (index, flags, value). It is stored with the change that ends it, so that a key which was left
alone for longer than the journal lasts can still be rolled back. The deleted keys of a commit are its last rows, in
order: a reader can go on behind any of them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Any

from pyconsul_agent.state.recorder import Cleared, Replaced
from pyconsul_agent.state.table import fold
from pyconsul_agent.structs.kv import DirEntry

Row = tuple[Any, ...]
Version = tuple[int, int, bytes]
Columns = tuple[Sequence[Any], ...]
"""Indexes, flags, and values or None: a tuple for each of 100,000 keys would hold the loop."""

KEY_SET, KEYS_DELETED, NODE, SERVICE, CHECK = 1, 2, 4, 8, 16
"""Forms are bits, so that a set of them is a number."""
KEYS = KEY_SET | KEYS_DELETED
FORMS = {"kv": KEYS, "node": NODE, "service": SERVICE, "check": CHECK}

KEYS_PER_ROW = 256
ROW_BYTES = 160
"""What a row is taken to need in memory, beside its texts."""
KEY_BYTES = VERSION_BYTES = 48

_TABLES = {"kvs": KEY_SET, "nodes": NODE, "services": SERVICE, "checks": CHECK}
_ALL_BUT_OUTPUT = attrgetter("status", "node", "name", "notes", "service_id", "service_tags", "definition")


class Commit:
    """The rows of one transaction. Values are kept under `prefixes`, until they take `value_bytes_max`."""

    def __init__(self, index: int, time_ns: int, prefixes: tuple[bytes, ...], value_bytes_max: int) -> None:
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
            if form != KEY_SET:
                self._catalog(form, old, new)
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
        kept = self._room > 0 and new.key.startswith(self._prefixes)
        row = key_set(self._head[1], old, new, kept)
        size = self._add(row)
        self._room -= size if kept else 0

    def _add(self, row: Row) -> int:
        self.rows.append(row)
        self.size += (size := size_of(row))
        return size

    def _keys_deleted(self, keys: Sequence[bytes], rows: Sequence[DirEntry]) -> None:
        self._add((*self._head, KEYS_DELETED, keys, self._versions(rows) if self._prefixes else ()))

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
            self._catalog_row(form, True, was, "", old.status if form == CHECK else "")
            old = None
        if new is None:
            return
        if form != CHECK:
            self._catalog_row(form, False, now, "", "")
        elif old is None or _ALL_BUT_OUTPUT(old) != _ALL_BUT_OUTPUT(new):
            self._catalog_row(form, False, now, new.status, "" if old is None else old.status)

    def _catalog_row(self, form: int, deleted: bool, names: tuple[str, ...], status: str, previous: str) -> None:
        self._add((*self._head, form, deleted, *names, status, previous, fold(names[0]), fold(names[2])))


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


def key_set(time_ns: int, old: DirEntry | None, new: DirEntry, kept: bool) -> Row:
    """The row of a key that was written; `kept`: with its values."""
    if not kept:
        return new.modify_index, time_ns, KEY_SET, new.key, new.flags, new.session, None, None
    previous = None if old is None else (old.modify_index, old.flags, old.value or b"")
    return new.modify_index, time_ns, KEY_SET, new.key, new.flags, new.session, new.value or b"", previous


def size_of(row: Row) -> int:
    """About how many bytes a row holds."""
    if row[2] == KEY_SET:
        return ROW_BYTES + len(row[3]) + (0 if row[6] is None else len(row[6]) + (len(row[7][2]) if row[7] else 0))
    if row[2] == KEYS_DELETED:
        return ROW_BYTES + KEY_BYTES * len(row[3]) + sum(map(len, row[3])) + _bytes_of(row[4])
    return ROW_BYTES + sum(map(len, row[4:]))


def _bytes_of(columns: Columns) -> int:
    return VERSION_BYTES * len(columns[2]) + sum(map(len, filter(None, columns[2]))) if columns else 0


def deleted_version(row: Row, at: int) -> Version | None:
    """The previous version of one key of a row of deleted keys, if it is kept."""
    if not row[4] or row[4][2][at] is None:
        return None
    indexes, flags, values = row[4]
    return indexes[at], flags[at], values[at]


def without_values(rows: Iterable[Row], prefixes: tuple[bytes, ...]) -> list[Row]:
    """The rows, with values only under `prefixes`."""
    kept = []
    for row in rows:
        if row[2] == KEY_SET and not row[3].startswith(prefixes):
            kept.append((*row[:6], None, None))
        elif row[2] == KEYS_DELETED and row[4]:
            values = [each if key.startswith(prefixes) else None for key, each in zip(row[3], row[4][2], strict=True)]
            kept.append((*row[:4], (*row[4][:2], values)))
        else:
            kept.append(row)
    return kept
