"""The prologue of every call: who answers, how long is waited, what the reply says of the leader."""

import asyncio
import random

import pytest

from pyconsul_agent.errors import LeadershipLost, NoLeader, NoPathToDatacenter, NotLeader, RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.server.calls.dispatch import Dispatcher
from pyconsul_agent.server.calls.forward import Forwarder, LeaderNotTracked
from pyconsul_agent.server.calls.write_gate import WriteGate
from pyconsul_agent.server.protocols import Endpoint, unguarded_handler
from pyconsul_agent.server.reads.consistency import Consistency, LeaderWait
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.methods import (
    KVS_APPLY,
    KVS_GET,
    OPERATOR_SERVER_HEALTH,
    SESSION_RENEW,
    STATUS_LEADER,
    STATUS_PING,
    Empty,
)
from pyconsul_agent.structs.operator import AutopilotHealthReply
from pyconsul_agent.structs.requests import (
    DCSpecificRequest,
    IndexedDirEntries,
    IndexedSessions,
    KeyRequest,
    KVSRequest,
    SessionSpecificRequest,
)
from pyconsul_agent.wire import msgpack
from tests.support.memory_net import run
from tests.unit.server.readiness_support import Ready

PEER = ("127.0.0.2", 40000)


class Leadership:
    def __init__(self, *, is_leader=False, address="", contact=None, lease=True):
        self.is_leader = is_leader
        self.leader_address = address
        self.last_contact_s = contact
        self.lease = lease
        self.verified = 0
        self.verify_error = None

    @property
    def lease_valid(self):
        return self.is_leader and self.lease

    async def verify(self):
        self.verified += 1
        if self.verify_error is not None:
            raise self.verify_error


def as_leader(**options):
    return Leadership(is_leader=True, address="10.0.0.1:8300", contact=0.0, **options)


def as_follower(address="10.0.0.2:8300", contact=0.025):
    return Leadership(address=address, contact=contact)


def closed_gate():
    gate = WriteGate()
    gate.is_closed = True
    return gate


class Forwards:
    """Answers in turn what it was given: bytes, or an error to raise. Remembers what was sent."""

    def __init__(self, *answers):
        self.answers = list(answers)
        self.sent = []

    def _next(self):
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def to_leader(self, name, body):
        self.sent.append(("leader", name, body))
        return self._next()

    async def to_datacenter(self, datacenter, name, body, timeout_s=0.0):
        self.sent.append((datacenter, name, body))
        return self._next()

    def server_count(self, datacenter):
        return 3


class Server:
    """A dispatcher with a few endpoints that count their runs."""

    def __init__(self, leadership, *answers, **options):
        self.runs = []
        self.leadership = leadership
        self.forwards = Forwards(*(answers or (RPCError("nobody was to be asked"),)))
        self.on_run = lambda: None
        endpoints = [
            self.endpoint(KVS_GET, IndexedDirEntries(index=42)),
            self.endpoint(KVS_APPLY, True),
            self.endpoint(SESSION_RENEW, IndexedSessions()),
            self.endpoint(OPERATOR_SERVER_HEALTH, AutopilotHealthReply()),
            self.endpoint(STATUS_LEADER, "10.0.0.1:8300"),
            self.endpoint(STATUS_PING, Empty()),
        ]
        self.wait = LeaderWait(random.Random(1))
        ready = options.pop("consistent_ready", lambda: True)
        self.dispatcher = Dispatcher(
            endpoints,
            Consistency(leadership, ready, self.wait),
            self.forwards,
            self.wait,
            Ready(),
            guard=unguarded_handler,
            datacenter="dc1",
            **options,
        )

    def endpoint(self, method, reply):
        async def answer(request):
            self.runs.append((method.name, request))
            self.on_run()
            return reply

        return Endpoint(method, answer)

    async def time_call(self, call):
        """(reply or error, seconds)"""
        loop = asyncio.get_running_loop()
        started = loop.time()
        try:
            return await call, loop.time() - started
        except RPCError as error:
            return error, loop.time() - started


