"""Measures a large pool's CPU time, memory use, and the time to propagate a join or a failure.

Each function returns a small report. The targets are in `docs/internals/reliability.md`, and `scripts/bench pool`
prints the costs.
"""

from __future__ import annotations

import gc
import random
import time
import tracemalloc
from collections.abc import Callable
from dataclasses import dataclass

from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.consul import AgentTags, LanRules, client_tags
from pyconsul_agent.serf.core import Serf
from pyconsul_agent.structs.coordinate import VivaldiCoordinate
from pyconsul_agent.structs.member import MemberEvent, MemberEventKind
from pyconsul_agent.swim.config import LAN
from pyconsul_agent.swim.core import Swim
from pyconsul_agent.swim.effects import PingComplete
from pyconsul_agent.swim.timing import NANOSECONDS_PER_SECOND, suspicion_timeout_ns
from pyconsul_agent.wire.gossip import Address, Alive, NodeState, Suspect, address_bytes, decode_message, encode_message
from pyconsul_agent.wire.gossip_packet import add_crc, open_packet_body, pack_compounds
from pyconsul_agent.wire.serf import JoinIntent, encode, encode_coordinate, encode_tags
from pyconsul_agent.wire.serf_snapshot import SnapshotState
from tests.support.gossip.pool import DATACENTER, PoolAgent, PoolWorld, lan_without_compression

GOSSIP_ROUND_S = LAN.gossip_interval_s
JOIN_ROUNDS_MAX = 6
CPU_PERCENT_MAX = 2.0
MEMBER_BYTES_MAX = 2048
PACKET_US_MAX = 60.0
SAMPLES = 3
"""The number of ping samples per member, as there would be after a few probe cycles."""


@dataclass(frozen=True, slots=True)
class Convergence:
    """One pool's convergence times, in virtual seconds."""

    agents: int
    join_s: float
    first_failed_s: float
    last_failed_s: float
    false_failures: int

    @property
    def join_rounds(self) -> float:
        """The number of gossip rounds until all members knew the new member."""
        return self.join_s / GOSSIP_ROUND_S

    @property
    def failure_bound_s(self) -> float:
        """memberlist's upper bound on detection time: one probe, plus the longest suspicion timeout."""
        min_timeout_ns = suspicion_timeout_ns(
            LAN.suspicion_mult, self.agents, round(LAN.probe_interval_s * NANOSECONDS_PER_SECOND)
        )
        return LAN.probe_interval_s + LAN.suspicion_max_timeout_mult * min_timeout_ns / NANOSECONDS_PER_SECOND

    @property
    def failure_least_s(self) -> float:
        """The shortest suspicion timeout, which applies once all confirmations have arrived."""
        min_timeout_ns = suspicion_timeout_ns(
            LAN.suspicion_mult, self.agents, round(LAN.probe_interval_s * NANOSECONDS_PER_SECOND)
        )
        return min_timeout_ns / NANOSECONDS_PER_SECOND


