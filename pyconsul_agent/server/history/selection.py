"""Filters the journal's rows by request and by ACL, and decides which fields the caller sees.

This module does no I/O.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

from pyconsul_agent.acl.authorizer import Authorizer, NameRules
from pyconsul_agent.acl.rules import LIST, READ
from pyconsul_agent.acl.visible import can_read_config_entry
from pyconsul_agent.server.history import lookup
from pyconsul_agent.server.history.fields import ACL_TYPES
from pyconsul_agent.server.history.lookup import BlockFilter, Condition, exact_range, prefix_range
from pyconsul_agent.server.history.metadata import KeptValues
from pyconsul_agent.server.history.row_types import (
    ACL,
    ACTOR,
    CATALOG_ROW_TYPES,
    CHECK,
    CONFIG,
    FORGET,
    FORM,
    INDEX,
    KEY,
    KEY_ROW_TYPES,
    KEY_SET,
    KEYS_DELETED,
    NODE,
    RESTORE,
    ROW_TYPES_BY_KIND,
    SERVICE,
    TIME_NS,
    CatalogRow,
    KeySetRow,
    NamedRow,
    Row,
    Version,
    as_catalog,
    as_key_set,
    as_keys_deleted,
    as_named,
    temporary_keys,
)
from pyconsul_agent.server.history.rows import deleted_version, key_action
from pyconsul_agent.state.keys import exact_key, node_prefix
from pyconsul_agent.state.table import fold
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.history import HIDDEN, UNKNOWN, Change, ChangesRequest

RANGES_MAX = 256
"""The limit on index ranges for one token. Beyond it, one range covers them all; rows are still authorized."""
_KIND_BY_ROW_TYPE = {form: kind for kind, form in ROW_TYPES_BY_KIND.items()}
_OPS_BY_DELETED = {True: ("", "delete"), False: ("", "set")}
"""Maps whether a row is a deletion to the `op` filter values that match it."""


class Selection:
    """The filter of one request.

    If `lists` is true, seeing key names requires `key:list`. Changes before `oldest_ns` are shown without values.
    """

    __slots__ = (
        "_actor",
        "_authorizer",
        "_block_filter",
        "_kept_values",
        "_key_bounds",
        "_name",
        "_node",
        "_request",
        "_required_key_level",
        "_service",
        "forms",
        "oldest_ns",
        "unattributed",
    )

    def __init__(
        self, request: ChangesRequest, authorizer: Authorizer, kept_values: KeptValues, oldest_ns: int, *, lists: bool
    ) -> None:
        self._request = request
        self._authorizer = authorizer
        self._kept_values = kept_values
        self.oldest_ns = oldest_ns
        self._required_key_level = LIST if lists and not request.key else READ
        self._node = fold(request.node)
        self._service = fold(request.service)
        self._name = fold(request.name)
        self._actor = "" if request.actor == UNKNOWN else request.actor or None
        self._block_filter: BlockFilter | None = None
        self._key_bounds: tuple[bytes, bytes] | None = None
        """The bounds of the keys that can match, once `wanted` has computed them."""
        self.unattributed = False
        """Whether a change was skipped only because its actor is unknown."""
        self.forms = KEY_ROW_TYPES | CATALOG_ROW_TYPES
        if not request.follows:
            self.forms |= RESTORE
        if request.kinds:
            self.forms = sum({RESTORE if kind == FORGET else ROW_TYPES_BY_KIND.get(kind, 0) for kind in request.kinds})
        for is_requested, row_type_mask in (
            (
                request.key or request.prefix,
                KEY_ROW_TYPES | RESTORE if FORGET in (request.kinds or ()) else KEY_ROW_TYPES,
            ),
            (request.node, CATALOG_ROW_TYPES),
            (request.service, SERVICE | CHECK),
            (request.type or request.name, CONFIG | ACL),
            (request.op == "set", ~KEYS_DELETED),
            (request.op == "delete", ~KEY_SET),
            # Skip whole forms that the token cannot read, so that their rows are never loaded.
            (authorizer.keys.highest_level_under(request.key or request.prefix) < READ, ~KEY_ROW_TYPES),
            (authorizer.nodes.highest < READ, ~CATALOG_ROW_TYPES),
            (not authorizer.acl_read(), ~ACL),
            (not _can_see_restores(authorizer), ~RESTORE),
        ):
            if is_requested:
                self.forms &= row_type_mask

    def watch(self) -> WatchSet:
        """Return the parts of the state that a commit must touch to produce a matching row."""
        watch = WatchSet()
        request = self._request
        if self.forms & KEY_ROW_TYPES and request.key:
            watch.row("kvs", request.key)
        elif self.forms & KEY_ROW_TYPES:
            watch.prefix("kvs", request.prefix)
        if self.forms & NODE:
            watch.prefix("nodes", self._node)
        for form, table, index in ((SERVICE, "services", "name"), (CHECK, "checks", "service")):
            if self.forms & form and self._service and not (form == CHECK and request.node_checks):
                watch.lookup(table, index, self._service)
            elif self.forms & form:
                watch.prefix(table, node_prefix(request.node) if request.node else b"")
        if self.forms & CONFIG:
            watch.prefix("config-entries", b"")
        if self.forms & ACL:
            for table in ACL_TYPES:
                watch.prefix(table, b"")
        return watch

    # --- blocks -------------------------------------------------------------------------------------------------------

    def wanted(self) -> BlockFilter:
        """Return the index conditions for the blocks that may contain a matching row."""
        if self._block_filter is None:
            self._block_filter = self._build_block_filter()
        request = self._request
        shared_conditions: list[Condition] = []
        if self._actor is not None:
            actors = {self._actor} if self.unattributed else {self._actor, ""}
            shared_conditions.append([exact_range(lookup.ACTOR + exact_key(actor)) for actor in actors])
        if request.since_ns or request.until_ns:
            shared_conditions.append(
                [(lookup.time_key(request.since_ns), lookup.time_key(request.until_ns or 2**63) + b"\0")]
            )
        if request.op == "delete":
            shared_conditions.append([exact_range(lookup.DELETION)])
        return [[*shared_conditions, *conditions] for conditions in self._block_filter]

    def _build_block_filter(self) -> BlockFilter:
        request = self._request
        authorizer = self._authorizer
        keys: list[Condition] = []
        if request.key:
            keys.append([exact_range(lookup.KEY + request.key)])
        elif request.prefix or authorizer.keys.lowest < self._required_key_level:
            keys.append(_readable_ranges(lookup.KEY, authorizer.keys, self._required_key_level, request.prefix))
        if keys and (ranges := keys[0]):
            (low, _), (_, high) = ranges[0], ranges[-1]
            if high.startswith(lookup.KEY):
                self._key_bounds = low.removeprefix(lookup.KEY), high.removeprefix(lookup.KEY)
        catalog_conditions: list[Condition] = [
            [exact_range(subject_tag + name)]
            for subject_tag, name in ((lookup.SERVICE_FOLDED, self._service), (lookup.NODE_FOLDED, self._node))
            if name
        ]
        if authorizer.nodes.lowest < READ:
            catalog_conditions.append(_readable_ranges(lookup.NODE_NAME, authorizer.nodes, READ))
        if authorizer.services.lowest < READ:
            catalog_conditions.append(
                [exact_range(lookup.SERVICE_NAME), *_readable_ranges(lookup.SERVICE_NAME, authorizer.services, READ)]
            )
        name_conditions: list[Condition] = [[exact_range(lookup.NAME_FOLDED + self._name)]] if self._name else []
        alternatives = []
        for family, conditions in (
            (KEY_ROW_TYPES, keys),
            (CATALOG_ROW_TYPES, catalog_conditions),
            (CONFIG | ACL | RESTORE, name_conditions),
        ):
            if row_type_mask := self.forms & family:
                row_type_ranges = [
                    exact_range(lookup.FORM + bytes((1 << bit,))) for bit in range(8) if row_type_mask & 1 << bit
                ]
                alternatives.append(
                    conditions if conditions and row_type_mask == family else [row_type_ranges, *conditions]
                )
        return alternatives

    # --- rows ---------------------------------------------------------------------------------------------------------

    def candidates(self, rows: Sequence[Row]) -> Sequence[Row]:
        """Discard most rows that cannot match. This is cheaper than calling `changes` for each row."""
        row_type_mask = self.forms
        selects_key = self._selects_key
        # A key outside these bounds needs no ACL evaluation.
        if self._key_bounds is not None:
            low, high = self._key_bounds
            rows = [row for row in rows if row[FORM] != KEY_SET or low <= row[KEY] < high]
        return [row for row in rows if row[FORM] & row_type_mask and (row[FORM] != KEY_SET or selects_key(row[KEY]))]

    def changes(self, row: Row, behind: bytes = b"") -> Iterator[Change]:
        """Yield the changes in a row that the caller may see. Deleted keys up to and including `behind` are skipped."""
        request = self._request
        if row[TIME_NS] < request.since_ns or 0 < request.until_ns <= row[TIME_NS]:
            return
        if self._actor not in (None, row[ACTOR]):
            if not row[ACTOR] and not self.unattributed:
                self.unattributed = any(self._visible_changes(row, behind))
            return
        yield from self._visible_changes(row, behind)

    def _visible_changes(self, row: Row, after_key: bytes) -> Iterator[Change]:
        form = row[FORM]
        if form == KEY_SET:
            if self._selects_key(row[KEY]):
                yield self._key_set_change(as_key_set(row))
        elif form == KEYS_DELETED:
            deletion = as_keys_deleted(row)
            head = self._common_fields(row, "kv", "delete")
            keys = deletion.keys
            temp_keys = set(temporary_keys(row))
            for position in range(bisect_right(keys, after_key), len(keys)):
                if self._selects_key(keys[position]):
                    previous = self._previous_fields(row, keys[position], deleted_version(deletion, position))
                    yield Change(
                        deleted=True, key=keys[position], was_temporary=keys[position] in temp_keys, **head, **previous
                    )
        elif form & CATALOG_ROW_TYPES:
            registration = as_catalog(row)
            if self._request.op in _OPS_BY_DELETED[registration.deleted] and self._selects_catalog(registration):
                yield self._catalog_change(registration)
        else:
            named_row = as_named(row)
            if self._request.op not in _OPS_BY_DELETED[named_row.deleted]:
                return
            if form == RESTORE and named_row.action == FORGET:
                if self._selects_forget(named_row):
                    yield Change(type=named_row.type, name=named_row.name, **self._common_fields(row, FORGET, FORGET))
            elif self._selects_named(named_row):
                yield self._named_change(named_row)

    def _common_fields(self, row: Row, kind: str, action: str) -> dict[str, Any]:
        """Return the fields that all changes have. A token's accessor ID is hidden without `acl:read`."""
        actor = row[ACTOR]
        is_shown = not actor or ":" in actor or self._authorizer.acl_read()
        return {
            "index": row[INDEX],
            "time_ns": row[TIME_NS],
            "kind": kind,
            "action": action,
            "actor": actor if is_shown else HIDDEN,
        }

    def _selects_key(self, key: bytes) -> bool:
        """Return whether the request selects this key and the caller may read it."""
        request = self._request
        return key.startswith(request.prefix) and request.key in (b"", key) and self._may_read(key)

    def _may_read(self, key: bytes) -> bool:
        return self._authorizer.keys.level(key) >= self._required_key_level

    def _selects_catalog(self, row: CatalogRow) -> bool:
        """Return whether the request selects this catalog row and the caller may read it."""
        authorizer = self._authorizer
        node = row.node
        if self._node and row.node_folded != self._node:
            return False
        if self._service and row.service_folded != self._service:
            node_services = row.node_services if self._request.node_checks else ()
            if not any(fold(name) == self._service and authorizer.service_read(name) for name in node_services):
                return False
        has_service = bool(row.service_name) or row.form == SERVICE
        return authorizer.node_read(node) and (not has_service or authorizer.service_read(row.service_name))

    def _selects_forget(self, row: NamedRow) -> bool:
        request = self._request
        key = exact_key(row.name)
        if request.kinds and FORGET not in request.kinds:
            return False
        covers_request = row.type == "prefix" and (request.key or request.prefix).startswith(key)
        return self._selects_key(key) or (self._may_read(key) and covers_request)

    def _selects_named(self, row: NamedRow) -> bool:
        if row.form == RESTORE and not self._selects_restores():
            return False
        if self._request.type not in ("", row.type) or self._name not in (b"", fold(row.name), fold(row.id)):
            return False
        return row.form != CONFIG or can_read_config_entry(self._authorizer, row.type, row.name)

    def _selects_restores(self) -> bool:
        request = self._request
        return "restore" in (request.kinds or ("restore",)) and not (request.key or request.prefix)

    def _catalog_change(self, row: CatalogRow) -> Change:
        return Change(
            deleted=row.deleted,
            node=row.node,
            service_id=row.service_id,
            service_name=row.service_name,
            check_id=row.check_id,
            status=row.status,
            previous_status=row.previous_status,
            output=row.output,
            fields=row.fields,
            **self._common_fields(row, _KIND_BY_ROW_TYPE[row.form], row.action),
        )

    def _named_change(self, row: NamedRow) -> Change:
        entry, previous = (row.entry, row.previous) if row.time_ns >= self.oldest_ns else (None, None)
        previous_index, previous_entry = previous or (0, None)
        values = self._request.values
        return Change(
            deleted=row.deleted,
            type=row.type,
            name=row.name,
            id=row.id,
            fields=row.fields,
            has_value=entry is not None,
            value=entry if values else None,
            previous_index=previous_index,
            previous_value=previous_entry if values else None,
            **self._common_fields(row, _KIND_BY_ROW_TYPE[row.form], row.action),
        )

    def _shows_values(self, row: Row, key: bytes) -> bool:
        return row[TIME_NS] >= self.oldest_ns and self._kept_values.allows(row[INDEX], key)

    def _key_set_change(self, row: KeySetRow) -> Change:
        has_value = row.value is not None and self._shows_values(row, row.key)
        holder = row.previous_session
        return Change(
            key=row.key,
            flags=row.flags,
            session=row.session,
            has_value=has_value,
            is_new=holder is None,
            was_temporary=bool(temporary_keys(row)),
            value=row.value if has_value and self._request.values else None,
            previous_session=holder if holder and holder != row.session else "",
            **self._common_fields(row, "kv", key_action(row)),
            **self._previous_fields(row, row.key, row.previous),
        )

    def _previous_fields(self, row: Row, key: bytes, version: Version | None) -> dict[str, Any]:
        if version is None or not self._shows_values(row, key):
            return {}
        index, flags, value = version
        visible_value = value if self._request.values else None
        return {"previous_index": index, "previous_flags": flags, "previous_value": visible_value}


