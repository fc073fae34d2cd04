"""Pings beside the probes: how many, to whom, and what silence and answers mean."""

import pytest

from pyconsul_agent.app.settings import swim_config
from pyconsul_agent.config.options import GOSSIP_WAN, Gossip
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.member import MemberEventKind
from pyconsul_agent.swim.config import LAN, LOCAL, WAN
from pyconsul_agent.swim.effects import OpenStream, PingComplete
from pyconsul_agent.swim.timing import UNPROBED_PROBABILITY_MAX, extra_pings, unprobed_probability
from pyconsul_agent.wire.gossip import Ack, IndirectPing, NodeState, Ping, Suspect
from tests.support.gossip.day import DETECTION_S_MAX, PoolDay
from tests.support.gossip.pool import PoolWorld, lan_without_compression
from tests.unit.swim.swim_core_support import Rig


def rig_after_first_probe(peer_count=8, **changes):
    """A member that has just probed for the first time, and its pings by target: the probe's comes first."""
    rig = Rig(peer_count=peer_count, config=replace(LAN, **changes))
    pings, _ = rig.until(Ping)
    return rig, {ping.node: ping for _, ping in pings}


def test_probe_and_extra_pings_target_distinct_members():
    _, pings = rig_after_first_probe()
    assert len(pings) == 1 + LAN.extra_pings_max
    assert all((ping.source_node, ping.source_port) == ("me", 8301) for ping in pings.values())


@pytest.mark.parametrize(("members", "extra"), [(1, 0), (2, 0), (4, 0), (5, 3), (8, 4), (30, 4), (1000, 4), (10**6, 4)])
def test_ping_count_gives_one_in_a_million_miss_rate(members, extra):
    assert extra_pings(members, 10) == extra
    if members > 2:
        assert unprobed_probability(members, extra) < UNPROBED_PROBABILITY_MAX
        assert extra == 0 or unprobed_probability(members, extra - 1) >= UNPROBED_PROBABILITY_MAX


def test_extra_ping_count_is_capped_by_configured_limit():
    assert [extra_pings(30, limit) for limit in (-3, 0, 2, 99)] == [0, 0, 2, 4]


def test_extra_pings_apply_only_to_lan():
    assert (WAN.extra_pings_max, LOCAL.extra_pings_max) == (0, 0)
    assert swim_config(WAN, GOSSIP_WAN) == WAN
    assert swim_config(LAN, Gossip()) == LAN
    assert swim_config(LAN, Gossip(extra_pings=0)).extra_pings_max == 0
    _, pings = rig_after_first_probe(extra_pings_max=0)
    assert len(pings) == 1


def test_extra_ack_affects_neither_rtt_nor_health():
    rig, pings = rig_after_first_probe()
    rig.swim.note_lag(0.3, rig.now)  # forgets the pings that wait, and costs a point
    pings = {ping.node: ping for _, ping in rig.until(Ping)[0]}
    score = rig.swim.health_score
    rig.swim.take()
    for ping in list(pings.values())[1:]:
        rig.tell(Ack(ping.sequence_number))
    assert not [effect for effect in rig.swim.take() if isinstance(effect, PingComplete)]
    assert rig.swim.health_score == score


def extra_targets(rig):
    """Respond to the pings of the next interval, and return the targets of the extra ones."""
    pings = [ping for _, ping in rig.until(Ping)[0]]
    for ping in pings:
        rig.tell(Ack(ping.sequence_number))
    return pings[0].node, [ping.node for ping in pings[1:]]


def test_idle_large_pool_rotates_extra_pings_over_three_neighbors():
    rig = Rig(peer_count=30, config=LAN)
    for neighbor in ["n10", "n1", "n0"] * 4:
        probe_target, extra = extra_targets(rig)
        assert extra == ([] if probe_target == neighbor else [neighbor])


def test_suspicion_resumes_random_pings_in_large_pool():
    rig = Rig(peer_count=30, config=LAN)
    rig.tell(Suspect(1, "n20", "x"))
    assert len(extra_targets(rig)[1]) == LAN.extra_pings_max


def answer_all_but(rig, pings, silent):
    for ping in pings.values():
        if ping.node != silent:
            rig.tell(Ack(ping.sequence_number))
    rig.swim.take()


