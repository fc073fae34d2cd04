"""A fast path that forwards simple HTTP reads to a server (`agent.read_shortcuts`) and renders the responses."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum, auto
from functools import partial
from typing import Final

from pyconsul_agent.agent.read_shortcuts import NotPlain, PlainRead, Reads
from pyconsul_agent.errors import ConsulError, RPCError
from pyconsul_agent.interfaces.http.server.head import CACHED_STATUSES, CachedAnswer, Head
from pyconsul_agent.interfaces.http.server.message import HTTPError, Response
from pyconsul_agent.interfaces.http.server.pipeline import CACHED_PARAMETERS, Pipeline, Target
from pyconsul_agent.interfaces.http.server.rendering import rendered
from pyconsul_agent.interfaces.http.server.request_cache import RequestCache
from pyconsul_agent.interfaces.http.server.routes import Handler
from pyconsul_agent.wire.read_shortcuts import KeptReply
from pyconsul_agent.wire.sliced import LARGE_BYTES

Done = Callable[[bytes | Head], None]
"""Receives the response, or the request if it must take the general path after all."""

PARAMETERS = CACHED_PARAMETERS | {"consistent"}


class Outcome(Enum):
    """The result of offering a request to a fast path that has no immediate response."""

    PENDING = auto()
    """The fast path accepted the request, and will call `done` later."""
    DECLINED = auto()
    """The fast path declined the request, which must take the general path."""


# Module-level names, because every request compares with them and looking up an enum member is slow.
PENDING: Final = Outcome.PENDING
DECLINED: Final = Outcome.DECLINED


class LastAnswer(bytes):
    """A response after which the connection is closed."""

    __slots__ = ()


class ForwardedReads:
    """Forwards plain reads to a server.

    `handlers` maps route patterns to GET handlers that use `agent.read_shortcuts.SUSPENDING` as their caller.
    """

    def __init__(
        self,
        reads: Reads,
        handlers: Mapping[str, Handler],
        pipeline: Pipeline,
        cache: RequestCache,
        date: Callable[[], bytes],
    ) -> None:
        self._reads = reads
        self._handlers = handlers
        self._pipeline = pipeline
        self._cache = cache
        self._date = date

    def plain_read(self, head: Head) -> PlainRead[Response] | None:
        """Convert the request to a fast-path read, or return None.

        The result is shared, so it has no client address.
        """
        pipeline, target = self._pipeline, head.target
        if head.read is not None and head.reloads == pipeline.reloads:
            return head.read
        if not isinstance(target, Target) or target.route is None or head.body or head.http10 or not head.keep_alive:
            return None
        request, handler = head.request(target, ""), self._handlers.get(target.route.pattern)
        if target.query is None or handler is None or not pipeline.is_cacheable(target, request, PARAMETERS):
            return None
        if target.route.access.looks_at_token or pipeline.refuse(target, head.method, "") is not None:
            return None
        try:
            head.read = PlainRead(partial(handler, request), self._reads.datacenter)
        except (NotPlain, HTTPError, ConsulError):
            return None
        head.reloads = pipeline.reloads
        if head.answer is not None:
            head.answer.reply = None
        return head.read

    def forward(self, head: Head, done: Done) -> Outcome:
        """Send the request's RPC to a server if the request qualifies for the read fast path."""
        read = self.plain_read(head)
        if read is None:
            return DECLINED
        answered = partial(self.answered, head, read, self._pipeline.now(), done)
        return PENDING if read.forward(self._reads, answered) else DECLINED

    def answered(
        self, head: Head, read: PlainRead[Response], began: float, done: Done, outcome: bytes | RPCError | None
    ) -> None:
        """Call `done` with the response built from the RPC's outcome, or with the request if it needs the pipeline."""
        answer, last_contact = head.answer, None
        if isinstance(outcome, bytes) and answer is not None and answer.reply is not None:
            last_contact = answer.reply.last_contact_of(outcome)
        if last_contact is None or 0 < read.request.max_stale_duration < last_contact:
            answer, last_contact = (None, 0) if outcome is None else self._render(head, read, outcome)
        if answer is None:
            done(head)
            return
        assert isinstance(head.target, Target) and head.target.route is not None
        self._pipeline.measure(head.target.route.pattern, answer.status, began)
        done(answer.dated(self._date(), last_contact))

    def _render(
        self, head: Head, read: PlainRead[Response], outcome: bytes | RPCError
    ) -> tuple[CachedAnswer | None, int]:
        """Return the handler's response and the reply's `LastContact`. Cache the response if the request is cached."""
        if isinstance(outcome, bytes) and len(outcome) > LARGE_BYTES:
            return None, 0
        kept: KeptReply | None = None
        reply = None
        try:
            reply, kept = read.decoded(outcome)
            response = read.result(reply)
        except NotPlain:
            return None, 0
        except Exception as error:
            assert isinstance(head.target, Target)
            response = self._pipeline.failed(head.request(head.target, ""), error)
        if response.stream is not None:
            return None, 0
        accepts = head.headers.get("accept-encoding", "")
        parts = rendered(self._pipeline.with_common_headers(response), keep_alive=True, accepts=accepts, method="GET")
        answer = CachedAnswer(None, *parts, reply=kept)
        if head.cacheable and answer.status in CACHED_STATUSES and self._cache.admits(answer, head.answer):
            head.answer = answer
        return answer, getattr(reply, "last_contact", 0)
