"""The transport protocols and their shared parts: requests, replies and time-outs."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol
from urllib.parse import quote, unquote

from pyconsul_agent import patterns
from pyconsul_agent.api.durations import Duration, seconds_of
from pyconsul_agent.api.errors import APIError

NOT_FOUND = 404
ENDLESS = ("/v1/agent/monitor", "/v1/agent/metrics/stream")
CONNECT_S = 5.0
SILENCE_S = 75.0
"""How long a Consul may send nothing when the call has no `timeout`."""
BLOCKING_S = 300.0
"""Consul's `wait` when a blocking query names none."""
JITTER = 17 / 16
"""Consul waits up to a sixteenth longer than it is asked to."""
CLOSED = "this Consul has been closed"
_UNSAFE = patterns.pattern(r"[^!-\"$-~]+")


@dataclass(frozen=True, slots=True)
class Reply:
    """A response with any status. `index` is its X-Consul-Index, 0 without one."""

    status: int
    index: int
    body: bytes
    is_filtered: bool | None = field(default=False, compare=False, repr=False)
    """Whether ACLs have hidden rows. None if they may have: Consul tells only from 1.11 on, and only with a token."""
    default_policy: str = field(default="", compare=False, repr=False)
    """The agent's default ACL policy, if the response names it."""

    def json(self) -> Any:
        """The body decoded. Raises APIError if it is not JSON."""
        try:
            return json.loads(self.body)
        except (ValueError, RecursionError):
            shown = "it is a web page" if self.body.lstrip().startswith(b"<") else repr(self.body[:200])
            raise APIError(f"no JSON in a response with status {self.status}: {shown}", self.status) from None


class Transport(Protocol):
    """Carries requests to one Consul."""

    async def send(
        self, method: str, target: str, body: bytes, *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """`target` is path and query as they stand in a request line; `token` replaces its own. Raises NoAnswer."""


class BlockingTransport(Protocol):
    """The same without asyncio."""

    def send(
        self, method: str, target: str, body: bytes, *, timeout: Duration | None = None, token: str | None = None
    ) -> Reply:
        """See Transport."""


def index_of(header: str | None) -> int:
    """The number in an X-Consul-Index, 0 without one."""
    return int(header) if header and header.isdecimal() else 0


def reply_of(status: int, header: Callable[[str], str | None], body: bytes) -> Reply:
    """An answer, of which `header` gives the headers by name."""
    is_filtered = header("X-Consul-Results-Filtered-By-ACLs") == "true"
    policy = header("X-Consul-Default-ACL-Policy") or ""
    hides = is_filtered or (None if policy == "deny" else False)
    return Reply(status, index_of(header("X-Consul-Index")), body, hides, policy)


def sendable(target: str, body: bytes) -> str:
    """The target with blanks and other characters escaped that no request line takes. Raises ValueError, TypeError."""
    if not target.startswith("/"):
        raise ValueError(f"a target must begin with a slash, as in /v1/kv/: {target}")
    if target.startswith(ENDLESS):
        raise ValueError(f"{target} is an endless stream: read it with an HTTP client")
    if not isinstance(body, bytes):
        raise TypeError(f"a body must be bytes, not {type(body).__name__}")
    return _UNSAFE.sub(lambda found: quote(found[0]), target)


def parameter(target: str, name: str) -> str:
    """The first value of a query parameter, empty without one."""
    return unquote(f"&{target.partition('?')[2]}".partition(f"&{name}=")[2].partition("&")[0])


def is_blocking(target: str) -> bool:
    """Whether it is a blocking query."""
    return bool(parameter(target, "index") or parameter(target, "hash"))


def limit_of(target: str, timeout: Duration | None, default_s: float | None) -> Duration | None:
    """A request's own time-out, else that of its client, which does not cut a blocking query short."""
    return default_s if timeout is None and not is_blocking(target) else timeout


def wait_s(target: str) -> float:
    """How long a blocking query asks Consul to wait."""
    try:
        return seconds_of(parameter(target, "wait") or 0) or BLOCKING_S
    except ValueError:  # Consul refuses it at once
        return 0


def silence_s(target: str) -> float:
    """How long Consul may send nothing: a blocking query is given its `wait` too."""
    return max(SILENCE_S, wait_s(target) * JITTER + CONNECT_S) if is_blocking(target) else SILENCE_S


def is_quiet(kept: socket.socket) -> bool:
    """Whether the other side has neither closed a connection nor sent anything since the last answer."""
    try:
        kept.setblocking(False)
        socket.socket.recv(kept, 1, socket.MSG_PEEK)  # below TLS
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
