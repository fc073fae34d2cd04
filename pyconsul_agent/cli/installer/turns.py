"""Lets servers that upgrade at the same moment restart one after another.

The check of the quorum is not enough. If three servers ask at once, each sees two healthy others, and all three stop.
So a server holds a lock from that check until its agent is healthy again. The lock's session is renewed through the
server's own agent, and expires if that stays away for long. By then autopilot reports the server as unhealthy, and the
next server's check of the quorum counts it.
"""

from __future__ import annotations

import base64
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from typing import Any

from pyconsul_agent.api.calls import Call
from pyconsul_agent.api.endpoints.kv import KV
from pyconsul_agent.api.endpoints.sessions import Sessions
from pyconsul_agent.cli.command import Context
from pyconsul_agent.cli.failures import Failure
from pyconsul_agent.cli.http_api import API, APIError, call
from pyconsul_agent.errors import one_line

KEY = "pyconsul/upgrade"
TTL_S = 10.0
"""A killed upgrade holds the key for at most twice this time. A full storage quota admits such a short session."""
POLL_S = 0.5
RENEW_EVERY_S = 2.0


class _Turn:
    """The lock, and the session that holds it."""

    def __init__(self, connect: Callable[[], API], node: str) -> None:
        self._connect = connect
        self._node = node
        self._session = ""
        self._has_ended = threading.Event()

    def try_to_take(self) -> str | None:
        """Return the name of the server that has the turn, or None if this one has it now. Raises APIError."""
        if not (self._session and self._send(call(Sessions.renew, self._session))):
            # Without a node check, the session survives this server's own restart.
            create = call(Sessions.create, KEY, ttl=TTL_S, behavior="delete", lock_delay=0, node_checks=())
            self._session = self._send(create)["ID"]
        if self._send(call(KV.acquire, KEY, self._session, self._node)):
            threading.Thread(target=self._keep_renewing, name="turn", daemon=True).start()
            return None
        rows = self._send(call(KV.entry, KEY))
        holder = base64.b64decode(rows[0]["Value"] or "") if rows else b""
        return one_line(holder.decode(errors="replace")) or "another server"

    def _send(self, request: Call[Any]) -> Any:
        """Return the response's JSON, or None for a missing session or key. No connection outlasts the restart."""
        with closing(self._connect()) as api:
            return api.json(request, absent=HTTPStatus.NOT_FOUND)

    def _keep_renewing(self) -> None:
        while not self._has_ended.wait(RENEW_EVERY_S):
            with suppress(APIError):  # the agent is restarting
                self._send(call(Sessions.renew, self._session))

    def end(self) -> None:
        """Give the turn up, which deletes the key. Without an agent that responds, the session expires instead."""
        self._has_ended.set()
        deadline = time.monotonic() + TTL_S
        while self._session and time.monotonic() < deadline:
            try:
                self._send(call(Sessions.destroy, self._session))
                return
            except APIError:  # after a failed start, the old release is still starting
                time.sleep(POLL_S)


@contextmanager
def own_turn(context: Context, connect: Callable[[], API], node: str, wait_s: float) -> Iterator[None]:
    """Hold this server's turn during the block. Raises Failure.

    Each other server may take `wait_s`, and the time in which a killed upgrade's session expires.
    """
    turn = _Turn(connect, node)
    try:
        _wait_for(turn, context, node, wait_s + 3 * TTL_S)
        yield
    finally:
        turn.end()


def _wait_for(turn: _Turn, context: Context, node: str, patience_s: float) -> None:
    holders: set[str] = set()
    deadline = time.monotonic() + patience_s
    while True:
        try:
            if (holder := turn.try_to_take()) is None:
                return
            obstacle = f"{holder} is upgrading, and holds the key {KEY}"
            if holder not in holders:
                holders.add(holder)
                deadline = time.monotonic() + patience_s
                context.err.write(f"Waiting for this server's turn: {obstacle}\n")
        except APIError as error:
            obstacle = f"the key {KEY} cannot be locked: {error}"
            if error.status == HTTPStatus.FORBIDDEN:
                obstacle += f"; the token needs key:write on it, and session:write on {node}"
            if error.status in (HTTPStatus.FORBIDDEN, HTTPStatus.INSUFFICIENT_STORAGE):
                if not context.on("unattended"):
                    context.err.write(f"Warning: upgrade no other server now, because {obstacle}\n")
                    return
                deadline = 0.0
        if time.monotonic() >= deadline:
            raise Failure(f"Error: nothing was changed, because {obstacle}. -force restarts this server anyway")
        time.sleep(POLL_S)
