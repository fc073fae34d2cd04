"""A distributed semaphore, compatible with the semaphore in Consul's Go client.

Each contender locks its own key under the prefix, and updates the list of holders at `<prefix>/.lock` with
check-and-set. See `holds` for the logic shared with locks.
"""

from __future__ import annotations

import json
from collections.abc import Hashable

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.calls import Call, Options
from pyconsul_agent.api.endpoints.kv_calls import Entry, delete_key, read_tree, write_key
from pyconsul_agent.api.errors import LockConflict
from pyconsul_agent.api.locking.contention import DELAY_S_MAX
from pyconsul_agent.api.locking.holds import Hold, LockSettings
from pyconsul_agent.api.shielding import perform_idempotent

SEMAPHORE_FLAGS = 0xE0F69A2BAA414DE0
SEMAPHORE_KEY = ".lock"
CONFLICTS_MAX = 20
"""The maximum number of consecutive check-and-set conflicts before an attempt is abandoned."""


class SemaphoreHold(Hold):
    """A slot in a semaphore that allows up to `limit` holders."""

    behavior = "delete"
    flags = SEMAPHORE_FLAGS

    def __init__(self, caller: Caller, prefix: str, limit: int, value: bytes, settings: LockSettings) -> None:
        if not isinstance(limit, int) or limit < 1:
            raise ValueError(f"the limit of a semaphore must be a number above 0: {limit!r}")
        self._prefix = f"{prefix.rstrip('/')}/".lstrip("/")
        self._limit = limit
        super().__init__(caller, self._prefix + SEMAPHORE_KEY, value, settings)

    def _queue_name(self) -> Hashable:
        return self.key, self.flags, self._limit

    def _read(self) -> Call[list[Entry]]:
        return read_tree(self._prefix, {"consistent": True})

    def _holders(self, entry: Entry | None) -> list[str]:
        """Return the session IDs in the list of holders. Raises LockConflict."""
        if entry is None:
            return []
        try:
            document = json.loads(entry.value)
            limit, holders = int(document["Limit"]), [str(holder) for holder in document.get("Holders") or ()]
        except (ValueError, TypeError, KeyError) as error:
            raise LockConflict(f"failed to decode lock: {error}") from None
        if limit != self._limit:
            raise LockConflict(f"semaphore limit conflict (lock: {limit}, local: {self._limit})")
        return holders

    def _contender_entry(self, entries: list[Entry]) -> Entry | None:
        key = self._prefix + self.session
        return next((entry for entry in entries if entry.key == key and entry.session == self.session), None)

    def _fencing_token(self, entries: list[Entry]) -> int:
        """Return the holder list's index as the fencing token, or 0 if the semaphore is not held.

        The index of the contender's own key would only show when it started waiting.
        """
        entry = self._own_key(entries)
        is_held = self.session in self._holders(entry) and self._contender_entry(entries) is not None
        return entry.index if is_held and entry is not None else 0

    def _describe_loss(self, entries: list[Entry]) -> str:
        if self._contender_entry(entries):
            return "its session was removed from the list of holders"
        return "its key was deleted"

    def _is_unused(self, entry: Entry) -> bool:
        return not self._holders(entry)

    def _has_room(self, entries: list[Entry]) -> bool:
        return len(self._holders(self._own_key(entries))) < self._limit

    def _leaves_room(self, entries: list[Entry]) -> bool:
        return len(self._holders(self._own_key(entries))) + 1 < self._limit

    async def _try_acquire(self, entries: list[Entry]) -> bool:
        options: Options = {"timeout": self._limit_s()}
        if self._contender_entry(entries) is None and not await self._claim_key(self.session, options):
            return True
        for _ in range(CONFLICTS_MAX):
            entry, live_sessions = self._own_key(entries), {entry.session for entry in entries}
            other_holders = [holder for holder in self._holders(entry) if holder != self.session]
            holders = [
                holder
                for holder in other_holders
                if holder in live_sessions or not await self._has_holder_stopped(holder, options)
            ]
            if len(holders) >= self._limit:
                return not live_sessions.issuperset(holders)
            started_at = self._caller.now()
            if await self._write(entry, [*holders, self.session], options):
                break
            self._contention.note_lost_race(self._caller.now() - started_at)
            if self._caller.now() + DELAY_S_MAX < self._acquire_deadline:  # there is time to let others go first
                break
            entries = await self._read_keys(self._caller, 0, self._limit_s())
        return True

    async def _claim_key(self, name: str, options: Options) -> bool:
        call = write_key(self._prefix + name, self._value, self.flags, options, acquire=self.session)
        return await self._caller.perform(call)

    async def _has_holder_stopped(self, holder: str, options: Options) -> bool:
        """Return whether a holder that lost its session has had time to stop, meaning that its lock delay is over."""
        return await self._claim_key(holder, options) and await self._delete_key(holder, options)

    async def _delete_key(self, name: str, options: Options) -> bool:
        return await perform_idempotent(self._caller, delete_key(self._prefix + name, None, options))

    async def _write(self, entry: Entry | None, holders: list[str], options: Options) -> bool:
        value = json.dumps({"Limit": self._limit, "Holders": dict.fromkeys(holders, True)})
        call = write_key(self.key, value, self.flags, options, cas=entry.index if entry else 0)
        # A duplicate write causes a conflict, after which the list is read again.
        return await perform_idempotent(self._caller, call)

    async def _release_if_held(self, limit_s: float) -> None:
        options: Options = {"timeout": limit_s}
        for _ in range(CONFLICTS_MAX):  # if all attempts fail, others remove this holder once its session is gone
            entry = self._own_key(await self._read_keys_for_release(limit_s))
            holders = self._holders(entry)
            other_holders = [holder for holder in holders if holder != self.session]
            if other_holders == holders or await self._write(entry, other_holders, options):
                break
        await self._delete_key(self.session, options)
