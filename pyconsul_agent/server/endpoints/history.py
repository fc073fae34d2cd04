"""History.*: reads of the journal of changes, the rollback of a tree, and forgetting. Ours."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from pyconsul_agent.acl.authorizer import MANAGE, Authorizer
from pyconsul_agent.acl.resolved import ResolvedToken
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.timeouts import sleep, timeout
from pyconsul_agent.errors import ConsulError, PermissionDenied, RPCError
from pyconsul_agent.record import replace
from pyconsul_agent.runtime.raft.proposals import acting_as, current_actor
from pyconsul_agent.server.blocking import Blocking
from pyconsul_agent.server.dispatch import RESTORING
from pyconsul_agent.server.endpoints.kvs import APPLY_FAILED
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.history.journal import Journal
from pyconsul_agent.server.history.lifecycle import JournalLifecycle
from pyconsul_agent.server.history.pages import Page, Reader
from pyconsul_agent.server.history.rollback import WRITTEN_SINCE, Plan
from pyconsul_agent.server.history.selection import Selection
from pyconsul_agent.server.protocols import Endpoint, Proposer
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs import methods
from pyconsul_agent.structs.base import instant
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.history import (
    UNKNOWN,
    ChangesRequest,
    ForgetReply,
    ForgetRequest,
    IndexedChanges,
    JournalHead,
    JournalHeadRequest,
    RollbackReply,
    RollbackRequest,
)
from pyconsul_agent.structs.requests import TxnRequest

DISABLED = "the server keeps no journal (history.enabled is false)"
OTHER_HISTORY = "the position is of another history: the cluster was built anew or recovered, or its journal was lost"
UNKNOWN_HISTORY = "the server cannot tell whether the position is of its history: its journal began at a snapshot"
ERASE_WAIT_S = 20.0
"""For one server to erase forgotten values; it reads all its segments for that."""
ERASE_POLL_S = 0.05
CONFIRM_WAIT_S = ERASE_WAIT_S + 2.0


class History:
    """`last_index` is the end of raft's log; `settled` is False while a restore may yet be taken back.

    `servers` are the names of those that may have a journal, by ID; `prove` waits until this leader's state is current.
    `lists`: the names of keys take `key:list` (`acl.enable_key_list_policy`).
    """

    def __init__(
        self,
        keeper: JournalLifecycle,
        store: Store,
        proposer: Proposer,
        blocking: Blocking,
        log: Log,
        *,
        last_index: Callable[[], int],
        applied: Callable[[], int],
        settled: Callable[[], bool],
        servers: Callable[[], Mapping[str, str]],
        prove: Callable[[], Awaitable[None]],
        own_id: str,
        lists: bool,
    ) -> None:
        journal = keeper.journal
        self._parts = None if journal is None else (journal, Reader(journal))
        self._ask = keeper.ask
        self._store = store
        self._proposer = proposer
        self._blocking = blocking
        self._log = log
        self._last_index = last_index
        self._applied = applied
        self._settled = settled
        self._servers = servers
        self._prove = prove
        self._own_id = own_id
        self._lists = lists

    def endpoints(self) -> list[Endpoint]:
        """The methods of this service."""
        return [
            Endpoint(methods.HISTORY_CHANGES, self.changes, judges=True),
            Endpoint(methods.HISTORY_FORGET, self.forget),
            Endpoint(methods.HISTORY_HEAD, self.head),
            Endpoint(methods.HISTORY_ROLLBACK, self.rollback),
        ]

    # --- reading ------------------------------------------------------------------------------------------------------

    async def changes(self, request: ChangesRequest, *, who: ResolvedToken) -> IndexedChanges:
        """The changes behind an index; waits for one if the request says so."""
        if self._parts is None:
            return self._blocking.finish(IndexedChanges(gone=DISABLED, disabled=True))
        journal, reader = self._parts
        if request.actor not in ("", UNKNOWN) and ":" not in request.actor and not who.authorizer.acl_read():
            raise PermissionDenied("Permission denied: a search by a token takes acl:read")
        selection = self._selection(journal, request, who.authorizer)
        after, deadline = request.after, self._blocking.deadline(request)
        waits = request.follows and request.min_query_index > 0 and not request.before

        def untouched_so_far() -> None:
            nonlocal after
            after = max(after, journal.applied())  # during a commit: the entry before it

        while True:
            if not self._settled():
                raise RPCError(RESTORING)
            if reason := self._not_of_this_log(journal, request):
                return self._gone(journal, reason)
            selection.oldest_ns = journal.oldest_ns
            page, through = Page(request, selection), request.after if request.rest else journal.head
            through = min(through, request.before - 1) if request.before else through
            if not await _fill(page, reader, journal, request, after - bool(request.rest), through):
                if request.follows:
                    return self._gone(journal, _dropped(journal))
            elif page.changes or selection.unattributed or not waits:
                return self._reply(journal, page, request, max(after, through))
            elif through == journal.head:  # else commits came while segments were read
                after = max(after, through)
                waits = await self._blocking.sleep(request, selection.watch(), deadline, untouched_so_far)
            else:
                after, waits = max(after, through), asyncio.get_running_loop().time() < deadline

    def _selection(self, journal: Journal, request: ChangesRequest, rights: Authorizer) -> Selection:
        return Selection(request, rights, journal.values, journal.oldest_ns, lists=self._lists)

    def _not_of_this_log(self, journal: Journal, request: ChangesRequest) -> str:
        """Why the request's position cannot be one of this server's log; empty if it can."""
        if request.after > self._last_index():
            return f"index {request.after} is in the future: the log ends at {self._last_index()}"
        # The rest of one commit crosses no gap.
        if request.follows and not request.rest and request.after < journal.complete_after and journal.has_gap:
            return _dropped(journal)
        if request.follows and request.history and not journal.terms.has(request.history, request.after):
            if request.after < journal.since:
                return _dropped(journal)
            return OTHER_HISTORY if journal.terms.history_at(request.after) else UNKNOWN_HISTORY
        return ""

    def _reply(self, journal: Journal, page: Page, request: ChangesRequest, through: int) -> IndexedChanges:
        more = page.is_full or page.is_closed
        index = page.changes[-1].index if more and not request.newest else through
        # A follower that is behind the reader does not know which term the reader's index is in.
        history = journal.terms.history_at(journal.head) if index <= journal.head else request.history
        return self._blocking.finish(
            IndexedChanges(
                index=index, changes=tuple(page.changes), more=more, rest=page.rest,
                since_index=journal.complete_after, since_time=instant(journal.complete_since_ns),
                history=history, unattributed=page.selection.unattributed, knows_actors=True,
            )
        )  # fmt: skip

    def _gone(self, journal: Journal, reason: str) -> IndexedChanges:
        if not self._settled():
            raise RPCError(RESTORING)
        history = journal.terms.history_at(journal.head)
        return self._blocking.finish(IndexedChanges(index=journal.head, history=history, gone=reason))

    # --- the way back -------------------------------------------------------------------------------------------------

    async def rollback(self, request: RollbackRequest) -> RollbackReply:
        """Make a tree what it was, by one transaction that compares the index of each key."""
        if self._parts is None:
            return RollbackReply(gone=DISABLED)
        journal, plan = self._parts[0], Plan()
        await self._prove()
        # The plan is of this moment: what is written while the journal is read makes the transaction fail.
        keys, index, generation = self._store.tables.kvs.frozen(), journal.head, self._store.generation
        gone = await self._collect(plan, request, index)
        if self._store.generation != generation or not self._settled():
            raise RPCError(RESTORING)
        if gone:
            return RollbackReply(index=index, history=journal.terms.history_at(index), gone=gone)
        if plan.refusal or request.planned_at > index or 0 < request.planned_at < plan.last_index:
            return RollbackReply(index=index, refusal=plan.refusal or WRITTEN_SINCE)
        reply, ops = plan.against(keys, index)
        if reply.refusal or request.dry_run:
            return reply
        if ops:
            body = TxnRequest(datacenter=request.datacenter, ops=ops)
            if (await propose(self._proposer, CommandType.TXN, body, prefix=APPLY_FAILED)).errors:
                return replace(reply, refusal=WRITTEN_SINCE)
        return replace(reply, done=True)

    async def _collect(self, plan: Plan, request: RollbackRequest, through: int) -> str:
        """Give the plan all changes under the prefix; why not, if some are gone."""
        assert self._parts is not None
        journal, reader = self._parts
        asked = ChangesRequest(
            follows=True,
            after=request.index,
            history=request.history,
            kinds=("kv",),
            prefix=request.prefix,
            values=True,
        )
        if reason := self._not_of_this_log(journal, asked):
            return reason
        selection, after, rest = self._selection(journal, asked, MANAGE), request.index, b""
        while (rest or after < through) and not plan.refusal:
            page = Page(replace(asked, rest=rest), selection)
            if not await reader.forward(page, after - bool(rest), after if rest else through):
                return _dropped(journal)
            plan.add(page.changes)
            if not rest:
                after = page.changes[-1].index if page.is_full or page.is_closed else through
            rest = page.rest
        return ""

    # --- forgetting ---------------------------------------------------------------------------------------------------

    async def forget(self, request: ForgetRequest) -> ForgetReply:
        """Commit an empty transaction whose note names the key, and hear from each server that it has erased it."""
        if not request.key:
            raise RPCError("Must provide key")
        with acting_as(actor := current_actor(), forgets=request.key):
            await propose(
                self._proposer, CommandType.TXN, TxnRequest(datacenter=request.datacenter), prefix=APPLY_FAILED
            )
        index, servers = self._applied(), self._servers()
        self._log.info("the journal forgets values", key=request.key.decode(errors="replace"), actor=actor or UNKNOWN)
        asked = JournalHeadRequest(token=request.token, erased_through=index)
        confirmed = await asyncio.gather(*(self._confirms(server_id, asked) for server_id in servers))
        pending = (name for name, has_erased in zip(servers.values(), confirmed, strict=True) if not has_erased)
        return ForgetReply(index=index, pending=tuple(sorted(pending)))

    async def _confirms(self, server_id: str, asked: JournalHeadRequest) -> bool:
        if server_id == self._own_id:
            return (await self.head(asked)).has_erased
        try:
            async with timeout(CONFIRM_WAIT_S):
                return (await self._ask(server_id, asked)).has_erased
        except (ConsulError, TimeoutError) as error:
            if "can't find service" in str(error):  # a Consul, which has no journal
                return True
            self._log.warn("a server has not confirmed that it forgets values", id=server_id, error=str(error))
            return False

    async def head(self, request: JournalHeadRequest) -> JournalHead:
        """Where this server's own journal is."""
        if self._parts is None:
            return JournalHead(has_erased=True)
        journal, through, loop = self._parts[0], request.erased_through, asyncio.get_running_loop()
        deadline = loop.time() + ERASE_WAIT_S
        while not journal.has_erased(through) and loop.time() < deadline:
            await sleep(ERASE_POLL_S)
        history = journal.terms.history_at(journal.head) if self._settled() else ""
        return JournalHead(index=journal.head, history=history, has_erased=journal.has_erased(through))


def _dropped(journal: Journal) -> str:
    return f"the changes up to index {journal.complete_after} are gone: {journal.why_incomplete}"


async def _fill(
    page: Page, reader: Reader, journal: Journal, request: ChangesRequest, after: int, through: int
) -> bool:
    """False if changes that belong into the page are gone."""
    if not request.newest:
        return await reader.forward(page, after if request.follows else journal.since, through)
    await reader.backward(page, after, through)
    return after >= journal.since or not request.follows
