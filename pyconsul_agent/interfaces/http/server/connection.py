"""One HTTP connection: bytes in, answers out, in the order of the requests and one at a time.

Five paths lead from bytes to an answer. Each is exact (`agent.plain_reads` says why), and what one does not take goes
on to the next:

1. The read of one key is answered from its row, or forwarded (`key_reads`).
2. A request whose bytes are cached gets its cached answer, if that is still current (`_answer_cached`).
3. A GET that this server can answer from its state without waiting is answered at once (`_answer_at_once`).
4. Another plain read is forwarded (`forwarded`); the plain write of a key is proposed (`key_writes`).
5. Everything else goes into a queue that one task empties (`_answer_all`).

The rules:

* 1 to 4 make no task, and are for a connection with nothing else under way, so no answer overtakes another.
* The head of a request and each part of its body must come in time, and the client must take its answers in time
  (`Timeouts`). One timer serves all connections, and deadlines are moved lazily.
* A handler whose client has gone is cancelled. After a request that was refused nothing more is read.
* Ten thousand connections may wait for an answer at a time, so a waiting one holds no more than it must.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Protocol, cast

from pyconsul_agent.env.base import peer_of
from pyconsul_agent.env.deadlines import Deadlines
from pyconsul_agent.env.log import Log
from pyconsul_agent.env.timeouts import timeout
from pyconsul_agent.errors import ConsulError, RPCError
from pyconsul_agent.interfaces.http.server.body import BodyStream, cut_off
from pyconsul_agent.interfaces.http.server.forwarded import ForwardedReads
from pyconsul_agent.interfaces.http.server.head import CACHED_STATUSES, CachedAnswer, Head, taken_whole
from pyconsul_agent.interfaces.http.server.key_reads import KeyReads, names_one_key
from pyconsul_agent.interfaces.http.server.key_writes import KeyWrites
from pyconsul_agent.interfaces.http.server.message import TEXT, Query, Request, Response
from pyconsul_agent.interfaces.http.server.pipeline import Pipeline, Target
from pyconsul_agent.interfaces.http.server.reader import RequestReader
from pyconsul_agent.interfaces.http.server.rendering import CONTINUE, TOO_MANY, chunks, close_stream, rendered
from pyconsul_agent.interfaces.http.server.request_cache import RequestCache
from pyconsul_agent.interfaces.http.server.timeouts import NEVER, TimedProtocol, Timeouts
from pyconsul_agent.interfaces.http.server.tracing import without_tracing

LINGER_S = 0.5
LINGER_BYTES_MAX = 8 * 1024 * 1024
EOF_GRACE_S = 0.5
"""How long an answer may still take when the client has closed its sending half, or all of it."""
PIPELINED_MAX = 16


Recorder = Callable[[Request], Callable[[int], None]]
"""Is told of a request; what it returns is told the status of the answer."""


class Shared(Protocol):
    """What the connections of a server have in common."""

    pipeline: Pipeline
    recorder: Recorder | None
    log: Log
    cache: RequestCache
    keys: KeyReads | None
    forwarded: ForwardedReads | None
    writes: KeyWrites | None
    deadlines: Deadlines
    head_bytes_max: int
    timeouts: Timeouts
    stopped: bool

    def admit(self, connection: Connection, client: str) -> bool:
        """Count a new connection of `client`; False when it has too many."""

    def release(self, connection: Connection, client: str) -> None:
        """A counted connection has ended."""

    def cached_answer(self, head: Head) -> bytes | None:
        """The last answer to this request under the present date, if it would be the same now; counted as a hit."""

    def date(self) -> bytes:
        """The Date header's value."""