def test_missed_extra_ack_triggers_probe_before_suspicion():
    rig, pings = rig_after_first_probe()
    silent = list(pings)[1]
    started = rig.now
    answer_all_but(rig, pings, silent)
    [(_, probe)], _ = rig.until(Ping)
    assert (probe.node, rig.now - started) == (silent, pytest.approx(LAN.probe_timeout_s))
    assert rig.swim.node(silent).state == NodeState.ALIVE
    indirect_pings, effects = rig.until(IndirectPing)
    assert {request.node for _, request in indirect_pings} == {silent}
    assert [effect.node for effect in effects if isinstance(effect, OpenStream)] == [silent]
    assert rig.swim.node(silent).state == NodeState.ALIVE
    rig.until(Suspect)
    assert rig.now - started >= LAN.probe_timeout_s + LAN.probe_interval_s - 1e-9
    assert rig.swim.node(silent).state == NodeState.SUSPECT


def test_lost_ping_causes_one_more_ping():
    rig, pings = rig_after_first_probe()
    silent = list(pings)[1]
    answer_all_but(rig, pings, silent)
    [(_, probe)], _ = rig.until(Ping)
    rig.tell(Ack(probe.sequence_number))
    assert not [message for _, message in rig.sent() if isinstance(message, IndirectPing)]
    assert rig.swim.node(silent).state == NodeState.ALIVE


def test_no_extra_ping_is_sent_after_event_loop_lag():
    rig, _ = rig_after_first_probe(probe_interval_s=5.0)
    rig.now += 0.6
    rig.swim.note_lag(0.6, rig.now)
    rig.swim.tick(rig.now)
    assert not [message for _, message in rig.sent() if isinstance(message, Ping)]


def test_unhealthy_member_waits_longer_for_acks():
    rig = Rig(peer_count=8, config=replace(LAN, probe_interval_s=5.0))
    rig.swim._awareness.apply_delta(3)
    pings = [ping for _, ping in rig.until(Ping)[0]]
    started = rig.now
    rig.tell(Ack(pings[0].sequence_number))  # the probe's; health is 2 from here, the pings were sent before
    retries, _ = rig.until(Ping)
    assert {ping.node for _, ping in retries} == {ping.node for ping in pings[1:]}
    assert rig.now - started == pytest.approx(4 * LAN.probe_timeout_s)


def test_extra_ping_notifies_suspect():
    rig = Rig(peer_count=4, config=LAN)
    rig.tell(*(Suspect(1, f"n{number}", "x") for number in range(4)))
    rig.sent()
    rig.now = rig.swim._prober.next_deadline()
    rig.swim.tick(rig.now)
    packets = rig.sent()
    for target in [message.node for _, message in packets if isinstance(message, Ping)]:
        assert Suspect(1, target, "me") in [message for _, message in packets]


def test_suspicion_timer_is_backdated_to_extra_ping_on_refused_connection():
    rig, pings = rig_after_first_probe(peer_count=12)
    silent = list(pings)[1]
    started = rig.now
    answer_all_but(rig, pings, silent)
    _, effects = rig.until(IndirectPing)
    (dial,) = [effect for effect in effects if isinstance(effect, OpenStream)]
    rig.swim.stream_failed(dial.id, "connection refused", rig.now, refused=True)
    rig.until(Suspect)
    assert rig.swim.suspicion_deadline(silent) == pytest.approx(started + 4.0)


def test_suspicion_after_refusal_leaves_time_to_refute():
    rig = Rig(peer_count=12, config=LAN)
    rig.swim.note_refused(rig.swim.node("n3").endpoint, rig.now)
    rig.tell(Suspect(1, "n3", "x"))
    rig.swim._members.backdate_suspicion("n3", rig.now - 60.0, rig.now)
    assert rig.swim.suspicion_deadline("n3") == pytest.approx(rig.now + 2.0)


@pytest.mark.gate
@pytest.mark.parametrize("seed", range(2))
def test_lossy_pool_of_30_detects_failures_within_8s(seed):
    world = PoolWorld(seed, swim=lan_without_compression(), loss=0.05, snapshots=False)
    agents = world.form([f"n{number}" for number in range(30)])
    failures = []
    world.on_event = lambda _, event: failures.append(event) if event.kind is MemberEventKind.FAILED else None
    world.run(3.0 + seed / 4)
    world.stall(agents[0], 20.0)
    world.kill(agents[7])
    elapsed_s = world.seconds_until(lambda: any(event.member.name == "n7" for event in failures), DETECTION_S_MAX)
    assert elapsed_s is not None
    assert {event.member.name for event in failures} <= {"n0", "n7"}


def test_soak_checker_reports_single_slow_detection():
    run = PoolDay(1, agents=3)
    run.report.detection_s = [4.0] * 99 + [8.01]
    assert run.report.broken() == ["a death seen after 8.01 s"]
