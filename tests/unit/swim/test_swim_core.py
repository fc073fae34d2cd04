"""One member, hand-fed: probing step by step, answers, streams, limits, keys."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyconsul_agent.primitives.record import replace
from pyconsul_agent.swim import streams
from pyconsul_agent.swim.awareness import Awareness
from pyconsul_agent.swim.config import HANDOFF_QUEUE_MAX, LAN, PENDING_ACKS_MAX
from pyconsul_agent.swim.core import BAD_INPUT_LOGS_PER_S
from pyconsul_agent.swim.effects import (
    DeliverUserMessage,
    JoinFinished,
    LogLine,
    MergeRemoteState,
    NotifyConflict,
    NotifyJoin,
    OpenStream,
    PingComplete,
    SendPacket,
    StreamPurpose,
)
from pyconsul_agent.swim.keyring import KEYS_MAX, Keyring, KeyringError
from pyconsul_agent.wire.gossip import (
    Ack,
    Alive,
    Dead,
    ErrorReply,
    IndirectPing,
    MessageType,
    Nack,
    NodeState,
    Ping,
    PushNodeState,
    PushPull,
    Suspect,
    UserMessage,
    address_bytes,
    decode_message,
    encode_message,
)
from pyconsul_agent.wire.gossip_packet import open_packet_body, pack_compounds
from pyconsul_agent.wire.gossip_stream import decode_stream
from tests.unit.swim.swim_core_support import ME, STRANGER, Rig

# --- the probe ------------------------------------------------------------------------------------------------


def test_ping_includes_target_and_reply_address():
    rig = Rig(peer_count=1)
    [(address, ping)], _ = rig.until(Ping)
    assert address == ("10.0.1.0", 8301)
    assert (ping.node, ping.source_node) == ("n0", "me")
    assert (ping.source_address, ping.source_port) == (address_bytes(ME[0]), ME[1])


def test_timely_ack_records_rtt_and_improves_health():
    rig = Rig(peer_count=1)
    rig.swim.note_lag(1.0, rig.now)
    assert rig.swim.health_score == 1
    [(_, ping)], _ = rig.until(Ping)
    rig.now += 0.125
    rig.tell(Ack(ping.sequence_number, b"\x01coordinate"))
    complete = [effect for effect in rig.swim.take() if isinstance(effect, PingComplete)]
    assert [(c.node.name, c.payload) for c in complete] == [("n0", b"\x01coordinate")]
    assert complete[0].rtt_s == pytest.approx(0.125)
    assert rig.swim.health_score == 0


def test_missed_ack_triggers_indirect_and_tcp_probes_then_suspicion():
    rig = Rig(peer_count=6)
    [(_, ping)], _ = rig.until(Ping)
    started = rig.now
    indirect_pings, effects = rig.until(IndirectPing)
    assert rig.now - started == pytest.approx(LAN.probe_timeout_s)
    assert len({address for address, _ in indirect_pings}) == 3
    target = rig.swim.node(ping.node)
    for address, request in indirect_pings:
        assert address != target.endpoint
        assert (request.sequence_number, request.node, request.nack) == (ping.sequence_number, ping.node, True)
        assert (request.target, request.port) == (address_bytes(target.address), target.port)
    (stream,) = [effect for effect in effects if isinstance(effect, OpenStream)]
    assert (stream.purpose, stream.to, stream.deadline) == (
        StreamPurpose.PING,
        target.endpoint,
        pytest.approx(started + 1),
    )
    assert decode_stream(stream.request).node == ping.node
    rig.now = started + 1.0
    rig.swim.tick(rig.now)
    assert rig.swim.node(ping.node).state == NodeState.SUSPECT


@pytest.mark.parametrize(("nacks", "health"), [(0, 3), (1, 2), (3, 0)])
def test_each_missing_nack_raises_health_score_by_one(nacks, health):
    rig = Rig(peer_count=6)
    [(_, ping)], _ = rig.until(Ping)
    indirect_pings, _ = rig.until(IndirectPing)
    for address, _ in indirect_pings[:nacks]:
        rig.tell(Nack(ping.sequence_number), Nack(ping.sequence_number), source=address)
    rig.now += 0.6
    rig.swim.tick(rig.now)
    assert rig.swim.node(ping.node).state == NodeState.SUSPECT
    assert rig.swim.health_score == health


def test_failed_probe_raises_health_score_by_one_if_peers_cannot_nack():
    rig = Rig(peer_count=3, vsn=bytes((1, 2, 2, 2, 5, 4)))
    rig.until(Ping)
    indirect_pings, effects = rig.until(IndirectPing)
    assert not any(request.nack for _, request in indirect_pings)
    assert not [effect for effect in effects if isinstance(effect, OpenStream)]  # too old for TCP pings
    rig.now += 0.6
    rig.swim.tick(rig.now)
    assert rig.swim.health_score == 1


def test_late_ack_keeps_node_alive_without_recording_rtt():
    rig = Rig(peer_count=6)
    [(_, ping)], _ = rig.until(Ping)
    rig.until(IndirectPing)
    rig.now += 0.3
    rig.tell(Ack(ping.sequence_number))
    assert not [effect for effect in rig.swim.take() if isinstance(effect, PingComplete)]
    rig.now += 0.3
    rig.swim.tick(rig.now)
    assert rig.swim.node(ping.node).state == NodeState.ALIVE


def test_ping_to_suspect_carries_suspicion_and_crc():
    rig = Rig(peer_count=1)
    rig.tell(Suspect(1, "n0", "x"))
    pings, effects = rig.until(Ping)
    packets = [e.data for e in effects if isinstance(e, SendPacket) and e.data[0] == MessageType.HAS_CRC]
    bodies = [[decode_message(body) for body in open_packet_body(data).messages] for data in packets]
    assert [pings[0][1], Suspect(1, "n0", "me")] in bodies


def test_bounced_ping_triggers_indirect_probes_immediately():
    rig = Rig(peer_count=4)
    [(address, _)], _ = rig.until(Ping)
    rig.swim.note_refused(address, rig.now)
    assert [message for _, message in rig.sent() if isinstance(message, IndirectPing)]


def test_unhealthy_members_probe_slower():
    awareness = Awareness(8)
    awareness.apply_delta(20)
    assert awareness.score == 7
    assert awareness.scaled(1.0) == 8.0
    awareness.apply_delta(-30)
    assert awareness.score == 0


# --- answering ------------------------------------------------------------------------------------------------


def test_ack_goes_to_reply_address_with_delegate_payload():
    rig = Rig()
    rig.upper.ack_payload = lambda: b"\x01c"
    rig.tell(Ping(7, "me", address_bytes("10.3.3.3"), 77, "x"), Ping(8, ""), Ping(9, "other"))
    assert rig.sent() == [(("10.3.3.3", 77), Ack(7, b"\x01c")), (STRANGER, Ack(8, b"\x01c"))]


def test_acks_piggyback_broadcasts():
    rig = Rig()
    rig.upper.messages = [b"\x03news"]
    rig.tell(Ping(7, "me"))
    assert [message for _, message in rig.sent()] == [Ack(7, b""), UserMessage(b"\x03news")]


def test_indirect_ping_and_ack_are_relayed():
    rig = Rig()
    rig.tell(IndirectPing(40, address_bytes("10.5.5.5"), 55, "far", True, address_bytes("10.3.3.3"), 77, "asker"))
    [(address, ping)] = rig.sent()
    assert address == ("10.5.5.5", 55)
    assert (ping.node, ping.source_node) == ("far", "me")
    rig.tell(Ack(ping.sequence_number, b"payload"))
    assert rig.sent() == [(("10.3.3.3", 77), Ack(40))]
    rig.tell(Ack(ping.sequence_number, b"payload"))
    assert rig.sent() == []


@pytest.mark.parametrize("wanted", [True, False])
def test_unanswered_indirect_ping_is_nacked_on_request(wanted):
    rig = Rig()
    rig.tell(IndirectPing(40, address_bytes("10.5.5.5"), 55, "far", wanted))
    rig.sent()
    rig.now += LAN.probe_timeout_s
    rig.swim.tick(rig.now)
    assert rig.sent() == ([(STRANGER, Nack(40))] if wanted else [])


def test_relayed_ping_table_is_bounded():
    rig = Rig()
    for number in range(PENDING_ACKS_MAX + 3):
        rig.tell(IndirectPing(number, address_bytes("10.5.5.5"), 55, "far"))
    assert len(rig.sent()) == PENDING_ACKS_MAX


# --- bursts and garbage ---------------------------------------------------------------------------------------


def test_burst_is_handled_lifo_with_alive_first():
    rig = Rig()
    (packet,) = pack_compounds([b"\x08one", b"\x08two", encode_message(Alive(1, "n", bytes(4), 1, None, LAN.versions))])
    rig.swim.receive([(packet, STRANGER), (b"\x08three", STRANGER)], rig.now)
    effects = [effect for effect in rig.swim.take() if isinstance(effect, (NotifyJoin, DeliverUserMessage))]
    assert isinstance(effects[0], NotifyJoin)
    assert [effect.data for effect in effects[1:]] == [b"three", b"two", b"one"]


def test_queue_overflow_drops_with_warning():
    rig = Rig()
    rig.swim.receive([(b"\x08x", STRANGER)] * (HANDOFF_QUEUE_MAX + 5), rig.now)
    effects = rig.swim.take()
    assert sum(isinstance(effect, DeliverUserMessage) for effect in effects) == HANDOFF_QUEUE_MAX
    assert any(isinstance(e, LogLine) and "queue full" in e.message for e in effects)


def test_garbage_logging_is_rate_limited():
    rig = Rig()
    rig.swim.receive([(b"\xff", STRANGER)] * 500, rig.now)
    assert len(rig.lines()) == BAD_INPUT_LOGS_PER_S
    rig.swim.receive([(b"\xff", STRANGER)], rig.now + 1)
    (line,) = rig.swim.take()
    assert ("withheld_before", 500 - BAD_INPUT_LOGS_PER_S) in line.pairs


numbers, names = st.integers(0, 2**32 - 1), st.sampled_from(["", "me", "n0", "n1", "new"])
addresses, ports = st.sampled_from([b"", b"\1", bytes(4), bytes((10, 0, 1, 0)), bytes(16)]), st.integers(0, 65535)
metas, vsns = (
    st.none() | st.binary(max_size=600),
    st.sampled_from([b"", LAN.versions, bytes(6), b"\5\1\0\0\0\0", bytes(9)]),
)
packet_messages = st.one_of(
    st.builds(Ping, numbers, names, addresses, ports, names),
    st.builds(IndirectPing, numbers, addresses, ports, names, st.booleans(), addresses, ports, names),
    st.builds(Ack, st.integers(0, 5), st.binary(max_size=5)),
    st.builds(Nack, st.integers(0, 5)),
    st.builds(Suspect, numbers, names, names),
    st.builds(Dead, numbers, names, names),
    st.builds(Alive, numbers, names, addresses, ports, metas, vsns),
    st.builds(ErrorReply, names),
    st.builds(UserMessage, st.binary(max_size=9)),
)
states = st.builds(PushNodeState, names, addresses, ports, metas, numbers, st.integers(-3, 9), vsns)
stream_messages = st.one_of(
    st.builds(PushPull, st.booleans(), st.lists(states, max_size=4).map(tuple), st.binary(max_size=5)),
    st.builds(Ping, numbers, names),
    st.builds(Ack, numbers),
    st.builds(ErrorReply, names),
    st.builds(UserMessage, st.binary(max_size=9)),
)


@pytest.mark.gate
@given(st.lists(packet_messages | stream_messages | st.binary(max_size=30), max_size=12))
@settings(max_examples=150, deadline=None)
def test_member_survives_arbitrary_messages(inputs):
    rig = Rig(peer_count=2)
    for turn, item in enumerate(inputs):
        rig.now += 0.7
        if isinstance(item, bytes):
            rig.swim.receive([(item, STRANGER)], rig.now)
        elif isinstance(item, PushPull) or turn % 2:
            try:
                rig.swim.handle_stream_request(item, STRANGER, rig.now)
            finally:
                (number,) = rig.swim.join([("", STRANGER)], rig.now)
                rig.swim.handle_stream_response(number, item, rig.now)
        else:
            rig.tell(item)
        rig.swim.tick(rig.now)
    for effect in rig.swim.take():
        if isinstance(effect, SendPacket):
            assert len(effect.data) <= LAN.packet_bytes_max
            for body in open_packet_body(effect.data).messages:
                decode_message(body)
    local_node = rig.swim.local
    assert (local_node.state, local_node.endpoint) == (NodeState.ALIVE, ME)
    assert decode_stream(rig.swim.handle_stream_request(PushPull(False, (), b""), STRANGER, rig.now)).states


# --- streams --------------------------------------------------------------------------------------------------


def state(name, number=9, **changes):
    return replace(PushNodeState(name, bytes((10, 0, 2, number)), 8301, None, 1, 0, LAN.versions), **changes)


def test_push_pull_replies_before_merging():
    rig = Rig(peer_count=1)
    rig.upper.state = b"\x02ours"
    answer = decode_stream(
        rig.swim.handle_stream_request(PushPull(True, (state("new"),), b"\x02theirs"), STRANGER, rig.now)
    )
    assert answer.join
    assert sorted(entry.name for entry in answer.states) == ["me", "n0"]
    assert answer.user_state == b"\x02ours"
    effects = [effect for effect in rig.swim.take() if isinstance(effect, (NotifyJoin, MergeRemoteState))]
    assert effects == [NotifyJoin(rig.swim.node("new")), MergeRemoteState(b"\x02theirs", join=True)]


def test_rejected_join_gets_reply_without_merge():
    rig = Rig()
    rig.upper.veto = "Member 'new' part of wrong datacenter 'x'"
    assert rig.swim.handle_stream_request(PushPull(True, (state("new"),), b"u"), STRANGER, rig.now) is not None
    assert rig.swim.node("new") is None
    assert "Failed push/pull merge" in rig.lines()
    assert rig.swim.handle_stream_request(PushPull(False, (state("new"),), b""), STRANGER, rig.now) is not None
    assert rig.swim.node("new") is not None  # the veto on the whole list is for joins only


@pytest.mark.parametrize("bad", [{"meta": bytes(513)}, {"address": b"\1\2"}, {"state": 7}, {"versions": b""}])
def test_one_invalid_node_state_rejects_whole_push_pull_join(bad):
    rig = Rig()
    rig.swim.handle_stream_request(PushPull(True, (state("good"), state("bad", **bad)), b""), STRANGER, rig.now)
    assert [node.name for node in rig.swim.nodes()] == ["me"]


def test_joiner_validates_response():
    rig = Rig()
    first, second, third = rig.swim.join([("", STRANGER), ("n", STRANGER), ("", STRANGER)], rig.now)
    rig.swim.handle_stream_response(first, PushPull(True, (state("a"),), b""), rig.now)
    rig.upper.veto = "no"
    rig.swim.handle_stream_response(second, PushPull(True, (state("b"),), b""), rig.now)
    rig.swim.handle_stream_response(
        third, ErrorReply("Encryption is configured but remote state is not encrypted"), rig.now
    )
    results = {e.id: e.error for e in rig.swim.take() if isinstance(e, JoinFinished)}
    assert results[first] is None
    assert results[second] == "no"
    assert results[third].endswith("remote state is not encrypted")
    assert [node.name for node in rig.swim.nodes()] == ["a", "me"]


def test_abandoned_stream_times_out():
    rig = Rig()
    (number,) = rig.swim.join([("", STRANGER)], rig.now)
    rig.swim.take()
    rig.swim.tick(rig.now + LAN.stream_timeout_s + streams.DRIVER_GRACE_S)
    assert JoinFinished(number, STRANGER, "no answer") in rig.swim.take()
    rig.swim.handle_stream_response(number, PushPull(True, (state("late"),), b""), rig.now)
    assert rig.swim.node("late") is None


def test_stream_acks_only_pings_for_self_and_delivers_user_messages():
    rig = Rig()
    assert decode_stream(rig.swim.handle_stream_request(Ping(5, "me"), STRANGER, rig.now)) == Ack(5)
    assert rig.swim.handle_stream_request(Ping(5, "other"), STRANGER, rig.now) is None
    rig.swim.take()
    assert rig.swim.handle_stream_request(UserMessage(b"\x01m"), STRANGER, rig.now) is None
    assert rig.swim.take() == [DeliverUserMessage(b"\x01m", STRANGER)]


# --- members --------------------------------------------------------------------------------------------------


def test_disallowed_address_is_ignored():
    rig = Rig()
    rig.upper.address_allowed = lambda address: address.startswith("10.")
    rig.tell(Alive(1, "out", bytes((192, 168, 0, 1)), 1, None, LAN.versions))
    assert rig.swim.node("out") is None
    assert "Rejected node" in rig.lines()


@pytest.mark.parametrize("flag", [True, False])
def test_address_change_is_accepted_only_after_old_address_fails(flag):
    rig = Rig(config=replace(LAN, names_follow_the_living=flag))
    old, new = Alive(5, "n", bytes((10, 0, 0, 8)), 1, b"id:", LAN.versions), ("10.0.0.9", 1)
    rig.tell(old)
    moved_alive = replace(old, address=address_bytes(new[0]), incarnation=1)
    rig.tell(moved_alive)
    assert rig.swim.node("n").address == "10.0.0.8"
    assert [effect for effect in rig.swim.take() if isinstance(effect, NotifyConflict)]
    rig.swim.note_refused(("10.0.0.8", 1), rig.now)
    assert (rig.swim.node("n").endpoint == new) is flag
    assert (rig.swim.node("n").incarnation == 1) is flag


@pytest.mark.parametrize(
    ("news", "moves"),
    [(None, (False, False)), (Suspect(5, "n", "x"), (True, False)), (Dead(5, "n", "x"), (True, True))],
    ids=["alive", "suspect", "dead"],
)
def test_name_is_reusable_after_leave(news, moves):
    """To the same member elsewhere on suspicion, to one with another ID only after the death."""
    for same_id, should_move in zip((True, False), moves, strict=True):
        rig = Rig()
        rig.upper.same_identity = lambda old, new, same_id=same_id: same_id
        rig.tell(Alive(5, "n", bytes((10, 0, 0, 8)), 1, b"id:", LAN.versions))
        if news is not None:
            rig.tell(news)
        rig.tell(Alive(1, "n", bytes((10, 0, 0, 9)), 1, b"id:", LAN.versions))
        assert (rig.swim.node("n").address == "10.0.0.9") is should_move


def test_port_zero_becomes_local_port_and_incarnation_does_not_overflow():
    rig = Rig()
    rig.tell(Alive(1, "n", bytes(4), 0, None, LAN.versions))
    assert rig.swim.node("n").port == ME[1]
    rig.tell(Suspect(2**32 - 1, "me", "x"))
    assert rig.swim.local.incarnation == 2**32 - 1
    assert rig.swim.handle_stream_request(PushPull(False, (), b""), STRANGER, rig.now)


def test_left_member_still_reports_own_state():
    rig = Rig(peer_count=1)
    rig.swim.leave(rig.now, 5.0)
    rig.now += 100
    rig.swim.tick(rig.now)
    assert rig.swim.local.state == NodeState.LEFT
    rig.tell(Ping(3, "me"))
    assert any(isinstance(message, Ack) for _, message in rig.sent())


# --- keys -----------------------------------------------------------------------------------------------------

A, B, C = bytes(16), bytes([1]) * 24, bytes([2]) * 32


def test_keyring_operations_match_memberlist():
    ring = Keyring((A,)).add(B).add(C).add(B)
    assert ring.keys == (A, B, C)
    assert ring.use(C).keys == (C, A, B)
    assert ring.use(C).primary == C
    assert ring.remove(B).keys == (A, C)
    assert ring.remove(bytes([9]) * 16) == ring


@pytest.mark.parametrize(
    ("act", "text"),
    [
        (lambda ring: ring.add(b"short"), "key size must be 16, 24 or 32 bytes"),
        (lambda ring: ring.use(B), "Requested key is not in the keyring"),
        (lambda ring: ring.remove(A), "Removing the primary key is not allowed"),
        (lambda ring: Keyring(()), "Empty primary key not allowed"),
        (lambda ring: Keyring(tuple(n.to_bytes(16, "big") for n in range(KEYS_MAX))).add(C), "at most 256 keys"),
    ],
)
def test_key_operation_errors_match_memberlist(act, text):
    with pytest.raises(KeyringError, match=text):
        act(Keyring((A,)))


def test_name_claims_do_not_starve_probes():
    rig = Rig(peer_count=2)
    rig.tell(Alive(1, "n", bytes((10, 0, 0, 8)), 1, b"id:", LAN.versions))
    probed_nodes = []
    for _ in range(12):
        rig.tell(Alive(9, "n", bytes((10, 0, 0, 9)), 1, b"id:", LAN.versions))
        [(_, ping)], _ = rig.until(Ping)
        probed_nodes.append(ping.node)
        rig.tell(Ack(ping.sequence_number))
        rig.drop_broadcasts()
    assert probed_nodes.count("n") >= 6
    assert set(probed_nodes) == {"n", "n0", "n1"}


def test_ack_from_old_address_cancels_move():
    rig = Rig()
    rig.tell(Alive(1, "n", bytes((10, 0, 0, 8)), 1, b"id:", LAN.versions))
    rig.tell(Alive(9, "n", bytes((10, 0, 0, 9)), 1, b"id:", LAN.versions))
    [(address, ping)], _ = rig.until(Ping)
    assert address == ("10.0.0.8", 1)
    rig.tell(Ack(ping.sequence_number))
    rig.tell(Suspect(1, "n", "x"))
    assert rig.swim.node("n").address == "10.0.0.8"
