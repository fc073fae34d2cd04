"""A new incarnation is told to the members in turn: to whom, how often, how fast, and when it ends."""

from collections import Counter

import pytest

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.member import MemberStatus
from pyconsul_agent.swim.config import LAN, LOCAL, WAN
from pyconsul_agent.swim.effects import SendPacket
from pyconsul_agent.wire.gossip import Alive, Dead, Suspect, decode_message, encode_message
from pyconsul_agent.wire.gossip_packet import open_packet_body
from tests.support.gossip.pool import PoolWorld, lan_without_compression
from tests.unit.swim.swim_core_support import PLAIN, Rig


def make_quiet_rig(peer_count):
    """A member that has long been silent, probes nobody, and drops what it is to gossip."""
    rig = Rig(
        peer_count=peer_count, config=replace(PLAIN, introduction_steps=LAN.introduction_steps, probe_interval_s=1e6)
    )
    collect_introductions(rig, 30.0)
    return rig


def collect_introductions(rig, seconds):
    """Who got our record in the time that passes, as [(when, to, incarnation)]; nothing is gossiped."""
    end, introductions = rig.now + seconds, []
    while (deadline := rig.swim.next_deadline(rig.now)) <= end:
        rig.swim._queue.prune(0)
        rig.now = deadline
        rig.swim.tick(deadline)
        for effect in rig.swim.take():
            if isinstance(effect, SendPacket):
                for body in open_packet_body(effect.data).messages:
                    message = decode_message(body)
                    if isinstance(message, Alive) and message.node == "me":
                        introductions.append((deadline, effect.to, message.incarnation))
    rig.now = end
    return introductions


def accuse(rig, incarnation):
    rig.tell(Suspect(incarnation, "me", "n0"))


def test_refutation_is_sent_twice_to_each_of_30_members_within_6s():
    rig = make_quiet_rig(29)
    started_at = rig.now
    accuse(rig, 1)
    introductions = collect_introductions(rig, 30.0)
    assert {incarnation for _, _, incarnation in introductions} == {2}
    assert sorted(Counter(address for _, address, _ in introductions).values()) == [2] * 29
    assert introductions[-1][0] - started_at <= 6.2
    assert collect_introductions(rig, 300.0) == []


def test_introduction_waits_for_first_peer():
    rig = Rig(config=replace(PLAIN, introduction_steps=LAN.introduction_steps))
    assert collect_introductions(rig, 60.0) == []
    rig.tell(Alive(1, "n0", bytes((10, 0, 1, 0)), 8301, None, LAN.versions))
    assert [address for _, address, _ in collect_introductions(rig, 30.0)] == [("10.0.1.0", 8301)] * 2


def test_idle_pool_sends_no_introductions():
    world = PoolWorld(1, swim=replace(lan_without_compression(), extra_pings_max=0))
    world.form([f"n{number}" for number in range(40)])
    world.run(10.0)
    assert world.packets <= 40 * 2 * 11  # a ping and an ack per second and member


def test_refutation_restarts_introduction_at_gossip_rate():
    rig = make_quiet_rig(200)
    per_step = Counter()
    for accused_incarnation in range(1, 200):
        accuse(rig, accused_incarnation)
        for sent_at, _, incarnation in collect_introductions(rig, 0.1):
            assert incarnation == accused_incarnation + 1
            per_step[sent_at] += 1
    assert 95 <= len(per_step) <= 105
    assert max(per_step.values()) == LAN.gossip_nodes
    last = collect_introductions(rig, 300.0)
    assert len(last) <= LAN.introduction_steps * LAN.gossip_nodes


def test_introduction_fanout_is_bounded():
    rig = make_quiet_rig(255)
    accuse(rig, 1)
    assert len(collect_introductions(rig, 300.0)) == LAN.introduction_steps * LAN.gossip_nodes


def test_introduction_includes_dead_but_not_left_members():
    rig = make_quiet_rig(6)
    rig.tell(Dead(1, "n0", "n0"), Dead(1, "n1", "n2"))
    accuse(rig, 1)
    counts = Counter(address[0] for _, address, _ in collect_introductions(rig, 30.0))
    assert counts == {f"10.0.1.{number}": 2 for number in range(1, 6)}


def test_leave_stops_introductions():
    rig = make_quiet_rig(6)
    accuse(rig, 1)
    rig.swim.leave(rig.now, 5.0)
    assert collect_introductions(rig, 30.0) == []


def test_introductions_are_on_in_all_profiles_and_can_be_disabled():
    assert {LAN.introduction_steps, WAN.introduction_steps, LOCAL.introduction_steps} == {30}
    rig = Rig(peer_count=6)
    accuse(rig, 1)
    assert collect_introductions(rig, 30.0) == []


def time_until_one_that_missed_a_refutation_agrees(seed, steps):
    """Chance has left out n0 when the refutation of n1 went round; nobody gossips about it any more."""
    world = PoolWorld(seed, swim=replace(lan_without_compression(), introduction_steps=steps))
    doubter, accused = world.form([f"n{number}" for number in range(30)])[:2]
    world.run(1.0)
    for agent, message in ((doubter, Dead(1, "n1", "n2")), (accused, Suspect(1, "n1", "n2"))):
        agent.swim.receive([(encode_message(message), ("10.9.9.9", 8301))], world.now)
        agent.swim._queue.prune(0)
        world.settle(agent)
    assert doubter.serf.member("n1").status is MemberStatus.FAILED
    return world.seconds_until(lambda: doubter.serf.member("n1").status is MemberStatus.ALIVE, 60.0)


@pytest.mark.gate
def test_missed_refutation_is_delivered_directly():
    seeds = range(3)
    delays = [time_until_one_that_missed_a_refutation_agrees(seed, LAN.introduction_steps) for seed in seeds]
    by_chance = [time_until_one_that_missed_a_refutation_agrees(seed, 0) for seed in seeds]
    assert max(delays) <= 2.3
    assert max(by_chance) > 3.0
