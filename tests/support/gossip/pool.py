"""Simulates hundreds of `Swim` and `Serf` cores on one event heap, without an event loop or sockets.

Use it for behavior that shows only over time or at scale, such as thirty members for a day or a pool of a thousand. It
drives the cores in the same way and order as `runtime.gossip.pool`. To test whole agents under faults, use
`sim.cluster`. A run is fully determined by its seed.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from pyconsul_agent.primitives.record import MutableRecord, field, replace
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.consul import AgentTags, LanRules, client_tags
from pyconsul_agent.serf.core import Serf
from pyconsul_agent.serf.effects import AppendSnapshot, Reconnect, ReplaceSnapshot, SendUserMessage, SerfEffect
from pyconsul_agent.serf.intents import SerfState
from pyconsul_agent.structs.member import MemberEvent, MemberStatus
from pyconsul_agent.swim.config import LAN, SwimConfig
from pyconsul_agent.swim.core import Swim
from pyconsul_agent.swim.effects import BroadcastFinished, JoinFinished, LogLine, OpenStream, SendPacket
from pyconsul_agent.wire.gossip import Address, PushPull, StreamMessage
from pyconsul_agent.wire.gossip_stream import decode_stream
from pyconsul_agent.wire.serf_snapshot import replay

SOCKET_PACKETS_MAX = 2048
"""The number of packets that the operating system buffers for a process that is not reading."""
REJOIN_INTERVAL_S = 30.0
REJOIN_STAGGER_S = 1.0
DATACENTER = "dc1"

JoinCallback = Callable[[str | None], None]


class PoolAgent(MutableRecord, eq=False):
    """One simulated member. `lives` counts its starts, and `lag` is the delay reported to its core when it wakes."""

    name: str
    node_id: str
    address: Address
    rng: random.Random
    swim: Swim
    serf: Serf
    running: bool = True
    vanished: bool = False
    stalled: bool = False
    armed: float = 0.0
    lives: int = 1
    awake_since: float = 0.0
    """When the member last started or recovered from a stall."""
    socket: list[tuple[bytes, Address]] = field(default_factory=list)
    held: list[Callable[[], None]] = field(default_factory=list)
    joins: dict[int, JoinCallback] = field(default_factory=dict)
    snapshot: list[str] = field(default_factory=list)

    def statuses(self) -> dict[str, str]:
        """Return the member statuses that `consul members` would show on this agent."""
        return {member.name: member.status.label for member in self.serf.members()}

    @property
    def present(self) -> bool:
        """Whether the member is running, and is not leaving or left."""
        return self.running and self.serf.state is SerfState.ALIVE


class PoolWorld:
    """The agents, the network between them, and time."""

    def __init__(
        self,
        seed: int,
        *,
        swim: SwimConfig = LAN,
        serf: SerfConfig | None = None,
        loss: float = 0.0,
        latency_s: float = 0.002,
        snapshots: bool = True,
    ) -> None:
        self.seed = seed
        self.now = 1000.0
        self.loss = loss
        self.duplicates = 0.0
        self.latency_s = latency_s
        self.rng = random.Random(f"pool {seed}")
        self.agents: dict[str, PoolAgent] = {}
        self.by_address: dict[Address, PoolAgent] = {}
        self.island: dict[str, int] = {}
        """Maps each member to its side of a partition. Unlisted members are on side 0."""
        self.one_way: set[tuple[str, str]] = set()
        """The (sender, receiver) name pairs whose traffic is dropped."""
        self.on_event: Callable[[PoolAgent, MemberEvent], None] | None = None
        self.on_log: Callable[[PoolAgent, LogLine], None] | None = None
        self.packets = 0
        self.events = 0
        self._swim_config = swim
        self._serf_config = serf or SerfConfig()
        self._snapshots = snapshots
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0
        self._addresses = 0

    # --- time -----------------------------------------------------------------------------------------------------

    def at(self, when: float, action: Callable[..., None], *arguments: Any) -> None:
        """Schedule `action` for the time `when`. Actions with the same time run in the order they were scheduled."""
        self._sequence += 1
        heapq.heappush(self._heap, (when, self._sequence, action, arguments))

    def after(self, seconds: float, action: Callable[..., None], *arguments: Any) -> None:
        """Schedule `action` for `seconds` from now."""
        self.at(self.now + seconds, action, *arguments)

    def run(self, seconds: float) -> None:
        """Let time pass."""
        end, heap, pop = self.now + seconds, self._heap, heapq.heappop
        while heap and heap[0][0] <= end:
            self.now, _, action, arguments = pop(heap)
            self.events += 1
            action(*arguments)
        self.now = end

    def seconds_until(self, condition: Callable[[], bool], limit_s: float, step_s: float = 0.05) -> float | None:
        """Run until `condition` is true and return the elapsed seconds, or None after `limit_s`."""
        start = self.now
        while not condition():
            if self.now - start >= limit_s:
                return None
            self.run(step_s)
        return self.now - start

    # --- agents -----------------------------------------------------------------------------------------------------

    def fresh_address(self) -> Address:
        """Return an address that has never been used."""
        self._addresses += 1
        number = self._addresses
        return (f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}", 8301)

    def add(self, name: str) -> PoolAgent:
        """Add an agent that knows no other members."""
        rng = random.Random(f"{self.seed} {name}")
        node_id = f"{rng.getrandbits(128):032x}"
        address = self.fresh_address()
        swim, serf = self._cores(name, node_id, address, rng, None)
        agent = PoolAgent(name, node_id, address, rng, swim, serf)
        self.agents[name] = self.by_address[address] = agent
        self._start(agent)
        return agent

    def _cores(
        self, name: str, node_id: str, address: Address, rng: random.Random, snapshot: list[str] | None
    ) -> tuple[Swim, Serf]:
        tags = client_tags(AgentTags(datacenter=DATACENTER, node_id=node_id, build="1.10.11:3e0b3b0f"))
        state = replay("".join(snapshot or ()), rejoin_after_leave=False) if self._snapshots else None
        veto = LanRules(name, node_id, DATACENTER)
        serf = Serf(self._serf_config, name=name, tags=tags, rng=rng, veto=veto, snapshot=state)
        swim = Swim(self._swim_config, name=name, advertise=address, delegate=serf, rng=rng)
        return swim, serf

    def _start(self, agent: PoolAgent) -> None:
        agent.awake_since = self.now
        agent.serf.start(self.now)
        agent.swim.start(self.now)
        self.settle(agent)

    def kill(self, agent: PoolAgent, *, vanish: bool = False) -> None:
        """Kill an agent as SIGKILL would. Its host refuses connections or, with `vanish`, stops responding."""
        agent.running = False
        agent.vanished = vanish
        agent.stalled = False
        agent.socket.clear()
        agent.held.clear()
        agent.joins.clear()

    def restart(self, agent: PoolAgent, *, move: bool = False) -> None:
        """Restart an agent from its snapshot and let it rejoin. With `move`, it keeps its ID but changes address."""
        if move:
            del self.by_address[agent.address]
            agent.address = self.fresh_address()
            self.by_address[agent.address] = agent
        known_members = dict(replay("".join(agent.snapshot), rejoin_after_leave=False).alive)
        agent.swim, agent.serf = self._cores(agent.name, agent.node_id, agent.address, agent.rng, agent.snapshot)
        agent.running, agent.vanished, agent.stalled, agent.armed = True, False, False, 0.0
        agent.lives += 1
        self._start(agent)
        self._rejoin(
            agent, agent.lives, [_parse_address(text) for name, text in known_members.items() if name != agent.name]
        )

    def swap_addresses(self, agent: PoolAgent, other: PoolAgent) -> None:
        """Swap the addresses of two stopped agents."""
        assert not agent.running and not other.running
        agent.address, other.address = other.address, agent.address
        self.by_address[agent.address], self.by_address[other.address] = agent, other

    def _rejoin(self, agent: PoolAgent, life: int, known: Sequence[Address]) -> None:
        """Try known members in random order, one per second, until one responds. If none does, retry later."""
        order = list(known)
        agent.rng.shuffle(order)
        has_response = False

        def finished(error: str | None) -> None:
            nonlocal has_response
            has_response = has_response or error is None

        def attempt() -> None:
            if agent.lives != life or not agent.running or has_response:
                return
            if order:
                self._push_pull(agent, order.pop(), finished)
                self.after(REJOIN_STAGGER_S, attempt)
            elif len(agent.serf.members()) == 1:
                self.after(REJOIN_INTERVAL_S, self._rejoin, agent, life, known)

        attempt()

    def join(self, agent: PoolAgent, contacts: Sequence[PoolAgent]) -> None:
        """Join the contacts, like `consul join`."""
        left = len(contacts)
        joined_count = 0
        agent.serf.begin_join()

        def finished(error: str | None) -> None:
            nonlocal left, joined_count
            left, joined_count = left - 1, joined_count + (error is None)
            if not left:
                agent.serf.finish_join(joined_count, self.now)

        for contact in contacts:
            self._push_pull(agent, contact.address, finished)

    def _push_pull(self, agent: PoolAgent, address: Address, on_joined: JoinCallback) -> None:
        (number,) = agent.swim.join([("", address)], self.now)
        agent.joins[number] = on_joined
        self.settle(agent)

    def leave(self, agent: PoolAgent) -> None:
        """Leave like `consul leave`: broadcast the intent, then memberlist's leave message, then exit."""
        agent.serf.begin_leave(self.now)
        self.settle(agent)
        life = agent.lives

        def second() -> None:
            if agent.lives == life and agent.running:
                agent.swim.leave(self.now, self._serf_config.broadcast_timeout_s)
                self.settle(agent)
                self.after(self._serf_config.leave_propagate_delay_s + 1.0, third)

        def third() -> None:
            if agent.lives == life and agent.running:
                agent.serf.finish_leave()
                self.settle(agent)
                self.kill(agent)

        self.after(2.0, second)

    def form(self, names: Sequence[str], *, at_rest: bool = True) -> list[PoolAgent]:
        """Create a converged pool by giving each agent one push/pull with all records."""
        agents = [self.add(name) for name in names]
        states = tuple(state for agent in agents for state in _own_state(agent))
        for agent in agents:
            agent.swim.handle_stream_request(PushPull(False, states, b""), agent.address, self.now)
            if at_rest:
                agent.swim.forget_broadcasts()
            self.settle(agent)
        return agents

    def live_agents(self) -> Iterator[PoolAgent]:
        """Return the agents that are running and have not left."""
        return (agent for agent in self.agents.values() if agent.present)

    # --- stalls -----------------------------------------------------------------------------------------------------

    def stall(self, agent: PoolAgent, seconds: float) -> None:
        """Freeze an agent for `seconds`. Incoming packets wait in its socket, and its timers fire late."""
        if agent.running and not agent.stalled:
            agent.stalled = True
            self.after(seconds, self._wake, agent, agent.lives)

    def _wake(self, agent: PoolAgent, life: int) -> None:
        if agent.lives != life or not agent.running or not agent.stalled:
            return
        agent.stalled = False
        agent.awake_since = self.now
        if agent.armed and agent.armed < self.now:
            agent.swim.note_lag(self.now - agent.armed, self.now)
        packets, agent.socket = agent.socket, []
        deferred_actions, agent.held = agent.held, []
        agent.swim.receive(packets, self.now)
        self.settle(agent)
        for action in deferred_actions:
            action()
        self._tick_now(agent)

    # --- what the driver does -----------------------------------------------------------------------------------------

    def settle(self, agent: PoolAgent) -> None:
        """Carry out an input's effects and any follow-up effects, then set the agent's timer."""
        swim, serf = agent.swim, agent.serf
        while True:
            effects, serf_effects = swim.take(), serf.take()
            if not effects and not serf_effects:
                break
            for serf_effect in serf_effects:
                self._do_serf(agent, serf_effect)
            for effect in effects:
                kind = type(effect)
                if kind is SendPacket:
                    self._send(agent, effect.data, effect.to)  # type: ignore[union-attr]
                elif kind is OpenStream:
                    self._dial(agent, effect)  # type: ignore[arg-type]
                elif kind is JoinFinished:
                    on_joined = agent.joins.pop(effect.id, None)  # type: ignore[union-attr]
                    if on_joined is not None:
                        on_joined(effect.error)  # type: ignore[union-attr]
                elif kind is LogLine:
                    if self.on_log is not None:
                        self.on_log(agent, effect)  # type: ignore[arg-type]
                elif kind is not BroadcastFinished:
                    serf.handle(effect, self.now)
                    for serf_effect in serf.take():
                        self._do_serf(agent, serf_effect)
        self._arm(agent)

    def _do_serf(self, agent: PoolAgent, effect: SerfEffect) -> None:
        match effect:
            case MemberEvent():
                if self.on_event is not None:
                    self.on_event(agent, effect)
            case SendUserMessage(to, data):
                agent.swim.send_user_message(to, data)
            case Reconnect():
                (number,) = agent.swim.join([(effect.name, effect.to)], self.now)
                agent.joins[number] = _ignore_result
            case AppendSnapshot(text):
                agent.snapshot.append(text)
            case ReplaceSnapshot(text):
                agent.snapshot[:] = [text]
            case LogLine():
                if self.on_log is not None:
                    self.on_log(agent, effect)

    def _arm(self, agent: PoolAgent) -> None:
        first, second = agent.swim.next_deadline(self.now), agent.serf.next_deadline(self.now)
        deadline = first if second is None or (first is not None and first <= second) else second
        if deadline is not None and deadline != agent.armed:
            agent.armed = deadline
            self.at(max(deadline, self.now), self._tick, agent, agent.lives, deadline)

    def _tick(self, agent: PoolAgent, life: int, deadline: float) -> None:
        if agent.running and agent.lives == life and agent.armed == deadline and not agent.stalled:
            self._tick_now(agent)

    def _tick_now(self, agent: PoolAgent) -> None:
        agent.armed = 0.0
        agent.swim.tick(self.now)
        agent.serf.tick(self.now)
        self.settle(agent)

    # --- the network ------------------------------------------------------------------------------------------------

    def _passable(self, a: PoolAgent, b: PoolAgent) -> bool:
        if self.island and self.island.get(a.name, 0) != self.island.get(b.name, 0):
            return False
        return (a.name, b.name) not in self.one_way

    def _delay(self) -> float:
        return self.latency_s * (0.25 + 1.5 * self.rng.random())

    def _send(self, agent: PoolAgent, data: bytes, to: Address) -> None:
        self.packets += 1
        if self.loss and self.rng.random() < self.loss:
            return
        target = self.by_address.get(to)
        if target is not None and self._passable(agent, target):
            if self.duplicates and self.rng.random() < self.duplicates:
                self.after(3 * self._delay(), self._arrive, target, target.lives, data, agent.address)
            self.after(self._delay(), self._arrive, target, target.lives, data, agent.address)

    def _arrive(self, agent: PoolAgent, life: int, data: bytes, source: Address) -> None:
        if not agent.running or agent.lives != life:
            return
        if agent.stalled:
            if len(agent.socket) < SOCKET_PACKETS_MAX:
                agent.socket.append((data, source))
            return
        agent.swim.receive(((data, source),), self.now)
        self.settle(agent)

    def _dial(self, agent: PoolAgent, order: OpenStream) -> None:
        """Simulate TCP: one round trip to connect and one for the exchange. Lost packets are resent after a delay."""
        delay = 3 * self._delay()
        if self.loss and self.rng.random() < 3 * self.loss:
            delay += 0.2 + self.rng.random()
        self.after(delay, self._connect, agent, agent.lives, order)

    def _connect(self, agent: PoolAgent, life: int, order: OpenStream) -> None:
        target = self.by_address.get(order.to)
        if target is None or target.vanished or not self._passable(agent, target) or not self._passable(target, agent):
            self.at(max(order.deadline, self.now), self._finish, agent, life, order, "i/o timeout")
        elif not target.running:
            self._finish(agent, life, order, "connection refused")
        elif target.stalled:
            target.held.append(lambda: self._connect(agent, life, order))
            self.at(max(order.deadline, self.now), self._finish, agent, life, order, "i/o timeout")
        else:
            answer = target.swim.handle_stream_request(decode_stream(order.request), agent.address, self.now)
            self.settle(target)
            result = "EOF" if answer is None else decode_stream(answer)
            self.after(self._delay(), self._finish, agent, life, order, result)

    def _finish(self, agent: PoolAgent, life: int, order: OpenStream, result: StreamMessage | str) -> None:
        if not agent.running or agent.lives != life:
            return
        if agent.stalled:
            agent.held.append(lambda: self._finish(agent, life, order, result))
            return
        if isinstance(result, str) or order.deadline < self.now:
            text = result if isinstance(result, str) else "i/o timeout"
            agent.swim.stream_failed(order.id, text, self.now, refused=text == "connection refused")
        else:
            agent.swim.handle_stream_response(order.id, result, self.now)
        self.settle(agent)

    # --- judging ----------------------------------------------------------------------------------------------------

    def disagreements(self) -> list[str]:
        """List the violations of I15: all running agents must see each other as alive, at the right addresses."""
        live_agents = list(self.live_agents())
        problems = []
        for agent in live_agents:
            for other in live_agents:
                member = agent.serf.member(other.name)
                if member is None or member.status is not MemberStatus.ALIVE:
                    problems.append(
                        f"{agent.name} holds {other.name} for {member.status.label if member else 'unknown'}"
                    )
                elif (member.address, member.port) != other.address:
                    problems.append(f"{agent.name} thinks {other.name} is at {member.address}")
        return problems

    def is_split(self) -> bool:
        """Return whether the live members form groups that know none of each other's addresses."""
        live_agents = {agent.address: agent for agent in self.live_agents()}
        side = {address: address for address in live_agents}

        def root(address: Address) -> Address:
            while side[address] != address:
                address = side[address]
            return address

        for address, agent in live_agents.items():
            for peer_address in agent.serf.known_addresses():
                if peer_address in side:
                    side[root(address)] = root(peer_address)
        return len({root(address) for address in side}) > 1

    def zombies(self) -> list[str]:
        """List the cases where a running agent still considers a stopped agent alive."""
        return [
            f"{agent.name} holds {name} for {member.status.label}"
            for agent in self.live_agents()
            for name, subject in self.agents.items()
            if not subject.running
            for member in (agent.serf.member(name),)
            if member is not None and member.status in (MemberStatus.ALIVE, MemberStatus.LEAVING)
        ]


def _own_state(agent: PoolAgent) -> Iterator[Any]:
    message = agent.swim.local_state()
    return (state for state in message.states if state.name == agent.name)


def _parse_address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return (host.strip("[]"), int(port))


def _ignore_result(error: str | None) -> None:
    """Ignore the result of a reconnect attempt."""


def lan_without_compression() -> SwimConfig:
    """Return the LAN settings without compression, which the simulator does not measure."""
    return replace(LAN, compression=False)
