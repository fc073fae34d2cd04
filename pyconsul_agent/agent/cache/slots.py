"""The state that the tasks of a cache entry share, and the ways in which they change the entry."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from pyconsul_agent.acl.authorizer import Authorizer
from pyconsul_agent.agent.cache.health_view import can_be_streamed
from pyconsul_agent.agent.cache.table import Access, CacheEntry, CacheTable
from pyconsul_agent.aio.log import Log
from pyconsul_agent.aio.notifier import Notifier
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConsulError, Refused
from pyconsul_agent.structs.methods import HEALTH_SERVICE_NODES, Method
from pyconsul_agent.structs.requests import QueryMeta

REFRESH_WAIT_S = 600.0
"""How long each blocking query of a refresh may take."""


class FetchSlot:
    """An entry, its query and its tasks. `fetches` is notified after each fetch, and when the entry is evicted."""

    def __init__(self, entry: CacheEntry, authorizer: Authorizer | None, kind: str, method: Method[Any, Any]) -> None:
        self.entry = entry
        self.authorizer = authorizer
        """The permissions that the token had when the entry was created. None if ACLs are disabled."""
        self.kind = kind
        self.method = method
        self.request: Any = None
        """The query as a stale read that does not block. Its task sets it."""
        self.task: asyncio.Task[None] | None = None
        self.task_started_at = 0.0
        self.fetches = Notifier()
        self.retry_now = asyncio.Event()
        self.older_reply: QueryMeta | None = None
        """The latest reply with a lower index and other rows than the entry, until the two agree again."""
        self.has_new_older_reply = asyncio.Event()
        self.leader_check: asyncio.Task[None] | None = None
        self.idle_timer: asyncio.TimerHandle | None = None

    @property
    def datacenter(self) -> str:
        """The datacenter that is queried."""
        return str(getattr(self.request, "datacenter", "")).lower()

    @property
    def is_streamable(self) -> bool:
        """Whether a subscription can serve the query."""
        return self.method is HEALTH_SERVICE_NODES and can_be_streamed(self.request)

    def set_access(self, access: Access) -> None:
        """Mark the entry with a server's verdict. Callers that must report a denial then stop waiting for it."""
        self.entry.access = access
        if access is not Access.ALLOWED:
            self.fetches.notify()

    def end_leader_check(self) -> None:
        """Stop asking the leader about an older reply."""
        self.older_reply = None
        if self.leader_check is not None:
            self.leader_check.cancel()
            self.leader_check = None


class SlotWriter:
    """Writes the outcomes of reads to the table. `on_evicted` receives the entries that it drops from there."""

    def __init__(
        self, table: CacheTable, clock: Clock, log: Log, on_evicted: Callable[[list[CacheEntry]], None]
    ) -> None:
        self._table = table
        self._clock = clock
        self._log = log
        self._on_evicted = on_evicted

    def store(self, slot: FetchSlot, reply: object) -> None:
        """Make a reply the entry's value."""
        self._on_evicted(self._table.store_value(slot.entry, reply, index_of(reply), self._clock.monotonic()))
        if slot.entry.refreshed:  # other entries' callers wake when the task has ended, and can start the next one
            slot.fetches.notify()

    def record_failure(self, slot: FetchSlot, error: ConsulError) -> None:
        """Keep an error for the waiting callers. Evict the entry if it has no rows, or may no longer show them."""
        entry = slot.entry
        is_refused = isinstance(error, Refused)
        if entry.valid and entry.lost_contact_at is None and not is_refused:
            self._log.warn("Cannot refresh a cached response", kind=slot.kind, error=str(error))
        # The traceback refers to the entry, which would then outlive its eviction.
        self._table.record_failure(entry, error.with_traceback(None), self._clock.monotonic())
        if is_refused or not entry.valid:
            self.evict(slot)

    def evict(self, slot: FetchSlot) -> None:
        """Drop the entry."""
        self._table.drop(slot.entry)
        self._on_evicted([slot.entry])


def index_of(reply: object) -> int:
    """Return a reply's index, or 1 if it has none."""
    return reply.index if isinstance(reply, QueryMeta) else 1
