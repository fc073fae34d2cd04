"""Drives a pool's Swim and Serf cores: feeds them network data, performs their effects, and runs one timer.

Effects are performed in order before the next input. The timer is set to the cores' next deadline. Its lateness is
reported to Swim, which must not mistake a local stall for silence from other members.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from pyconsul_agent.aio.defects import count_callback_failure, log_failure
from pyconsul_agent.aio.log import Log
from pyconsul_agent.env.base import Datagrams, Env
from pyconsul_agent.errors import DecodeError, DialRefused, NetError
from pyconsul_agent.primitives.hostport import endpoint
from pyconsul_agent.runtime.gossip.cipher import GossipEncryption
from pyconsul_agent.runtime.gossip.duplicate_id import DuplicateWatch
from pyconsul_agent.runtime.gossip.events import PoolEvent, Subscription
from pyconsul_agent.runtime.gossip.futures import PoolFutures
from pyconsul_agent.runtime.gossip.options import GossipOptions
from pyconsul_agent.runtime.gossip.reports import REPORT_TYPE
from pyconsul_agent.runtime.gossip.snapshot_file import SnapshotFile
from pyconsul_agent.runtime.gossip.streams import GossipStreams, Spawn
from pyconsul_agent.serf.core import Serf
from pyconsul_agent.serf.effects import (
    AppendSnapshot,
    IntentSent,
    KeyringChanged,
    NameLost,
    QueryAnswered,
    QueryFinished,
    QueryReceived,
    Reconnect,
    ReplaceSnapshot,
    SendUserMessage,
    SerfEffect,
)
from pyconsul_agent.structs.member import MemberEvent, MemberEventKind, UserEvent
from pyconsul_agent.swim.core import Swim
from pyconsul_agent.swim.effects import (
    BroadcastFinished,
    DeliverUserMessage,
    Effect,
    JoinFinished,
    LogLine,
    OpenStream,
    PingComplete,
    SendPacket,
    StreamPurpose,
)
from pyconsul_agent.telemetry.net_meters import GossipMeter
from pyconsul_agent.wire.gossip import Ack, Address, PushNodeState, PushPull, StreamMessage
from pyconsul_agent.wire.gossip_stream import encode_stream

PACKETS_MAX = 4096
"""The maximum number of datagrams waiting to be handled. Further ones are dropped, as a socket buffer would."""
EFFECT_ROUNDS_MAX = 10_000
"""The maximum number of rounds of cascading effects after one input. Reaching it indicates a bug."""
RESPONSE_TIMEOUT_S = 2.0
"""How long another agent has to respond to a direct ping or a request for its member list."""
ERROR_RETRY_DELAY_S = 1.0
"""The delay before the timer fires again after an internal error."""


class GossipDriver:
    """Feeds Swim and Serf and performs their effects. The pool sets `swim`, `serf` and `datagrams` at startup."""

    swim: Swim
    serf: Serf

    def __init__(
        self,
        env: Env,
        log: Log,
        options: GossipOptions,
        *,
        encryption: GossipEncryption,
        snapshot_file: SnapshotFile,
        futures: PoolFutures,
        meter: GossipMeter,
        spawn: Spawn,
        reconnect: Callable[[Reconnect], None],
        quit: Callable[[], None],
        on_report: Callable[[bytes], None],
    ) -> None:
        """Create the driver.

        `reconnect` starts an attempt to reach a failed member. `quit` stops the pool after it has lost a name conflict.
        `on_report` receives the messages for `reports`.
        """
        self.datagrams: Datagrams | None = None
        self.subscriptions: list[Subscription] = []
        self.streams = GossipStreams(
            env.net,
            log,
            encryption,
            timeout_s=options.swim.stream_timeout_s,
            compress=options.swim.compression,
            spawn=spawn,
            responder=self._answer_stream,
            meter=meter,
        )
        self.duplicate_watch = DuplicateWatch(
            options.tags.get("id", ""),
            own_endpoint=lambda: self.swim.endpoint,
            fetch_members=self._fetch_members,
            answers=self.name_responds_at,
        )
        self._env = env
        self._log = log
        self._options = options
        self._encryption = encryption
        self._snapshot_file = snapshot_file
        self._futures = futures
        self._meter = meter
        self._spawn = spawn
        self._reconnect = reconnect
        self._quit = quit
        self._on_report = on_report
        self._packets: list[tuple[bytes, Address]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._reported_lag_s = 0.0  # the lag already reported for the current timer
        self._timer_due_at = 0.0  # tracked here because uvloop's handle lacks `when()` if the time has passed
        self._is_performing_effects = False
        self._is_stopped = False  # once set, no more input is read and no timer is started

    def halt(self) -> None:
        """Stop all input and timers, and release every waiter."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.datagrams is not None:
            self.datagrams.close()
            self.datagrams = None
        self._packets.clear()
        self._futures.stop()
        for subscription in list(self.subscriptions):
            subscription.close()

    # --- inputs ---------------------------------------------------------------------------------------------------

    def packet(self, data: bytes, source: Address) -> None:
        """Queue a received datagram."""
        self._meter.udp_received.add(len(data))
        if not self._packets:
            asyncio.get_running_loop().call_soon(self._flush_packets)
        if len(self._packets) < PACKETS_MAX:
            self._packets.append((data, source))

    def _flush_packets(self) -> None:
        """Handle a whole burst of datagrams at once, so that Swim can process the newest first."""
        packets, self._packets = self._packets, []
        if not packets or self._is_stopped:
            return
        unpacked_packets = []
        for data, source in packets:
            try:
                unpacked_packets.append((self._encryption.unpack(data), source))
            except DecodeError as error:
                self._log.debug("packet ignored", from_=endpoint(*source), error=error.reason)
            except Exception as error:  # the timer calls this too, and would never be set again
                log_failure(self._log, "gossip: error while handling packets", error, from_=[endpoint(*source)])
        now = self._env.clock.monotonic()
        try:
            self._report_lag(now, self._timer_due_at)
            self.swim.receive(unpacked_packets, now)
            self.perform(now)
        except Exception as error:  # no input from a peer may stop the pool
            peers = sorted({endpoint(*source) for _, source in unpacked_packets})[:8]
            log_failure(self._log, "gossip: error while handling packets", error, from_=peers)
            self._set_timer(now)

    def _answer_stream(self, message: StreamMessage, peer: Address) -> bytes | None:
        now = self._env.clock.monotonic()
        if isinstance(message, PushPull):
            self.duplicate_watch.inspect(message.states, is_initiator=False)
        response = self.swim.handle_stream_request(message, peer, now)
        self.perform(now)
        return response

    async def _open_stream(self, order: OpenStream) -> None:
        started_at = self._env.clock.monotonic()
        try:
            message = await self.streams.exchange(order)
        except (NetError, DecodeError) as error:
            now = self._env.clock.monotonic()
            self.swim.stream_failed(order.id, str(error), now, refused=isinstance(error, DialRefused))
        except Exception as error:  # last-resort handler: a join or a probe waits for the outcome
            log_failure(self._log, "unexpected error in a gossip stream", error)
            now = self._env.clock.monotonic()
            self.swim.stream_failed(order.id, "internal error", now, refused=False)
        else:
            now = self._env.clock.monotonic()
            if order.purpose is StreamPurpose.PUSH_PULL:
                self._meter.push_pull(now - started_at)
            if isinstance(message, PushPull):
                self.duplicate_watch.inspect(message.states, is_initiator=True)
            self.swim.handle_stream_response(order.id, message, now)
        self.perform(now)

    async def name_responds_at(self, name: str, address: Address) -> bool:
        """Return whether another agent with that name responds at that address."""
        if address == self.swim.endpoint:
            return False
        deadline = self._env.clock.monotonic() + RESPONSE_TIMEOUT_S
        order = OpenStream(0, StreamPurpose.PING, address, name, self.swim.ping_request(name), deadline)
        try:
            return isinstance(await self.streams.exchange(order), Ack)
        except (NetError, DecodeError) as error:
            self._log.debug(
                "no member with that name responded", node=name, address=endpoint(*address), error=str(error)
            )
            return False

    async def _fetch_members(self, address: Address) -> Sequence[PushNodeState]:
        """Fetch an agent's member list with a push/pull that pushes nothing.

        Return an empty list if it does not respond.
        """
        request = encode_stream(PushPull(False, (), b""))
        order = OpenStream(
            0, StreamPurpose.PUSH_PULL, address, "", request, self._env.clock.monotonic() + RESPONSE_TIMEOUT_S
        )
        try:
            response = await self.streams.exchange(order)
        except (NetError, DecodeError) as error:
            self._log.debug("failed to fetch the member list", address=endpoint(*address), error=str(error))
            return ()
        return response.states if isinstance(response, PushPull) else ()

    def _on_timer(self, due_at: float) -> None:
        now = self._env.clock.monotonic()
        self._report_lag(now, due_at)
        self._timer = None
        self._flush_packets()  # handle packets that arrived before the timer, before checking deadlines
        try:
            self.swim.tick(now)
            self.serf.tick(now)
            self.perform(now)
            self._meter.record_round(self._env.clock.monotonic() - now)
        except Exception as error:  # keep running: a node that stopped gossiping would be declared dead
            log_failure(self._log, "gossip: error while handling a timer", error)
            count_callback_failure(self._log, "gossip timer", "gossip")
            self._arm(now + ERROR_RETRY_DELAY_S)

    def _report_lag(self, now: float, due_at: float) -> None:
        """Report an event loop stall to Swim, before it suspects members whose packets are still unread."""
        if self._timer is None:
            return
        new_lag_s = self._env.clock.lag(due_at) - self._reported_lag_s
        if new_lag_s > 0 and self.swim.note_lag(new_lag_s, now):
            self._reported_lag_s += new_lag_s
            self._log.debug("gossip: the event loop stalled", seconds=round(new_lag_s, 3))

    # --- effects --------------------------------------------------------------------------------------------------

    def perform(self, now: float) -> None:
        """Perform the pending effects in order, including any that they trigger, and then reset the timer."""
        if self._is_performing_effects:
            return
        self._is_performing_effects = True
        try:
            for _ in range(EFFECT_ROUNDS_MAX):
                effects = self.swim.take()
                serf_effects = self.serf.take()
                if not effects and not serf_effects:
                    break
                for serf_effect in serf_effects:
                    self._perform_serf_effect(serf_effect)
                for effect in effects:
                    self._perform_effect(effect, now)
            else:
                raise AssertionError("gossip effects are stuck in an endless loop")
        finally:
            self._is_performing_effects = False
        self._set_timer(now)

    def _perform_effect(self, effect: Effect, now: float) -> None:
        match effect:
            case SendPacket(to, data):
                if self.datagrams is not None:
                    packet = self._encryption.packet(data)
                    self._meter.udp_sent.add(len(packet))
                    self.datagrams.send(packet, to)
            case OpenStream():
                self._spawn(self._open_stream(effect))
            case JoinFinished(number, _, error):
                self._futures.complete_join(number, error)
            case BroadcastFinished(ticket, timed_out):
                self._futures.complete_broadcast(ticket, timed_out)
            case LogLine():
                self._write_log(effect)
            case DeliverUserMessage(data, _) if data.startswith(REPORT_TYPE):
                self._on_report(data)
            case _:
                if isinstance(effect, PingComplete):
                    self._meter.record_probe(effect.rtt_s)
                elif isinstance(effect, DeliverUserMessage):
                    self._meter.messages.add(len(effect.data))
                self.serf.handle(effect, now)
                for serf_effect in self.serf.take():
                    self._perform_serf_effect(serf_effect)

    def _perform_serf_effect(self, effect: SerfEffect) -> None:
        match effect:
            case MemberEvent() | UserEvent() | QueryReceived():
                self._publish(effect)
            case SendUserMessage(to, data):
                self.swim.send_user_message(to, data)
            case Reconnect():
                self._reconnect(effect)
            case AppendSnapshot() | ReplaceSnapshot():
                self._snapshot_file.write(effect)
            case QueryAnswered(number, node, payload):
                if payload is not None:
                    self._futures.deliver_response(number, (node, payload))
            case QueryFinished(number):
                self._futures.deliver_response(number, None)
            case KeyringChanged(keyring):
                self._encryption.set_keyring(keyring)
                if self._options.on_keyring is not None:
                    self._options.on_keyring(keyring)
            case NameLost(answers, agreed):
                text = "minority in name conflict resolution, quitting"
                self._log.error(text, answers=answers, agreed=agreed)
                self._is_stopped = True
                self._quit()
            case IntentSent(ticket, timed_out):
                self._futures.complete_intent(ticket, timed_out)
            case LogLine():
                self._write_log(effect)

    def _publish(self, event: PoolEvent) -> None:
        if isinstance(event, MemberEvent):
            pool = self._options.serf.pool
            kind = event.kind.value
            member = event.member
            self._log.event("member_event", pool=pool, kind=kind, name=member.name, address=member.address)
            if event.kind is MemberEventKind.JOIN:  # it has the right key now
                self.streams.forget_wrong_key(member.address)
        else:
            self._meter.record_received("events" if isinstance(event, UserEvent) else "queries", event.name)
        for subscription in self.subscriptions:
            if not subscription.put(event):
                self._log.warn(
                    "a gossip event subscriber is too slow; dropped its oldest events", dropped=subscription.dropped
                )

    def _write_log(self, line: LogLine) -> None:
        pairs = {("from_" if key == "from" else key): value for key, value in line.pairs}
        if line.event:
            self._log.event(line.event, **{"pool": self._options.serf.pool, **pairs})
        else:
            getattr(self._log, line.level.value)(line.message, **pairs)

    def _set_timer(self, now: float) -> None:
        if self._is_stopped:
            return
        if self._timer is not None and self._timer_due_at <= now:
            return  # it is about to fire, and replacing it would skip the round that is due
        deadlines = (self.swim.next_deadline(now), self.serf.next_deadline(now))
        due_times = [deadline for deadline in deadlines if deadline is not None]
        if due_times:
            self._arm(min(due_times))

    def _arm(self, due_at: float) -> None:
        if self._timer is not None:
            if self._timer_due_at == due_at:
                return
            self._timer.cancel()
        self._timer_due_at = due_at
        self._reported_lag_s = 0.0
        self._timer = asyncio.get_running_loop().call_at(due_at, self._on_timer, due_at)
