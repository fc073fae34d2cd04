"""The deadline, connection lane and retries of one request, for both transports. No I/O."""

from __future__ import annotations

import math
import random
import ssl
from http import HTTPStatus

from pyconsul_agent.api.connection import Connection, check_confinement
from pyconsul_agent.api.durations import Duration, to_seconds
from pyconsul_agent.api.errors import RequestTimeout, no_response_error
from pyconsul_agent.api.transport import (
    CONNECT_TIMEOUT_S,
    READ_TIMEOUT_S,
    Reply,
    blocked_s,
    silence_s,
    wait_s,
    with_remaining_wait,
    without_blocking,
)
from pyconsul_agent.api.transports.lanes import REDUCED_LIMIT_TTL_S, Lanes
from pyconsul_agent.env import boot_clock
from pyconsul_agent.error_codes import ErrorCode, find_cause
from pyconsul_agent.primitives.backoff import backoff_s
lazy from pyconsul_agent.api.log import LOG

TIMEOUT_S_MIN = 0.001
"""The minimum timeout. A timeout of 0 would disable it in aiohttp, and would make a socket non-blocking."""
POOL_TIMEOUT_S = READ_TIMEOUT_S
"""How long a call without a `timeout` waits for a free connection."""
RATE_LIMIT_TIMEOUT_S = 30.0
"""How long a call without a `timeout` is retried while the agent responds with 429."""
BACKOFF_BASE_S = 0.02
BACKOFF_S_MAX = 1.0
LAST_ATTEMPT_S = 0.1
"""The part of the timeout that is reserved for the last attempt after a 429."""
POLL_S = 1.0
"""The polling interval for blocking queries that exceed the watch limit."""
RESEND_AFTER_S = 0.25
"""The minimum time from the start of a blocking query to the plain read that replaces it after a broken connection."""
WARNING_INTERVAL_S = 60.0
"""The minimum interval between warnings that the watch limit has been reached."""
_HANDSHAKE_EOF_ERRORS = (ConnectionResetError, ssl.SSLEOFError, ssl.SSLZeroReturnError)


