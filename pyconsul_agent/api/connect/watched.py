"""A value that is kept up to date by blocking queries and reports when it is no longer reliable."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.api.caller import Caller
from pyconsul_agent.api.errors import APIError
from pyconsul_agent.api.log import LOG
from pyconsul_agent.api.transport import NOT_FOUND
from pyconsul_agent.errors import ConsulError
from pyconsul_agent.primitives.backoff import backoff_s

PAUSE_S = 0.05
PAUSE_S_MAX = 2.0
PARSE_ERRORS = (ValueError, LookupError, TypeError, AttributeError)
"""The exceptions raised when parsing a response with an unexpected structure."""


class WatchedValue[T]:
    """A watched value. Call `load` once, then run `follow` in a task. Attributes may be read from any thread."""

    value: T

    def __init__(
        self, caller: Caller, path: str, query: Mapping[str, str], read: Callable[[Any], Awaitable[T]]
    ) -> None:
        self._caller = caller
        self._path = path
        self._query = query
        self._read = read
        self._index = 0
        self.failure: str | None = "not started"
        """The reason `value` must not be used, or None if it is usable.

        The value remains usable if the agent responds but cannot reach the servers.
        """
        self.answered_at = 0.0

    async def load(self) -> None:
        """Fetch the value once. Raises ConsulError."""
        last_index, self._index = self._index, 0
        reply = await self._caller.get(self._path, {**self._query, "index": last_index} if last_index else self._query)
        if reply.status == NOT_FOUND:
            raise APIError(f"GET {self._path}: not found", reply.status)
        try:
            self.value = await self._read(reply.json())
        except PARSE_ERRORS as error:
            raise APIError(f"GET {self._path}: unusable response: {error}", reply.status) from None
        self._index = reply.index if reply.index >= last_index else 0
        self.failure, self.answered_at = None, time.monotonic()

    async def follow(self) -> None:
        """Keep the value up to date until cancelled, retrying during outages."""
        failures = 0
        logged_error = ""
        try:
            while True:
                try:
                    is_blocking = self._index > 0
                    await self.load()
                    if is_blocking:  # an agent without servers answers other queries from its cache
                        failures = 0
                        logged_error = ""
                    await sleep(PAUSE_S)
                except ConsulError as error:
                    if isinstance(error, APIError) and error.status >= 500:
                        self.answered_at = time.monotonic()
                    else:
                        self.failure = str(error)
                    if str(error) != logged_error:
                        LOG.warning("the watch of %s is waiting for Consul: %s", self._path, error)
                    failures = failures + 1
                    logged_error = str(error)
                    await sleep(backoff_s(failures, PAUSE_S, PAUSE_S_MAX))
        finally:
            self.failure = "stopped"
