"""Reads the journals of the other servers, for rows or values that this server's journal lacks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import groupby
from operator import attrgetter

from pyconsul_agent.aio.timeouts import timeout
from pyconsul_agent.errors import ConsulError, RPCError
from pyconsul_agent.primitives.record import Record, replace
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.serf.consul import ServerInfo
from pyconsul_agent.server.history.pages import trim_to_page
from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.history import Change, ChangesRequest, IndexedChanges, JournalHeadRequest
from pyconsul_agent.structs.member import MemberStatus
from pyconsul_agent.structs.methods import HISTORY_CHANGES, HISTORY_HEAD

CATCH_UP_S = 2.0
"""How long to wait for another server to catch up with this server's applied index."""
READ_TIMEOUT_S = 10.0


class Responses(Record):
    """The pages from the servers that have the changes, and the names of the servers that did not respond."""

    pages: Sequence[IndexedChanges]
    unresponsive: Sequence[str]


class PeerJournals:
    """Reads from the other pyconsul servers of this datacenter, which `other_servers` returns."""

    def __init__(self, pool: RPCPool, other_servers: Callable[[], Sequence[ServerInfo]]) -> None:
        self._pool = pool
        self.other_servers = other_servers

    async def read(self, server: ServerInfo, request: ChangesRequest, through_index: int) -> IndexedChanges:
        """Return a page of another journal, up to index `through_index`, with the caller's token. Raises ConsulError.

        The server must first have applied `through_index`. Otherwise it could miss a change, serve a value that was
        forgotten, or follow changes across a restore.
        """
        if server.status is not MemberStatus.ALIVE:
            raise RPCError("the server is down")
        address = ServerAddress(server.name, server.address, server.port, server.datacenter)
        rpc_request = replace(
            request,
            allow_stale=True,
            require_consistent=False,
            min_query_index=0,
            max_query_time=Duration(0),
            max_stale_duration=Duration(0),
            before=min(request.before or through_index + 1, through_index + 1),
        )
        try:
            async with timeout(CATCH_UP_S):
                # This call has no token, because the server may not know the caller's yet.
                head = await self._pool.call(address, HISTORY_HEAD, JournalHeadRequest(erased_through=through_index))
            if not head.has_erased:
                raise RPCError("the server is behind")
            async with timeout(READ_TIMEOUT_S):
                return await self._pool.call(address, HISTORY_CHANGES, rpc_request)
        except TimeoutError:
            raise RPCError("the server did not respond in time") from None

    async def read_all(self, request: ChangesRequest, through_index: int) -> Responses:
        """Read from all other servers' journals concurrently."""
        pages = []
        unresponsive_servers = []

        async def ask(server: ServerInfo) -> None:
            try:
                page = await self.read(server, request, through_index)
            except ConsulError:
                unresponsive_servers.append(server.name)
                return
            if not page.gone:
                pages.append(page)

        await asyncio.gather(*map(ask, self.other_servers()))
        return Responses(pages, unresponsive_servers)


def explain_missing_changes(reason: str, unresponsive_servers: Sequence[str]) -> str:
    """Extend the explanation for missing changes with a note on whether another server might still have them."""
    if unresponsive_servers:
        return (
            f"{reason}; these servers may have the changes, but did not respond: "
            f"{', '.join(sorted(unresponsive_servers))}"
        )
    return f"{reason}; no other server has the changes"


def lacks_value(change: Change) -> bool:
    """Return whether a KV change is missing the value that it wrote or deleted."""
    return change.kind == "kv" and not (change.previous_index if change.deleted else change.has_value)


def _with_skipped_commits(
    request: ChangesRequest, best_page: IndexedChanges, pages: Sequence[IndexedChanges]
) -> IndexedChanges:
    """Add the commits that `best_page` lacks, which all precede the complete part of its journal.

    A leader commits a write and then restores a snapshot. A follower installs that snapshot before it has applied the
    write, and later becomes the leader. Both journals are complete from the same index, but only one has the write.
    After several snapshots, it is possible that no journal has all the rows.
    """
    commits: dict[int, tuple[IndexedChanges, list[Change]]] = {}
    for page in (best_page, *pages):
        for index, rows in groupby(page.changes or (), attrgetter("index")):
            if index not in commits and (page is best_page or index <= best_page.since_index):
                commits[index] = page, list(rows)
    if all(page is best_page for page, _ in commits.values()):
        return best_page
    indexes = sorted(commits)
    # A journal may have more rows beyond the end of its truncated page, so the result must not go past that end.
    truncated_pages = [page.changes for page in pages if page.more and page.changes]
    for truncated_changes in truncated_pages:
        indexes = [
            index
            for index in indexes
            if (index >= truncated_changes[0].index if request.newest else index <= truncated_changes[-1].index)
        ]
    changes, is_full = trim_to_page(request, [change for index in indexes for change in commits[index][1]])
    merged_page = replace(best_page, changes=tuple(changes), more=is_full or bool(truncated_pages))
    if request.newest or not (merged_page.more and changes):
        return merged_page
    last_index = changes[-1].index
    source = commits[last_index][0]
    return replace(merged_page, index=last_index, rest=source.rest if source.index == last_index else b"")


def merge_pages(request: ChangesRequest, pages: Sequence[IndexedChanges]) -> IndexedChanges:
    """Return the page that goes back furthest, with missing commits and values filled in from the others.

    The first page wins a tie.
    """
    best = min(
        pages, key=lambda page: (page.since_index, -sum(not lacks_value(change) for change in page.changes or ()))
    )
    best = _with_skipped_commits(request, best, pages)
    changes_with_values = {
        (change.index, change.key): change
        for page in pages
        for change in page.changes or ()
        if change.kind == "kv" and not lacks_value(change)
    }
    changes = tuple(
        changes_with_values.get((change.index, change.key), change) if lacks_value(change) else change
        for change in best.changes or ()
    )
    return replace(best, changes=changes)
