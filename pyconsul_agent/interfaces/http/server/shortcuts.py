"""The single entry point of the HTTP fast paths, which respond to requests without running their handler.

Each gives the same response as the general path (`agent.read_shortcuts`, `agent.write_shortcuts`), and declines
anything that it cannot reproduce exactly. `PYCONSUL_SHORTCUTS=0` disables them
(docs/internals/decisions/0016-plain-reads.md).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from pyconsul_agent.agent.read_shortcuts import Reads
from pyconsul_agent.interfaces.http.server.answer_batch import AnswerBatch
from pyconsul_agent.interfaces.http.server.forwarded import DECLINED, Done, ForwardedReads, Outcome
from pyconsul_agent.interfaces.http.server.head import Head
from pyconsul_agent.interfaces.http.server.key_reads import KeyReads
from pyconsul_agent.interfaces.http.server.key_writes import KeyWrites, WritePath
from pyconsul_agent.interfaces.http.server.pipeline import Pipeline
from pyconsul_agent.interfaces.http.server.request_cache import RequestCache
from pyconsul_agent.interfaces.http.server.routes import Handler
from pyconsul_agent.record import Record


class ShortcutParts(Record):
    """The dependencies that a node provides to the fast paths. `handlers` is passed to `ForwardedReads`."""

    reads: Reads
    handlers: Mapping[str, Handler]
    writes: WritePath


class Shortcuts:
    """Offers one HTTP server's requests to its fast paths."""

    def __init__(
        self,
        parts: ShortcutParts,
        pipeline: Pipeline,
        cache: RequestCache,
        date: Callable[[], bytes],
        answers: AnswerBatch,
    ) -> None:
        self._forwarded = ForwardedReads(parts.reads, parts.handlers, pipeline, cache, date)
        self._keys = KeyReads(parts.reads, self._forwarded, pipeline, cache, date, answers)
        self._writes = KeyWrites(parts.writes, pipeline, cache, date)

    def try_handle(self, data: bytes, head: Head | None, done: Done) -> bytes | Outcome:
        """Return the response to a request, PENDING if `done` will receive it later, or DECLINED.

        `head` is the parsed request, if it is cached.
        """
        if head is None:
            if data.startswith(b"GET"):
                return self._keys.try_handle(data, done)
            return self._writes.try_handle(data, done)
        if head.of_one_key and (answer := self._keys.try_handle(data, done)) is not DECLINED:
            # Drop the cached response, which would only be found outdated on every request.
            head.answer = None
            return answer
        return self._forwarded.forward(head, done)
