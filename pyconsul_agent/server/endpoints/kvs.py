"""KVS.*: the key-value store."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.acl.authorizer import MANAGE_ALL
from pyconsul_agent.acl.resolved import ResolvedToken
from pyconsul_agent.acl.rules import READ
from pyconsul_agent.aio.senders import end_hold
from pyconsul_agent.errors import RPCError
from pyconsul_agent.fsm.proposed import ProposedRequests
from pyconsul_agent.server.acl.view import View, on_frozen_view
from pyconsul_agent.server.endpoints.rpc_service import StoreService, query_handler, rpc_handler
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.protocols import Proposer, Read
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import kv
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.key_pages import KeyPage, KeyPageRequest
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.methods import KVS_APPLY, KVS_GET, KVS_LIST, KVS_LIST_KEYS, KVS_PAGE
from pyconsul_agent.structs.requests import IndexedDirEntries, IndexedKeyList, KeyListRequest, KeyRequest, KVSRequest
from pyconsul_agent.structs.slices import Steps

APPLY_FAILED = "raft apply failed: "


def check_entry(verb: str, entry: DirEntry) -> None:
    """Raise RPCError for an operation that must not reach the log."""
    if not entry.key and verb != "delete-tree":
        raise RPCError("Must provide key")


def held_by_another(store: Store, entry: DirEntry) -> bool:
    """Return whether another session holds the key.

    An unknown session returns False, so the state machine reports it.
    """
    row = store.tables.kvs.get(entry.key)
    if row is None or row.session in ("", entry.session):
        return False
    try:
        return kv.find_session(store, entry.session) is not None
    except RPCError:
        return False


class KeyValues(StoreService):
    """The `KVS` endpoints, which read from the local store and write through the log."""

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        blocking: BlockingQueries,
        now: Callable[[], float],
        *,
        ready: Callable[[], bool],
        proposed_requests: ProposedRequests | None = None,
    ) -> None:
        """Create the endpoints. `ready` returns whether this leader has applied its predecessors' commits."""
        super().__init__(store, blocking)
        self._proposer = proposer
        self._now = now
        self._ready = ready
        self._proposed_requests = proposed_requests

    @rpc_handler(KVS_APPLY)
    async def apply(self, request: KVSRequest) -> bool:
        """Apply one write. Return whether a conditional write succeeded, and False for unconditional ones."""
        if request.expire_after:
            raise RPCError("an expiring key must be written with KVS.ApplyExpiring")
        return await self.write(request)

    async def write(self, request: KVSRequest) -> bool:
        """Validate and commit a write like `apply`, but allow it to have an expiry."""
        check_entry(request.op, request.dir_ent)
        if request.op == "lock" and await self._must_refuse_lock(request.dir_ent):
            return False  # refused without a log entry
        result = await propose(
            self._proposer, CommandType.KVS, request, prefix=APPLY_FAILED, proposed_requests=self._proposed_requests
        )
        return result is True

    async def _must_refuse_lock(self, entry: DirEntry) -> bool:
        """Return True if the lock must be refused without writing to the log.

        compat: Consul 1.10 checks the lock delay immediately, so a request that races with the session's end gets the
        lock.
        """
        # The holder's session may be ending right now, with its destruction proposed but not applied. An entry that is
        # proposed now would follow that one, and take the lock without the lock delay. After a barrier, either the
        # session still holds the lock, or it is gone and the delay has started. Both refuse the request.
        is_new_leader = not self._ready()
        if is_new_leader or held_by_another(self._store, entry):
            await self._proposer.barrier()
        if is_new_leader:  # its barrier may have waited for the replay of its log
            end_hold()
        if self._store.lock_delays.remaining_s(entry.key, self._now()) > 0:
            return True
        return held_by_another(self._store, entry)

    @rpc_handler(KVS_GET)
    def get(self, request: KeyRequest) -> Read[IndexedDirEntries]:
        """Read one key. The reply has no entries if the key does not exist."""

        def query(watch: WatchSet) -> IndexedDirEntries:
            index, row = kv.get(self._store, watch, request.key)
            return IndexedDirEntries(index=index, entries=None if row is None else (row,))

        # Clients pass this index to `cas`, so it must stay the key's `ModifyIndex` after a restore.
        return self._blocking.run(request, query, found=lambda reply: reply.entries is not None, keeps_index=True)

    @query_handler(KVS_LIST, View, use_cache=True)
    def list(self, request: KeyRequest, store: Store, watch: WatchSet) -> Steps[IndexedDirEntries]:
        """List all entries under a prefix."""
        index, rows = yield from kv.list_prefix(store, watch, request.key)
        return IndexedDirEntries(index=index, entries=tuple(rows) or None)

    @query_handler(KVS_LIST_KEYS, View, use_cache=True)
    def list_keys(self, request: KeyListRequest, store: Store, watch: WatchSet) -> Steps[IndexedKeyList]:
        """List the names of the readable keys under a prefix, truncated at the separator if one is given."""
        index, keys = yield from kv.list_keys(store, watch, request.prefix, request.seperator)
        return IndexedKeyList(index=index, keys=tuple(keys) or None)

    @rpc_handler(KVS_PAGE)
    def page(self, request: KeyPageRequest, *, caller: ResolvedToken) -> Read[KeyPage]:
        """Return one page of `list` or `list_keys`.

        Hidden keys are never reported, as `after` could probe their names.
        """
        authorizer = caller.authorizer
        hides_all_keys = authorizer.keys.highest_level_under(request.prefix) < READ

        def query(store: Store, watch: WatchSet) -> Steps[KeyPage]:
            if hides_all_keys:  # skip the scan for a caller that may read no keys
                return KeyPage(index=store.index(kv.KVS, kv.TOMBSTONES))
            return (yield from kv.page(store, watch, request, authorizer.key_read))

        return self._blocking.run(request, on_frozen_view(self._store, MANAGE_ALL, query))
