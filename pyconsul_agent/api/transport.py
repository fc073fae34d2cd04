"""The transport protocols, and shared helpers for requests, responses and timeouts."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol
from urllib.parse import quote, unquote

from pyconsul_agent.api.durations import Duration, to_seconds
from pyconsul_agent.api.errors import APIError
from pyconsul_agent.error_codes import CODE_HEADER
from pyconsul_agent.primitives import patterns

NOT_FOUND = 404
STREAMING_PATHS = ("/v1/agent/monitor", "/v1/agent/metrics/stream")
CONNECT_TIMEOUT_S = 5.0
READ_TIMEOUT_S = 75.0
"""How long to wait for data from Consul if the call has no `timeout`."""
DEFAULT_WAIT_S = 300.0
"""Consul's default `wait` for blocking queries."""
JITTER = 17 / 16
"""The factor by which Consul's jitter can extend a blocking query's wait time."""
CLOSED = "this Consul client has been closed"
_UNSAFE_CHARACTERS = patterns.pattern(r"[^!-\"$-~]+")


@dataclass(frozen=True, slots=True)
class Reply:
    """A raw HTTP response. `index` is the value of the X-Consul-Index header, or 0 if it is missing."""

    status: int
    index: int
    body: bytes
    is_filtered: bool | None = field(default=False, compare=False, repr=False)
    """Whether ACLs filtered the results, or None if unknown.

    Consul reports this only in 1.11 and later, and only for requests with a token.
    """
    default_policy: str = field(default="", compare=False, repr=False)
    """The agent's default ACL policy, if the response includes it."""
    error_code: str = field(default="", compare=False, repr=False)
    """The code of an error that pyconsul defines. Consul's errors have only a message."""

    def json(self) -> Any:
        """Decode the body as JSON. Raises APIError if it is not valid JSON."""
        try:
            return json.loads(self.body)
        except ValueError, RecursionError:
            preview = "got a web page instead" if self.body.lstrip().startswith(b"<") else repr(self.body[:200])
            raise APIError(f"expected JSON in the response with status {self.status}: {preview}", self.status) from None


class Transport(Protocol):
    """Sends requests to a Consul agent asynchronously."""

    async def send(
        self, method: str, target: str, body: bytes, *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """Send a request to `target`, a path with query string. `token` overrides the default. Raises NoAnswer."""


class BlockingTransport(Protocol):
    """Sends requests to a Consul agent synchronously."""

    def send(
        self, method: str, target: str, body: bytes, *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """Send a request to `target`, a path with query string. `token` overrides the default. Raises NoAnswer."""


def parse_index(header: str | None) -> int:
    """Parse an X-Consul-Index header, returning 0 if it is missing or invalid."""
    return int(header) if header and header.isdecimal() else 0


def build_reply(status: int, header: Callable[[str], str | None], body: bytes) -> Reply:
    """Build a Reply. `header` is a function that looks up a response header by name."""
    is_filtered = header("X-Consul-Results-Filtered-By-ACLs") == "true"
    policy = header("X-Consul-Default-ACL-Policy") or ""
    was_filtered = is_filtered or (None if policy == "deny" else False)
    return Reply(status, parse_index(header("X-Consul-Index")), body, was_filtered, policy, header(CODE_HEADER) or "")


def validate_request(target: str, body: bytes) -> str:
    """Validate a request and return its target with unsafe characters escaped. Raises ValueError or TypeError."""
    if not target.startswith("/"):
        raise ValueError(f"the request target must begin with a slash, as in /v1/kv/: {target}")
    if target.startswith(STREAMING_PATHS):
        raise ValueError(f"{target} is an endless stream: read it with an HTTP client")
    if not isinstance(body, bytes):
        raise TypeError(f"a body must be bytes, not {type(body).__name__}")
    return _UNSAFE_CHARACTERS.sub(lambda match: quote(match[0]), target)


def query_parameter(target: str, name: str) -> str:
    """Return the first value of a query parameter, or "" if it is absent."""
    return unquote(f"&{target.partition('?')[2]}".partition(f"&{name}=")[2].partition("&")[0])


def is_blocking(target: str) -> bool:
    """Return whether the request target is a blocking query."""
    return bool(query_parameter(target, "index") or query_parameter(target, "hash"))


def request_timeout(target: str, timeout: Duration | None, default_s: float | None) -> Duration | None:
    """Return the request's timeout, falling back to the client's default except for blocking queries."""
    return default_s if timeout is None and not is_blocking(target) else timeout


def wait_s(target: str) -> float:
    """Return how long a blocking query asks Consul to wait."""
    try:
        return to_seconds(query_parameter(target, "wait") or 0) or DEFAULT_WAIT_S
    except ValueError:  # Consul rejects an invalid wait immediately
        return 0


def blocked_s(target: str) -> float:
    """Return the longest time for which Consul may hold a request back. It is 0 except for blocking queries."""
    return wait_s(target) * JITTER if is_blocking(target) else 0


def with_wait(target: str, seconds: float) -> str:
    """Return a blocking query with another `wait`. The minimum is 1 ms, because 0 would mean five minutes."""
    path, _, query = target.partition("?")
    pairs = [pair for pair in query.split("&") if not pair.startswith("wait=")]
    return f"{path}?{'&'.join(pairs)}&wait={max(round(seconds * 1000), 1)}ms"


def with_remaining_wait(target: str, elapsed_s: float) -> str:
    """Return the target for sending a request again after `elapsed_s`.

    A blocking query waits only for the rest of its time. Otherwise it would outlast its timeout at a healthy agent.
    """
    return with_wait(target, wait_s(target) - elapsed_s) if elapsed_s and blocked_s(target) else target


def without_blocking(target: str) -> str:
    """Return the target of a read that responds at once.

    A short `wait` is not enough: Consul responds with no instances if it ends before a service's view has loaded.
    Only the list of changes keeps its `index`, which is a cursor there.
    """
    if not is_blocking(target):
        return target
    path, _, query = target.partition("?")
    if path == "/v1/changes":
        return with_wait(target, 0)
    pairs = [pair for pair in query.split("&") if not pair.startswith(("index=", "hash=", "wait="))]
    return f"{path}?{'&'.join(pairs)}" if pairs else path


def silence_s(target: str) -> float:
    """Return how long to wait for data from Consul, allowing for a blocking query's `wait`."""
    return max(READ_TIMEOUT_S, blocked_s(target) + CONNECT_TIMEOUT_S)


def is_quiet(sock: socket.socket) -> bool:
    """Return whether an idle connection is still open and has received nothing since the last response."""
    try:
        sock.setblocking(False)
        socket.socket.recv(sock, 1, socket.MSG_PEEK)  # below TLS
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
