"""A yamux session without I/O: streams, flow control, keep-alive (docs/internals/rpc.md#yamux).

Pass incoming bytes to `receive`, get outgoing bytes from `take_output`, and get events from `take_events`. The session
knows nothing about sockets or stream contents. A protocol error by the peer never raises an exception. It ends the
session with a `SessionEnded` event, and the driver then closes the connection.

Output is in this order: frames from `send_short`, session frames, window updates (which carry SYN, ACK and FIN), then
stream data in round-robin order. A locally opened stream sends SYN and its first data together, because Consul's
servers stop accepting streams while they wait for the first byte of a new one.
"""

from __future__ import annotations

from collections import deque

from pyconsul_agent.primitives.record import MutableRecord, field
from pyconsul_agent.wire.yamux_frames import (
    ACK,
    FIN,
    HEADER,
    RST,
    SYN,
    VERSION,
    Event,
    FrameType,
    GoAwayCode,
    GoneAway,
    SessionEnded,
    StreamAcked,
    StreamData,
    StreamDrained,
    StreamFinished,
    StreamOpened,
    StreamReset,
    encode_header,
)
from pyconsul_agent.wire.yamux_pings import KEEPALIVE_S, UNTRACKED_PING, Pings

WINDOW_BYTES = 256 * 1024
WINDOW_MAX = 2**32 - 1
ACCEPT_BACKLOG = 256
"""The maximum number of incoming streams waiting for `accept`. Further streams are rejected with RST."""
CHUNK_BYTES = 32 * 1024
"""Largest data frame that is sent, so that streams take turns."""
OUTPUT_BYTES = 128 * 1024
UNREAD_BYTES_MAX = 32 * 1024 * 1024
"""The limit on received but unconsumed bytes across all streams. An application that reads them stays far below it."""
CONTROL_FRAMES_MAX = 4096
"""The maximum number of queued control frames. A peer that triggers more without reading them is disconnected."""

OPEN_TIMEOUT_S = 75.0
CLOSE_TIMEOUT_S = 300.0
_DATA_FRAME = int(FrameType.DATA)


class _Stream(MutableRecord):
    id: int
    send_window: int = WINDOW_BYTES
    receive_window: int = WINDOW_BYTES
    unread: int = 0
    """The number of bytes that the peer's frames have announced and that have not been consumed yet."""
    queue: deque[memoryview] = field(default_factory=deque)
    queued: int = 0
    scheduled: bool = False
    must_syn: bool = False
    must_ack: bool = False
    delta: int = 0
    accepted: bool = True
    finish_wanted: bool = False
    finish_sent: bool = False
    peer_finished: bool = False


