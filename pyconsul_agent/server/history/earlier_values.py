"""Hides the values of keys that are no longer current from callers without `key:write`.

This module does no I/O.
"""

from __future__ import annotations

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.state.table import Table
from pyconsul_agent.structs.history import Change, IndexedChanges
from pyconsul_agent.structs.kv import DirEntry


def hide_earlier_values(reply: IndexedChanges, authorizer: Authorizer, keys: Table[DirEntry]) -> IndexedChanges:
    """Return the reply without the values that the caller could neither read from `keys` nor bring back."""
    changes = reply.changes or ()
    if not any(_needs_filter(change, authorizer) for change in changes):
        return reply
    filtered_changes = tuple(
        _with_current_value_only(change, keys.get(change.key)) if _needs_filter(change, authorizer) else change
        for change in changes
    )
    return replace(reply, changes=filtered_changes)


def _needs_filter(change: Change, authorizer: Authorizer) -> bool:
    has_values = change.has_value or change.previous_index
    return change.kind == "kv" and bool(has_values) and not authorizer.key_write(change.key)


def _with_current_value_only(change: Change, entry: DirEntry | None) -> Change:
    change = replace(change, previous_index=0, previous_flags=0, previous_value=None)
    if entry is not None and _is_current(change, entry):
        return change
    return replace(change, has_value=False, value=None)


def _is_current(change: Change, entry: DirEntry) -> bool:
    if change.value is None:  # the request did not ask for values, or the value is empty
        return change.index == entry.modify_index
    # Indexes cannot decide this: a transaction can write a key twice, and a lock changes a key but not its value.
    return change.value == (entry.value or b"")
