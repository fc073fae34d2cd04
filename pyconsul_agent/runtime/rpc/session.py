"""Calls on one connection to a server, each on a stream of its own: awaited by a task, or ended by a callback."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from pyconsul_agent.env.base import Clock
from pyconsul_agent.env.timeouts import timeout
from pyconsul_agent.errors import ConnectionLost, DecodeError, RPCError
from pyconsul_agent.runtime.rpc.mux import MuxConnection, MuxStream
from pyconsul_agent.wire import netrpc
from pyconsul_agent.wire.netrpc import MessageReader, ResponseHeader

IN_FLIGHT_PER_SERVER_MAX = 8192
BURST_STREAMS_MAX = 256
BURST_S = 2.0
"""Calls without a task end in batches, and opening a stream costs more than such a call: so many stay for so long."""

Done = Callable[[bytes | RPCError], None]
Failure = TimeoutError | ConnectionLost | DecodeError


class ServerSession:
    """A connection to one server and its idle streams, the last used on top."""

    def __init__(self, connection: MuxConnection, clock: Clock, idle_streams_max: int) -> None:
        self.connection = connection
        self.in_flight = 0
        self.scanner = netrpc.WholeValueCheck()
        self._retired = False
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self.last_used = clock.monotonic()
        self._idle_streams_max = idle_streams_max
        self._idle: list[MuxStream] = []
        self._deadlines: dict[_Call, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        """One for all calls without a task; it is left running when they are answered."""
        self._timer_due = 0.0
        self._burst_end: asyncio.TimerHandle | None = None

    @property
    def usable(self) -> bool:
        """Whether calls may be made on it."""
        return not self._retired and self.connection.session.accepts_new_streams

    def abort(self) -> None:
        """Cut the connection; calls in flight fail."""
        self.connection.abort()
        for timer in (self._timer, self._burst_end):
            if timer is not None:
                timer.cancel()

    # --- in a task ------------------------------------------------------------------------------------------------

    async def exchange(self, request: bytes, timeout_s: float) -> tuple[ResponseHeader, bytes]:
        """Send a request and wait for its answer. Raises RPCError."""
        if self.in_flight >= IN_FLIGHT_PER_SERVER_MAX:
            raise RPCError(netrpc.stream_failed("too many calls in flight"))
        self.in_flight += 1
        try:
            stream = await self._send(request)
            return await self._receive(stream, timeout_s)
        finally:
            self._call_over()

    async def _send(self, request: bytes) -> MuxStream:
        if (stream := self._idle_stream()) is not None:
            stream.write(request)
            return stream
        try:
            return await self.connection.open(request)
        except ConnectionLost as error:
            raise RPCError(netrpc.stream_failed(str(error))) from error

    async def _receive(self, stream: MuxStream, timeout_s: float) -> tuple[ResponseHeader, bytes]:
        answer, messages = None, MessageReader(ResponseHeader)
        try:
            async with timeout(timeout_s):
                while answer is None:
                    answer = _fed(messages, await stream.read())
        except (TimeoutError, ConnectionLost, DecodeError) as error:
            raise self._error_of(error) from None
        finally:
            if answer is None:
                stream.reset()
        self._release(stream, answer[0].error, self._idle_streams_max)
        return answer

    # --- by callback ----------------------------------------------------------------------------------------------

    def begin(self, header: bytes, body: bytes, timeout_s: float, done: Done) -> bool:
        """Queue a request, which leaves with the connection's next `wake`; False if it would have to wait."""
        if self.in_flight >= IN_FLIGHT_PER_SERVER_MAX:
            return False
        if (stream := self._idle_stream()) is not None:
            self.connection.session.send_short(stream.number, header + body)
        elif self.connection.session.can_open:
            stream = self.connection.open_now(header + body)
        else:
            return False
        self.in_flight += 1
        deadline = self._loop.time() + timeout_s
        self._deadlines[_Call(self, stream, netrpc.echo_response(header[1:], b""), done)] = deadline
        if self._timer is None or deadline < self._timer_due:
            self._arm(deadline)
        return True

    def answered(self, call: _Call, error: str, body: bytes) -> None:
        """A call has its whole answer."""
        call.stream.tap = None
        del self._deadlines[call]
        self._release(call.stream, error, BURST_STREAMS_MAX)
        if self._burst_end is None and len(self._idle) > self._idle_streams_max:
            self._burst_end = self._loop.call_later(BURST_S, self._end_burst)
        self._call_over()
        call.done(RPCError(netrpc.call_failed(error)) if error else body)

    def failed(self, call: _Call, failure: Failure) -> None:
        """A call will get no answer."""
        call.stream.tap = None
        del self._deadlines[call]
        error = self._error_of(failure)
        call.stream.reset()
        self._call_over()
        call.done(error)

    def _end_burst(self) -> None:
        self._burst_end = None
        while len(self._idle) > self._idle_streams_max:
            self._idle.pop(0).finish()

    def _arm(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._timer_due = self._loop.call_at(deadline, self._expire), deadline

    def _expire(self) -> None:
        self._timer, now = None, max(self._loop.time(), self._timer_due)
        for call, deadline in list(self._deadlines.items()):
            if deadline <= now and call in self._deadlines:
                self.failed(call, TimeoutError())
        if self._deadlines:
            self._arm(min(self._deadlines.values()))

    # --- both -----------------------------------------------------------------------------------------------------

    def _idle_stream(self) -> MuxStream | None:
        while self._idle:
            stream = self._idle.pop()
            if stream.idle:
                return stream
            stream.finish()
        return None

    def _release(self, stream: MuxStream, error: str, idle_max: int) -> None:
        # compat: a stream that carried an error is closed although it is sound; so the original does.
        if error or len(self._idle) >= idle_max or not stream.idle:
            stream.finish()
        else:
            self._idle.append(stream)

    def _error_of(self, failure: Failure) -> RPCError:
        if not isinstance(failure, ConnectionLost | DecodeError):
            return RPCError(netrpc.call_failed("i/o timeout"))
        # compat: however the connection broke, the original says EOF and dials again for the next call. Calls that are
        # under way on other streams go on.
        self._retired = True
        text = f"malformed answer: {failure.reason}" if isinstance(failure, DecodeError) else netrpc.EOF
        return RPCError(netrpc.call_failed(text))

    def _call_over(self) -> None:
        self.in_flight -= 1
        if self._retired and not self.in_flight:
            self.connection.end()
        self.last_used = self._clock.monotonic()


class _Call:
    """Reads the answer of a call without a task. `success` is the header of a successful one."""

    __slots__ = ("_messages", "_session", "_success", "done", "stream")

    def __init__(self, session: ServerSession, stream: MuxStream, success: bytes, done: Done) -> None:
        self._session = session
        self._success = success
        self._messages: MessageReader[ResponseHeader] | None = None
        self.stream = stream
        self.done = done
        stream.tap = self._received

    def _received(self, data: bytes) -> None:
        session = self._session
        if self._messages is None:
            if data.startswith(self._success) and session.scanner.is_whole(body := data[len(self._success) :]):
                session.answered(self, "", body)
                return
            self._messages = MessageReader(ResponseHeader)
        try:
            answer = _fed(self._messages, data)
        except (ConnectionLost, DecodeError) as error:
            session.failed(self, error)
            return
        if answer is not None:
            session.answered(self, answer[0].error, answer[1])


def _fed(messages: MessageReader[ResponseHeader], data: bytes) -> tuple[ResponseHeader, bytes] | None:
    """The answer, if these bytes complete it. Raises ConnectionLost for none, and DecodeError."""
    if not data:
        raise ConnectionLost("EOF")
    messages.feed(data)
    answer = messages.next()
    if answer is not None and messages.in_message:
        raise DecodeError("bytes left after the answer")
    return answer
