"""Sends RPCs for the shortcuts, which use callbacks instead of coroutines.

See `agent.read_shortcuts` and `agent.write_shortcuts`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.log import Log
from pyconsul_agent.errors import RPCError, Unsent
from pyconsul_agent.runtime.rpc.pool import RPCPool, ServerAddress
from pyconsul_agent.runtime.rpc.session import ServerSession
from pyconsul_agent.wire.read_shortcuts import ReplyCallback


class Relay:
    """Sends each call once, on a connection that is already open.

    `server` returns the server to call. `should_retry` receives each failure with the seconds that the call took, and
    returns whether the general path may repeat the call. `count` receives the number of finished calls, and whether
    they failed. With `shares_calls`, equal calls in one turn of the loop are sent as one. That is only right for
    reads. `timeout_s` replaces the pool's timeout.
    """

    def __init__(
        self,
        pool: RPCPool,
        log: Log,
        *,
        server: Callable[[], ServerAddress | None],
        should_retry: Callable[[ServerAddress, RPCError, float], bool],
        count: Callable[[int, bool], None],
        shares_calls: bool,
        timeout_s: float = 0.0,
    ) -> None:
        self._timeout_s = timeout_s
        self._pool = pool
        self._log = log
        self._server = server
        self._should_retry = should_retry
        self._count = count
        self._shares_calls = shares_calls
        self._current_target: tuple[ServerAddress, ServerSession, float] | None = None
        """The server to call in this turn of the event loop, its session, and the time."""

    def choose_target(self) -> tuple[ServerAddress, ServerSession, float] | None:
        """Return the target for this turn of the event loop, or None if no call can be sent now."""
        if self._current_target is None:
            pool = self._pool
            server = self._server()
            # A relayed call cannot be cancelled. In a backlog it would outlive its caller, and be sent much later.
            if server is None or (session := pool.open_session(server)) is None or session.is_backlogged:
                return None
            self._current_target = server, session, pool.loop.time()
            pool.loop.call_soon(self._on_iteration_end)
        return self._current_target

    def forward(self, name: str, body: bytes, on_reply: ReplyCallback) -> None:
        """Send a call. In a later callback, `on_reply` receives the outcome, or None to take the general path."""
        pool = self._pool
        target = self._current_target or self.choose_target()
        if target is None:
            pool.loop.call_soon(on_reply, None)
            return
        server, session, now = target
        on_done = partial(self._on_reply, server, now, on_reply)
        timeout_s = self._timeout_s or pool.nonblocking_timeout_s or pool.call_timeout_s
        session.call(name, body, timeout_s, on_done, shared=self._shares_calls)

    def _on_iteration_end(self) -> None:
        self._current_target = None

    def _on_reply(
        self, server: ServerAddress, started_at: float, on_reply: ReplyCallback, outcome: bytes | RPCError
    ) -> None:
        try:
            if isinstance(outcome, bytes):
                self._count(1, False)
            elif self._should_retry(server, outcome, self._pool.loop.time() - started_at) or isinstance(
                outcome, Unsent
            ):
                on_reply(None)
                return
            else:
                self._count(1, True)
            on_reply(outcome)
        except Exception as error:  # a fault in one response must not end the other calls and the session
            log_failure(self._log, "Request failed", error)
