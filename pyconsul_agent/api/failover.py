"""Failover between agents for a client that has several addresses. This module does no I/O.

The first address is home. After a failover, requests take turns to probe it, and the client returns as soon as it knows
a leader. The probe is a separate read, so that no write is ever sent to an agent that may still be frozen.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from http import HTTPStatus

from pyconsul_agent.api.connection import Connection
from pyconsul_agent.api.durations import Duration, to_seconds
from pyconsul_agent.api.errors import NoAnswer, NoLeader, RequestTimeout, error_for_response
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.transport import Reply, blocked_s, with_remaining_wait
from pyconsul_agent.env import boot_clock

HOME_POSITION = 0
"""The position of the client's own agent in its list of addresses."""
LEADER_PATH = "/v1/status/leader"
PROBE_TIMEOUT_S = 1.0
"""The timeout of a probe. A probe also takes at most a quarter of the timeout of the request that it delays."""
PROBE_INTERVAL_S = 5.0
FAILOVER_TIMEOUT_S = 3.0
"""How long an agent may be silent while there is another one to try."""
FAILOVER_TIMEOUT_S_MIN = 0.5
"""The lower limit for that time when a short timeout is divided among the agents."""

_PINNED_AGENT: ContextVar[int | None] = ContextVar("pinned_agent", default=None)


@contextmanager
def pin_to_agent(position: int) -> Iterator[None]:
    """Within the block, send requests only to the address at `position`."""
    reset_token = _PINNED_AGENT.set(position)
    try:
        yield
    finally:
        with suppress(ValueError):  # garbage collection closes abandoned coroutines in another context
            _PINNED_AGENT.reset(reset_token)


def knows_leader(reply: Reply) -> bool:
    """Return whether the response to a request for LEADER_PATH names a leader."""
    return reply.status == HTTPStatus.OK and reply.body.strip() not in (b"", b'""')


class Agents:
    """A client's agent addresses, and the one that is in use."""

    def __init__(self, connection: Connection) -> None:
        self.connections = (connection, *connection.fallbacks)
        self.active = HOME_POSITION
        self._next_probe_at = 0.0
        self._failed_agents: set[int] = set()
        """The addresses that have failed since the last response. Retrying them during an outage is not logged."""
        self._logged_position = HOME_POSITION

    def note_failure(self, position: int, reason: object) -> None:
        """Fail over from the address at `position`, unless another request has already done so."""
        if self.active == position:
            self._next_probe_at = boot_clock.now() + PROBE_INTERVAL_S
            self._failed_agents.add(position)
            self.active = (position + 1) % len(self.connections)
            if self.active not in self._failed_agents:
                self._log_switch(reason)

    def note_response(self, position: int) -> None:
        """Record that the address at `position` has served a request, which ends an outage if it is in use."""
        if self.active == position:
            self._failed_agents.clear()
            self._log_switch("it is available again")

    def use(self, position: int, reason: object) -> None:
        """Send later requests to the address at `position`."""
        self.active = position
        self._log_switch(reason)

    def _log_switch(self, reason: object) -> None:
        if self._logged_position != self.active:
            self._logged_position = self.active
            LOG.info("switching to the agent at %s: %s", self.connections[self._logged_position].url, reason)

    def claim_probe(self) -> bool:
        """Return whether the caller should probe the home agent now. At worst, two threads both do."""
        if self.active == HOME_POSITION or boot_clock.now() < self._next_probe_at:
            return False
        self._next_probe_at = boot_clock.now() + PROBE_INTERVAL_S
        return True