GET = KeyRequest(datacenter="dc1", key=b"a")
PUT = KVSRequest(datacenter="dc1", op="set")
ENTRIES = msgpack.encode(IndexedDirEntries(index=7, known_leader=True))


def call(server, method, request):
    return run(server.time_call(server.dispatcher.call(method, request)))


def serve(server, name, body):
    return run(server.time_call(server.dispatcher.serve(name, body, PEER)))


def test_leader_handles_request_locally():
    server = Server(as_leader())
    reply, elapsed_s = call(server, KVS_GET, GET)
    assert reply == IndexedDirEntries(index=42, known_leader=True)
    assert elapsed_s == 0
    assert server.leadership.verified == 0
    assert server.runs == [("KVS.Get", GET)]


def test_datacenter_defaults_to_local():
    assert call(Server(as_leader()), KVS_GET, replace(GET, datacenter=""))[0].index == 42


def test_follower_forwards_raw_bytes_to_leader():
    server = Server(as_follower(), ENTRIES)
    body = msgpack.encode({"Datacenter": "dc1", "Key": "a", "FromTheFuture": 1})
    assert serve(server, "KVS.Get", body)[0] == ENTRIES
    assert server.forwards.sent == [("leader", "KVS.Get", body)]
    assert server.runs == []


def test_follower_forwards_local_call_and_decodes_reply():
    server = Server(as_follower(), ENTRIES)
    assert call(server, KVS_GET, GET)[0] == IndexedDirEntries(index=7, known_leader=True)
    assert server.forwards.sent == [("leader", "KVS.Get", msgpack.encode(GET))]


def test_malformed_leader_reply_is_error():
    assert "codec.decoder: " in str(call(Server(as_follower(), b"\x01"), KVS_GET, GET)[0])


def test_stale_read_for_other_datacenter_is_forwarded_not_served_locally():
    server = Server(as_leader(), ENTRIES)
    call(server, KVS_GET, replace(GET, datacenter="dc2", allow_stale=True))
    assert server.forwards.sent[0][:2] == ("dc2", "KVS.Get")
    assert server.runs == []


def test_unknown_datacenter_is_error():
    error, _ = call(Server(as_leader(), NoPathToDatacenter()), STATUS_LEADER, DCSpecificRequest(datacenter="dc9"))
    assert str(error) == "No path to datacenter"


def test_datacenter_methods_are_not_forwarded_to_leader():
    server = Server(as_follower())
    assert call(server, STATUS_LEADER, DCSpecificRequest(datacenter="dc1"))[0] == "10.0.0.1:8300"


def test_local_methods_need_no_leader():
    assert call(Server(Leadership()), STATUS_PING, Empty())[0] == Empty()


# --- stale reads ----------------------------------------------------------------------------------------------


def test_follower_serves_stale_reads_with_last_contact():
    reply, elapsed_s = call(Server(as_follower(contact=0.025)), KVS_GET, replace(GET, allow_stale=True))
    assert reply == IndexedDirEntries(index=42, known_leader=True, last_contact=duration(0.025))
    assert elapsed_s == 0


def test_stale_reads_work_without_leader():
    reply, _ = call(Server(as_follower(address="", contact=9.0)), KVS_GET, replace(GET, allow_stale=True))
    assert (reply.known_leader, reply.last_contact) == (False, duration(9.0))


def test_stale_read_fails_before_first_leader_contact():
    error, elapsed_s = call(Server(Leadership(), NoLeader()), KVS_GET, replace(GET, allow_stale=True))
    assert str(error) == "No cluster leader"
    assert elapsed_s >= 7


def test_stale_flag_does_not_apply_to_writes():
    server = Server(as_follower(), b"\xc3")
    call(server, KVS_APPLY, PUT)
    assert server.forwards.sent[0][0] == "leader"


# --- no leader ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("method", "request_"), [(KVS_GET, GET), (KVS_APPLY, PUT)], ids=["read", "write"])
def test_leaderless_call_fails_after_hold_timeout(method, request_):
    error, elapsed_s = call(Server(Leadership(), NoLeader()), method, request_)
    assert str(error) == "No cluster leader"
    assert 7.0 <= elapsed_s <= 7.0 + 7.0 / 16 + 0.01


