"""The layout of the journal's rows. Does no I/O.

A row is a plain tuple, which is cheap to create and is written to disk unchanged. Its *form* says which of the named
tuples below describes it. Code that reads a row views it through that class, for example `as_key_set(row).key`. The
fields that all forms share are also available by position, as in `row[INDEX]`.

The order of the fields is the file format, so it must not change. Rows of the first format lack the actor, and the
fields that are marked below. `rows.upgrade_row` adds them when a block is read.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple, cast

Row = tuple[Any, ...]
Version = tuple[int, int, bytes]
"""The modify index, flags and value that a key had before a change.

It is stored with the change that replaces it, so that a key can be rolled back even if its previous write is older
than the journal.
"""
VersionColumns = tuple[Sequence[Any], ...]
"""The versions of many keys as three columns: indexes, flags, and values (None if not kept). Empty if none is kept.

Creating one tuple for each of 100,000 deleted keys would block the event loop.
"""

INDEX, TIME_NS, FORM, ACTOR = 0, 1, 2, -1
"""The positions of the fields that all rows have. The actor is empty if it is unknown."""

KEY_SET, KEYS_DELETED, NODE, SERVICE, CHECK, CONFIG, ACL, RESTORE = 1, 2, 4, 8, 16, 32, 64, 128
"""The row types. Each is one bit, so that a set of types fits in a byte."""
KEY_ROW_TYPES = KEY_SET | KEYS_DELETED
CATALOG_ROW_TYPES = NODE | SERVICE | CHECK
ROW_TYPES_BY_KIND = {
    "kv": KEY_ROW_TYPES,
    "node": NODE,
    "service": SERVICE,
    "check": CHECK,
    "config": CONFIG,
    "acl": ACL,
    "restore": RESTORE,
}
FORGET = "forget"
"""The change kind for erased values. It shares the RESTORE row type, because all eight bits are taken."""


class KeySetRow(NamedTuple):
    """A write of one key (form KEY_SET)."""

    raft_index: int
    time_ns: int
    form: int
    key: bytes
    flags: int
    session: str
    value: bytes | None
    """The value that was written, or None if the journal does not keep it."""
    previous: Version | None
    # The first format ends here.
    previous_session: str | Literal[False] | None
    """The session that held the key before the write. None for a new key, and False if an old-format row omits it."""
    actor: str


class KeysDeletedRow(NamedTuple):
    """A deletion of keys (form KEYS_DELETED).

    These are the last rows of their commit, and the keys are sorted, so a reader can resume after any key.
    """

    raft_index: int
    time_ns: int
    form: int
    keys: Sequence[bytes]
    previous: VersionColumns
    # The first format ends here.
    actor: str


class CatalogRow(NamedTuple):
    """A change to a node, a service instance or a check (forms NODE, SERVICE and CHECK)."""

    raft_index: int
    time_ns: int
    form: int
    deleted: bool
    node: str
    service_id: str
    service_name: str
    check_id: str
    status: str
    previous_status: str
    node_folded: bytes
    service_folded: bytes
    # The first format ends here.
    action: str
    output: str
    fields: bytes
    node_services: tuple[str, ...]
    """For a node's own check, the names of the services on that node."""
    actor: str


class NamedRow(NamedTuple):
    """A change of a config entry or an ACL object, or a restore (forms CONFIG, ACL and RESTORE).

    A restore has the snapshot's ID as its name. It uses this layout so that earlier releases can index it. `kv forget`
    also has the form RESTORE, with the action FORGET, the type "key" or "prefix", and the key or prefix as its name.
    """

    raft_index: int
    time_ns: int
    form: int
    deleted: bool
    type: str
    name: str
    id: str
    action: str
    fields: bytes
    entry: bytes | None
    """The encoded config entry, if it is kept."""
    previous: tuple[int, bytes] | None
    """The modify index and the encoded entry before the change, if it is kept."""
    actor: str


def _make_row_view[View: (KeySetRow, KeysDeletedRow, CatalogRow, NamedRow)](
    layout: type[View],
) -> Callable[[Row], View]:
    """Return a function that views a row as `layout`. Unlike `_make`, it costs no Python call and checks no length."""
    return cast("Callable[[Row], View]", partial(tuple.__new__, layout))


as_key_set = _make_row_view(KeySetRow)
as_keys_deleted = _make_row_view(KeysDeletedRow)
as_catalog = _make_row_view(CatalogRow)
as_named = _make_row_view(NamedRow)

KEY = KeySetRow._fields.index("key")
"""The position of the key in a KEY_SET row, for loops that scan many rows and use few of them."""
_KEY_ROW_LENGTHS = {KEY_SET: len(KeySetRow._fields), KEYS_DELETED: len(KeysDeletedRow._fields)}


def with_temporary_keys(row: Row, keys: Sequence[bytes]) -> Row:
    """Extend a key row with the keys whose replaced version had an expiry, or was deleted while a session held it.

    The actor is repeated, because all releases expect it both in its field and at the end of the row.
    """
    return (*row, keys, row[ACTOR]) if keys else row


def temporary_keys(row: Row) -> Sequence[bytes]:
    """Return the keys that `with_temporary_keys` added to a key row."""
    length = _KEY_ROW_LENGTHS[row[FORM]]
    return row[length] if len(row) > length else ()
