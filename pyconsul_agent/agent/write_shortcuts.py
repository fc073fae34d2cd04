"""The contract of the fast path for simple KV writes ("plain writes"), which skips their handler, and why it is safe.

A *plain write* sets one key in this datacenter without a condition, and is asked of the leader over HTTP. The general
path (a job that calls `Caller.call`) defines every answer and every entry of the log.

1. Leadership and the caller's rights are checked for each request, in the callback of the loop that proposes it.
2. Raft is given the bytes that the general path would give it. The answer follows the end of the same kind of ticket:
   the entry is durable on a quorum and applied here, or it has failed.
3. The fast path refuses nothing. What is not allowed, needs a token to be fetched or must wait for room in the log, and
   all writes while a rate limit is set, take the general path before anything is proposed.
4. What has been proposed never takes the general path: a write whose outcome is unknown must not be repeated.

One difference: a write whose client has gone is counted by its outcome, not as a failed call.
`tests/sim/test_write_shortcuts.py` asks both paths and compares.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol


class Writes(Protocol):
    """The fast path of a server node."""

    datacenter: str

    def is_open(self) -> bool:
        """Whether plain writes are taken now."""

    def propose(
        self, key: bytes, secret: str, command: bytes, ended: Callable[[Exception | None, float], None]
    ) -> bool:
        """Commit a command that sets `key`, right after `is_open`. False: nothing was done.

        `ended` is told once, in a later callback of the loop: what `Caller.call` would raise, and the seconds it took.
        """