def test_leaderless_call_succeeds_as_soon_as_leader_is_elected():
    server = Server(Leadership(), NoLeader(), NoLeader(), ENTRIES)
    reply, elapsed_s = call(server, KVS_GET, GET)
    assert reply.index == 7
    assert 0 < elapsed_s < 1


def test_becoming_leader_ends_the_wait():
    leadership = Leadership()
    server = Server(leadership, NoLeader())

    async def main():
        asyncio.get_running_loop().call_later(2.0, lambda: setattr(leadership, "is_leader", True))
        return await server.time_call(server.dispatcher.call(KVS_GET, GET))

    reply, elapsed_s = run(main())
    assert reply.known_leader
    assert 2.0 <= elapsed_s < 2.5


def test_leader_notification_ends_wait_immediately():
    leadership = Leadership()
    server = Server(leadership, NoLeader())

    def elected():
        leadership.is_leader = True
        server.wait.wake_waiters()

    async def main():
        asyncio.get_running_loop().call_later(2.0, elected)
        return await asyncio.gather(*(server.time_call(server.dispatcher.call(KVS_GET, GET)) for _ in range(20)))

    for reply, elapsed_s in run(main()):
        assert reply.known_leader
        assert 2.0 <= elapsed_s < 2.001


def test_leader_change_during_forwarding_is_not_missed():
    leadership = as_follower()
    server = Server(leadership)

    async def to_leader(name, body):
        leadership.is_leader = True
        server.wait.wake_waiters()
        raise NoLeader

    server.forwards.to_leader = to_leader
    reply, elapsed_s = call(server, KVS_GET, GET)
    assert (reply.index, elapsed_s) == (42, 0)


def test_blocking_query_moves_to_new_leader():
    leadership = as_follower()
    server = Server(leadership)

    async def silent(name, body):
        await asyncio.sleep(600)

    def elected():
        leadership.is_leader = True
        server.wait.set_leader("10.0.0.1:8300")

    async def main():
        loop, server.forwards.to_leader = asyncio.get_running_loop(), silent
        loop.call_later(10, server.wait.set_leader, "")
        loop.call_later(20, elected)
        return await server.time_call(server.dispatcher.call(KVS_GET, replace(GET, min_query_index=41)))

    reply, elapsed_s = run(main())
    assert (reply.index, round(elapsed_s), server.wait.forwarded) == (42, 20, {})


def test_call_fails_after_hold_timeout_if_leader_is_unknown_to_gossip():
    error, elapsed_s = call(Server(as_follower(), LeaderNotTracked()), KVS_GET, GET)
    assert str(error) == "Raft leader not found in server lookup mapping"
    assert elapsed_s >= 7


def test_leaving_server_does_not_hold_calls():
    error, elapsed_s = call(Server(as_leader(), write_gate=closed_gate()), KVS_APPLY, PUT)
    assert str(error) == "No cluster leader"
    assert elapsed_s == 0


def test_leaving_server_still_serves_stale_reads():
    server = Server(as_follower(), write_gate=closed_gate())
    assert call(server, KVS_GET, replace(GET, allow_stale=True))[0].index == 42


def test_leave_aborts_wait_for_leader():
    gate = WriteGate()
    server = Server(Leadership(), NoLeader(), write_gate=gate)

    async def main():
        asyncio.get_running_loop().call_later(1.0, setattr, gate, "is_closed", True)
        return await server.time_call(server.dispatcher.call(KVS_GET, GET))

    assert run(main())[1] < 1.5


@pytest.mark.parametrize(
    ("text", "method", "request_", "tries"),
    [
        ("rpc error making call: No cluster leader", KVS_APPLY, PUT, 2),
        ("rpc error making call: EOF", KVS_GET, GET, 2),
        ("rpc error making call: EOF", KVS_APPLY, PUT, 1),
        ("rpc error making call: Must provide key", KVS_GET, GET, 1),
        ("rpc error making call: leadership lost while committing log", KVS_APPLY, PUT, 1),
    ],
)
def test_only_safe_forwarding_failures_are_retried(text, method, request_, tries):
    success_reply = ENTRIES if method is KVS_GET else b"\xc3"
    server = Server(as_follower(), RPCError(text), success_reply)
    outcome, _ = call(server, method, request_)
    assert len(server.forwards.sent) == tries
    assert isinstance(outcome, RPCError) is (tries == 1)
    if tries == 1:
        assert str(outcome) == text


