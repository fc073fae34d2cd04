"""The SWIM failure detector as a state machine: it takes inputs with `now` and produces effects.

It has no sockets, clock or keys, and does not know about serf. The driver reads datagrams and streams, removes the
label and encryption, feeds them in, and performs the effects from `take()` in order. It calls `tick` at
`next_deadline()`, after reading any waiting datagrams. The layer above must see each input's effects before the next
input. Protocol: docs/internals/gossip.md, section 7.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.swim.awareness import Awareness
from pyconsul_agent.swim.broadcast import TransmitLimitedQueue
from pyconsul_agent.swim.config import META_BYTES_MAX, SwimConfig
from pyconsul_agent.swim.delegate import Delegate
from pyconsul_agent.swim.effects import (
    BroadcastFinished,
    DeliverUserMessage,
    Effect,
    JoinFinished,
    LogLevel,
    LogLine,
    Node,
    StreamPurpose,
    log_line,
)
from pyconsul_agent.swim.inbox import Inbox
from pyconsul_agent.swim.introduction import Introductions
from pyconsul_agent.swim.members import Membership, alive_message
from pyconsul_agent.swim.probe import Prober, ack_address
from pyconsul_agent.swim.send import USER_MESSAGE_TYPE, Sender
from pyconsul_agent.swim.streams import OpenedStream, Streams
from pyconsul_agent.swim.timing import NANOSECONDS_PER_SECOND, next_round_at, push_pull_interval_ns
from pyconsul_agent.wire.gossip import (
    Ack,
    Address,
    Alive,
    Dead,
    IndirectPing,
    Nack,
    NodeState,
    PacketMessage,
    Ping,
    PushPull,
    StreamMessage,
    Suspect,
    UserMessage,
    decode_message,
    encode_message,
)
from pyconsul_agent.wire.gossip_packet import open_packet_body
from pyconsul_agent.wire.gossip_stream import encode_stream

LAG_TOLERANCE_FRACTION = 0.5
"""The fraction of the probe timeout that this node may lag before it counts against its own health."""
LAG_COMPENSATION_S_MAX = 30.0
DEAD_SYNC_INTERVAL_S = 1.0
"""The minimum interval between push/pulls with supposedly dead members that send packets. Longer in large pools."""
MEMBER_SYNC_INTERVAL_S = 5.0
"""The minimum interval between push/pulls triggered by pings from unknown nodes. Longer in large pools."""
REFUTATION_INTERVAL_S = 0.05
"""The minimum interval between responses to outdated accusations, across all senders."""
BAD_INPUT_LOGS_PER_S = 20
"""The maximum number of log lines per second about bad input. Further ones are only counted."""


class Swim:
    """The SWIM state machine of one member in one gossip pool."""

    def __init__(
        self, config: SwimConfig, *, name: str, advertise: Address, delegate: Delegate, rng: random.Random
    ) -> None:
        self._config = config
        self._delegate = delegate
        self._rng = rng
        self._effects: list[Effect] = []
        self._queue = TransmitLimitedQueue(config.retransmit_mult)
        self._awareness = Awareness(config.awareness_max_multiplier)
        emit = self._effects.append
        self._members = Membership(
            config,
            name=name,
            advertise=advertise,
            delegate=delegate,
            rng=rng,
            queue=self._queue,
            awareness=self._awareness,
            emit=emit,
        )
        self._sender = Sender(config, queue=self._queue, delegate=delegate, node_count=self._members.__len__, emit=emit)
        self._introductions = Introductions(config, members=self._members, sender=self._sender)
        self._streams = Streams(config, members=self._members, delegate=delegate, emit=emit)
        self._prober = Prober(
            config,
            members=self._members,
            awareness=self._awareness,
            sender=self._sender,
            streams=self._streams,
            emit=emit,
        )
        self._inbox = Inbox()
        self._next_gossip_at: float | None = None
        """When the next gossip round is due; None before `start`, as is `_next_push_pull_at`."""
        self._next_push_pull_at: float | None = None
        self._broadcast_deadlines: dict[int, float] = {}
        """The deadline of each awaited broadcast, by ticket. Each ticket produces exactly one `BroadcastFinished`."""
        self._last_ticket = 0
        self._lag_counted_at: float | None = None
        """When our own lag last raised the health score, which it does at most once per probe interval."""
        self._log_throttle = _LogThrottle()
        self._next_dead_sync_at = 0.0
        """The earliest time for the next `_sync_with_dead_sender` call.

        The next two fields rate-limit `_resend_refutation` and `_sync_with_member` in the same way.
        """
        self._next_refutation_at = 0.0
        self._next_member_sync_at = 0.0

    # --- driving ------------------------------------------------------------------------------------------------

    def start(self, now: float) -> None:
        """Announce this node as alive with incarnation 1, and start probing, gossip and push/pull.

        Raises ValueError if the node metadata is too long.
        """
        self._members.announce(self._local_meta(), now)
        config = self._config
        jitter = self._rng.random
        self._prober.start(now + jitter() * config.probe_interval_s)
        self._next_gossip_at = now + jitter() * config.gossip_interval_s
        self._next_push_pull_at = now + jitter() * config.push_pull_interval_s + self._push_pull_interval()

    def take(self) -> list[Effect]:
        """Return the effects since the last call, in the order in which they must be performed."""
        if not self._effects:
            return []
        effects = self._effects.copy()
        self._effects.clear()
        return effects

    def next_deadline(self, now: float) -> float | None:
        """Return the time by which `tick` must be called, or None before `start`."""
        deadline = None
        if self._next_gossip_at is not None and self._needs_rounds():
            deadline = next_round_at(self._next_gossip_at, self._config.gossip_interval_s, now)
        for time in (
            self._next_push_pull_at,
            self._prober.next_deadline(),
            self._members.next_deadline(),
            self._streams.next_deadline(),
            min(self._broadcast_deadlines.values()) if self._broadcast_deadlines else None,
        ):
            if time is not None and (deadline is None or time < deadline):
                deadline = time
        return deadline

    def _needs_rounds(self) -> bool:
        """Return whether gossip rounds must run. An idle pool skips them, and wakes up only for its probes.

        Rounds also run during a probe or a suspicion, because a late round reveals that this process has stalled.
        """
        if self._prober.is_waiting or self._broadcast_deadlines or self._members.next_deadline() is not None:
            return True
        return len(self._members) > 1 and (self._sender.may_have_broadcasts() or self._introductions.is_pending)

    def tick(self, now: float) -> None:
        """Run the tasks that are due: probes, suspicion timeouts, gossip and push/pull."""
        for number in self._streams.overdue(now):
            self.stream_failed(number, "no answer", now)
        self._prober.tick(now)
        self._members.expire_suspicions(now)
        if self._next_gossip_at is not None and self._next_gossip_at <= now:
            self._next_gossip_at = now + self._config.gossip_interval_s
            self._gossip(now)
            self._introductions.step()
        if self._next_push_pull_at is not None and self._next_push_pull_at <= now:
            self._next_push_pull_at = now + self._push_pull_interval()
            self._push_pull(now)
        self._finish_broadcast_waits(now)

    def note_lag(self, seconds: float, now: float) -> bool:
        """Record that the driver ran `seconds` late. Return False if the lag is too small to matter.

        The lag counts against this node's health, at most once per probe interval. Running probes suspect no member,
        since acks may be lost or unread, and suspicions are extended by the lag. Call this before the first input after
        a stall.
        """
        config = self._config
        if seconds <= LAG_TOLERANCE_FRACTION * config.probe_timeout_s:
            return False
        delay_s = min(seconds, LAG_COMPENSATION_S_MAX)
        self._prober.postpone(delay_s)
        self._members.postpone(delay_s)
        if self._lag_counted_at is None or now - self._lag_counted_at >= config.probe_interval_s:
            self._lag_counted_at = now
            self._awareness.apply_delta(1)
        return True

    # --- packets ------------------------------------------------------------------------------------------------

    def receive(self, packets: Sequence[tuple[bytes, Address]], now: float) -> None:
        """Handle datagrams (without label and encryption) and their senders, oldest first."""
        for data, source in packets:
            if self._members.gone:
                self._sync_with_dead_sender(source, now)
            try:
                self._receive_one(data, source, now)
            except DecodeError as error:
                self._log_throttled(now, "Failed to decode a packet", error=str(error), source=source[0])
        for message, source in self._inbox.drain():
            self._handle_message(message, source, now)
        self._finish_broadcast_waits(now)

    def _sync_with_dead_sender(self, source: Address, now: float) -> None:
        """Start a rate-limited push/pull with a supposedly dead sender, whose refutation we may have missed."""
        name = self._members.gone.get(source)
        if name is None or now < self._next_dead_sync_at:
            return
        self._next_dead_sync_at = now + self._scale_by_pool_size(DEAD_SYNC_INTERVAL_S)
        self._streams.push_pull_with(source, name, join=False, now=now)

    def _sync_with_member(self, now: float) -> None:
        """Start a rate-limited push/pull with a known member.

        A ping from an unknown node means that we missed an update.
        """
        if now >= self._next_member_sync_at:
            self._next_member_sync_at = now + self._scale_by_pool_size(MEMBER_SYNC_INTERVAL_S)
            self._push_pull(now)

    def _resend_refutation(self, accusation: Suspect | Dead, source: Address, now: float) -> None:
        """Send the refutation to the sender of an accusation that has already been refuted, whichever member it
        concerns.

        Memberlist ignores such accusations, so a node that missed the refutation (or has moved, so that no gossip
        reaches it) declares a live member dead. Limited to one per `REFUTATION_INTERVAL_S`.
        """
        accused_node = self._members.nodes.get(accusation.node)
        if accused_node is None or accused_node.state != NodeState.ALIVE or now < self._next_refutation_at:
            return
        if accusation.incarnation < accused_node.incarnation:
            self._next_refutation_at = now + REFUTATION_INTERVAL_S
            self._sender.send_bare(encode_message(alive_message(accused_node)), source)

    def send_user_message(self, destination: Address, data: bytes) -> None:
        """Send one upper-layer message to an address on a best-effort basis (serf's query responses and relays)."""
        self._sender.send_bare(USER_MESSAGE_TYPE + data, destination)

    def note_refused(self, address: Address, now: float) -> None:
        """Record that the host at `address` reported a closed port (ICMP or TCP).

        This is evidence of death, not proof.
        """
        self._members.note_refused(address, now)
        self._prober.unreachable(address, now)

    def _receive_one(self, data: bytes, source: Address, now: float) -> None:
        parts = open_packet_body(data)
        if parts.truncated:
            self._log_throttled(now, "Compound request had truncated messages", count=parts.truncated, source=source[0])
        for error in parts.errors:
            self._log_throttled(now, "Failed to decode a part of a packet", error=error, source=source[0])
        for body in parts.messages:
            try:
                self._dispatch(decode_message(body), source, now)
            except DecodeError as error:
                self._log_throttled(now, "Failed to decode a message", error=str(error), source=source[0])

    def _dispatch(self, message: PacketMessage, source: Address, now: float) -> None:
        """Handle probe messages immediately, and queue the others until the whole burst has been read."""
        match message:
            case Ping():
                self._handle_ping(message, source, now)
            case IndirectPing():
                self._prober.relay_ping(message, source, now)
            case Ack():
                self._prober.handle_ack(message, now)
            case Nack():
                self._prober.handle_nack(message.sequence_number, source)
            case Alive() | Suspect() | Dead() | UserMessage():
                if not self._inbox.put(message, source):
                    self._log_throttled(now, "handler queue full, dropping message", source=source[0])
            case _:
                raise DecodeError(f"a {type(message).__name__} message is not allowed in a packet")

    def _handle_message(self, message: PacketMessage, source: Address, now: float) -> None:
        match message:
            case Alive():
                self._members.handle_alive(message, now)
            case Suspect():
                self._resend_refutation(message, source, now)
                self._members.handle_suspect(message, now)
            case Dead():
                self._resend_refutation(message, source, now)
                self._members.handle_dead(message, now)
            case UserMessage():
                self._effects.append(DeliverUserMessage(message.data, source))

    def _handle_ping(self, ping: Ping, source: Address, now: float) -> None:
        if ping.node and ping.node != self._members.name:
            self._log_throttled(now, "Got ping for unexpected node", node=ping.node, source=source[0])
            return
        destination = ack_address(ping.source_address, ping.source_port, source)
        if ping.node and ping.source_node and ping.source_node not in self._members.nodes:
            self._sync_with_member(now)
        self._sender.send(encode_message(Ack(ping.sequence_number, self._delegate.ack_payload())), destination)

    # --- streams ------------------------------------------------------------------------------------------------

    def handle_stream_request(self, message: StreamMessage, source: Address, now: float) -> bytes | None:
        """Handle a message on an incoming stream.

        Return the response to write before closing, or None to just close.
        """
        match message:
            case PushPull():
                # compat: the response is sent before the peer's state is validated, so a refused join looks successful.
                response = encode_stream(self._streams.local_state(message.join))
                error = self._streams.merge(message, message.join, now)
                if error is not None:
                    self._log_throttled(now, "Failed push/pull merge", error=error, source=source[0])
                self._finish_broadcast_waits(now)
                return response
            case Ping():
                if message.node and message.node != self._members.name:
                    self._log_throttled(now, "Got ping for unexpected node", node=message.node, source=source[0])
                    return None
                return encode_stream(Ack(message.sequence_number))
            case UserMessage():
                self._effects.append(DeliverUserMessage(message.data, source))
            case _:
                self._log_throttled(
                    now, "Received invalid stream message", source=source[0], type=type(message).__name__
                )
        return None

    def handle_stream_response(self, id: int, message: StreamMessage, now: float) -> None:
        """Handle the response to an `OpenStream`."""
        stream = self._streams.close(id)
        if stream is None:
            return
        if stream.purpose is StreamPurpose.PUSH_PULL and isinstance(message, PushPull):
            self._streams.finish_push_pull(id, stream, message, now)
            self._finish_broadcast_waits(now)
        elif stream.purpose is StreamPurpose.PING and isinstance(message, Ack):
            self._prober.handle_tcp_ack(stream.sequence, message.sequence_number)
        else:
            reason = getattr(message, "error", f"unexpected {type(message).__name__}")
            self._on_stream_lost(id, stream, f"remote error: {reason}", now)

    def stream_failed(self, id: int, error: str, now: float, *, refused: bool = False) -> None:
        """Handle the failure of an `OpenStream`. `refused` means that the connection was refused."""
        stream = self._streams.close(id)
        if stream is None:
            return
        self._on_stream_lost(id, stream, error, now)
        if refused:
            self._members.note_refused(stream.to, now)
            self._prober.handle_connection_refused(stream.sequence, now)

    def _on_stream_lost(self, id: int, stream: OpenedStream, error: str, now: float) -> None:
        if stream.purpose is StreamPurpose.PING:
            self._log(LogLevel.DEBUG, "Failed fallback TCP ping", node=stream.node, error=error)
        elif stream.join:
            self._effects.append(JoinFinished(id, stream.to, error))
        else:
            level = LogLevel.DEBUG if self._members.is_in_grace(stream.node, now) else LogLevel.ERROR
            self._log(level, "Push/pull failed", node=stream.node, error=error)

    # --- membership ---------------------------------------------------------------------------------------------

    def join(self, targets: Sequence[tuple[str, Address]], now: float) -> tuple[int, ...]:
        """Start a joining push/pull with each (name or "", address). Return the IDs that `JoinFinished` will carry."""
        return tuple(self._streams.push_pull_with(address, name, join=True, now=now) for name, address in targets)

    @property
    def endpoint(self) -> Address:
        """The address that this node advertises."""
        return self._members.advertise

    def ping_request(self, name: str) -> bytes:
        """Return a stream message that asks whether `name` is there. The response is an `Ack`, or nothing."""
        return self._prober.encode_stream_ping(name)

    def leave(self, now: float, timeout_s: float) -> int:
        """Announce that this node is leaving, and return a ticket for `BroadcastFinished`. Pings are still acked."""
        ticket = self._new_ticket()
        if not self._members.leaving:
            self._members.leaving = True
            local_node = self._members.local
            self._members.handle_dead(
                Dead(local_node.incarnation, local_node.name, local_node.name), now, ticket=ticket
            )
            self._await_broadcast(ticket, now + timeout_s)
        else:
            self._effects.append(BroadcastFinished(ticket, timed_out=False))
        return ticket

    def update_meta(self, now: float, timeout_s: float) -> int:
        """Announce the delegate's new meta, and return a ticket for `BroadcastFinished`.

        Raises ValueError if the meta is too long.
        """
        ticket = self._new_ticket()
        if self._members.leaving:
            self._effects.append(BroadcastFinished(ticket, timed_out=False))
            return ticket
        self._members.announce(self._local_meta(), now, ticket)
        self._await_broadcast(ticket, now + timeout_s)
        return ticket

    # --- views --------------------------------------------------------------------------------------------------

    @property
    def local(self) -> Node:
        """The local node's record, which is available after `start`."""
        return self._members.local

    @property
    def health_score(self) -> int:
        """The Lifeguard health score. 0 is healthy, and each step slows probing down."""
        return self._awareness.score

    def nodes(self) -> list[Node]:
        """Return all records sorted by name, including dead and left members."""
        return sorted(self._members.nodes.values(), key=lambda node: node.name)

    def node(self, name: str) -> Node | None:
        """Return the record for `name`, if there is one."""
        return self._members.nodes.get(name)

    def alive_count(self) -> int:
        """Return the number of alive or suspect members, including this node."""
        return sum(not node.is_gone for node in self._members.nodes.values())

    def queued_broadcasts(self) -> int:
        """Return the number of messages in the broadcast queue."""
        return len(self._queue)

    def suspicion_deadline(self, name: str) -> float | None:
        """Return when `name` will be declared dead unless it refutes, or None if this node does not suspect it."""
        suspicion = self._members.suspicions.get(name)
        return None if suspicion is None else suspicion.deadline

    def local_state(self) -> PushPull:
        """Return the state that a push/pull would send now."""
        return self._streams.local_state(False)

    def forget_broadcasts(self) -> None:
        """Discard all pending broadcasts and introductions, for simulations that start with an established pool."""
        self._queue.prune(0)
        self._queue.take_finished()
        self._introductions.forget()

    # --- periodic work ------------------------------------------------------------------------------------------

    def _gossip(self, now: float) -> None:
        if not self._sender.may_have_broadcasts():
            return
        dead_cutoff_at = now - self._config.gossip_to_the_dead_s

        def listens(node: Node) -> bool:
            return node.state <= NodeState.SUSPECT or (
                node.state == NodeState.DEAD and node.changed_at >= dead_cutoff_at
            )

        for node in self._members.choose(self._config.gossip_nodes, listens):
            if not self._sender.gossip(node):
                return

    def _push_pull(self, now: float) -> None:
        for node in self._members.choose(1, lambda node: node.state == NodeState.ALIVE):
            self._streams.push_pull_with(node.endpoint, node.name, join=False, now=now)

    def _push_pull_interval(self) -> float:
        interval_ns = round(self._config.push_pull_interval_s * NANOSECONDS_PER_SECOND)
        return push_pull_interval_ns(interval_ns, len(self._members)) / NANOSECONDS_PER_SECOND

    def _scale_by_pool_size(self, span_s: float) -> float:
        """Scale `span_s` with the pool size like the push/pull interval, since larger pools exchange more data."""
        return span_s * self._push_pull_interval() / self._config.push_pull_interval_s

    # --- waiting for a broadcast to be out ----------------------------------------------------------------------

    def _new_ticket(self) -> int:
        self._last_ticket += 1
        return self._last_ticket

    def _await_broadcast(self, ticket: int, deadline: float) -> None:
        if self._members.has_alive_peers():
            self._broadcast_deadlines[ticket] = deadline
        else:
            self._effects.append(BroadcastFinished(ticket, timed_out=False))

    def _finish_broadcast_waits(self, now: float) -> None:
        finished_tickets = self._queue.take_finished()
        if not self._broadcast_deadlines:
            return
        for ticket in finished_tickets:
            if self._broadcast_deadlines.pop(ticket, None) is not None:
                self._effects.append(BroadcastFinished(ticket, timed_out=False))
        if self._broadcast_deadlines and not self._members.has_alive_peers():
            # No member is left to receive the broadcast.
            self._effects += [BroadcastFinished(ticket, timed_out=False) for ticket in self._broadcast_deadlines]
            self._broadcast_deadlines.clear()
        for ticket in [ticket for ticket, deadline in self._broadcast_deadlines.items() if deadline <= now]:
            del self._broadcast_deadlines[ticket]
            self._effects.append(BroadcastFinished(ticket, timed_out=True))

    # --- bits ---------------------------------------------------------------------------------------------------

    def _local_meta(self) -> bytes:
        meta = self._delegate.node_meta(META_BYTES_MAX)
        if len(meta) > META_BYTES_MAX:
            raise ValueError(f"Node meta data provided is longer than the limit of {META_BYTES_MAX} bytes")
        return meta

    def _log(self, level: LogLevel, message: str, **pairs: object) -> None:
        self._effects.append(log_line(level, message, **pairs))

    def _log_throttled(self, now: float, message: str, **pairs: object) -> None:
        line = self._log_throttle.limit(log_line(LogLevel.WARN, message, **pairs), now)
        if line is not None:
            self._effects.append(line)


class _LogThrottle:
    """Limits log lines per second and counts the rest, so that invalid packets cannot flood the log."""

    def __init__(self) -> None:
        self._current_second = -1
        self._logged_count = 0
        self._suppressed_count = 0

    def limit(self, line: LogLine, now: float) -> LogLine | None:
        """Return the line to log, or None if it is suppressed."""
        if int(now) != self._current_second:
            self._current_second = int(now)
            self._logged_count = 0
        if self._logged_count >= BAD_INPUT_LOGS_PER_S:
            self._suppressed_count += 1
            return None
        self._logged_count += 1
        if self._suppressed_count:
            line = LogLine(line.level, line.message, (*line.pairs, ("withheld_before", self._suppressed_count)))
            self._suppressed_count = 0
        return line
