"""Detects a copied data directory: another live agent has this agent's node ID.

Of two such agents, the newcomer yields: an agent that has once seen the pool without a duplicate never checks again. A
member list with our ID at another address only raises a suspicion, since that is normal after a move or a rename. It is
proven when an agent responds at that address and claims the ID itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import Record
from pyconsul_agent.serf.table import node_tags
from pyconsul_agent.wire.gossip import Address, NodeState, PushNodeState, address_text

CONFIRMATION_ROUNDS = 5
"""The number of checks, one per second. An agent that is being replaced has this long to announce its leave."""
CONFIRMATION_INTERVAL_S = 1.0


class Duplicate(Record):
    """Another member with our node ID."""

    name: str
    endpoint: Address


class DuplicateWatch:
    """Detects whether another member of the pool (a twin) has this node's ID."""

    def __init__(
        self,
        node_id: str,
        *,
        own_endpoint: Callable[[], Address],
        fetch_members: Callable[[Address], Awaitable[Sequence[PushNodeState]]],
        answers: Callable[[str, Address], Awaitable[bool]],
    ) -> None:
        """Set up detection.

        `fetch_members` fetches an agent's member list (empty on failure); `answers` pings it by name.
        """
        self._node_id = node_id
        self._own_endpoint = own_endpoint
        self._fetch_members = fetch_members
        self._answers = answers
        self._is_established = not node_id
        self._suspected_duplicates: asyncio.Queue[Duplicate] = asyncio.Queue(1)
        self._suspect: Duplicate | None = None
        """The member that is being checked. If that fails, the next `wait` checks it again."""
        self._cleared_event = asyncio.Event()
        self._cleared_event.set()

    @property
    def is_contested(self) -> bool:
        """Whether another member is suspected or known to have this node's ID."""
        return not self._cleared_event.is_set()

    async def wait_uncontested(self) -> None:
        """Wait until no duplicate node ID is suspected. Never returns if a duplicate is confirmed.

        An agent learns of its servers from the same member list that raises a suspicion, and that list is inspected
        first. So a copy that waits here before each write never changes the original's rows in the catalog.
        """
        while self.is_contested:
            await self._cleared_event.wait()

    def inspect(self, members: Sequence[PushNodeState], *, is_initiator: bool) -> None:
        """Check a peer's push/pull member list for another member with this node's ID."""
        if self._is_established:
            return
        duplicate = self._find_duplicate(members)
        if duplicate is None:
            self._is_established = not all(map(self._has_our_id, members))
        elif is_initiator and not self._suspected_duplicates.full():
            self._suspected_duplicates.put_nowait(duplicate)
            self._cleared_event.clear()

    async def wait(self) -> Duplicate:
        """Wait until another member is confirmed to have this node's ID, and return that member."""
        while True:
            duplicate = self._suspect = self._suspect or await self._suspected_duplicates.get()
            for _ in range(CONFIRMATION_ROUNDS):
                if not await self._confirm_duplicate(duplicate):
                    break
                await sleep(CONFIRMATION_INTERVAL_S)
            else:
                return duplicate
            self._suspect = None
            if self._suspected_duplicates.empty():
                self._cleared_event.set()

    async def _confirm_duplicate(self, duplicate: Duplicate) -> bool:
        """Return whether the duplicate really exists.

        A ping is not enough, as our old address may still route to us.
        """
        if not await self._answers(duplicate.name, duplicate.endpoint):
            return False
        return self._find_duplicate(await self._fetch_members(duplicate.endpoint)) == duplicate

    def _has_our_id(self, member: PushNodeState) -> bool:
        return node_tags(member.meta or b"").get("id") == self._node_id

    def _find_duplicate(self, members: Sequence[PushNodeState]) -> Duplicate | None:
        own_endpoint = self._own_endpoint()
        for member in members:
            if member.state == NodeState.ALIVE and self._has_our_id(member):
                try:
                    endpoint = address_text(member.address), member.port or own_endpoint[1]
                except DecodeError:
                    continue  # the merge logs such a member
                if endpoint != own_endpoint:
                    return Duplicate(member.name, endpoint)
        return None
