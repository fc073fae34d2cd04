"""The hold behind an election: a lock whose delay the candidates keep themselves, so that the old leader can end it.

When a session ends without a release, its holder may still be working, and Consul refuses the key to everyone for the
lock delay. A client agent that is restarted ends its sessions, so each restart would leave a job without a leader for
15 s, although the old leader is running and knows that it has stopped.

An election's sessions therefore have no lock delay at Consul. While the key is held, its flags carry a mark with the
delay and a random number. A release removes the mark. A candidate that finds the mark on a key without a session waits
for that delay, unless the old leader removes the mark first. The key is acquired in a transaction that checks its
index, so no term can begin and end unnoticed between the read and the write.

A restored snapshot or a `kv delete` removes the mark although the leader is still working. A candidate that has seen
the mark, and then finds the key missing or older, therefore waits for the delay too. The old leader does not wait: it
campaigns with a new hold after it has stopped.

`Lock` refuses a key with the mark, as it refuses any foreign flags, because it would not keep the delay.
"""

from __future__ import annotations

import math
import os
from base64 import b64encode
from dataclasses import replace
from http import HTTPStatus
from typing import Any

from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.calls import Options, writing
from pyconsul_agent.api.errors import PermissionDenied
from pyconsul_agent.api.holds import LOCK_FLAGS, LockHold, Terms
from pyconsul_agent.api.kv_calls import TXN, Entry, write_key
from pyconsul_agent.api.shielding import perform_idempotent

MARK = 0x1E1
"""The top bits of the flags. Then come 8 bits for the delay in seconds, and 32 random bits. All fit in a double."""
NO_LOCK_DELAY_S = 0.001
"""Some versions of Consul replace 0 with their default."""


class ElectionHold(LockHold):
    """One term of one candidate."""

    def __init__(self, caller: Caller, key: str, value: bytes, terms: Terms) -> None:
        super().__init__(caller, key, value, terms)
        delay_s = math.ceil(super()._lock_delay_s())
        self.flags = MARK << 40 | delay_s << 32 | int.from_bytes(os.urandom(4))
        self._abandoned = (0, math.inf)
        """The index of the key when it was first seen with a mark and without a session, and when that was."""
        self._marked: Entry | None = None
        """The key as it was last read, if it had a mark."""
        self._rewound_until = -math.inf
        """Until when a leader may be working whose mark has disappeared without a release."""

    async def _look(self, caller: Caller, wait_s: float, late_s: float) -> list[Entry]:
        entries = await super()._look(caller, wait_s, late_s)
        before, entry = self._marked, next(iter(entries), None)
        if before is not None and (entry is None or entry.index < before.index):
            self._rewound_until = max(self._rewound_until, caller.now() + _delay_s(before))
        self._marked = entry if entry is not None and _delay_s(entry) else None
        return entries

    def _lock_delay_s(self) -> float:
        return NO_LOCK_DELAY_S

    def _is_own_kind(self, entry: Entry) -> bool:
        return entry.flags == LOCK_FLAGS or _delay_s(entry) > 0

    def _has_room(self, entries: list[Entry]) -> bool:
        entry = self._own_key(entries)
        if entry is not None and (entry.session or self._delay_left_s(entry) > 0):
            return False
        return self._caller.now() >= self._rewound_until

    def _delay_left_s(self, entry: Entry) -> float:
        """Return how much longer the leader whose session has ended may be working."""
        if entry.flags == self.flags or not _delay_s(entry):
            return 0
        index, since = self._abandoned
        if index != entry.index:
            since = self._caller.now()
            self._abandoned = (entry.index, since)
        return since + _delay_s(entry) - self._caller.now()

    async def _try(self, entries: list[Entry]) -> bool:
        entry = self._own_key(entries)
        if not self._has_room(entries):
            return entry is None or not entry.session  # the delay ends without a change of the key
        unchanged = {"Verb": "check-not-exists"} if entry is None else {"Verb": "check-index", "Index": entry.index}
        lock = {"Verb": "lock", "Session": self.session, "Flags": self.flags, "Value": b64encode(self._value).decode()}
        steps = [{"KV": {**step, "Key": self.key}} for step in (unchanged, lock)]
        call = writing("PUT", TXN, _failure, {"timeout": self._limit_s()}, steps)
        began = self._caller.now()
        failure = await self._caller.perform(replace(call, accepted=(HTTPStatus.CONFLICT,)))
        if "Permission denied" in failure:
            raise PermissionDenied(failure, HTTPStatus.FORBIDDEN)
        if "invalid session" in failure:
            self._renew_at = -math.inf  # the next attempt finds that it has ended, and makes a new one
        elif failure:
            self._contention.note_lost_race(self._caller.now() - began)
        return True

    def blocks(self, entries: list[Entry]) -> bool:
        """See `releases.Unreleased`."""
        return any(entry.flags == self.flags for entry in entries)

    async def _end_session(self, limit_s: float) -> None:
        """Destroy the session first: after that, no request that is still on its way can set the mark again."""
        await self._destroy(self.session, limit_s)
        await self._let_go(limit_s)

    async def _let_go(self, limit_s: float) -> None:
        options: Options = {"timeout": limit_s}
        for entry in await self._last_look(limit_s):
            if entry.flags == self.flags:
                call = write_key(self.key, entry.value, LOCK_FLAGS, options, cas=entry.index)
                await perform_idempotent(self._caller, call)


def _delay_s(entry: Entry) -> int:
    """Return the delay in the key's mark, or 0 if it has none."""
    return entry.flags >> 32 & 0xFF if entry.flags >> 40 == MARK else 0


def _failure(response: Any) -> str:
    """Return why a transaction has failed, or "" if it has not."""
    return "; ".join(error["What"] for error in response["Errors"] or ())
