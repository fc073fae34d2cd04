"""Batches the writes of HTTP responses that are ready at the same time.

Building several responses and then writing them takes less processor time than a system call after each one. Cached
responses gain nothing, and are not batched. A connection stays busy until its response is written, so a later response
cannot overtake it.
"""

from __future__ import annotations

import asyncio

from pyconsul_agent.aio.defects import log_failure
from pyconsul_agent.aio.inline import PendingResult
from pyconsul_agent.aio.log import Log
from pyconsul_agent.interfaces.http.server.forwarded import DoneCallback

RESPONSES_MAX = 12
"""The batch size that triggers an early write, so that clients can continue while more requests are read."""


class ResponseBatch:
    """Collects one HTTP server's finished responses until they are written together."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._unsent: list[tuple[DoneCallback, bytes]] = []

    def add(self, on_done: DoneCallback, response: bytes) -> None:
        """Queue a response. `on_done` receives it after this call returns, at the latest in the next loop iteration."""
        if len(self._unsent) >= RESPONSES_MAX:
            self._send()
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._send)
        self._unsent.append((on_done, response))

    def wait_for_flush(self, loop: asyncio.AbstractEventLoop) -> PendingResult[object]:
        """Return an awaitable that completes when the batch is written, for a job that writes its own response."""
        flush_result: PendingResult[object] = PendingResult(loop)
        self.add(flush_result.set, b"")
        return flush_result

    def _send(self) -> None:
        responses, self._unsent = self._unsent, []
        for on_done, response in responses:
            try:
                on_done(response)
            # A failure on one connection must not leave the others without their responses.
            except Exception as error:
                log_failure(self._log, "Request failed", error)
