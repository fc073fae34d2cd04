"""Plans a rollback: the operations that return a tree of keys to its state at an earlier index.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_agent.state.table import Table
from pyconsul_agent.structs.history import Change, RollbackReply, RollbackStep
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.txn import TxnKVOp, TxnOp
from pyconsul_agent.wire.external_checks import REPORTS

KEYS_MAX = 10_000
BYTES_MAX = 4 * 1024 * 1024
"""The limit on the size of keys and values, because the transaction is a single log entry."""
TOO_MANY = f"more than {KEYS_MAX} keys have changed: roll back smaller prefixes"
TOO_LARGE = f"more than {BYTES_MAX >> 20} MiB would be written in one transaction: roll back smaller prefixes"
WRITTEN_SINCE = "a key under the prefix was written after the plan was made"
NOT_KEPT = "the earlier values of some keys are not kept (see `kv keep`, history.max_age and max_value_bytes)"


class Plan:
    """Collects each key's first change after the target index, which records what the key was at that index."""

    def __init__(self) -> None:
        self.last_index = 0
        """The index of the newest change."""
        self.refusal = ""
        self._first: dict[bytes, Change] = {}
        self._bytes = 0

    def add(self, changes: Iterable[Change]) -> None:
        """Add the next changes, which must include values.

        Reports on external checks are skipped, because their updates are not journaled.
        """
        for change in changes:
            if change.key.startswith(REPORTS):
                continue
            self.last_index = change.index
            if change.key not in self._first:
                self._first[change.key] = Change(
                    is_new=change.is_new,
                    previous_index=change.previous_index,
                    previous_flags=change.previous_flags,
                    previous_value=change.previous_value,
                )
                self._bytes += len(change.key) + len(change.previous_value or b"")
        if len(self._first) > KEYS_MAX:
            self.refusal = TOO_MANY
        elif self._bytes > BYTES_MAX:
            self.refusal = TOO_LARGE
        else:
            self.refusal = ""

    @property
    def lacks_values(self) -> bool:
        """Whether the earlier value of some key is unknown."""
        return any(not (first.is_new or first.previous_index) for first in self._first.values())

    def complete_from(self, other: Plan) -> None:
        """Fill in missing earlier values from another server's plan for the same changes."""
        for key, first in other._first.items():
            if key in self._first and (first.is_new or first.previous_index) and not self._first[key].previous_index:
                self._first[key] = first
                self._bytes += len(first.previous_value or b"")
        if self._bytes > BYTES_MAX or other.refusal:
            self.refusal = other.refusal or TOO_LARGE

    def against(self, keys: Table[DirEntry], index: int) -> tuple[RollbackReply, tuple[TxnOp, ...]]:
        """Return the steps that roll back `keys`, which are the state at `index`, and the operations to perform.

        Every operation is a check-and-set. If a client writes a key between planning and applying, the whole
        transaction fails and that write is preserved.
        """
        steps, ops, locked, missing = [], [], [], []
        for key, first in sorted(self._first.items()):
            now = keys.get(key)
            value, flags = first.previous_value or b"", first.previous_flags
            is_same = first.previous_index and now is not None and (now.value or b"", now.flags) == (value, flags)
            if is_same or (first.is_new and now is None):
                continue
            if now is not None and now.session:
                locked.append(key)
            elif now is not None and first.is_new:
                steps.append(RollbackStep(key=key, action="delete"))
                ops.append(_op("delete-cas", DirEntry(key=key, modify_index=now.modify_index)))
            elif first.previous_index:
                steps.append(RollbackStep(key=key, action="update" if now else "create", flags=flags, value=value))
                locks, present = (now.lock_index, now.modify_index) if now else (0, 0)
                entry = DirEntry(key=key, value=value or None, flags=flags, lock_index=locks, modify_index=present)
                ops.append(_op("cas", entry))
            else:
                missing.append(key)
        reply = RollbackReply(
            index=index,
            steps=tuple(steps),
            locked=tuple(locked),
            missing=tuple(missing),
            refusal=NOT_KEPT if missing else "",
        )
        return reply, tuple(ops)


def _op(verb: str, entry: DirEntry) -> TxnOp:
    return TxnOp(kv=TxnKVOp(verb=verb, dir_ent=entry))