class Route:
    """Tracks one request's attempts across the agents.

    The client sends `method` and `target` to the address at `position`, with `timeout` and `patience_s`. It passes the
    outcome to `is_final` or `advance`, which set up the next attempt.
    """

    def __init__(self, agents: Agents, method: str, target: str, timeout: Duration | None) -> None:
        self._agents = agents
        self._method = self.method = method
        self._target = self.target = target
        self.timeout = timeout
        self.patience_s: float | None = None
        """How long the agent may be silent before the attempt is abandoned, or None for the transport's own limits."""
        self.is_probe = False
        count = len(agents.connections)
        pinned_position = _PINNED_AGENT.get()
        self.position = (pinned_position or HOME_POSITION) % count
        self._is_agent_fixed = count == 1 or pinned_position is not None or _is_agent_specific(target)
        if self._is_agent_fixed:
            return
        self._started_at = boot_clock.now()
        self._timeout_s = math.inf if timeout is None else to_seconds(timeout)
        self._untried_agents: list[int] = []
        self._slow_agent: int | None = None
        """The first agent that was abandoned for its silence. It gets the remaining time if all others fail."""
        if agents.claim_probe():
            self.is_probe = True
            self.method = "GET"
            self.target = LEADER_PATH
            self.timeout = min(PROBE_TIMEOUT_S, self._timeout_s / 4)
        else:
            self._start(elapsed_s=0)

    def _start(self, elapsed_s: float) -> None:
        active_position = self._agents.active
        count = len(self._agents.connections)
        self._untried_agents = [(active_position + step) % count for step in range(1, count)]
        self._select_agent(active_position, elapsed_s)

    def _select_agent(self, position: int, elapsed_s: float) -> None:
        left_s = max(self._timeout_s - elapsed_s, 0)
        self.is_probe = False
        self.position = position
        self.method, self.target = self._method, with_remaining_wait(self._target, elapsed_s)
        self.timeout = None if left_s == math.inf else left_s
        attempt_timeout_s = (left_s - blocked_s(self.target)) / (len(self._untried_agents) + 1)
        self.patience_s = None
        if self._untried_agents:
            self.patience_s = min(max(attempt_timeout_s, FAILOVER_TIMEOUT_S_MIN), FAILOVER_TIMEOUT_S)

    def advance(self, error: NoAnswer) -> bool:
        """Set up the next attempt after one that got no response.

        Returns False if the addresses or the time have run out, or if a write may already have been applied.
        """
        if self._is_agent_fixed:
            return False
        elapsed_s = boot_clock.now() - self._started_at
        if self.is_probe:
            self._start(elapsed_s)
            return True
        self._agents.note_failure(self.position, error)
        if error.outcome_unknown or elapsed_s >= self._timeout_s:
            return False
        is_timeout = isinstance(error, RequestTimeout)
        if self._untried_agents:
            if is_timeout and self._slow_agent is None:
                self._slow_agent = self.position
            self._select_agent(self._untried_agents.pop(0), elapsed_s)
            return True
        slow_agent, self._slow_agent = self._slow_agent, None
        if slow_agent is None or is_timeout:
            return False
        self._select_agent(slow_agent, elapsed_s)
        return True

    def is_final(self, reply: Reply) -> bool:
        """Return whether the response is the request's result. If it is not, set up the next attempt."""
        if self._is_agent_fixed:
            return True
        elapsed_s = boot_clock.now() - self._started_at
        if self.is_probe:
            if knows_leader(reply):
                self._agents.use(HOME_POSITION, "it is available again")
            self._start(elapsed_s)
            return False
        if reply.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            error = error_for_response(self._method, self._target, reply.status, reply.body)
            if isinstance(error, NoLeader):
                self._agents.note_failure(self.position, error)
        elif reply.status == HTTPStatus.FORBIDDEN and self.position != HOME_POSITION and _creates_session(self._target):
            # A session belongs to the node of the agent that creates it, and the token may be limited to its own node.
            # The denied request had no effect. The home agent decides, so that a lock waits for it instead of failing.
            self._untried_agents = []
            self._slow_agent = None
            self._select_agent(HOME_POSITION, elapsed_s)
            return False
        else:
            self._agents.note_response(self.position)
        return True


def _is_agent_specific(target: str) -> bool:
    """Return whether the request is specific to one agent. For example, `leave` must never stop a different machine."""
    return target.startswith("/v1/agent/") and not target.startswith("/v1/agent/connect/")


def _creates_session(target: str) -> bool:
    return target.partition("?")[0] == "/v1/session/create"
