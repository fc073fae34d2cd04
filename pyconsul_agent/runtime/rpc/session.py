"""Makes calls on one connection to a server. Each call has its own stream, and completes through a callback.

The calls of one loop iteration are sent in few writes, and equal reads among them are merged. Equal bytes imply the
same token.

A caller never joins a call that has already been sent. Otherwise, the server could compute the reply, a write could
then be acknowledged, and a read that started after that write could receive the older reply. Merging only unsent calls
keeps reads linearizable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable

from pyconsul_agent.budget.large_reads import LargeReads
from pyconsul_agent.env.base import Clock
from pyconsul_agent.errors import ConnectionLost, DecodeError, RPCError, received_error
from pyconsul_agent.runtime.rpc.mux import MuxConnection, MuxStream
from pyconsul_agent.structs.methods import is_bulk_read
from pyconsul_agent.wire import netrpc
from pyconsul_agent.wire.netrpc import MessageReader, ResponseHeader
from pyconsul_agent.wire.sliced import LARGE_BYTES

IN_FLIGHT_PER_SERVER_MAX = 8192
BATCH_CALLS_MAX = 16
"""The batch size that triggers an early send, so that the server can work while more requests are read."""
BURST_STREAMS_MAX = 256
BURST_S = 2.0
"""How many extra idle streams are kept, and for how long. Calls finish in batches, and new streams are costly."""

DoneCallback = Callable[[bytes | RPCError], None]
"""Receives the encoded reply or the error, exactly once. It must not raise."""
Failure = TimeoutError | ConnectionLost | DecodeError | RPCError


class ServerSession:
    """A connection to one server, with its calls and a stack of idle streams."""

    def __init__(self, connection: MuxConnection, clock: Clock, idle_streams_max: int, large_reads: LargeReads) -> None:
        self.large_reads = large_reads
        self.connection = connection
        self.in_flight = 0
        self.is_backlogged = False
        """Whether the last attempt to send left calls in the queue, because the server accepted no more streams."""
        self.scanner = netrpc.WholeValueCheck()
        self.loop = asyncio.get_running_loop()
        self.last_used_at = clock.monotonic()
        self._is_retired = False
        self._clock = clock
        self._idle_streams_max = idle_streams_max
        self._idle: list[MuxStream] = []
        self._sequence = 0
        self._unsent: dict[Hashable, Call] = {}
        self._is_send_scheduled = False
        self._deadlines: dict[Call, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        """A single timeout timer shared by all calls. It is not cancelled when they complete."""
        self._timer_due_at = 0.0
        self._burst_timer: asyncio.TimerHandle | None = None
        connection.on_room = self._send_soon

    @property
    def usable(self) -> bool:
        """Whether new calls may be made on this session."""
        return not self._is_retired and self.connection.session.accepts_new_streams

    def abort(self) -> None:
        """Abort the connection. Calls in flight fail."""
        self.connection.abort()
        self._send()
        for timer in (self._timer, self._burst_timer):
            if timer is not None:
                timer.cancel()

    def call(self, name: str, body: bytes, timeout_s: float, on_done: DoneCallback, *, shared: bool) -> Call:
        """Queue a call. `on_done` is invoked in a later callback. If `shared`, it may be merged with equal calls."""
        unsent = self._unsent
        if shared and (call := unsent.get((name, body))) is not None:
            call.askers.append(on_done)
            return call
        if len(unsent) >= BATCH_CALLS_MAX and self.connection.session.can_open:
            self._send()
        call = Call(self, name, body, timeout_s, on_done)
        unsent[(name, body) if shared else call] = call
        if not self._is_send_scheduled:
            self._send_soon()
        return call

    def _send_soon(self) -> None:
        if self._unsent and not self._is_send_scheduled:
            self._is_send_scheduled = True
            self.loop.call_soon(self._on_iteration_end)

    def _on_iteration_end(self) -> None:
        self._is_send_scheduled = False
        if self._unsent:
            self._send()

    def _send(self) -> None:
        """Send the queued calls while the server accepts new streams. `on_room` resumes sending the rest."""
        unsent = self._unsent
        is_usable = self.usable
        now = self.loop.time()
        refusals: list[tuple[Call, str]] = []
        for key, call in list(unsent.items()):
            if not is_usable:
                refusals.append((call, self.connection.session.ended or "remote end is not accepting connections"))
            elif self.in_flight >= IN_FLIGHT_PER_SERVER_MAX:
                refusals.append((call, "too many calls in flight"))
            elif call.askers and not self._start_call(call, now):
                break
            del unsent[key]
        self.is_backlogged = bool(unsent)
        self.connection.flush()
        for call, reason in refusals:
            self.loop.call_soon(call.deliver, RPCError(netrpc.stream_failed(reason)))

    def _start_call(self, call: Call, now: float) -> bool:
        self._sequence += 1
        header = netrpc.encode_request(self._sequence, call.name, b"")
        if (stream := self._take_idle_stream()) is not None:
            self.connection.session.send_short(stream.number, header + call.body)
        elif self.connection.session.can_open:
            stream = self.connection.open(header + call.body)
        else:
            return False
        call.sent(stream, netrpc.echo_response(header[1:], b""))
        self.in_flight += 1
        self._deadlines[call] = deadline = now + call.timeout_s
        if self._timer is None or deadline < self._timer_due_at:
            self._arm(deadline)
        return True

    def complete_call(self, call: Call, stream: MuxStream, error: str, body: bytes, code: str = "") -> None:
        """Complete a call whose whole reply has arrived."""
        stream.tap = None
        # compat: like Consul, close a stream that carried an error, although it is still usable.
        if error or len(self._idle) >= BURST_STREAMS_MAX or not stream.idle:
            stream.finish()
        else:
            self._idle.append(stream)
        if self._burst_timer is None and len(self._idle) > self._idle_streams_max:
            self._burst_timer = self.loop.call_later(BURST_S, self._end_burst)
        self._on_call_done(call)
        call.deliver(received_error(netrpc.call_error_text(error), code) if error else body)

    def fail_call(self, call: Call, failure: Failure | None) -> None:
        """Fail a call that will get no reply. A `failure` of None means that all its callers have left."""
        if call.stream is None:
            for key in (call, (call.name, call.body)):
                if self._unsent.get(key) is call:
                    del self._unsent[key]
            return
        if call not in self._deadlines:
            return
        call.stream.tap = None
        error = self._error_of(failure)
        call.stream.reset()
        self._on_call_done(call)
        call.deliver(error)

    def _end_burst(self) -> None:
        self._burst_timer = None
        while len(self._idle) > self._idle_streams_max:
            self._idle.pop(0).finish()

    def _arm(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.loop.call_at(deadline, self._expire_calls)
        self._timer_due_at = deadline

    def _expire_calls(self) -> None:
        self._timer, now = None, max(self.loop.time(), self._timer_due_at)
        for call, deadline in list(self._deadlines.items()):
            if deadline <= now:
                self.fail_call(call, TimeoutError())
        if self._deadlines:
            self._arm(min(self._deadlines.values()))

    def _take_idle_stream(self) -> MuxStream | None:
        while self._idle:
            stream = self._idle.pop()
            if stream.idle:
                return stream
            stream.finish()
        return None

    def _error_of(self, failure: Failure | None) -> RPCError:
        if isinstance(failure, RPCError):
            return failure
        if not isinstance(failure, ConnectionLost | DecodeError):
            return RPCError(netrpc.call_error_text("i/o timeout"))
        # compat: Consul reports any broken connection as EOF, and reconnects for the next call. Calls in progress on
        # other streams continue.
        self._is_retired = True
        text = f"malformed response: {failure.reason}" if isinstance(failure, DecodeError) else netrpc.EOF
        return RPCError(netrpc.call_error_text(text))

    def _on_call_done(self, call: Call) -> None:
        del self._deadlines[call]
        self.in_flight -= 1
        if self._is_retired and not self.in_flight:
            self.connection.end()
        self.last_used_at = self._clock.monotonic()


class Call:
    """One request, and the callers that wait for its reply."""

    __slots__ = (
        "_counted_bytes",
        "_reply_reader",
        "_session",
        "_success_header",
        "askers",
        "body",
        "name",
        "stream",
        "timeout_s",
    )

    def __init__(self, session: ServerSession, name: str, body: bytes, timeout_s: float, on_done: DoneCallback) -> None:
        self._session = session
        self._counted_bytes = 0
        self._reply_reader: MessageReader[ResponseHeader] | None = None
        self.stream: MuxStream | None = None
        self.name = name
        self.body = body
        self.timeout_s = timeout_s
        self.askers = [on_done]

    def sent(self, stream: MuxStream, success_header: bytes) -> None:
        """Record that the request was sent on `stream`. `success_header` starts a successful reply."""
        self.stream = stream
        self._success_header = success_header
        self.body = b""
        stream.tap = self._on_received

    def leave(self, on_done: DoneCallback) -> None:
        """Remove a caller. When the last one leaves, the stream is reset, which ends a blocking query on the server."""
        if on_done in self.askers:
            self.askers.remove(on_done)
            if not self.askers:
                self._session.fail_call(self, None)

    def deliver(self, outcome: bytes | RPCError) -> None:
        """Deliver the outcome to every caller."""
        self._session.large_reads.received_bytes -= self._counted_bytes
        self._counted_bytes = 0
        self._reply_reader = None
        callbacks, self.askers = self.askers, []
        for on_done in callbacks:
            on_done(outcome)

    def _count_received(self, size: int) -> None:
        """Count a large reply against the agent's memory while it arrives. Raises RPCError."""
        if size > LARGE_BYTES and is_bulk_read(self.name):
            self._session.large_reads.receive(size - self._counted_bytes, size)
            self._counted_bytes = size

    def _on_received(self, data: bytes) -> None:
        session = self._session
        stream = self.stream
        assert stream is not None, "sent"
        if self._reply_reader is None:
            if data.startswith(self._success_header) and session.scanner.is_complete(
                body := data[len(self._success_header) :]
            ):
                session.complete_call(self, stream, "", body)
                return
            self._reply_reader = MessageReader(ResponseHeader, body_bytes_max=netrpc.REPLY_BYTES_MAX)
        try:
            if not data:
                raise ConnectionLost("EOF")
            self._reply_reader.feed(data)
            self._count_received(self._reply_reader.buffered)
            response = self._reply_reader.next()
            if response is not None and self._reply_reader.is_mid_message:
                raise DecodeError("unexpected bytes after the response")
        except (ConnectionLost, DecodeError, RPCError) as error:
            session.fail_call(self, error)
            return
        if response is not None:
            session.complete_call(self, stream, response[0].error, response[1], response[0].code)