def convergence(seed: int, agents: int, *, loss: float = 0.0) -> Convergence:
    """Measure convergence after a member joins an idle pool, and after a member's host disappears."""
    world = PoolWorld(seed, swim=lan_without_compression(), loss=loss, snapshots=False)
    members = world.form([f"n{number}" for number in range(agents)])
    world.run(3.0)
    newcomer = world.add("newcomer")
    world.join(newcomer, [members[0]])

    def all_know() -> bool:
        return all(_considers_alive(agent, newcomer) for agent in members)

    join_s = world.seconds_until(all_know, 60.0, 0.01)
    assert join_s is not None, "a join was not known by all within a minute"
    failures: dict[str, list[float]] = {}

    def on_event(observer: PoolAgent, event: MemberEvent) -> None:
        if event.kind is MemberEventKind.FAILED:
            failures.setdefault(event.member.name, []).append(world.now)

    world.on_event = on_event
    victim = members[agents // 2]
    died_at = world.now
    world.kill(victim, vanish=True)
    elapsed_s = world.seconds_until(lambda: len(failures.get(victim.name, ())) >= agents, 120.0, 0.1)
    assert elapsed_s is not None, "a death was not known by all within two minutes"
    times = failures.pop(victim.name)
    return Convergence(agents, join_s, times[0] - died_at, times[-1] - died_at, sum(map(len, failures.values())))


def _considers_alive(agent: PoolAgent, other: PoolAgent) -> bool:
    node = agent.swim.node(other.name)
    return node is not None and node.state is NodeState.ALIVE


def cpu_percent_at_rest(seed: int, agents: int, seconds: float) -> float:
    """Return the percentage of one CPU that an agent's gossip logic and codecs use in an idle pool."""
    world = PoolWorld(seed, swim=lan_without_compression(), snapshots=False)
    world.form([f"n{number}" for number in range(agents)])
    world.run(2.0)
    started = time.process_time()
    world.run(seconds)
    return (time.process_time() - started) / agents / seconds * 100.0


def packet_us() -> tuple[float, float]:
    """Return the best CPU times, in microseconds, for encoding and decoding a packet full of suspicions."""
    suspects = [Suspect(7, f"node-{number:04}", f"node-{number + 1:04}") for number in range(29)]

    def write() -> bytes:
        return add_crc(pack_compounds([encode_message(suspect) for suspect in suspects])[0])

    data = write()
    assert len(data) <= LAN.packet_bytes_max
    return _best_us(write), _best_us(lambda: [decode_message(part) for part in open_packet_body(data).messages])


def _best_us(work: Callable[[], object]) -> float:
    best = float("inf")
    for _ in range(60):
        started = time.process_time_ns()
        for _ in range(20):
            work()
        best = min(best, (time.process_time_ns() - started) / 20_000)
    return best


def bytes_per_member(count: int) -> float:
    """Return an agent's memory use per additional client that it has pinged, including snapshot and coordinate data."""
    rng = random.Random(1)
    serf = Serf(
        SerfConfig(), name="me", tags=_random_tags(rng), rng=rng, veto=LanRules("me", "mine", DATACENTER),
        snapshot=SnapshotState({}, 0, 0, 0),
    )  # fmt: skip
    swim = Swim(LAN, name="me", advertise=("10.255.0.1", 8301), delegate=serf, rng=rng)
    serf.start(0.0)
    swim.start(0.0)
    _settle(swim, serf)
    source: Address = ("10.255.0.2", 8301)
    packets, payloads = [], []
    for number in range(count):
        address = address_bytes(f"10.0.{number >> 8}.{number & 255}")
        alive = Alive(1, f"node-{number:05}", address, 8301, encode_tags(_random_tags(rng)), LAN.versions)
        intent = b"\x08" + encode(JoinIntent(ltime=number + 5, node=alive.node))
        packets.append((encode_message(alive), intent))
        vec = tuple(rng.random() for _ in range(8))
        payloads.append(encode_coordinate(VivaldiCoordinate(vec=vec, error=0.5, adjustment=0.1, height=0.2)))
    gc.collect()
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        for number, (pair, payload) in enumerate(zip(packets, payloads, strict=True)):
            for packet in pair:
                swim.receive([(packet, source)], 1.0)
                _settle(swim, serf)
            node = swim.node(f"node-{number:05}")
            assert node is not None
            for _ in range(SAMPLES):
                serf.handle(PingComplete(node, 0.01, payload), 1.0)
            swim.forget_broadcasts()
            serf.forget_broadcasts()
        _settle(swim, serf)
        gc.collect()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(serf.members()) == count + 1
    return (after - before) / count


def _random_tags(rng: random.Random) -> dict[str, str]:
    number = f"{rng.getrandbits(128):032x}"
    node_id = "-".join((number[:8], number[8:12], number[12:16], number[16:20], number[20:]))
    return client_tags(AgentTags(datacenter=DATACENTER, node_id=node_id, build="1.10.11:3e0b3b0f"))


def _settle(swim: Swim, serf: Serf) -> None:
    while True:
        effects, serf_effects = swim.take(), serf.take()
        if not effects and not serf_effects:
            return
        for effect in effects:
            serf.handle(effect, 1.0)
