"""Records the HTTP requests that programs send to an embedded agent."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from pyconsul_agent.interfaces.http.server.message import Request

REQUESTS_MAX = 1000
BODY_BYTES_MAX = 4096


@dataclass(slots=True)
class RecordedRequest:
    """An HTTP request received by an embedded agent.

    `path` is URL-decoded, and `body` is truncated to 4 KiB. `status` is None if no response has been sent, for example
    while a blocking query is still waiting.
    """

    method: str
    path: str
    query: dict[str, str]
    body: bytes
    status: int | None = None

    def __str__(self) -> str:
        query = "&".join(f"{name}={value}" if value else name for name, value in self.query.items())
        return f"{self.method} {self.path}{'?' if query else ''}{query} {self.status or 'unanswered'}"


class Trace:
    """The most recent requests, in the order they arrived."""

    def __init__(self) -> None:
        self.requests: deque[RecordedRequest] = deque(maxlen=REQUESTS_MAX)

    def record(self, request: Request) -> Callable[[int], None]:
        """Record a request, and return a callback that records its response status."""
        query = {name: "<hidden>" if name == "token" else value for name, value in request.query.pairs}
        entry = RecordedRequest(request.method, request.path, query, request.body[:BODY_BYTES_MAX])
        self.requests.append(entry)
        return partial(setattr, entry, "status")