# --- what a leader must prove ---------------------------------------------------------------------------------


def test_default_read_without_lease_is_confirmed_by_a_quorum():
    server = Server(as_leader(lease=False))
    assert call(server, KVS_GET, GET)[0].index == 42
    assert server.leadership.verified == 1


def test_lease_is_checked_after_response_is_computed():
    leadership = as_leader()
    server = Server(leadership)
    server.on_run = lambda: setattr(leadership, "lease", False)
    call(server, KVS_GET, GET)
    assert leadership.verified == 1


@pytest.mark.parametrize("error", [LeadershipLost(), NotLeader()])
def test_read_is_forwarded_to_new_leader_if_verification_fails(error):
    leadership = as_leader(lease=False)
    leadership.verify_error = error
    server = Server(leadership, ENTRIES)
    server.on_run = lambda: leadership.__dict__.update(is_leader=True)

    async def main():
        loop = asyncio.get_running_loop()
        loop.call_later(0.001, lambda: leadership.__dict__.update(is_leader=False, leader_address="10.0.0.2:8300"))
        return await server.time_call(server.dispatcher.call(KVS_GET, GET))

    reply, _ = run(main())
    assert reply.index == 7
    assert server.forwards.sent[0][0] == "leader"


def test_deposed_leader_without_successor_returns_no_leader_error():
    leadership = as_leader(lease=False)
    leadership.verify_error = LeadershipLost()
    error, elapsed_s = call(Server(leadership), KVS_GET, GET)
    assert str(error) == "No cluster leader"
    assert elapsed_s >= 7


def test_leader_without_lease_serves_stale_read():
    server = Server(as_leader(lease=False))
    assert call(server, KVS_GET, replace(GET, allow_stale=True))[0].index == 42
    assert server.leadership.verified == 0


def test_write_skips_leader_verification():
    server = Server(as_leader(lease=False))
    assert call(server, KVS_APPLY, PUT)[0] is True
    assert server.leadership.verified == 0


def test_consistent_read_is_verified_before_it_runs():
    server = Server(as_leader())
    server.on_run = lambda: server.runs.append(server.leadership.verified)
    call(server, KVS_GET, replace(GET, require_consistent=True))
    assert server.runs[-1] == 1


def test_consistent_read_that_cannot_be_verified_fails():
    server = Server(as_leader())
    server.leadership.verify_error = LeadershipLost()
    error, _ = call(server, KVS_GET, replace(GET, require_consistent=True))
    assert str(error) == "No cluster leader"
    assert server.runs == []


@pytest.mark.parametrize(
    ("text", "method", "attempts"),
    [
        ("rpc error getting client: failed to get conn: connection refused", KVS_APPLY, 3),
        ("rpc error making call: No cluster leader: the server is stopping", KVS_APPLY, 3),
        ("rpc error making call: EOF", KVS_GET, 3),
        ("rpc error making call: EOF", KVS_APPLY, 1),
        ("rpc error making call: No cluster leader", KVS_GET, 3),
        ("rpc error making call: leadership lost while committing log", KVS_APPLY, 1),
    ],
)
def test_each_server_of_another_datacenter_is_tried_once_if_that_is_safe(text, method, attempts):
    server = Server(as_leader(), RPCError(text))
    error, elapsed_s = call(server, method, replace(GET if method.is_read else PUT, datacenter="dc2"))
    assert (str(error), elapsed_s, len(server.forwards.sent)) == (text, 0, attempts)


def test_datacenter_without_a_leader_is_reported_after_one_hold_timeout():
    async def hold_and_fail(*_):
        await asyncio.sleep(7)
        raise RPCError("rpc error making call: No cluster leader")

    server = Server(as_leader())
    server.forwards.to_datacenter = hold_and_fail
    error, elapsed_s = call(server, KVS_GET, replace(GET, datacenter="dc2"))
    assert (str(error), elapsed_s) == ("rpc error making call: No cluster leader", pytest.approx(7))