class Connection(TimedProtocol):
    """The asyncio protocol between the reader of requests and the pipeline that answers them."""

    __slots__ = (
        "_admitted",
        "_busy",
        "_client",
        "_closing",
        "_drained",
        "_dropped",
        "_ending",
        "_paused",
        "_reader",
        "_refused",
        "_server",
        "_task",
        "_transport",
        "_waiting",
        "_writable",
    )

    def __init__(self, server: Shared) -> None:
        super().__init__(server.deadlines)
        self._server = server
        self._transport: asyncio.Transport | None = None
        self._client = ""
        self._reader: RequestReader | None = None
        """Only while a request is read."""
        self._admitted = False
        self._waiting: list[Head | Response] = []
        self._task: asyncio.Task[None] | None = None
        self._busy = False
        """Whether the task runs, or a request without one is under way."""
        self._refused = False
        self._dropped = 0
        self._closing = False
        self._paused = False
        self._writable = True
        self._drained: asyncio.Future[None] | None = None
        """Waited for until the client has read enough."""
        self._ending: asyncio.TimerHandle | None = None

    # --- asyncio ----------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._server.stopped:  # accepted before the listener was closed
            self._closing = True
            self._transport.abort()
            return
        self._client = peer_of(transport)[0]
        self._admitted = self._server.admit(self, self._client)
        if not self._admitted:
            self._closing = True
            self._transport.write(TOO_MANY)
            self._transport.close()
            return
        self._expect(self._server.timeouts.idle_s)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._admitted:
            self._server.release(self, self._client)
        self._cancel_timers()
        self._fail_body(cut_off())
        self.resume_writing()
        self._waiting.clear()
        if self._task is not None:
            self._task.cancel()

    def end(self) -> asyncio.Task[None] | None:
        """Close now; the handler in flight, cancelled."""
        self._cancel_timers()
        if self._transport is not None:
            self._transport.abort()
        task = self._task
        if task is not None:
            task.cancel()
        return task

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)

    def data_received(self, data: bytes) -> None:
        if self._closing or self._refused:
            self._drop(len(data))
            return
        reader, first = self._reader, not self._busy and not self._waiting
        alone = first and (reader is None or reader.between)
        if alone:
            head = self._server.cache.find(data)
            if (head is None or head.of_one_key) and self._take_key_read(data):
                return
            if head is not None:
                self._answer_cached(head)
                return
        if reader is None:
            if alone and self._without_parser(data):
                return
            server = self._server
            reader = RequestReader(self, server.pipeline, server.log, self._client, server.head_bytes_max)
            self._reader = reader
        if reader.in_body:
            self._expect(self._server.timeouts.body_s)
        elif first and reader.head_bytes == 0:
            self._expect(self._server.timeouts.head_s)
        refusal = reader.feed(data, first=first)
        if refusal is not None:
            self._refuse(refusal)
        elif reader.at_rest:
            if alone and reader.complete == 1:
                self._server.cache.keep_headers(data, reader.head)
                if self._server.cache.came_before(data):
                    self._cache_request(data, reader.head)
            self._reader = None

    def _without_parser(self, data: bytes) -> bool:
        """Take a request whose header block is known, or may be without its headers of tracing."""
        server = self._server
        writes = server.writes if self._writable and server.recorder is None else None
        if writes is not None and writes.take(data, self._done):
            self._busy, self._deadline = True, NEVER
            return True
        if (parsed := server.cache.parse(data)) is not None:
            return self._accept(data, *parsed)
        untraced = without_tracing(data, server.head_bytes_max)
        if untraced is not None:
            self.data_received(untraced)
        return untraced is not None

    def _take_key_read(self, data: bytes) -> bool:
        server = self._server
        if server.keys is None or server.recorder is not None or not self._writable or self._transport is None:
            return False
        answer = server.keys.take(data, self._done)
        if isinstance(answer, bytes):
            self._transport.write(answer)
            self._expect(server.timeouts.idle_s)
            return True
        if answer:
            self._busy, self._deadline = True, NEVER
        return answer

    def _cache_request(self, data: bytes, head: Head) -> None:
        """Cache a whole request that came in one piece, if its answer may be cached."""
        target = head.target
        if isinstance(target, Target) and "expect" not in head.headers:
            head.cacheable = self._server.pipeline.is_cacheable(target, self._request(head, target))
            if head.cacheable:
                head.of_one_key, head.stale = names_one_key(data), "stale" in (target.query or ())
                self._server.cache.keep(data, head)

    def _answer_cached(self, head: Head) -> None:
        """A cached request: write the cached answer if it is current, else have it made."""
        answer = self._server.cached_answer(head) if self._writable else None
        if answer is None or self._transport is None:
            if head.read is None or not self._forward(head):
                self._queue(head, alone=True)
            return
        if self._server.recorder is not None and isinstance(head.target, Target):
            self._server.recorder(self._request(head, head.target))(int(answer.split(b" ", 2)[1]))
        self._transport.write(answer)
        self._expect(self._server.timeouts.idle_s)

    def _accept(self, data: bytes, head: Head, raw_target: str) -> bool:
        """A request whose header block was cached; False if the parser has to read it."""
        target = head.target = self._server.pipeline.locate(raw_target, head.method)
        if head.length is not None:
            if not taken_whole(target, head.length):
                return False
        elif self._server.cache.came_before(data):
            self._cache_request(data, head)
        self._queue(head, alone=True)
        return True

    def _drop(self, size: int) -> None:
        """Bytes behind a request that was refused; so many are read that a client is likely to find the answer."""
        self._dropped += size
        if self._dropped > LINGER_BYTES_MAX and self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    def eof_received(self) -> bool:
        """The client sends no more. It may still read: an answer that is on its way gets a moment."""
        if not self._busy or self._transport is None or self._transport.get_extra_info("sslcontext") is not None:
            return False
        self._fail_body(cut_off())
        self._ending = self._loop.call_later(EOF_GRACE_S, self._close)
        self._refused = True
        return True

    def _fail_body(self, error: ConsulError) -> bool:
        """Tell the handler that takes a body as it arrives that no more comes; whether there is one."""
        stream = None if self._reader is None else self._reader.head.stream
        if stream is None or stream.complete:
            return False
        stream.fail(error)
        self._refused = True
        return True

    # --- what the reader says ---------------------------------------------------------------------------------

    def continues(self) -> None:
        if self._transport is not None and not self._busy:
            self._transport.write(CONTINUE)

    def body_begins(self) -> None:
        self._expect(self._server.timeouts.body_s)

    def body_stream(self) -> BodyStream:
        return BodyStream(self._pause_body, self._resume_body)

    def body_overflows(self) -> None:
        self._refused = True

    def stream_ends(self) -> None:
        self._stop_timer()

    def received(self, head: Head) -> None:
        self._queue(head, alone=self._reader is not None and self._reader.complete <= 1)

    def _pause_body(self) -> None:
        self._stop_timer()
        if self._transport is not None:
            self._transport.pause_reading()

    def _resume_body(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()
            if self._reader is not None and self._reader.in_body:
                self._expect(self._server.timeouts.body_s)

    # --- answering --------------------------------------------------------------------------------------------

    def _queue(self, item: Head | Response, *, alone: bool = False) -> None:
        idle = not self._busy and not self._waiting
        if idle and alone and isinstance(item, Head) and item.method == "GET" and self._without_task(item):
            return
        self._waiting.append(item)
        if not self._busy:
            self._busy, self._task = True, self._loop.create_task(self._answer_all())
        elif len(self._waiting) >= PIPELINED_MAX and not self._paused and self._transport is not None:
            self._paused = True
            self._transport.pause_reading()

    def _refuse(self, response: Response) -> None:
        """No further request is read; what came before is answered first."""
        self._refused = True
        if response.status:
            response.close = True
            self._queue(response)

    async def _answer_all(self) -> None:
        """Answer what waits, in order, until nothing does."""
        try:
            while self._waiting and not self._closing:
                self._stop_timer()
                item = self._waiting.pop(0)
                if isinstance(item, Head) and item.stream is not None and not item.stream.complete:
                    self._expect(self._server.timeouts.body_s)  # here the handler itself waits for the body
                response = item.target if isinstance(item, Head) else item
                if isinstance(item, Head) and isinstance(response, Target):
                    request = self._request(item, response)
                    answered = None if self._server.recorder is None else self._server.recorder(request)
                    response = await self._server.pipeline.answer(response, request)
                    if answered is not None:
                        answered(response.status)
                assert isinstance(response, Response)
                if not await self._send(item, response):
                    self._linger()
                    return
                if self._paused and self._transport is not None:
                    self._paused = False
                    self._transport.resume_reading()
            if self._refused:
                self._linger()
        except TimeoutError:
            self._server.log.debug("Client does not read its answer", from_=self._client)
            self.end()
        except ConsulError as error:
            # Cut off without the last chunk, an answer is not taken for whole.
            self._server.log.error("Answer not completed", from_=self._client, error=str(error))
            self.end()
        finally:
            self._busy, self._task = False, None
            if not self._closing and not self._waiting:
                self._expect(self._server.timeouts.idle_s)

    def _without_task(self, item: Head) -> bool:
        """Answer or forward a GET, if that is possible. Only for a connection that has nothing else under way."""
        target = item.target
        if not isinstance(target, Target) or target.route is None or not target.route.state:
            return False
        if not item.keep_alive or not self._writable or self._closing:
            return False
        return self._answer_at_once(item, target) or self._forward(item)

    def _forward(self, item: Head) -> bool:
        server = self._server
        if server.forwarded is None or server.recorder is not None or not self._writable:
            return False
        if server.forwarded.forward(item, self._done):
            self._busy, self._deadline = True, NEVER
        return self._busy

    def _done(self, answer: bytes | Head) -> None:
        """A request without a task has its answer, or needs the task after all: a `forwarded.Done`."""
        self._busy = False
        if self._closing or self._transport is None or self._transport.is_closing():
            return
        if isinstance(answer, Head):
            self._waiting.insert(0, answer)
        else:
            self._transport.write(answer)
        if self._waiting or self._refused:
            self._busy, self._task = True, self._loop.create_task(self._answer_all())
        else:
            self._expect(self._server.timeouts.idle_s)

    def _answer_at_once(self, item: Head, target: Target) -> bool:
        found = self._server.pipeline.at_once(target, self._request(item, target), cacheable=item.cacheable)
        if found is None:
            return False
        response, stamp = found
        if response.close or response.stream is not None:
            return False
        if self._server.recorder is not None:
            self._server.recorder(self._request(item, target))(response.status)
        response.http10 = item.http10
        made = self._write(response, keep_alive=True, accepts=item.headers.get("accept-encoding", ""), method="GET")
        if stamp is not None and not response.bare and response.status in CACHED_STATUSES:
            answer = CachedAnswer(stamp, *made)
            if self._server.cache.admits(answer, item.answer):
                item.answer = answer
        self._expect(self._server.timeouts.idle_s)
        return True

    def _request(self, item: Head, target: Target) -> Request:
        return Request(
            item.method,
            target.path,
            target.query or Query(""),
            item.headers,
            item.body[0] if len(item.body) == 1 else b"".join(item.body),
            self._client,
            item.length,
            item.stream,
        )

    async def _send(self, item: Head | Response, response: Response) -> bool:
        """Answer a request, or what was none; whether the connection goes on."""
        keep_alive, accepts, method = False, "", "GET"
        if isinstance(item, Head):
            response.http10 = item.http10
            if item.stream is not None and not item.stream.complete:
                self._refused = response.close = True
                item.stream.discard()
            if item.http10 and response.stream is not None:
                response.close = True  # HTTP/1.0 has no chunks: the body ends with the connection
            keep_alive = item.keep_alive and not response.close
            accepts, method = item.headers.get("accept-encoding", ""), item.method
        if self._transport is None or self._closing:
            await close_stream(response)
            return keep_alive
        self._write(response, keep_alive=keep_alive, accepts=accepts, method=method)
        if response.stream is not None:
            await self._send_stream(response, accepts)
        if not self._writable:
            await self._until_writable()
        return keep_alive

    def _write(self, response: Response, *, keep_alive: bool, accepts: str, method: str) -> tuple[bytes, bytes]:
        """Write an answer, or the head of a stream; the bytes before and after the date."""
        assert self._transport is not None
        before, after = rendered(response, keep_alive=keep_alive, accepts=accepts, method=method)
        self._transport.write(before if response.bare else b"%s%s%s" % (before, self._server.date(), after))
        return before, after

    async def _send_stream(self, response: Response, accepts: str) -> None:
        assert self._transport is not None
        async with contextlib.aclosing(chunks(response, accepts)) as pieces:
            async for piece in pieces:
                if piece:
                    self._transport.write(piece)
                await self._until_writable()
                if self._closing:
                    return

    async def _until_writable(self) -> None:
        if not self._writable:
            self._drained = self._loop.create_future()
            try:
                async with timeout(self._server.timeouts.write_s):
                    await self._drained
            finally:
                self._drained = None

    def _linger(self) -> None:
        """Close, but let a client that is still sending a refused body find its answer first."""
        if not self._refused or self._transport is None or self._ending is not None:
            self._close()
            return
        self._closing = True
        self._stop_timer()
        self._ending = self._loop.call_later(LINGER_S, self._close)

    def _close(self) -> None:
        self._closing = True
        self._stop_timer()
        if self._transport is not None:
            self._transport.close()

    # --- time -------------------------------------------------------------------------------------------------

    def _cancel_timers(self) -> None:
        self._closing = True
        self._cancel_deadline()
        if self._ending is not None:
            self._ending.cancel()

    def _timed_out(self) -> None:
        if self._closing:
            return
        reader = self._reader
        in_body = reader is not None and reader.in_body
        if in_body and self._fail_body(RPCError("failed to read the request body: i/o timeout")):
            return
        if in_body or (reader is not None and reader.head_bytes):
            self._refuse(Response(408, b"408 Request Timeout", TEXT, close=True))
        else:
            self._close()
