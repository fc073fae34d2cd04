"""Keep-alive for a yamux session: sends pings, tracks their deadline, and responds to the peer's pings."""

from __future__ import annotations

from collections import deque

from pyconsul_agent.wire.yamux_frames import ACK, SYN, FrameType, encode_header

KEEPALIVE_S = 30.0
PING_TIMEOUT_S = 10.0
PING_RESPONSES_MAX = 16
"""The maximum number of queued ping responses. The oldest are dropped first."""
UNTRACKED_PING = encode_header(FrameType.PING, SYN, 0, 0xFFFFFFFF)
"""A ping that has no deadline. The IDs of the others count up from 0."""


class Pings:
    """Keep-alive state. At `due`, the next ping is sent or, if one is `outstanding`, the peer is considered dead."""

    def __init__(self, now: float, keepalive_s: float) -> None:
        self.due = now + keepalive_s
        self.outstanding: int | None = None
        self.answers: deque[bytes] = deque(maxlen=PING_RESPONSES_MAX)
        """The ping responses waiting to be sent."""
        self._keepalive_s = keepalive_s
        self._ping_id = 0

    def ping(self, now: float) -> bytes:
        """Return the next ping frame and start its timeout."""
        self.outstanding = self._ping_id
        self.due = now + PING_TIMEOUT_S
        self._ping_id = (self._ping_id + 1) & 0xFFFFFFFF
        return encode_header(FrameType.PING, SYN, 0, self.outstanding)

    def postpone_timeout(self, active_at: float) -> None:
        """Count an outstanding ping's timeout from `active_at`, if that is later."""
        if self.outstanding is not None:
            self.due = max(self.due, active_at + PING_TIMEOUT_S)

    def received(self, flags: int, value: int, now: float) -> None:
        """Handle a ping or a ping response from the peer."""
        if flags & SYN:
            self.answers.append(encode_header(FrameType.PING, ACK, 0, value))
        elif value == self.outstanding:
            self.outstanding = None
            self.due = now + self._keepalive_s