class Delivery:
    """Tracks one request's deadline and retries until it gets a response."""

    def __init__(
        self,
        connection: Connection,
        lanes: Lanes,
        method: str,
        target: str,
        timeout: Duration | None,
        token: str | None = None,
        patience_s: float | None = None,
    ) -> None:
        """Start the request's clock.

        `patience_s` is given if another agent could take the request. It limits the time to connect and, for a read,
        the time in the queue and the agent's silence. A write that was sent keeps waiting, as it cannot be sent again.
        """
        check_confinement(connection)
        self._connection = connection
        self._url = connection.url
        self._lanes = lanes
        self.method = method
        self.target = target
        self._own_headers = {} if token is None else {"X-Consul-Token": token}
        self.headers = connection.headers | self._own_headers
        self.lane = lanes.of(method, target)
        self.was_sent = False
        """Whether the current attempt has connected, meaning that the agent may have received the request."""
        self._started_at = boot_clock.now()
        self._deadline = None if timeout is None else self._started_at + max(to_seconds(timeout), TIMEOUT_S_MIN)
        self.silence_s = silence_s(target) if timeout is None else None
        self.connect_s = CONNECT_TIMEOUT_S if patience_s is None else min(CONNECT_TIMEOUT_S, patience_s)
        self._queue_deadline = self._deadline or self._started_at + POOL_TIMEOUT_S
        if patience_s is not None and method == "GET":
            self.silence_s = blocked_s(target) + patience_s
            self._queue_deadline = min(self._queue_deadline, self._started_at + patience_s)
        self._waiting_since = self._started_at
        """The time from which the `wait` in `target` counts."""
        self._refusal_count = 0
        self._handshake_deadline = 0.0

    def left_s(self) -> float | None:
        """Return the remaining time, or None if there is no timeout. Raises TimeoutError if it has expired."""
        if self._deadline is None:
            return None
        if (left_s := self._deadline - boot_clock.now()) <= 0:
            raise TimeoutError
        return max(left_s, TIMEOUT_S_MIN)

    def turn_s(self) -> float:
        """Return how much longer the request may wait for a free connection. Raises RequestTimeout."""
        left_s = self._queue_deadline - boot_clock.now()
        if left_s <= 0:
            busy_message = f"all {self.lane.size} connections for this type of request were busy"
            error = RequestTimeout(f"{self._url} did not respond: timed out before sending because {busy_message}")
            error.method = self.method
            error.target = self.target
            error.outcome_unknown = False
            raise error
        return left_s

    def poll_if_crowded(self) -> float:
        """Turn a blocking query into a poll if the watch limit is reached. Returns how long to pause before sending."""
        lanes = self._lanes
        if self.lane is not lanes.watches or len(self.lane.turns) < (
            watches_max := lanes.watches_max(self._started_at)
        ):
            return 0
        if lanes.warned_at is None or self._started_at >= lanes.warned_at + WARNING_INTERVAL_S:
            lanes.warned_at = self._started_at
            _warn(
                "more than %d watches and locks are waiting at %s: the others poll every second; "
                "see Limits(watches=...)",
                watches_max,
                self._url,
            )
        pause_s = min(
            POLL_S, wait_s(self.target), POLL_S if self._deadline is None else (self._deadline - self._started_at) / 2
        )
        self.target, self.lane = without_blocking(self.target), lanes.calls
        return pause_s

    def stop_blocking(self) -> bool:
        """Prepare to send a read again as a plain read. Return whether that changes the target.

        If the connection broke, the agent may have restarted with a lower index. It would then hold a blocking query
        until its `wait` is over, whatever changes.
        """
        previous_target, self.target = self.target, without_blocking(self.target)
        return self.target != previous_target

    def pause_before_resend_s(self) -> float:
        """Return how long to pause after a blocking query's connection broke.

        Callers repeat such queries without a pause. They would spin behind a proxy that passes only plain reads.
        """
        now = boot_clock.now()
        left_s = math.inf if self._deadline is None else self._deadline - now
        return max(min(self._started_at + RESEND_AFTER_S - now, left_s / 2), 0)

    def pause_after(self, reply: Reply) -> float | None:
        """Return how long to wait before retrying the request, or None if this response is final."""
        if _is_denied(reply) and (headers := self._connection.headers | self._own_headers) != self.headers:
            self.headers = headers  # the token was replaced while the request was on its way
            return self._prepare_retry(0)
        if _may_be_unloaded_view(self.target, reply) and self.stop_blocking():
            return self._prepare_retry(0)
        if not _is_rate_limited(reply):
            return None
        if _reply_has_error_code(reply, ErrorCode.TOO_MANY_CONNECTIONS):
            self._lower_watch_limit()
        return self._next_pause_s((self._deadline or self._started_at + RATE_LIMIT_TIMEOUT_S) - boot_clock.now())

    def pause_after_failure(self, cause: Exception) -> float:
        """Return how long to wait before the next attempt. Raises NoAnswer if the request should not be retried.

        An agent at its connection limit cannot send a 429 on its TLS port, so it closes the connection during the
        handshake.
        """
        if not self.was_sent and isinstance(getattr(cause, "os_error", cause), _HANDSHAKE_EOF_ERRORS):
            self._lower_watch_limit()
            now = boot_clock.now()
            self._handshake_deadline = self._handshake_deadline or min(now + self.connect_s, self._deadline or math.inf)
            if (pause_s := self._next_pause_s(self._handshake_deadline - now)) is not None:
                return pause_s
        raise no_response_error(self._url, self.method, self.target, cause, was_sent=self.was_sent) from cause

    def _lower_watch_limit(self) -> None:
        """Lower the watch limit. Long-lived watches from several processes can use up all of an agent's connections."""
        if self._lanes.halve_watches(now := boot_clock.now()):
            _warn(
                "%s is refusing new connections from this host: for %d minutes, this process is limited to %d watches",
                self._url,
                REDUCED_LIMIT_TTL_S // 60,
                self._lanes.watches_max(now),
            )

    def _next_pause_s(self, left_s: float) -> float | None:
        if left_s <= LAST_ATTEMPT_S:
            return None
        pause_s = backoff_s(self._refusal_count, BACKOFF_BASE_S, BACKOFF_S_MAX) * random.uniform(0.5, 1)  # noqa: S311
        self._refusal_count += 1
        return self._prepare_retry(min(pause_s, left_s - LAST_ATTEMPT_S))

    def _prepare_retry(self, pause_s: float) -> float:
        """Prepare the next attempt, and return `pause_s`."""
        resume_at = boot_clock.now() + pause_s
        self.target = with_remaining_wait(self.target, resume_at - self._waiting_since)
        self.was_sent = False
        self._waiting_since = resume_at
        return pause_s


def _warn(text: str, *values: object) -> None:
    LOG.warning(text, *values)


def _reply_has_error_code(reply: Reply, error_code: ErrorCode) -> bool:
    return find_cause(reply.body.decode(errors="replace"), error_code)


def _is_denied(reply: Reply) -> bool:
    """Return whether the token was rejected, in which case the request had no effect."""
    if reply.status == HTTPStatus.INTERNAL_SERVER_ERROR:
        return _reply_has_error_code(reply, ErrorCode.UNKNOWN_TOKEN)
    return reply.status == HTTPStatus.FORBIDDEN


def _may_be_unloaded_view(target: str, reply: Reply) -> bool:
    """Return whether a response could be what Consul sends when `wait` ends before a service's view has loaded.

    That response has no instances and index 1, whatever the catalog holds. A plain read does not use the view.
    """
    return reply.index == 1 and target.startswith(("/v1/health/service/", "/v1/health/connect/"))


def _is_rate_limited(reply: Reply) -> bool:
    """Return whether Consul rejected the request because of a rate limit. Health endpoints also use status 429."""
    return (
        reply.status == HTTPStatus.TOO_MANY_REQUESTS
        and not reply.body.lstrip().startswith((b"{", b"["))
        and _reply_has_error_code(reply, ErrorCode.RATE_LIMITED)
    )
