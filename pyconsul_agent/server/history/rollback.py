"""Plans a rollback: the operations that return a tree of keys to its state at an earlier index.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from pyconsul_agent.state.table import Table
from pyconsul_agent.structs.history import Change, RollbackReply, RollbackStep, RuntimeKeys
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.txn import TxnKVOp, TxnOp
from pyconsul_agent.wire.external_checks import REPORTS_PREFIX
from pyconsul_agent.wire.runtime_keys import ProgramFinder, ProgramState, runtime_state_reason

KEYS_MAX = 10_000
BYTES_MAX = 4 * 1024 * 1024
"""The limit on the size of keys and values, because the transaction is a single log entry."""
TOO_MANY_KEYS_ERROR = f"more than {KEYS_MAX} keys have changed: roll back smaller prefixes"
TOO_LARGE_ERROR = f"more than {BYTES_MAX >> 20} MiB would be written in one transaction: roll back smaller prefixes"
WRITTEN_SINCE_PLAN = "a key under the prefix was written after the plan was made"
VALUES_NOT_KEPT = "the earlier values of some keys are not kept (see `kv keep`, history.max_age and max_value_bytes)"
WAS_TEMPORARY = "the key had an expiry or belonged to a session"
EXPIRY_ACTOR = "leader:key-expiry"


class Plan:
    """Collects each key's first change after the target index, which records what the key was at that index."""

    def __init__(self) -> None:
        self.refusal: str | None = None
        self._first_changes: dict[bytes, Change] = {}
        self._last_indexes: dict[bytes, int] = {}
        """The index of each key's newest change."""
        self._bytes = 0

    def add(self, changes: Iterable[Change]) -> None:
        """Add the next changes, which must include values.

        Reports on external checks are skipped, because their updates are not journaled.
        """
        for change in changes:
            if change.key.startswith(REPORTS_PREFIX):
                continue
            self._last_indexes[change.key] = change.index
            if change.key not in self._first_changes:
                self._first_changes[change.key] = Change(
                    is_new=change.is_new,
                    # In rows that 0.4.0 wrote, only the actor shows that a key had an expiry.
                    was_temporary=change.was_temporary or change.actor == EXPIRY_ACTOR,
                    previous_session=change.session if change.action == "update" else change.previous_session,
                    previous_index=change.previous_index,
                    previous_flags=change.previous_flags,
                    previous_value=change.previous_value,
                )
                self._bytes += len(change.key) + len(change.previous_value or b"")
        if len(self._first_changes) > KEYS_MAX:
            self.refusal = TOO_MANY_KEYS_ERROR
        elif self._bytes > BYTES_MAX:
            self.refusal = TOO_LARGE_ERROR
        else:
            self.refusal = None

    @property
    def lacks_values(self) -> bool:
        """Whether the earlier value of some key is unknown."""
        return any(
            not (first_change.is_new or first_change.previous_index) for first_change in self._first_changes.values()
        )

    def complete_from(self, other: Plan) -> None:
        """Fill in missing earlier values from another server's plan for the same changes."""
        for key, first_change in other._first_changes.items():
            if (
                key in self._first_changes
                and (first_change.is_new or first_change.previous_index)
                and not self._first_changes[key].previous_index
            ):
                self._first_changes[key] = first_change
                self._bytes += len(first_change.previous_value or b"")
        if self._bytes > BYTES_MAX or other.refusal:
            self.refusal = other.refusal or TOO_LARGE_ERROR

    def steps_for(
        self, keys: Table[DirEntry], expiring_keys: Container[bytes], index: int, prefix: bytes, planned_index: int
    ) -> tuple[RollbackReply, tuple[TxnOp, ...]]:
        """Return the steps that roll back `keys`, which are the state at `index`, and the operations to perform.

        Every operation is a check-and-set. If a client writes a key between planning and applying, the whole
        transaction fails and that write is preserved. `planned_index` is the index of an earlier dry run, or 0.
        """
        runtime_states = self._runtime_keys(keys)
        skip_reasons = {
            state.root: state.reason for state in runtime_states.values() if not state.is_named_by(_decode_key(prefix))
        }
        rewound_reasons = {
            state.root: state.reason for state in runtime_states.values() if state.root not in skip_reasons
        }
        changed_keys = sorted(
            key
            for key in self._first_changes
            if key not in runtime_states or runtime_states[key].root in rewound_reasons
        )
        if planned_index and any(self._last_indexes[key] > planned_index for key in changed_keys):
            return RollbackReply(index=index, refusal=WRITTEN_SINCE_PLAN), ()
        steps = []
        ops = []
        locked_keys = []
        missing = []
        for key in changed_keys:
            first_change = self._first_changes[key]
            now = keys.get(key)
            value = first_change.previous_value or b""
            flags = first_change.previous_flags
            is_same = (
                first_change.previous_index and now is not None and (now.value or b"", now.flags) == (value, flags)
            )
            if is_same or (first_change.is_new and now is None):
                continue
            if now is not None and now.session:
                locked_keys.append(key)
            elif reason := _runtime_state_reason(key, first_change, now, expires=key in expiring_keys):
                skip_reasons[_decode_key(key)] = reason
            elif now is not None and first_change.is_new:
                steps.append(RollbackStep(key=key, action="delete"))
                ops.append(_kv_txn_op("delete-cas", DirEntry(key=key, modify_index=now.modify_index)))
            elif first_change.previous_index:
                steps.append(RollbackStep(key=key, action="update" if now else "create", flags=flags, value=value))
                lock_index, current_index = (now.lock_index, now.modify_index) if now else (0, 0)
                entry = DirEntry(
                    key=key, value=value or None, flags=flags, lock_index=lock_index, modify_index=current_index
                )
                ops.append(_kv_txn_op("cas", entry))
            else:
                missing.append(key)
        reply = RollbackReply(
            index=index,
            steps=tuple(steps),
            locked=tuple(locked_keys),
            missing=tuple(missing),
            skipped=_to_runtime_keys(skip_reasons),
            rewound=_to_runtime_keys(rewound_reasons),
            refusal=VALUES_NOT_KEPT if missing else "",
        )
        return reply, tuple(ops)

    def _runtime_keys(self, keys: Table[DirEntry]) -> dict[bytes, ProgramState]:
        """Return the changed keys that belong to a program's state, now or at the target index."""

        def present(key: str) -> bytes | None:
            entry = keys.get(_encode_key(key))
            return None if entry is None else entry.value or b""

        def earlier(key: str) -> bytes | None:
            first_change = self._first_changes.get(_encode_key(key))
            return None if first_change is None or first_change.is_new else first_change.previous_value or b""

        finder = ProgramFinder(present, earlier)
        return {key: state for key in self._first_changes if (state := finder.state_of(_decode_key(key)))}


def _runtime_state_reason(key: bytes, first_change: Change, now: DirEntry | None, *, expires: bool) -> str | None:
    """Return why the version that a rollback would delete or restore is runtime state, or None if it is a setting."""
    if first_change.is_new and now is not None:
        return runtime_state_reason(_decode_key(key), now.flags, expires=expires)
    if first_change.was_temporary or (first_change.previous_session and now is None):
        return WAS_TEMPORARY
    return runtime_state_reason(_decode_key(key), first_change.previous_flags)


def _to_runtime_keys(reasons: dict[str, str]) -> tuple[RuntimeKeys, ...]:
    return tuple(RuntimeKeys(key=_encode_key(key), reason=reason) for key, reason in sorted(reasons.items()))


def _decode_key(key: bytes) -> str:
    return key.decode("utf-8", "surrogateescape")


def _encode_key(key: str) -> bytes:
    return key.encode("utf-8", "surrogateescape")


def _kv_txn_op(verb: str, entry: DirEntry) -> TxnOp:
    return TxnOp(kv=TxnKVOp(verb=verb, dir_ent=entry))
