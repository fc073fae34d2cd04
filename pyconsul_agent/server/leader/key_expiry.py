"""The leader's duties for keys that expire: it deletes them, and records how much time has passed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.runtime.raft.proposals import current_actor
from pyconsul_agent.server.metadata_tables import KEY_AGES
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.structs.requests import KVSRequest, TxnRequest
from pyconsul_agent.structs.txn import TxnKVOp, TxnOp
from pyconsul_agent.wire.msgpack import decode, encode
from pyconsul_agent.wire.raft import decode_chunk_info, single_chunk_extensions

PAUSE_S = 0.2
"""The shortest time between two attempts that delete nothing."""
EXPIRY_MARGIN_S = 0.1
"""Extra time before an expired key is deleted.

The timer starts just before the writer receives its response, and the key must last its full duration from then.
"""
AGE_INTERVAL_S = 300.0
"""How often elapsed time is recorded in the log.

A restart or a restore delays an expiry by the downtime plus at most twice this interval.
"""
BATCH_KEYS_MAX = 256
BATCH_BYTES_MAX = 256 * 1024
UNAPPLIED_BYTES_MAX = 8 * 1024 * 1024
"""Key deletion pauses while the log has more than this many bytes of unapplied entries."""


class LeaderLog(Proposer, Protocol):
    """The part of the raft node that key expiry uses."""

    @property
    def applied_index(self) -> int: ...

    @property
    def settled(self) -> bool: ...

    def unapplied(self, bytes_max: int) -> Sequence[LogEntry] | None: ...

    def propose(
        self, data: bytes, on_done: Callable[[object, float], None], extensions: bytes | None = None
    ) -> bool: ...


class KeyReaper:
    """Deletes expired keys with ordinary transactions, which every server applies in the same way."""

    def __init__(self, store: Store, raft: LeaderLog, now: Callable[[], float]) -> None:
        self._store = store
        self._raft = raft
        self._now = now
        self._timers_changed = Notifier()
        store.on_expiries_changed = self._timers_changed.notify

    async def delete_expired(self) -> None:
        """Delete keys as they expire, until cancelled."""
        while True:
            if not await self._delete_batch():
                await sleep(PAUSE_S)
                await self._wait_for_deadline()

    async def _wait_for_deadline(self) -> None:
        seen_version = self._timers_changed.version
        deadline = self._store.expiries.next_deadline()
        if deadline is not None:
            deadline += EXPIRY_MARGIN_S
            if deadline <= self._now():
                return
        await self._timers_changed.until(lambda: self._timers_changed.version != seen_version, deadline)

    async def record_time(self) -> None:
        """Write to the log how much time has passed, so that long timers continue after a restart."""
        store = self._store
        while True:
            applied_index = self._raft.applied_index
            generation = store.generation
            started_at = self._now()
            await sleep(AGE_INTERVAL_S)
            if store.generation != generation or self._raft.unapplied(UNAPPLIED_BYTES_MAX) is None:
                continue  # a restore has replaced the keys for which the time was measured, or is about to
            if any(expiry.index <= applied_index for expiry in store.expiries.rows.values()):
                await KEY_AGES.apply(self._raft, value=str(duration(self._now() - started_at)), index=applied_index)

    async def _delete_batch(self) -> bool:
        """Delete some expired keys, and return whether that succeeded.

        Comparing the index is not enough: a write with an unchanged value renews a key or makes it permanent, but
        keeps its index. Such a write may be in the log and not applied yet. So keys with an unapplied write are left
        out, and the deletion is appended in the same turn of the loop, before any other write can be.
        """
        due_keys = self._store.expiries.due(self._now() - EXPIRY_MARGIN_S, BATCH_KEYS_MAX)
        if not due_keys or not self._raft.settled:
            return False
        unapplied_entries = self._raft.unapplied(UNAPPLIED_BYTES_MAX)
        written_keys = None if unapplied_entries is None else _written_keys(unapplied_entries)
        if written_keys is None:
            return False
        ops = self._delete_ops(key for key in due_keys if key not in written_keys)
        if not ops:
            return False
        outcome: asyncio.Future[object] = asyncio.get_running_loop().create_future()

        def ended(result: object, seconds: float) -> None:
            if not outcome.done():
                outcome.set_result(result)

        command = bytes((CommandType.TXN,)) + encode(TxnRequest(ops=ops))
        if not self._raft.propose(command, ended, single_chunk_extensions(current_actor())):
            return False
        # After a failure, such as a lost leadership, the timers are still due and the next round tries again.
        return not isinstance(await outcome, Exception)

    def _delete_ops(self, keys: Iterable[bytes]) -> tuple[TxnOp, ...]:
        ops = []
        size = 0
        for key in keys:
            entry = DirEntry(key=key, modify_index=self._store.tables.kvs.rows[key].modify_index)
            ops.append(TxnOp(kv=TxnKVOp(verb="delete-cas", dir_ent=entry)))
            size += len(key)
            if size >= BATCH_BYTES_MAX:
                break
        return tuple(ops)


def _written_keys(entries: Sequence[LogEntry]) -> set[bytes] | None:
    """Return the keys that these entries may write, or None if an entry cannot be read on its own."""
    keys: set[bytes] = set()
    try:
        for entry in entries:
            if entry.type != EntryType.COMMAND or not entry.data:
                continue
            if entry.extensions and decode_chunk_info(entry.extensions).num_chunks > 1:
                return None
            if entry.data[0] == CommandType.KVS:
                keys.add(decode(KVSRequest, entry.data[1:]).dir_ent.key)
            elif entry.data[0] == CommandType.TXN:
                ops = decode(TxnRequest, entry.data[1:]).ops or ()
                keys.update(op.kv.dir_ent.key for op in ops if op.kv and not op.kv.verb.startswith(("get", "check")))
    except DecodeError:
        return None
    return keys
