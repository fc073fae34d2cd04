"""Probes members for failure one at a time: directly, through other members, and over TCP.

One regular probe runs at a time. It ends with an ack (even a late one), or with a suspicion at the end of the interval,
which is scaled by the local health. Follow-up probes of members that missed an extra ping (`extra_pings`) run
concurrently. This module also relays indirect pings and tracks pending acks. Protocol: docs/internals/gossip.md,
sections 3.2 and 7.4.
"""

from __future__ import annotations

from collections.abc import Callable

from pyconsul_agent.primitives.record import MutableRecord, Record, field
from pyconsul_agent.swim.awareness import Awareness
from pyconsul_agent.swim.config import PENDING_ACKS_MAX, SwimConfig
from pyconsul_agent.swim.effects import Effect, LogLevel, Node, PingComplete, StreamPurpose, log_event, log_line
from pyconsul_agent.swim.extra_pings import ExtraPings
from pyconsul_agent.swim.members import Membership
from pyconsul_agent.swim.send import Sender
from pyconsul_agent.swim.streams import Streams
from pyconsul_agent.wire.gossip import (
    Ack,
    Address,
    IndirectPing,
    Nack,
    NodeState,
    Ping,
    Suspect,
    address_bytes,
    address_text,
    encode_message,
)
from pyconsul_agent.wire.gossip_stream import encode_stream

SEQUENCE_MODULUS = 1 << 32
PROTOCOL_TCP_PING = 3
PROTOCOL_NACK = 4
FOLLOW_UPS_MAX = 32
"""The maximum number of concurrent follow-up probes. Further silent members are left to other nodes."""


class _Probe(MutableRecord):
    """A probe in progress."""

    node: Node
    """The target's record when the probe began.

    A suspicion refers to this incarnation, so a later refutation overrides it.
    """
    sequence_number: int
    sent_at: float
    ack_by: float
    """The deadline for a direct ack that yields a round-trip time. After it, other members are asked to ping."""
    ends_at: float
    """The probe's deadline.

    If no UDP or TCP ack arrives by then, the target is suspected, unless `was_stalled` is set.
    """
    silent_since: float
    """When the first unacknowledged ping was sent: either this probe's, or an earlier extra ping."""
    sent_indirect_pings: bool = False
    """Whether the indirect pings and the TCP ping were sent.

    That happens once: at `ack_by`, or when our ping bounces.
    """
    nacks_expected: int = 0
    """The number of indirect probers that support nacks.

    If the probe fails, each missing nack counts against the local health score.
    """
    nacks: set[Address] = field(default_factory=set)
    """The members that have sent a nack: `len(nacks) <= nacks_expected`."""
    tcp_answered: bool = False
    was_stalled: bool = False
    """Whether this node stalled during the probe, in which case silence proves nothing."""


class _RelayedPing(Record):
    """A ping sent on behalf of `requester`."""

    requester: Address
    sequence_number: int
    wants_nack: bool
    ends_at: float


