"""The contract of the shortcut for simple KV writes ("plain writes"), which skips their handler, and why it is safe.

A *plain write* changes one key in this datacenter, with or without a lock or check-and-set. A client agent relays it
to a server (if it is a PUT), and the leader proposes it. Each of them may take the shortcut or not, independently. The
general path (a job that calls `RPCCaller.call`) defines every response and every log entry.

1. The leader checks its leadership and the caller's rights for each request, in the callback that proposes it.
2. The RPC and the log entry have the bytes that the general path would give them. The response follows when the entry
   is durable on a quorum and applied at the leader, or has failed.
3. The shortcut refuses nothing. A write takes the general path, before anything is proposed, if it is not allowed,
   needs a token lookup, waits for room in the log, or may have to wait for a lock. So do all writes under a rate limit.
4. A write whose outcome is unknown is never repeated. A relayed write returns to the general path only after an error
   which proves that nothing was done, such as "No cluster leader".

One difference: a write whose client has disconnected is counted by its outcome, not as a failed call.
`tests/sim/shortcuts/test_write_shortcuts.py` compares the two paths.
"""

from __future__ import annotations

from typing import Protocol

from pyconsul_agent.wire.read_shortcuts import ReplyCallback


class WriteShortcuts(Protocol):
    """The write shortcut, implemented by both server and client nodes."""

    datacenter: str

    def is_open(self) -> bool:
        """Return whether the shortcut currently accepts simple KV writes."""

    def write(self, body: bytes, on_reply: ReplyCallback) -> bool:
        """Start a `KVS.Apply` call with this encoded request. Return False if nothing was done.

        Call this immediately after `is_open`. `on_reply` is called once, in a later event loop callback.
        """
