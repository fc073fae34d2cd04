"""What holds of the gossip cores for any sequence of inputs."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pyconsul_agent.serf.coalesce import Coalescer
from pyconsul_agent.serf.config import SerfConfig
from pyconsul_agent.serf.core import Serf
from pyconsul_agent.structs.member import Member, MemberEvent, MemberEventKind, MemberStatus, UserEvent
from pyconsul_agent.swim.broadcast import TransmitLimitedQueue
from pyconsul_agent.swim.config import LAN
from pyconsul_agent.swim.core import Swim
from pyconsul_agent.swim.suspicion import Suspicion
from pyconsul_agent.swim.timing import NANOSECONDS_PER_SECOND, retransmit_limit
from pyconsul_agent.wire.gossip import Alive, Dead, NodeState, Ping, Suspect, UserMessage, encode_message
from pyconsul_agent.wire.serf import JoinIntent, LeaveIntent, Query, UserEventMessage, decode, encode

NAMES = st.sampled_from(["me", "a", "b", "c"])
NUMBERS = st.integers(0, 5) | st.just(2**32 - 1)
ADDRESSES = st.sampled_from([bytes((10, 0, 1, 1)), bytes((10, 0, 1, 2)), bytes((10, 0, 0, 1))])
LTIMES = st.integers(0, 8) | st.just(2**64 - 1)
MESSAGES = (
    st.builds(lambda i, n, a: Alive(i, n, a, 8301, None, LAN.versions), NUMBERS, NAMES, ADDRESSES)
    | st.builds(Suspect, NUMBERS, NAMES, NAMES)
    | st.builds(Dead, NUMBERS, NAMES, NAMES)
    | st.builds(lambda n: Ping(1, n), NAMES)
    | st.builds(lambda t, n: UserMessage(encode(JoinIntent(ltime=t, node=n))), LTIMES, NAMES)
    | st.builds(
        lambda t, n, p: UserMessage(encode(LeaveIntent(ltime=t, node=n, prune=p))), LTIMES, NAMES, st.booleans()
    )
)
STEPS = st.lists(MESSAGES | st.sampled_from([0.2, 1.0, 4.0, 35.0]), max_size=40)


class CheckedMember:
    """A member, and what must hold of it after every input."""

    def __init__(self):
        rng = random.Random(1)
        self.now = 100.0
        self.serf = Serf(SerfConfig(), name="me", tags={}, rng=rng)
        self.swim = Swim(LAN, name="me", advertise=("10.0.0.1", 8301), delegate=self.serf, rng=rng)
        self.serf.start(self.now)
        self.swim.start(self.now)
        self.known = {}
        self.settle()

    def settle(self):
        while True:
            effects, serf_effects = self.swim.take(), self.serf.take()
            if not effects and not serf_effects:
                return self.check()
            for effect in effects:
                self.serf.handle(effect, self.now)

    def step(self, step):
        if isinstance(step, float):
            end = self.now + step
            while (deadline := min(self.swim.next_deadline(self.now), self.serf.next_deadline(self.now))) <= end:
                self.now = max(self.now, deadline)
                self.swim.tick(self.now)
                self.serf.tick(self.now)
                self.settle()
            self.now = end
        else:
            self.swim.receive([(encode_message(step), ("10.0.1.9", 8301))], self.now)
            self.settle()

    def check(self):
        members, nodes = self.swim._members, {node.name: node for node in self.swim.nodes()}
        assert nodes["me"].state == NodeState.ALIVE  # we live, whatever others say
        assert self.serf.member("me").status is MemberStatus.ALIVE
        assert sorted(members.ring) == sorted(nodes)
        assert members.suspicions.keys() == {name for name, node in nodes.items() if node.state == NodeState.SUSPECT}
        for name, node in nodes.items():
            before = self.known.get(name)
            if before is not None and before.endpoint == node.endpoint:
                assert node.incarnation >= before.incarnation
            member = self.serf.member(name)
            if not node.is_gone and node.incarnation:
                assert member is not None
                assert member.status in (MemberStatus.ALIVE, MemberStatus.LEAVING)
                assert member.address == node.address
        assert set(members.gone.values()) <= {name for name, node in nodes.items() if node.is_gone}
        self.known = nodes


@pytest.mark.gate
@settings(max_examples=60, deadline=None)
@given(STEPS)
def test_arbitrary_messages_keep_membership_invariants(steps):
    member = CheckedMember()
    for step in steps:
        member.step(step)


@pytest.mark.gate
@settings(max_examples=100, deadline=None)
@given(
    st.lists(st.tuples(st.binary(min_size=1, max_size=60), st.sampled_from(["", "a", "b"])), max_size=20),
    st.integers(1, 4),
    st.integers(0, 200),
    st.integers(10, 200),
)
def test_broadcasts_respect_retransmit_and_packet_limits(messages, mult, nodes, limit):
    queue = TransmitLimitedQueue(mult)
    for data, name in messages:
        queue.queue(data, name=name)
    queued = queue.messages()
    send_counts = {}
    for _ in range(2000):
        packet = queue.get(2, limit, nodes)
        if not packet:
            break
        assert sum(2 + len(data) for data in packet) <= limit
        for data in packet:
            send_counts[data] = send_counts.get(data, 0) + 1
    often = max(1, retransmit_limit(mult, nodes))
    for data in set(queued):
        fits = len(data) + 2 <= limit
        assert send_counts.get(data, 0) == (often * queued.count(data) if fits else 0)


@given(
    st.integers(0, 6),
    st.lists(st.sampled_from("abcdefgh"), max_size=12),
    st.floats(0, 50),
)
def test_suspicion_timeout_is_bounded_and_shrinks_on_confirmation(needed, suspectors, started):
    min_timeout, max_timeout = 4 * NANOSECONDS_PER_SECOND, 24 * NANOSECONDS_PER_SECOND
    suspicion = Suspicion("a", needed, min_timeout, max_timeout, started)
    before = suspicion.deadline
    for name in suspectors:
        is_new = suspicion.confirm(name)
        assert suspicion.deadline <= before + 1e-9
        assert is_new or suspicion.deadline == before
        before = suspicion.deadline
        assert 4.0 - 1e-6 <= before - started <= 24.0 + 1e-6
    assert suspicion.confirmations == min(needed, len(set(suspectors) - {"a"}))
    suspicion.shorten_timeout(min_timeout)
    assert abs(suspicion.deadline - started - 4.0) < 1e-6


MEMBER_EVENTS = st.builds(
    lambda kind, name: MemberEvent(kind, Member(name=name, address="10.0.0.1", port=1)),
    st.sampled_from(MemberEventKind), st.sampled_from("abc"),
)  # fmt: skip
USER_EVENTS = st.builds(UserEvent, st.integers(1, 4), st.sampled_from("xy"), st.just(b""), st.booleans())


@pytest.mark.gate
@given(st.lists(st.tuples(MEMBER_EVENTS | USER_EVENTS, st.sampled_from([0.0, 0.4, 1.5])), max_size=30))
def test_coalesced_events_give_same_final_state(steps):
    now, delivered, all_events = 0.0, [], []
    coalescer = Coalescer(3.0, 1.0, 3.0, 1.0)
    for event, pause in steps:
        all_events.append(event)
        delivered += coalescer.apply([event], now)
        deadline = coalescer.next_deadline()
        assert deadline is None or now <= deadline <= now + 1.0
        now += pause
    delivered += coalescer.flush(now + 10.0)
    assert coalescer.next_deadline() is None
    for name in "abc":
        last = [event for event in all_events if isinstance(event, MemberEvent) and event.member.name == name][-1:]
        matching = [event for event in delivered if isinstance(event, MemberEvent) and event.member.name == name]
        if last and last[0].kind is not MemberEventKind.REAP:
            assert matching[-1].kind is last[0].kind
        assert len(matching) <= len([e for e in all_events if isinstance(e, MemberEvent) and e.member.name == name])
    single = [event for event in all_events if isinstance(event, UserEvent) and not event.coalesce]
    assert [event for event in delivered if isinstance(event, UserEvent) and not event.coalesce] == single
    for name in "xy":
        times = [event.lamport_time for event in all_events if isinstance(event, UserEvent) and event.name == name]
        matching = [event.lamport_time for event in delivered if isinstance(event, UserEvent) and event.name == name]
        assert max(times, default=0) == max(matching, default=0)


@pytest.mark.gate
@given(st.lists(st.tuples(st.integers(0, 700), st.sampled_from("xyz")), max_size=60))
def test_user_event_is_delivered_at_most_once(events):
    serf = Serf(SerfConfig(), name="me", tags={}, rng=random.Random(1))
    delivered = []
    for ltime, name in events:
        serf.receive(encode(UserEventMessage(ltime=ltime, name=name)), 1.0)
        delivered += [(event.lamport_time, event.name) for event in serf.take() if isinstance(event, UserEvent)]
    assert len(delivered) == len(set(delivered))


def test_query_carries_filters():
    from pyconsul_agent.wire.serf import NodeFilter, TagFilter, decode_filter

    member = CheckedMember()
    filters = (NodeFilter(names=("a", "b")), TagFilter(tag="role", expression="^web"))
    member.serf.ask("up", b"", member.now, timeout_s=5.0, filters=filters)
    (data,) = member.serf.get_broadcasts(3, 1400)
    query = decode(data)
    assert isinstance(query, Query)
    assert tuple(map(decode_filter, query.filters)) == filters
    member.settle()
    assert not any(type(effect).__name__ == "QueryReceived" for effect in member.serf.take())
