"""The leader's changes to the list of enrolled machines, one at a time, each from a state that is complete."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from pyconsul_agent.record import replace
from pyconsul_agent.runtime.enrollment.identity_store import IdentityStore
from pyconsul_agent.server.enrollment.rows import Row, Rows
from pyconsul_agent.server.enrollment.stages import secrets_digest
from pyconsul_agent.server.enrollment.tokens import EnrollmentTokens
from pyconsul_agent.server.protocols import Proposer
from pyconsul_agent.structs.enrollment import SERVER, SHUT, Machine, Trust


class MachineList:
    """Everything here raises RPCError or RaftError when this server does not lead."""

    def __init__(self, rows: Rows, tokens: EnrollmentTokens, proposer: Proposer, identity_store: IdentityStore) -> None:
        self._rows = rows
        self._tokens = tokens
        self._proposer = proposer
        self._identity_store = identity_store
        self._lock = asyncio.Lock()
        self._completed = (-1, -1)
        self._published = Trust()
        """The last that this server has committed. Its file follows a moment later, and a restore may come between."""

    @property
    def is_complete(self) -> bool:
        """Whether the rows are as this server left them after its last change."""
        return self._completed == self._rows.version

    @asynccontextmanager
    async def changing(self) -> AsyncIterator[Trust]:
        """Around each change: what an earlier one left undone is done before, and what follows from this one after."""
        async with self._lock:
            await self._proposer.barrier()
            await self._complete()
            yield self._rows.trust()
            await self._complete()

    async def publish(self, trust: Trust) -> None:
        """Make this the next generation; the tokens that it promises exist before."""
        await self._tokens.make_true(trust, self._rows.machines())
        following = replace(trust, generation=max(trust.generation, self._rows.trust().generation) + 1)
        await self._rows.put(following)
        self._published = following

    async def _complete(self) -> None:
        if self.is_complete:
            return
        rows, own = self._rows, self._identity_store
        if not rows.trust().generation:  # what rows there are came with another cluster's snapshot
            await self._delete([*rows.machines(), *rows.join_tokens()])
            for prepared in own.identity.join_tokens if own.identity.founding else ():
                await rows.put(prepared)
        newest = max(own.trust, self._published, key=lambda each: each.generation)
        if rows.trust().generation < newest.generation:  # a new cluster, or a restored state
            if not own.identity.founding:  # any of them may have been revoked since
                await self._delete(rows.join_tokens())
            await self.publish(newest)
        await self._delete(self._of_removed(rows.trust()))
        if rows.machine(own.identity.name) is None and own.fingerprint in rows.trust().servers:
            await rows.put(Machine(name=own.identity.name, role=SERVER, fingerprint=own.fingerprint))
        trust, machines = rows.trust(), rows.machines()
        new = [each.fingerprint for each in machines if each.role == SERVER and each.fingerprint not in trust.servers]
        if new:
            await self.publish(replace(trust, servers=(*trust.servers, *new)))
        else:
            await self._tokens.make_true(trust, machines)
        await self._end_outdated(trust, machines)
        self._completed = rows.version

    async def _end_outdated(self, trust: Trust, machines: Sequence[Machine]) -> None:
        """Credentials end when the replacement of a secret in them begins."""
        now = self._identity_store.now
        for each in machines:
            if each.ends > now and each.holds != secrets_digest(trust, each.role):
                await self._rows.put(replace(each, ends=now))

    def _of_removed(self, trust: Trust) -> list[Row]:
        """Join tokens first, since a machine's row says which one it came with. A server may have seen them all."""
        removed = set(trust.removed)
        machines = [each for each in self._rows.machines() if each.fingerprint in removed]
        held = {each.join_token for each in machines}
        is_all = (trust.stage, trust.removal) == (SHUT, SERVER)
        return [*(each for each in self._rows.join_tokens() if is_all or each.id in held), *machines]

    async def _delete(self, rows: Sequence[Row]) -> None:
        for row in rows:
            await self._rows.delete(row)