class Session:
    """One side of a yamux connection. Times are monotonic seconds.

    The connecting side (`is_client`) uses odd stream numbers and refuses streams opened by its peer; the accepting side
    serves whatever number the peer chooses, as Consul does.
    """

    def __init__(self, *, is_client: bool, now: float, keepalive_s: float = KEEPALIVE_S) -> None:
        self._is_client = is_client
        self._next_id = 1 if is_client else 2
        self._pings = Pings(now, keepalive_s)
        self._streams: dict[int, _Stream] = {}
        self._unaccepted_count = 0
        self._unread_bytes = 0
        self._opening_streams: dict[int, float] = {}
        self._closing_streams: dict[int, float] = {}
        self._events: list[Event] = []
        self._end_reason: str | None = None
        self._received_go_away = False
        self.accepts_new_streams = True
        """False after a go-away or the session's end, when the caller must reconnect."""
        self._sent_go_away = False
        # input
        self._partial_header = bytearray()
        self._payload_left = 0
        self._payload_stream: _Stream | None = None
        self._payload_has_fin = False
        # output
        self._output_buffer = bytearray()
        self._control_frames: deque[bytes] = deque()
        self._pending_window_updates: dict[int, None] = {}
        self._ready: deque[int] = deque()

    # --- what the user of the session does ------------------------------------------------------------------------

    @property
    def ended(self) -> str | None:
        """The reason why the session ended, or None while it is active."""
        return self._end_reason

    @property
    def stream_count(self) -> int:
        """The number of streams that are not fully closed."""
        return len(self._streams)

    @property
    def can_open(self) -> bool:
        """Whether `open` may be called now.

        If false, it may become true later, unless the peer sent go-away or the session ended.
        """
        return self._end_reason is None and not self._received_go_away and len(self._opening_streams) < ACCEPT_BACKLOG

    @property
    def has_received_go_away(self) -> bool:
        """Whether the peer has announced that it is closing the session."""
        return self._received_go_away

    def open(self, initial_data: bytes, now: float) -> int:
        """Open a stream and send `initial_data`, which must not be empty (see the module docstring).

        Raises ValueError unless `can_open`.
        """
        if not self.can_open:
            raise ValueError("the session does not accept new streams")
        if not initial_data:
            raise ValueError("a stream must be opened with data")
        number = self._next_id
        self._next_id += 2
        stream = _Stream(number, must_syn=True)
        self._streams[number] = stream
        self._opening_streams[number] = now + OPEN_TIMEOUT_S
        self._pending_window_updates[number] = None
        self.send(number, initial_data)
        return number

    def accept(self, number: int) -> None:
        """Take a stream that the peer opened out of the backlog and acknowledge it."""
        stream = self._streams.get(number)
        if stream is None or stream.accepted:
            return
        stream.accepted = True
        stream.must_ack = True
        self._unaccepted_count -= 1
        self._pending_window_updates[number] = None

    def send(self, number: int, data: bytes) -> None:
        """Queue bytes to be sent as the peer's window allows. Do nothing if the stream no longer exists."""
        stream = self._streams.get(number)
        if stream is None or stream.finish_wanted or not data:
            return
        stream.queue.append(memoryview(data))
        stream.queued += len(data)
        self._schedule_send(stream)

    def send_short(self, number: int, data: bytes) -> bool:
        """Send data like `send`, but frame it immediately if possible, with no `StreamDrained` event.

        Return whether the data was framed immediately.
        """
        stream = self._streams.get(number)
        size = len(data)
        if (
            stream is None
            or (stream.queued or stream.finish_wanted or stream.must_ack or not stream.accepted)
            or not 0 < size <= stream.send_window
            or len(self._output_buffer) + size > CHUNK_BYTES
        ):
            self.send(number, data)
            return False
        stream.send_window -= size
        self._output_buffer += HEADER.pack(VERSION, _DATA_FRAME, 0, number, size) + data
        return True

    def unsent(self, number: int) -> int:
        """Return the number of bytes queued but not yet framed."""
        stream = self._streams.get(number)
        return 0 if stream is None else stream.queued

    def is_congested(self, number: int) -> bool:
        """Return whether more data is queued than fits into the next frame."""
        stream = self._streams.get(number)
        return stream is not None and (stream.queued > stream.send_window or stream.queued > CHUNK_BYTES)

    def consume(self, number: int, count: int) -> None:
        """Mark `count` received bytes as consumed, which reopens the receive window."""
        stream = self._streams.get(number)
        if stream is None:
            return
        stream.unread -= count
        self._unread_bytes -= count
        delta = WINDOW_BYTES - stream.unread - stream.receive_window
        if delta >= WINDOW_BYTES // 2 and not stream.peer_finished:
            stream.receive_window += delta
            stream.delta += delta
            self._pending_window_updates[number] = None

    def finish(self, number: int) -> None:
        """Half-close the stream: send the queued data, then FIN."""
        stream = self._streams.get(number)
        if stream is None or stream.finish_wanted:
            return
        if stream.must_syn and not stream.queued:
            self._remove_stream(stream)
            return
        stream.finish_wanted = True
        if not stream.queued:
            self._pending_window_updates[number] = None

    def reset(self, number: int) -> None:
        """Abort the stream immediately in both directions.

        A stream that the peer has not seen yet is simply forgotten.
        """
        stream = self._streams.get(number)
        if stream is None:
            return
        self._remove_stream(stream)
        if not stream.must_syn:
            self._queue_control_frame(encode_header(FrameType.WINDOW_UPDATE, RST, number, 0))

    def ping(self) -> None:
        """Make the peer send something. The ping overtakes queued data, and does not affect the keep-alive."""
        if self._end_reason is None:
            self._queue_control_frame(UNTRACKED_PING)

    def go_away(self, now: float) -> None:
        """Ask the peer not to open new streams. Those that are already on their way are still accepted."""
        if not self._sent_go_away and self._end_reason is None:
            self._sent_go_away = True
            self._queue_control_frame(encode_header(FrameType.GO_AWAY, 0, 0, GoAwayCode.NORMAL))
            self._queue_control_frame(self._pings.ping(now))

    def confirm_receipt(self, now: float) -> None:
        """After `go_away`, ping again. `is_go_away_in_transit` then also covers what has been sent since."""
        if self._sent_go_away and self._end_reason is None:
            self._queue_control_frame(self._pings.ping(now))

    @property
    def is_go_away_in_transit(self) -> bool:
        """Whether the peer may not have received the go-away yet. Its response to the following ping proves that."""
        return self._sent_go_away and self._pings.outstanding is not None and self._end_reason is None

    def end(self, reason: str = "session shutdown") -> None:
        """End the session from this side."""
        if self._end_reason is None:
            self._end_reason = reason
            self.accepts_new_streams = False
            self._streams.clear()
            self._opening_streams.clear()
            self._closing_streams.clear()
            self._pending_window_updates.clear()
            self._ready.clear()
            self._output_buffer.clear()
            self._control_frames.clear()
            self._pings.answers.clear()
            self._events.append(SessionEnded(reason))

    # --- what its driver does -------------------------------------------------------------------------------------

    def receive(self, data: bytes, now: float) -> None:
        """Process bytes from the peer, which may be split anywhere."""
        position = 0 if self._partial_header or self._payload_left else self._process_data_frames(data)
        view = memoryview(data)
        size = len(data)
        while position < size and self._end_reason is None:
            if self._payload_left:
                count = min(self._payload_left, size - position)
                self._on_payload(view[position : position + count])
                position += count
                continue
            if not self._partial_header and size - position >= HEADER.size:
                header = HEADER.unpack_from(view, position)
                position += HEADER.size
            else:
                count = min(HEADER.size - len(self._partial_header), size - position)
                self._partial_header += view[position : position + count]
                position += count
                if len(self._partial_header) < HEADER.size:
                    return
                header = HEADER.unpack(self._partial_header)
                self._partial_header.clear()
            version, kind, flags, number, length = header
            self._on_header(version, kind, flags, number, length, now)

    def take_events(self) -> list[Event]:
        """Return the events since the last call, in order."""
        events, self._events = self._events, []
        return events

    @property
    def has_output(self) -> bool:
        """Whether `take_output` would return something."""
        return bool(
            self._output_buffer
            or self._control_frames
            or self._pings.answers
            or self._pending_window_updates
            or self._ready
        )

    @property
    def framed_bytes(self) -> int:
        """The size of the frames that `send_short` has built since the last `take_output`."""
        return len(self._output_buffer)

    def take_output(self, now: float, limit: int = OUTPUT_BYTES) -> bytes:
        """Return up to roughly `limit` bytes for the peer. Call it until it returns empty bytes."""
        output, self._output_buffer = self._output_buffer, bytearray()
        while self._pings.answers:
            output += self._pings.answers.popleft()
        while self._control_frames:
            output += self._control_frames.popleft()
        while self._pending_window_updates and len(output) < limit:
            number = next(iter(self._pending_window_updates))
            del self._pending_window_updates[number]
            self._emit_window_update(self._streams[number], output, now)
        while self._ready and len(output) < limit:
            stream = self._streams[self._ready.popleft()]
            stream.scheduled = False
            self._emit_data(stream, output)
            self._schedule_send(stream)
            if stream.finish_wanted and not stream.queued:
                self._emit_window_update(stream, output, now)
        return bytes(output)

    def next_deadline(self) -> float | None:
        """Return when `tick` must next be called, or None if the session has ended."""
        if self._end_reason is not None:
            return None
        deadline = self._pings.due
        for deadlines in (self._opening_streams, self._closing_streams):
            if deadlines:
                deadline = min(deadline, next(iter(deadlines.values())))
        return deadline

    def note_activity(self, active_at: float) -> None:
        """Record when the connection last carried data. A keep-alive ping may be waiting behind that data."""
        self._pings.postpone_timeout(active_at)

    def tick(self, now: float) -> None:
        """Act on deadlines that have passed."""
        if self._end_reason is not None:
            return
        if now >= self._pings.due:
            if self._pings.outstanding is not None:
                self.end("keepalive timeout")
                return
            self._queue_control_frame(self._pings.ping(now))
        if self._opening_streams and now >= next(iter(self._opening_streams.values())):
            self.end("stream open timeout")
            return
        # A dict keeps insertion order and all timeouts of one kind are equal, so the first deadline is the earliest.
        while self._closing_streams:
            number, deadline = next(iter(self._closing_streams.items()))
            if now < deadline:
                break
            self.reset(number)

    # --- output ---------------------------------------------------------------------------------------------------

    def _queue_control_frame(self, frame: bytes) -> None:
        if self._end_reason is not None:
            return
        if len(self._control_frames) >= CONTROL_FRAMES_MAX:
            self.end("too many frames are waiting to be sent")
        else:
            self._control_frames.append(frame)

    def _schedule_send(self, stream: _Stream) -> None:
        if not stream.scheduled and not stream.must_syn and stream.queued and stream.send_window:
            stream.scheduled = True
            self._ready.append(stream.id)

    def _emit_window_update(self, stream: _Stream, out: bytearray, now: float) -> None:
        """Emit a window update with the stream's pending flags. A SYN is immediately followed by data."""
        flags = (SYN if stream.must_syn else 0) | (ACK if stream.must_ack else 0)
        must_send_fin = stream.finish_wanted and not stream.queued and not stream.finish_sent
        if must_send_fin:
            flags |= FIN
        if flags or stream.delta:
            out += encode_header(FrameType.WINDOW_UPDATE, flags, stream.id, stream.delta)
        is_new, stream.must_syn, stream.must_ack, stream.delta = stream.must_syn, False, False, 0
        if is_new:
            self._emit_data(stream, out)
            self._schedule_send(stream)
            if stream.finish_wanted and not stream.queued:
                self._emit_window_update(stream, out, now)
        if must_send_fin:
            stream.finish_sent = True
            if stream.peer_finished:
                self._remove_stream(stream)
            else:
                self._closing_streams[stream.id] = now + CLOSE_TIMEOUT_S

    def _emit_data(self, stream: _Stream, out: bytearray) -> None:
        """Emit one data frame, as large as the window and chunk size allow."""
        count = min(stream.queued, stream.send_window, CHUNK_BYTES)
        out += encode_header(FrameType.DATA, 0, stream.id, count)
        stream.queued -= count
        stream.send_window -= count
        while count:
            chunk = stream.queue[0]
            if len(chunk) <= count:
                out += chunk
                count -= len(chunk)
                stream.queue.popleft()
            else:
                out += chunk[:count]
                stream.queue[0] = chunk[count:]
                count = 0
        if not stream.queued:
            self._events.append(StreamDrained(stream.id))

    def _remove_stream(self, stream: _Stream) -> None:
        number = stream.id
        del self._streams[number]
        self._unread_bytes -= stream.unread
        self._opening_streams.pop(number, None)
        self._closing_streams.pop(number, None)
        self._pending_window_updates.pop(number, None)
        if stream.scheduled:
            self._ready.remove(number)
        if not stream.accepted:
            self._unaccepted_count -= 1

    # --- input ----------------------------------------------------------------------------------------------------

    def _process_data_frames(self, data: bytes) -> int:
        """Process the leading complete, data-only frames, which carry nearly all RPCs. Return the offset after them."""
        position = 0
        size = len(data)
        while (payload_start := position + HEADER.size) < size:
            version, kind, flags, number, length = HEADER.unpack_from(data, position)
            stream = self._streams.get(number)
            if version != VERSION or kind != _DATA_FRAME or flags or stream is None or stream.peer_finished:
                break
            if not 0 < length <= size - payload_start or not self._charge_window(stream, length):
                break
            position = payload_start + length
            self._events.append(StreamData(number, data[payload_start:position]))
        return position

    def _charge_window(self, stream: _Stream, length: int) -> bool:
        """Charge a data frame to the receive window and the unread byte limit.

        End the session if either is exceeded.
        """
        stream.receive_window -= length
        stream.unread += length
        self._unread_bytes += length
        if stream.receive_window < 0:
            self.end("receive window exceeded")
        elif self._unread_bytes > UNREAD_BYTES_MAX:
            self.end("too many bytes are waiting to be read")
        return self._end_reason is None

    def _on_header(self, version: int, kind: int, flags: int, number: int, length: int, now: float) -> None:
        if version != VERSION:
            self.end(f"invalid protocol version {version}")
        elif kind == FrameType.DATA or kind == FrameType.WINDOW_UPDATE:
            self._on_stream_frame(kind, flags, number, length)
        elif kind == FrameType.PING:
            self._pings.received(flags, length, now)
        elif kind == FrameType.GO_AWAY:
            self._on_go_away(length)
        else:
            self.end(f"invalid frame type {kind}")

    def _on_go_away(self, error_code: int) -> None:
        if error_code != GoAwayCode.NORMAL:
            self.end(f"remote end went away with code {error_code}")
            return
        self._received_go_away = True
        self.accepts_new_streams = False
        self._events.append(GoneAway())

    def _on_stream_frame(self, kind: int, flags: int, number: int, length: int) -> None:
        if flags & SYN:
            self._on_syn(number)
        stream = self._streams.get(number)
        if stream is not None:
            if flags & ACK and self._opening_streams.pop(number, None) is not None:
                self._events.append(StreamAcked(number))
            if flags & RST:
                self._remove_stream(stream)
                self._events.append(StreamReset(number))
                stream = None
        if self._end_reason is not None:
            return
        has_fin = bool(flags & FIN) and stream is not None
        if has_fin and stream is not None and stream.peer_finished:
            self.end("second FIN on a stream")
        elif kind == FrameType.WINDOW_UPDATE:
            self._on_window_update(stream, length, has_fin)
        else:
            self._on_data(stream, length, has_fin)

    def _on_syn(self, number: int) -> None:
        if number == 0 or number in self._streams:
            self.end("duplicate stream" if number else "stream 0 cannot be opened")
        elif self._is_client or self._unaccepted_count >= ACCEPT_BACKLOG:
            self._queue_control_frame(encode_header(FrameType.WINDOW_UPDATE, RST, number, 0))
        else:
            self._streams[number] = _Stream(number, accepted=False)
            self._unaccepted_count += 1
            self._events.append(StreamOpened(number))

    def _on_window_update(self, stream: _Stream | None, delta: int, has_fin: bool) -> None:
        if stream is None:
            return
        stream.send_window += delta
        if stream.send_window > WINDOW_MAX:
            self.end("send window overflow")
            return
        self._schedule_send(stream)
        if has_fin:
            self._on_fin(stream)

    def _on_data(self, stream: _Stream | None, length: int, has_fin: bool) -> None:
        """Handle a data frame's header. The window is checked here, without waiting for the announced payload."""
        if stream is not None and not self._charge_window(stream, length):
            return
        self._payload_stream = stream
        self._payload_left = length
        self._payload_has_fin = has_fin
        if not length and has_fin and stream is not None:
            self._on_fin(stream)

    def _on_payload(self, chunk: memoryview) -> None:
        self._payload_left -= len(chunk)
        stream = self._payload_stream
        if stream is None or self._streams.get(stream.id) is not stream:
            return
        if not stream.peer_finished:
            self._events.append(StreamData(stream.id, bytes(chunk)))
        if not self._payload_left and self._payload_has_fin:
            self._on_fin(stream)

    def _on_fin(self, stream: _Stream) -> None:
        stream.peer_finished = True
        self._events.append(StreamFinished(stream.id))
        if stream.finish_sent:
            self._remove_stream(stream)