def test_consistent_read_waits_for_startup_barrier():
    error, elapsed_s = call(
        Server(as_leader(), consistent_ready=lambda: False), KVS_GET, replace(GET, require_consistent=True)
    )
    assert str(error) == "Not ready to serve consistent reads"
    assert elapsed_s >= 7


def test_default_read_waits_for_new_leader_startup_barrier():
    ready = []
    server = Server(as_leader(), consistent_ready=lambda: bool(ready))

    async def main():
        asyncio.get_running_loop().call_later(1.0, ready.append, True)
        return await server.time_call(server.dispatcher.call(KVS_GET, GET))

    reply, elapsed_s = run(main())
    assert reply.index == 42
    assert 1.0 <= elapsed_s < 1.5
    assert len(server.runs) == 1


def test_read_is_rerun_after_reelection_barrier():
    # It blocked while this server was deposed and elected again: the lease is good, the state may be old.
    ready = [True]
    server = Server(as_leader(), consistent_ready=lambda: bool(ready))

    def depose():
        if len(server.runs) == 1:
            ready.clear()
            asyncio.get_running_loop().call_later(0.1, ready.append, True)

    server.on_run = depose
    assert call(server, KVS_GET, GET)[0].index == 42
    assert len(server.runs) == 2


def test_read_is_forwarded_if_leader_is_deposed_mid_query():
    leadership = as_leader()
    server = Server(leadership, ENTRIES)

    def depose():
        leadership.__dict__.update(is_leader=False, leader_address="10.0.0.2:8300")
        raise NotLeader

    server.on_run = depose
    assert call(server, KVS_GET, GET)[0].index == 7
    assert server.forwards.sent[0][0] == "leader"


def test_stale_read_skips_startup_barrier():
    server = Server(as_leader(), consistent_ready=lambda: False)
    assert call(server, KVS_GET, replace(GET, allow_stale=True))[1] == 0


def test_server_health_forces_consistent_read():
    server = Server(as_leader())
    call(server, OPERATOR_SERVER_HEALTH, DCSpecificRequest(allow_stale=True))
    assert server.leadership.verified == 1
    server = Server(as_follower(), msgpack.encode(AutopilotHealthReply()))
    serve(server, "Operator.ServerHealth", msgpack.encode(DCSpecificRequest(allow_stale=True)))
    forwarded = msgpack.decode(DCSpecificRequest, server.forwards.sent[0][2])
    assert (forwarded.allow_stale, forwarded.require_consistent) == (False, True)


# --- replies and texts ----------------------------------------------------------------------------------------


def test_session_renew_omits_leader_metadata():
    reply, _ = call(Server(as_leader()), SESSION_RENEW, SessionSpecificRequest())
    assert (reply.index, reply.known_leader) == (1, False)


def test_served_call_returns_msgpack_encoded_reply():
    reply, _ = serve(Server(as_leader()), "KVS.Get", msgpack.encode(GET))
    assert msgpack.decode(IndexedDirEntries, reply) == IndexedDirEntries(index=42, known_leader=True)
    assert serve(Server(as_leader()), "Status.Ping", b"\x80")[0] == b"\x80"
    assert serve(Server(as_leader()), "KVS.Apply", msgpack.encode(PUT))[0] == b"\xc3"


@pytest.mark.parametrize(
    ("name", "body", "text"),
    [
        ("KVS.Nope", b"\x80", "rpc: can't find method KVS.Nope"),
        ("Foo.Bar", b"\x80", "rpc: can't find service Foo.Bar"),
        ("FooBar", b"\x80", "rpc: service/method request ill-formed: FooBar"),
        ("KVS.Get", b"\xa3abc", "codec.decoder: Only encoded map or array can be decoded into a struct."),
        ("KVS.Get", msgpack.encode({"Key": 1}), "codec.decoder: "),
    ],
)
def test_malformed_calls_are_rejected(name, body, text):
    error, _ = serve(Server(as_leader()), name, body)
    assert str(error).startswith(text)