def _can_see_restores(authorizer: Authorizer) -> bool:
    """Return whether the caller may read anything that a restore replaces, or the state of the cluster."""
    return (
        max(authorizer.keys.highest, authorizer.nodes.highest) >= READ
        or authorizer.acl_read()
        or authorizer.operator_read()
    )


def _readable_ranges(subject_tag: bytes, rules: NameRules[Any], level: int, prefix: bytes = b"") -> Condition:
    """Return the index ranges of the names under `prefix` to which `rules` grant at least `level`.

    The level can only change at the start or end of a rule, so it is enough to test one name between each pair of
    edges.
    """
    is_text = subject_tag != lookup.KEY
    start, end = prefix_range(subject_tag + prefix)
    edges = {start, end}
    for name in rules.names():
        subject = subject_tag + (exact_key(name) if is_text else name)
        edges.update(edge for edge in (*exact_range(subject), prefix_range(subject)[1]) if start < edge < end)
    sorted_edges = sorted(edges)
    # As bytes, since an edge may end inside a character.
    byte_rules: NameRules[bytes] = rules.as_bytes() if is_text else rules
    ranges: list[lookup.Range] = []
    for low, high in pairwise(sorted_edges):
        if byte_rules.level(low[1:]) >= level:
            ranges.append((ranges.pop()[0] if ranges and ranges[-1][1] == low else low, high))
    return ranges if len(ranges) <= RANGES_MAX else [(ranges[0][0], ranges[-1][1])]
