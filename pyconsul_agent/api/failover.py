"""Failover between agents for a client that has several addresses. This module does no I/O."""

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
    """Within the block, send `/v1/agent/` requests to the address at `position` instead of the first address."""
    outer = _LOCAL_AGENT.set(position)
    try:
        yield
    finally:
        with suppress(ValueError):  # garbage collection closes abandoned coroutines in another context
            _LOCAL_AGENT.reset(outer)


class Agents:
    """A client's agent addresses. Requests use one address until it fails, and then move on to the next."""

    def __init__(self, connection: Connection) -> None:
        self.connections = (connection, *connection.fallbacks)
        self.active = 0

    def note_failure(self, position: int, reason: object) -> None:
        """Fail over from the address at `position`, unless another request has already done so."""
        if self.active == position:
            self.active = (position + 1) % len(self.connections)
            LOG.info("switching to the agent at %s: %s", self.connections[self.active].url, reason)


class Route:
    """Tracks one request's attempts across the agents. `position` and `timeout` apply to the next attempt."""

    def __init__(self, agents: Agents, method: str, target: str, timeout: Duration | None) -> None:
        self._agents, self._method, self._target = agents, method, target
        self._is_fixed = len(agents.connections) == 1 or _concerns_the_agent(target)
        self._attempts_left = len(agents.connections)
        self._began = boot_clock.now()
        self._limit_s = math.inf if timeout is None else seconds_of(timeout)
        self.timeout = timeout
        self.position = _LOCAL_AGENT.get() % len(agents.connections) if self._is_fixed else agents.active

    def advance(self, error: NoAnswer) -> bool:
        """Switch to the next address.

        Returns False if the addresses or the time have run out, or if a write may already have been applied.
        """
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
        """Return the reply unchanged.

        If it shows that the agent cannot reach a leader, fail over for later requests.
        """
        if not self._is_fixed and reply.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            error = refusal(self._method, self._target, reply.status, reply.body)
            if isinstance(error, NoLeader):
                self._agents.note_failure(self.position, error)
        return reply


def _concerns_the_agent(target: str) -> bool:
    """Return whether the request is specific to one agent. For example, `leave` must never stop a different machine."""
    return target.startswith("/v1/agent/") and not target.startswith("/v1/agent/connect/")