# --- forwarder ------------------------------------------------------------------------------------------------

LEADER = ServerAddress("srv2", "10.0.0.2", 8300, "dc1")
REMOTE = ServerAddress("far1", "10.2.0.1", 8300, "dc2")


class Pool:
    def __init__(self, error=None):
        self.error = error
        self.calls = []

    def open_session(self, server):
        return None

    async def reach(self, servers):
        return servers[0]

    async def call_raw(self, server, name, body, timeout_s=0.0, *, is_shared):
        self.calls.append((server, name, body))
        if self.error:
            raise self.error
        return b"\x80"


class Lookup:
    def __init__(self):
        self.failures = []

    def server_at(self, address):
        return LEADER if address == "10.0.0.2:8300" else None

    def has_datacenter(self, datacenter):
        return datacenter in ("dc2", "dc3")

    def routes(self, datacenter):
        return [REMOTE] if datacenter == "dc2" else []

    def failed(self, server):
        self.failures.append(server)


def test_forwarder_routes_to_leader_and_remote_datacenter():
    pool, lookup = Pool(), Lookup()
    forwarder = Forwarder(pool, as_follower(), lookup)
    run(forwarder.to_leader("KVS.Get", b"body"))
    run(forwarder.to_datacenter("dc2", "KVS.Get", b"body"))
    assert pool.calls == [(LEADER, "KVS.Get", b"body"), (REMOTE, "KVS.Get", b"body")]


@pytest.mark.parametrize(
    ("address", "text"),
    [("", "No cluster leader"), ("10.0.0.9:8300", "Raft leader not found in server lookup mapping")],
)
def test_forwarder_fails_without_leader(address, text):
    with pytest.raises(RPCError) as caught:
        run(Forwarder(Pool(), as_follower(address=address), Lookup()).to_leader("KVS.Get", b""))
    assert str(caught.value) == text


@pytest.mark.parametrize(
    ("datacenter", "text"),
    [("dc3", "Remote DC has no server currently reachable"), ("dc9", "No path to datacenter")],
)
def test_forwarder_fails_without_route(datacenter, text):
    with pytest.raises(RPCError) as caught:
        run(Forwarder(Pool(), as_follower(), Lookup()).to_datacenter(datacenter, "KVS.Get", b""))
    assert str(caught.value) == text


def test_forwarder_reports_failed_remote_server():
    lookup = Lookup()
    with pytest.raises(RPCError):
        run(Forwarder(Pool(RPCError("x")), as_follower(), lookup).to_datacenter("dc2", "KVS.Get", b""))
    assert lookup.failures == [REMOTE]


def test_fast_reads_require_ready_non_leaving_leader_with_lease():
    def answers_reads(leadership, **options):
        return Server(leadership, **options).dispatcher.can_serve_reads(stale=False)

    assert answers_reads(as_leader())
    assert not answers_reads(as_leader(lease=False))
    assert not answers_reads(as_follower())
    assert not answers_reads(as_leader(), consistent_ready=lambda: False)
    assert not answers_reads(as_leader(), write_gate=closed_gate())


@pytest.mark.parametrize(
    ("change", "runs_here", "least_s", "most_s"),
    [("ready", True, 1, 1.01), ("deposed", False, 1, 1.5), ("nothing", True, 7, 7.5)],
)
def test_write_waits_for_the_first_steps_of_a_new_leader(change, runs_here, least_s, most_s):
    async def main():
        def happen():
            if change == "ready":
                ready.append(True)
            elif change == "deposed":
                server.leadership.is_leader = False
            server.wait.wake_waiters()

        ready = []
        server = Server(as_leader(), msgpack.encode(True), consistent_ready=lambda: bool(ready))
        assert not server.dispatcher.can_serve_writes()
        asyncio.get_running_loop().call_later(1, happen)
        reply, took_s = await server.time_call(server.dispatcher.call(KVS_APPLY, PUT))
        assert reply is True and (bool(server.runs), bool(server.forwards.sent)) == (runs_here, not runs_here)
        assert least_s <= took_s <= most_s

    run(main())