class Prober:
    """Runs the probes of one member."""

    def __init__(
        self,
        config: SwimConfig,
        *,
        members: Membership,
        awareness: Awareness,
        sender: Sender,
        streams: Streams,
        emit: Callable[[Effect], None],
    ) -> None:
        self._config = config
        self._members = members
        self._awareness = awareness
        self._sender = sender
        self._streams = streams
        self._emit = emit
        self._sequence_number = 0
        """The last sequence number used, modulo 2**32.

        Probes, extra pings and relays share it, so an ack belongs to one of them.
        """
        self._probe_index = 0
        """The next position in `members.ring`. At the end it returns to 0, and the ring is pruned and shuffled."""
        self._periodic_probe_key: int | None = None
        """The key in `_probes` of the running periodic probe, or None.

        The next periodic probe waits until it has finished.
        """
        self._probes: dict[int, _Probe] = {}
        """Running probes by sequence number: the regular one, and follow-ups of unanswered extra pings."""
        self._extra_pings = ExtraPings(config, members=members, awareness=awareness, ping=self._send_ping)
        self._relays: dict[int, _RelayedPing] = {}
        """The pings relayed for other members, by local sequence number. There are at most `PENDING_ACKS_MAX`."""
        self._next_probe_at: float | None = None
        """When the next regular probe is due; None before `start`."""
        self._was_contested = False  # name conflicts use at most every second probe

    def start(self, at: float) -> None:
        """Schedule the first probe for time `at`, and another one every interval after that."""
        self._next_probe_at = at

    @property
    def is_waiting(self) -> bool:
        """Whether a probe is waiting for its ack."""
        return bool(self._probes)

    def next_deadline(self) -> float | None:
        """Return when `tick` next has work to do."""
        deadline = self._next_probe_at if self._periodic_probe_key is None else None
        for probe in self._probes.values():
            ends_at = probe.ends_at if probe.sent_indirect_pings else probe.ack_by
            deadline = ends_at if deadline is None else min(deadline, ends_at)
        extra_ping_deadline = self._extra_pings.next_deadline()
        if extra_ping_deadline is not None:
            deadline = extra_ping_deadline if deadline is None else min(deadline, extra_ping_deadline)
        if self._relays:
            relay_deadline = min(relay.ends_at for relay in self._relays.values())
            deadline = relay_deadline if deadline is None else min(deadline, relay_deadline)
        return deadline

    def tick(self, now: float) -> None:
        """Advance the running probes and relays, and start the next probe if it is due."""
        self._expire_relays(now)
        for probe in list(self._probes.values()):
            if not probe.sent_indirect_pings and probe.ack_by <= now:
                self._probe_indirectly(probe, now)
            if probe.ends_at <= now:
                self._on_probe_timeout(probe, now)
        for node, pinged_at in self._extra_pings.unanswered(now):
            self._probe_after_missed_ping(node, pinged_at, now)
        if self._periodic_probe_key is None and self._next_probe_at is not None and self._next_probe_at <= now:
            self._next_probe_at = max(self._next_probe_at + self._config.probe_interval_s, now)
            self._probe_next(now)

    def postpone(self, seconds: float) -> None:
        """Extend the running probes after a local stall of `seconds`, since acks may still be waiting to be read."""
        self._extra_pings.forget()
        for probe in self._probes.values():
            probe.ack_by += seconds
            probe.ends_at += seconds
            probe.was_stalled = True

    # --- a probe ------------------------------------------------------------------------------------------------

    def _probe_next(self, now: float) -> None:
        node = None if self._was_contested else self._contested_node()
        self._was_contested = node is not None
        node = node or self._next_in_ring(now)
        if node is None:
            return
        self._periodic_probe_key = self._start_probe(node, now, silent_since=now)
        self._extra_pings.start(now, but=node.name)

    def _probe_after_missed_ping(self, node: Node, pinged_at: float, now: float) -> None:
        """Probe a member that missed an extra ping. The ping may have been lost, so it does not justify a suspicion."""
        for probe in self._probes.values():
            if probe.node.name == node.name:
                probe.silent_since = min(probe.silent_since, pinged_at)
                return
        if len(self._probes) <= FOLLOW_UPS_MAX:
            self._start_probe(node, now, silent_since=pinged_at)

    def _start_probe(self, node: Node, now: float, *, silent_since: float) -> int:
        config = self._config
        ends_at = now + self._awareness.scaled(config.probe_interval_s)
        ack_deadline = min(now + config.probe_timeout_s, ends_at)
        number = self._send_ping(node)
        self._probes[number] = _Probe(node, number, now, ack_deadline, ends_at, silent_since)
        return number

    def _send_ping(self, node: Node) -> int:
        number = self._next_sequence_number()
        ping = self._encode_ping(number, node.name)
        if node.state == NodeState.ALIVE:
            self._sender.send(ping, node.endpoint)
        else:
            # Include the suspicion, so that the suspect can refute it immediately.
            self._sender.send_to_node([ping, self._encode_suspect(node)], node)
        return number

    def _contested_node(self) -> Node | None:
        contested_names = self._members.contested
        while contested_names:
            name = min(contested_names)
            contested_names.discard(name)
            node = self._members.nodes.get(name)
            if node is not None and not node.is_gone:
                return node
        return None

    def _next_in_ring(self, now: float) -> Node | None:
        members = self._members
        for _ in range(len(members.ring) + 1):
            if self._probe_index >= len(members.ring):
                self._probe_index = 0
                members.reap_dead_nodes(now)
                continue
            node = members.nodes[members.ring[self._probe_index]]
            self._probe_index += 1
            if node.name != members.name and not node.is_gone:
                return node
        return None

    def _probe_indirectly(self, probe: _Probe, now: float) -> None:
        """Ask other members to ping the target, and ping it over TCP."""
        probe.sent_indirect_pings = True
        node = probe.node
        config = self._config
        peers = self._members.choose(
            config.indirect_checks, lambda peer: peer.name != node.name and peer.state == NodeState.ALIVE
        )
        for peer in peers:
            self._request_indirect_ping(probe, peer)
        if config.tcp_pings and node.protocol_max >= PROTOCOL_TCP_PING:
            request_bytes = self.encode_stream_ping(node.name, probe.sequence_number)
            self._streams.open(
                StreamPurpose.PING,
                node.endpoint,
                node.name,
                request_bytes,
                probe.ends_at,
                sequence=probe.sequence_number,
            )

    def _request_indirect_ping(self, probe: _Probe, peer: Node) -> None:
        node = probe.node
        wants_nack = peer.protocol_max >= PROTOCOL_NACK
        if wants_nack:
            probe.nacks_expected += 1
        address, port = self._members.advertise
        request = IndirectPing(
            probe.sequence_number,
            address_bytes(node.address),
            node.port,
            node.name,
            wants_nack,
            address_bytes(address),
            port,
            self._members.name,
        )
        if node.state == NodeState.ALIVE:
            self._sender.send(encode_message(request), peer.endpoint)
        else:  # include the suspicion, so that a peer with newer information can correct it
            self._sender.send_to_node([encode_message(request), self._encode_suspect(node)], peer)

    def _on_probe_timeout(self, probe: _Probe, now: float) -> None:
        """End a probe that got no UDP ack. Suspect the target, unless it responded over TCP or this node stalled."""
        node = probe.node
        if probe.tcp_answered:
            warning = "Was able to connect to node but other probes failed, network may be misconfigured"
            self._emit(log_line(LogLevel.WARN, warning, node=node.name))
            self._complete_probe(probe, now)
            return
        self._remove_probe(probe)
        if probe.was_stalled:
            self._emit(
                log_line(
                    LogLevel.DEBUG, "Repeating a probe because this node was not receiving packets", node=node.name
                )
            )
            self._members.contested.add(node.name)
            return
        missing_nacks = probe.nacks_expected - len(probe.nacks)
        self._awareness.apply_delta(max(0, missing_nacks) if probe.nacks_expected else 1)
        self._emit(log_event("suspect", name=node.name))
        self._members.handle_suspect(Suspect(node.incarnation, node.name, self._members.name), now)
        self._members.backdate_suspicion(node.name, probe.silent_since, now)

    def _complete_probe(self, probe: _Probe, now: float) -> None:
        self._remove_probe(probe)
        self._awareness.apply_delta(-1)
        self._members.record_response(probe.node, now)

    def _remove_probe(self, probe: _Probe) -> None:
        del self._probes[probe.sequence_number]
        if self._periodic_probe_key == probe.sequence_number:
            self._periodic_probe_key = None

    # --- answers ------------------------------------------------------------------------------------------------

    def handle_ack(self, ack: Ack, now: float) -> None:
        """Handle an ack for one of our own pings, or for one that we relayed."""
        if self._extra_pings.handle_ack(ack.sequence_number, now):
            return
        probe = self._probes.get(ack.sequence_number)
        if probe is not None:
            if not probe.sent_indirect_pings and now <= probe.ack_by:
                self._emit(PingComplete(probe.node, now - probe.sent_at, ack.payload or b""))
            self._complete_probe(probe, now)
            return
        relay = self._relays.pop(ack.sequence_number, None)
        if relay is not None:
            self._sender.send(encode_message(Ack(relay.sequence_number)), relay.requester)

    def handle_nack(self, sequence_number: int, source: Address) -> None:
        """Handle a nack from `source`, which received our request but got no ack from the target."""
        probe = self._probes.get(sequence_number)
        if probe is not None and len(probe.nacks) < probe.nacks_expected:
            probe.nacks.add(source)

    def handle_tcp_ack(self, sequence_number: int, ack_number: int) -> None:
        """Record the ack for a probe's TCP ping."""
        probe = self._probes.get(sequence_number)
        if probe is not None and sequence_number == ack_number:
            probe.tcp_answered = True

    def handle_connection_refused(self, sequence_number: int, now: float) -> None:
        """Shorten a probe whose target's host refused the connection.

        Indirect pings still get their timeout, but it is no longer extended for poor local health.
        """
        probe = self._probes.get(sequence_number)
        if probe is not None and probe.sent_indirect_pings:
            probe.ends_at = min(probe.ends_at, now + self._config.probe_timeout_s)

    def unreachable(self, address: Address, now: float) -> None:
        """Start the indirect pings immediately, because the direct ping bounced."""
        for probe in self._probes.values():
            if probe.node.endpoint == address and not probe.sent_indirect_pings:
                self._probe_indirectly(probe, now)

    # --- for others ---------------------------------------------------------------------------------------------

    def relay_ping(self, request: IndirectPing, source: Address, now: float) -> None:
        """Ping the target on behalf of a member that cannot reach it. Raises DecodeError for an invalid address."""
        requester = ack_address(request.source_address, request.source_port, source)
        target = (address_text(request.target), request.port or self._members.advertise[1])
        if len(self._relays) >= PENDING_ACKS_MAX:
            self._emit(log_line(LogLevel.WARN, "Too many indirect pings are waiting, dropping one", source=source[0]))
            return
        number = self._next_sequence_number()
        ends_at = now + self._config.probe_timeout_s
        self._relays[number] = _RelayedPing(requester, request.sequence_number, request.nack, ends_at)
        self._sender.send(self._encode_ping(number, request.node), target)

    def _expire_relays(self, now: float) -> None:
        if not self._relays:
            return
        expired_numbers = [number for number, relay in self._relays.items() if relay.ends_at <= now]
        for number in expired_numbers:
            relay = self._relays.pop(number)
            if relay.wants_nack:
                self._sender.send(encode_message(Nack(relay.sequence_number)), relay.requester)

    def _encode_suspect(self, node: Node) -> bytes:
        return encode_message(Suspect(node.incarnation, node.name, self._members.name))

    # --- bits ---------------------------------------------------------------------------------------------------

    def _encode_ping(self, number: int, node: str) -> bytes:
        return encode_message(self._ping_message(number, node))

    def _ping_message(self, number: int, node: str) -> Ping:
        address, port = self._members.advertise
        return Ping(number, node, address_bytes(address), port, self._members.name)

    def encode_stream_ping(self, node: str, number: int | None = None) -> bytes:
        """Encode a ping for a stream."""
        if number is None:
            number = self._next_sequence_number()
        return encode_stream(self._ping_message(number, node))

    def _next_sequence_number(self) -> int:
        self._sequence_number = (self._sequence_number + 1) % SEQUENCE_MODULUS
        return self._sequence_number


def ack_address(address: bytes, port: int, source: Address) -> Address:
    """Return where to send a ping's ack: the address that it names, or else its sender's. Raises DecodeError."""
    return (address_text(address), port) if address and port else source
