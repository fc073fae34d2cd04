"""Asks the leader about replies that are older than their cache entry.

A reply with a lower index than the entry's has two possible causes. Either its server lags, or a recovery or a restore
has lowered the index. Only the leader can tell them apart, so the entry keeps its rows until the leader has responded.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from functools import partial
from typing import Any

from pyconsul_agent.agent.cache.outages import FailedRead, Outages
from pyconsul_agent.agent.cache.slots import REFRESH_WAIT_S, FetchSlot, SlotWriter, index_of
from pyconsul_agent.agent.cache.table import BACKOFF_MAX_S, CacheEntry
from pyconsul_agent.agent.delegate import RPCCaller
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.tasks import TaskOwner
from pyconsul_agent.aio.timeouts import sleep, timeout
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConsulError, Refused
from pyconsul_agent.primitives.backoff import backoff_s
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.requests import QueryMeta

LEADER_READ_INTERVAL_S = 1.0
"""The minimum time between an entry's leader reads."""
LEADER_READS_MAX = 8
"""How many leader reads an agent may have in flight for each datacenter."""
FIRST_LEADER_READ_TIMEOUT_S = 1.0
"""How long callers wait for a leader read if the entry has no rows to serve in the meantime."""


class LeaderChecks:
    """Runs one task for each entry that has an older reply."""

    def __init__(
        self, caller: RPCCaller, writer: SlotWriter, outages: Outages, clock: Clock, random: random.Random, log: Log
    ) -> None:
        self._caller = caller
        self._writer = writer
        self._outages = outages
        self._clock = clock
        self._random = random
        self._log = log
        self._tasks = TaskOwner(log)
        self._leader_read_limits = defaultdict[str, asyncio.Semaphore](partial(asyncio.Semaphore, LEADER_READS_MAX))
        """A limit for each datacenter that has responded, so that one without a leader delays no other."""

    async def close(self) -> None:
        """Stop all checks."""
        await self._tasks.close()

    def ask(self, slot: FetchSlot, older_reply: Any) -> None:
        """Have the leader asked about a reply. The entry's check is started unless it is running."""
        slot.older_reply = older_reply
        slot.has_new_older_reply.set()
        if slot.leader_check is None:
            slot.leader_check = self._tasks.start_task(self._check_with_leader(slot), "cache leader check")

    async def _check_with_leader(self, slot: FetchSlot) -> None:
        """Ask the leader about each older reply, until there is none left or `end_leader_check` cancels this task."""
        entry = slot.entry
        failures = 0
        try:
            while (older_reply := slot.older_reply) is not None and not entry.gone:
                slot.has_new_older_reply.clear()
                if await self._store_leaders_rows(slot, older_reply):
                    failures = 0
                    if slot.older_reply is older_reply and not _is_behind(older_reply, entry):
                        slot.older_reply = None
                    await sleep(LEADER_READ_INTERVAL_S)
                    if slot.older_reply is older_reply:
                        await self._wait_while_server_lags(slot)
                else:
                    failures += 1
                    read = FailedRead(entry, partial(self._read_at_leader, slot), asyncio.Event())
                    pause_s = backoff_s(failures, LEADER_READ_INTERVAL_S, BACKOFF_MAX_S) * (1.0 + self._random.random())
                    await self._outages.wait((slot.datacenter, "leader"), read, pause_s)
        except Exception:  # nothing would correct the entry
            self._writer.evict(slot)
            raise
        slot.leader_check = None

    async def _wait_while_server_lags(self, slot: FetchSlot) -> None:
        """Wait until the lagging server sends another reply, or the leader no longer has the entry's rows.

        The entry holds rows that only the leader has reported. If that leader is lost, `cluster recover` may continue
        from the lagging server. Its own rows do not change then, so it would never send the reply that corrects them.
        """
        entry = slot.entry
        read = FailedRead(
            entry,
            partial(self._read_at_leader, slot),
            slot.has_new_older_reply,
            ends_wait=lambda reply: index_of(reply) < entry.index,
        )
        await self._outages.wait((slot.datacenter, "lagging server"), read, REFRESH_WAIT_S)

    async def _store_leaders_rows(self, slot: FetchSlot, older_reply: QueryMeta) -> bool:
        """Store what the leader has, and return whether it has responded."""
        entry = slot.entry
        try:
            async with (
                timeout(None if entry.valid else FIRST_LEADER_READ_TIMEOUT_S),
                self._leader_read_limits[slot.datacenter],
            ):
                reply = await self._read_at_leader(slot)
        except Refused as error:
            self._writer.record_failure(slot, error)
            return True
        except (ConsulError, TimeoutError) as error:
            self._log.debug("Cannot ask the leader about an older response", kind=slot.kind, error=str(error))
            if not entry.valid or entry.index < older_reply.index:
                # The entry replaces an evicted one, and has nothing better. Watchers with a higher index keep waiting.
                self._writer.store(slot, older_reply)
            if entry.lost_contact_at is None:
                entry.lost_contact_at = self._clock.monotonic()
            return False
        entry.awaited_index = 0
        # If the server was not lagging, its own reply also keeps the headers that name its backend.
        self._writer.store(slot, older_reply if reply.index == older_reply.index else reply)
        return True

    async def _read_at_leader(self, slot: FetchSlot) -> Any:
        return await self._caller.call(slot.method, replace(slot.request, allow_stale=False))


def _is_behind(reply: QueryMeta, entry: CacheEntry) -> bool:
    return max(1, reply.index) < entry.index and not entry.has_rows_of(reply)
