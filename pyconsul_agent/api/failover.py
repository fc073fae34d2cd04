"""Chooses among the addresses of a client that has several agents. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from http import HTTPStatus

from pyconsul_agent.api.connection import Connection
from pyconsul_agent.api.durations import Duration, seconds_of
from pyconsul_agent.api.errors import NoAnswer, NoLeader, refusal
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.transport import Reply
from pyconsul_agent.env import boot_clock

_LOCAL_AGENT: ContextVar[int] = ContextVar("local_agent", default=0)


@contextmanager
def at_agent(position: int) -> Iterator[None]:
    """Send the block's requests for `/v1/agent/` to the address at this position, instead of the first."""
    outer = _LOCAL_AGENT.set(position)
    try:
        yield
    finally:
        with suppress(ValueError):  # the collector closes an abandoned coroutine in another context
            _LOCAL_AGENT.reset(outer)


class Agents:
    """The addresses of a client. Requests go to one of them until it fails, and then to the next."""

    def __init__(self, connection: Connection) -> None:
        self.connections = (connection, *connection.fallbacks)
        self.active = 0

    def note_failure(self, position: int, reason: object) -> None:
        """Move on from the address at this position, unless another request already has."""
        if self.active == position:
            self.active = (position + 1) % len(self.connections)
            LOG.info("switching to the agent at %s: %s", self.connections[self.active].url, reason)


class Route:
    """The way of one request through the addresses. `position` and `timeout` are those of the next attempt."""

    def __init__(self, agents: Agents, method: str, target: str, timeout: Duration | None) -> None:
        self._agents, self._method, self._target = agents, method, target
        self._is_fixed = len(agents.connections) == 1 or _concerns_the_agent(target)
        self._attempts_left = len(agents.connections)
        self._began = boot_clock.now()
        self._limit_s = math.inf if timeout is None else seconds_of(timeout)
        self.timeout = timeout
        self.position = _LOCAL_AGENT.get() % len(agents.connections) if self._is_fixed else agents.active

    def advance(self, error: NoAnswer) -> bool:
        """Move to the next address. Return False if none or no time is left, or if a write may have been done."""
        if self._is_fixed:
            return False
        self._agents.note_failure(self.position, error)
        self._attempts_left -= 1
        left_s = self._began + self._limit_s - boot_clock.now()
        if error.outcome_unknown or not self._attempts_left or left_s <= 0:
            return False
        self.position = (self.position + 1) % len(self._agents.connections)
        self.timeout = None if self.timeout is None else left_s
        return True

    def note(self, reply: Reply) -> Reply:
        """Return the reply. If the agent cannot reach a leader, later requests try the next one."""
        if not self._is_fixed and reply.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            error = refusal(self._method, self._target, reply.status, reply.body)
            if isinstance(error, NoLeader):
                self._agents.note_failure(self.position, error)
        return reply


def _concerns_the_agent(target: str) -> bool:
    """Return whether another agent would do something else: `leave` must never stop a different machine."""
    return target.startswith("/v1/agent/") and not target.startswith("/v1/agent/connect/")
