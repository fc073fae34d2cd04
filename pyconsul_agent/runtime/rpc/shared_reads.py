"""Forwards plain reads (`agent.plain_reads`): those of one turn of the loop in few writes, equal ones as one call."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from pyconsul_agent.env.log import Log
from pyconsul_agent.errors import RPCError
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.wire.plain_reads import Answered

BATCH_CALLS_MAX = 16
"""So many different calls leave before the turn is over: the server works on them while more requests are read here."""


class SharedReads:
    """`server` says whom to ask. `retries` hears of each failure, with the seconds that the call took, and says whether
    the general path is to ask again. `count` hears how many askers got their outcome, and whether it was an error.
    """

    def __init__(
        self,
        pool: RPCPool,
        log: Log,
        *,
        server: Callable[[], ServerAddress | None],
        retries: Callable[[ServerAddress, RPCError, float], bool],
        count: Callable[[int, bool], None],
    ) -> None:
        self._pool = pool
        self._log = log
        self._server = server
        self._retries = retries
        self._count = count
        self._unsent: dict[tuple[str, bytes], list[Answered]] = {}

    def forward(self, name: str, body: bytes, answered: Answered) -> None:
        """See `agent.plain_reads.Reads`."""
        if len(self._unsent) >= BATCH_CALLS_MAX and (name, body) not in self._unsent:
            self._send()
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._send)
        self._unsent.setdefault((name, body), []).append(answered)

    def _send(self) -> None:
        calls, self._unsent = self._unsent, {}  # who asks from now on gets a later call
        if not calls:
            return
        server, now = self._server(), asyncio.get_running_loop().time()
        session = None if server is None else self._pool.open_session(server)
        if server is None or session is None:
            for askers in calls.values():
                self._tell(askers, None)
            return
        for (name, body), askers in calls.items():
            if not self._pool.begin(session, name, body, partial(self._answered, server, now, askers)):
                self._tell(askers, None)
        session.connection.flush()

    def _answered(self, server: ServerAddress, began: float, askers: list[Answered], outcome: bytes | RPCError) -> None:
        if isinstance(outcome, RPCError) and self._retries(server, outcome, asyncio.get_running_loop().time() - began):
            self._tell(askers, None)
        else:
            self._count(len(askers), isinstance(outcome, RPCError))
            self._tell(askers, outcome)

    def _tell(self, askers: list[Answered], outcome: bytes | RPCError | None) -> None:
        for answered in askers:
            try:
                answered(outcome)
            except Exception as error:  # a fault in one answer must not take the others and the session with it
                self._log.error("Request failed", error=f"{type(error).__name__}: {error}")
