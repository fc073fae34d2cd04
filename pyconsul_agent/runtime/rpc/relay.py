"""Forwards the reads of the shortcuts (`agent.read_shortcuts`), whose askers are callbacks and not coroutines."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from pyconsul_agent.env.log import Log
from pyconsul_agent.errors import RPCError, Unsent
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.runtime.rpc.session import ServerSession
from pyconsul_agent.wire.read_shortcuts import Answered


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
        self._turn: tuple[ServerAddress, ServerSession, float] | None = None
        """Whom to ask in this turn of the loop, and its time."""

    def forward(self, name: str, body: bytes, answered: Answered) -> None:
        """See `agent.read_shortcuts.Reads`."""
        pool = self._pool
        if self._turn is None:
            server = self._server()
            if server is None or (session := pool.open_session(server)) is None:
                pool.loop.call_soon(answered, None)
                return
            self._turn = server, session, pool.loop.time()
            pool.loop.call_soon(self._turn_over)
        server, session, now = self._turn
        done = partial(self._answered, server, now, answered)
        session.call(name, body, pool.prompt_timeout_s or pool.call_timeout_s, done, shared=True)

    def _turn_over(self) -> None:
        self._turn = None

    def _answered(self, server: ServerAddress, began: float, answered: Answered, outcome: bytes | RPCError) -> None:
        try:
            if isinstance(outcome, bytes):
                self._count(1, False)
            elif self._retries(server, outcome, self._pool.loop.time() - began) or isinstance(outcome, Unsent):
                answered(None)
                return
            else:
                self._count(1, True)
            answered(outcome)
        except Exception as error:  # a fault in one answer must not take the others and the session with it
            self._log.error("Request failed", error=f"{type(error).__name__}: {error}")
