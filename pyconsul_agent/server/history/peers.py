"""Reads the journals of the other servers, for rows or values that this server's journal lacks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from pyconsul_agent.env.timeouts import timeout
from pyconsul_agent.errors import ConsulError, RPCError
from pyconsul_agent.record import Record, replace
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.history import Change, ChangesRequest, IndexedChanges, JournalHeadRequest
from pyconsul_agent.structs.member import MemberStatus
from pyconsul_agent.structs.methods import HISTORY_CHANGES, HISTORY_HEAD

CATCH_UP_S = 2.0
"""How long to wait for another server to catch up with this server's applied index."""
READ_S = 10.0


class Responses(Record):
    """The pages from the servers that have the changes, and the names of the servers that did not respond."""

    pages: Sequence[IndexedChanges]
    silent: Sequence[str]


class PeerJournals:
    """Reads from the other pyconsul servers of this datacenter, which `others` returns."""

    def __init__(self, pool: RPCPool, others: Callable[[], Sequence[ServerInfo]]) -> None:
        self._pool = pool
        self.others = others

    async def read(self, server: ServerInfo, request: ChangesRequest, through: int) -> IndexedChanges:
        """Return a page of another journal, up to index `through`, with the caller's token. Raises ConsulError.

        The server must first have applied `through`. Otherwise it could miss a change, serve a value that was
        forgotten, or follow changes across a restore.
        """
        if server.status is not MemberStatus.ALIVE:
            raise RPCError("the server is down")
        address = ServerAddress(server.name, server.address, server.port, server.datacenter)
        asked = replace(
            request,
            allow_stale=True,
            require_consistent=False,
            min_query_index=0,
            max_query_time=Duration(0),
            max_stale_duration=Duration(0),
            before=min(request.before or through + 1, through + 1),
        )
        try:
            async with timeout(CATCH_UP_S):
                # This call has no token, because the server may not know the caller's yet.
                head = await self._pool.call(address, HISTORY_HEAD, JournalHeadRequest(erased_through=through))
            if not head.has_erased:
                raise RPCError("the server is behind")
            async with timeout(READ_S):
                return await self._pool.call(address, HISTORY_CHANGES, asked)
        except TimeoutError:
            raise RPCError("the server did not respond in time") from None

    async def read_all(self, request: ChangesRequest, through: int) -> Responses:
        """Read from all other servers' journals concurrently."""
        pages, silent = [], []

        async def ask(server: ServerInfo) -> None:
            try:
                page = await self.read(server, request, through)
            except ConsulError:
                silent.append(server.name)
                return
            if not page.gone:
                pages.append(page)

        await asyncio.gather(*map(ask, self.others()))
        return Responses(pages, silent)


def nobody_has(reason: str, silent: Sequence[str]) -> str:
    """Extend the explanation for missing changes with a note on whether another server might still have them."""
    if silent:
        return f"{reason}; these servers may have the changes, but did not respond: {', '.join(sorted(silent))}"
    return f"{reason}; no other server has the changes"


def lacks_value(change: Change) -> bool:
    """Return whether a KV change is missing the value that it wrote or deleted."""
    return change.kind == "kv" and not (change.previous_index if change.deleted else change.has_value)


def merged(pages: Sequence[IndexedChanges]) -> IndexedChanges:
    """Return the page that goes back furthest, with missing values filled in from the others. The first wins a tie."""
    best = min(pages, key=lambda page: (page.since_index, -sum(not lacks_value(each) for each in page.changes or ())))
    with_values = {
        (change.index, change.key): change
        for page in pages
        for change in page.changes or ()
        if change.kind == "kv" and not lacks_value(change)
    }
    changes = tuple(
        with_values.get((change.index, change.key), change) if lacks_value(change) else change
        for change in best.changes or ()
    )
    return replace(best, changes=changes)
