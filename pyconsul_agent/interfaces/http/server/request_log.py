"""Logs each HTTP request with its caller, while the console or a monitor listens at the debug level."""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.aio.log import Log
from pyconsul_agent.interfaces.http.server.pipeline import Pipeline, Target, redact

FinishCallback = Callable[[int], None]
"""A callback that logs a finished request, given the response status."""


class RequestLog:
    """Writes one line per request, without headers, bodies and secret parameters."""

    def __init__(self, pipeline: Pipeline, log: Log) -> None:
        self._pipeline = pipeline
        self._log = log

    def started(self, method: str, target: Target, client: str) -> FinishCallback:
        """Start timing a request. Return the function that logs it."""
        started_at = self._pipeline.now()

        def finished(status: int) -> None:
            latency = f"{(self._pipeline.now() - started_at) * 1000:.3f}ms"
            url = redact(target)
            self._log.debug("Request finished", method=method, url=url, from_=client, status=status, latency=latency)

        return finished

    def started_unparsed(self, request: bytes, client: str) -> FinishCallback | None:
        """Start timing a well-formed request that the cache or a shortcut handles without parsing it."""
        method, raw_target, _ = request.split(b" ", 2)
        target = self._pipeline.locate(raw_target.decode("utf-8", "surrogateescape"), method.decode())
        return self.started(method.decode(), target, client) if isinstance(target, Target) else None


def status_of_rendered(response: bytes) -> int:
    """Return the status in the first line of a rendered response."""
    return int(response.split(b" ", 2)[1])
