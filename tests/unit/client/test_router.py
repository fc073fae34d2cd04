"""A client agent's servers: their order, and which calls are made again."""

import asyncio
import random
from functools import partial
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.client.router import Router
from pyconsul_agent.client.server_list import ServerList
from pyconsul_agent.errors import NoServers, RPCError, RPCRateExceeded
from pyconsul_agent.primitives.rate import TokenBucket
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.structs.history import ChangesRequest
from pyconsul_agent.structs.methods import HISTORY_CHANGES, KVS_APPLY, KVS_GET, STATUS_PING, Empty
from pyconsul_agent.structs.requests import IndexedDirEntries, KeyRequest, KVSRequest
from tests.support.memory_net import Clock, Recorder, run


def server(number):
    return ServerAddress(f"srv{number}", f"10.0.0.{number}", 8300, "dc1")


ONE, TWO, THREE = server(1), server(2), server(3)


def make_server_list(*servers, seed=1):
    result = ServerList(random.Random(seed))
    for server in servers:
        result.add(server)
    return result


def test_new_server_is_appended_to_list():
    servers = make_server_list(ONE, TWO)
    servers.add(THREE)
    assert servers.servers == (ONE, TWO, THREE)
    assert servers.first == ONE


def test_repeated_failure_of_same_server_rotates_list_once():
    servers = make_server_list(ONE, TWO, THREE)
    servers.mark_failed(ONE)
    servers.mark_failed(ONE)  # another call that was under way at the time
    assert servers.servers == (TWO, THREE, ONE)


def test_failed_server_moves_to_end():
    servers = make_server_list(ONE, TWO, THREE)
    servers.mark_failed(TWO)
    assert servers.servers == (ONE, THREE, TWO)


def test_unreachable_server_is_last_resort():
    servers = make_server_list(ONE, TWO, THREE)
    servers.avoid([ONE])
    servers.mark_failed(TWO)
    servers.mark_failed(THREE)
    assert servers.servers == (TWO, THREE, ONE)
    servers.set_order([ONE, THREE, TWO])
    assert servers.servers == (THREE, TWO, ONE)
    servers.remove(TWO.name)
    servers.mark_failed(THREE)
    assert servers.first == ONE


def test_sole_server_is_kept_after_failure():
    servers = make_server_list(ONE)
    servers.mark_failed(ONE)
    assert servers.first == ONE


def test_readdressed_server_keeps_position():
    servers = make_server_list(ONE, TWO)
    moved_server = ServerAddress("srv1", "10.9.9.9", 8300, "dc1")
    servers.add(moved_server)
    assert servers.servers == (moved_server, TWO)


def test_server_removal_is_idempotent():
    servers = make_server_list(ONE, TWO)
    assert servers.remove("srv1") == ONE
    assert servers.remove("srv1") is None
    assert servers.servers == (TWO,)


def test_reordering_keeps_concurrent_changes():
    servers = make_server_list(ONE, TWO, THREE)
    order = [THREE, ONE, TWO]
    servers.remove("srv1")
    servers.add(server(4))
    assert servers.set_order(order)
    assert servers.servers == (THREE, TWO, server(4))


def test_reordering_is_rejected_if_first_server_was_removed():
    servers = make_server_list(ONE, TWO)
    servers.remove("srv2")
    assert not servers.set_order([TWO, ONE])
    assert not servers.set_order([])
    assert servers.servers == (ONE,)


@given(seed=st.integers(), nodes=st.integers(0, 100_000), count=st.integers(0, 7))
def test_rebalance_interval_scales_with_cluster_size(seed, nodes, count):
    after = make_server_list(*(server(i) for i in range(count)), seed=seed).rebalance_after_s(nodes)
    slow = nodes * 0.015625 / count if count else 0
    assert max(120.0, slow) <= after <= max(180.0, slow)


class Pool:
    """Each server answers what `answers` says of it, in turn; the last for ever."""

    def __init__(self, **answers):
        self.answers = {name: list(given) for name, given in answers.items()}
        self.calls = []
        self.forgotten = []

    def open_session(self, server):
        return None

    async def reach(self, servers):
        return servers[0]

    async def call(self, to, method, request, timeout_s=0.0):
        await asyncio.sleep(0.001)
        self.calls.append((to.name, method.name))
        scripted_answers = self.answers.get(to.name, [Empty()])
        answer = scripted_answers.pop(0) if len(scripted_answers) > 1 else scripted_answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer

    def forget(self, server):
        self.forgotten.append(server)


def make_router(pool, *servers, **options):
    router = Router(pool, Clock(), random.Random(1), Recorder(), node_count=lambda: 3, **options)
    for server in servers:
        router.server_joined(server)
    return router


GET = KeyRequest(key=b"a")
OK_REPLY = IndexedDirEntries(index=5)
EOF = RPCError("rpc error making call: EOF")
DIAL_ERROR = RPCError(
    "rpc error getting client: failed to get conn: dial tcp 10.0.0.1:8300: connect: connection refused"
)
NO_LEADER = RPCError("rpc error making call: No cluster leader")
SERVER_ERROR = RPCError("rpc error making call: Must provide node")


def outcome(router, method=KVS_GET, request=GET):
    async def main():
        loop = asyncio.get_running_loop()
        started = loop.time()
        try:
            return SimpleNamespace(reply=await router.call(method, request), waited=loop.time() - started)
        except RPCError as error:
            return SimpleNamespace(error=error, waited=loop.time() - started)

    return run(main())


def test_call_fails_without_servers():
    error = outcome(make_router(Pool())).error
    assert isinstance(error, NoServers)
    assert str(error) == "No known Consul servers"


@pytest.mark.parametrize("call", [(KVS_GET, GET), (KVS_APPLY, KVSRequest())], ids=["read", "write"])
def test_unsent_call_fails_over_immediately(call):
    pool = Pool(srv1=[DIAL_ERROR], srv2=[DIAL_ERROR], srv3=[OK_REPLY])
    result = outcome(make_router(pool, ONE, TWO, THREE), *call)
    assert result.reply == OK_REPLY and result.waited < 0.004


@pytest.mark.parametrize("last", [OK_REPLY, NO_LEADER, DIAL_ERROR], ids=["state", "no state", "down"])
def test_call_without_leader_wait_tries_each_server_once(last):
    pool = Pool(srv1=[NO_LEADER], srv2=[DIAL_ERROR], srv3=[last])
    router = make_router(pool, ONE, TWO, THREE)
    result = outcome(SimpleNamespace(call=partial(router.call, wait_for_leader=False)))
    assert (result.reply if last is OK_REPLY else result.error) is last
    assert [name for name, _ in pool.calls] == ["srv1", "srv2", "srv3"] and result.waited < 0.004


def test_servers_that_refuse_connections_are_tried_once_each():
    pool = Pool(srv1=[DIAL_ERROR], srv2=[DIAL_ERROR])
    assert outcome(make_router(pool, ONE, TWO)).error is DIAL_ERROR
    assert [name for name, _ in pool.calls] == ["srv1", "srv2"]


def test_method_unknown_to_consul_is_tried_on_each_server():
    unknown = RPCError("rpc error making call: rpc: can't find service History.Changes")
    pool = Pool(srv1=[unknown], srv2=[unknown], srv3=[OK_REPLY, unknown])
    router = make_router(pool, ONE, TWO, THREE)
    assert outcome(router, HISTORY_CHANGES, ChangesRequest()).reply == OK_REPLY
    assert outcome(router, HISTORY_CHANGES, ChangesRequest()).error is unknown
    assert outcome(router).error is unknown
    assert "".join(name[-1] for name, _ in pool.calls) == "123" + "312" + "3"


def test_dialing_stops_after_hold_timeout():
    pool = Pool(srv1=[DIAL_ERROR], srv2=[OK_REPLY])
    assert outcome(make_router(pool, ONE, TWO, hold_timeout_s=0.0005)).error is DIAL_ERROR


def test_read_is_retried_on_next_server_after_eof():
    pool = Pool(srv1=[EOF], srv2=[OK_REPLY])
    assert outcome(make_router(pool, ONE, TWO)).reply == OK_REPLY
    assert pool.calls == [("srv1", "KVS.Get"), ("srv2", "KVS.Get")]


def test_write_is_not_retried_after_eof():
    pool = Pool(srv1=[EOF], srv2=[True])
    router = make_router(pool, ONE, TWO)
    assert outcome(router, KVS_APPLY, KVSRequest()).error is EOF
    assert len(pool.calls) == 1
    assert router.servers == (TWO, ONE)


def test_write_is_retried_after_no_leader_error():
    pool = Pool(srv1=[NO_LEADER], srv2=[True])
    assert outcome(make_router(pool, ONE, TWO), KVS_APPLY, KVSRequest()).reply is True


def test_application_error_rotates_servers_without_retry():
    pool = Pool(srv1=[SERVER_ERROR])
    router = make_router(pool, ONE, TWO)
    assert outcome(router).error is SERVER_ERROR
    assert router.servers == (TWO, ONE)


def test_retries_stop_at_hold_timeout():
    pool = Pool(srv1=[NO_LEADER])
    result = outcome(make_router(pool, ONE))
    assert result.error is NO_LEADER
    assert 7.0 <= result.waited < 7.5


def test_rate_limit_refuses_before_sending():
    pool = Pool()
    assert isinstance(outcome(make_router(pool, ONE, admit_call=lambda: False)).error, RPCRateExceeded)
    assert pool.calls == []


def test_departed_or_moved_server_is_removed_from_pool():
    pool = Pool()
    router = make_router(pool, ONE, TWO)
    router.server_left("srv1")
    router.server_left("srv9")
    moved_server = ServerAddress("srv2", "10.9.9.9", 8300, "dc1")
    router.server_joined(moved_server)
    assert router.servers == (moved_server,)
    assert pool.forgotten == [ONE, TWO]


@pytest.mark.parametrize("alive", ["srv1", "srv2", "srv3"])
def test_rebalance_prefers_responsive_server(alive):
    pool = Pool(**{name: [SERVER_ERROR] for name in ("srv1", "srv2", "srv3") if name != alive})
    router = make_router(pool, ONE, TWO, THREE)
    assert run(router.rebalance())
    assert router.servers[0].name == alive
    assert {name for _, name in pool.calls} == {"Status.Ping"}


def test_rebalance_is_noop_when_no_server_responds():
    pool = Pool(srv1=[SERVER_ERROR], srv2=[SERVER_ERROR])
    router = make_router(pool, ONE, TWO)
    assert not run(router.rebalance())
    assert router.servers == (ONE, TWO)
    assert len(pool.calls) == 2


def test_rebalance_runs_every_two_to_three_minutes():
    pool = Pool()
    router = make_router(pool, ONE)
    counts = []

    async def main():
        router.start()
        for pause in (119, 2, 120, 61):
            await asyncio.sleep(pause)
            counts.append(len(pool.calls))
        await router.close()

    run(main())
    assert counts == [0, 1, 1, 2]
    assert pool.calls[0] == ("srv1", STATUS_PING.name)


# --- limit on calls ------------------------------------------------------------------------------------------------


def count_granted(bucket, now, tries=100):
    return sum(bucket.take(now) for _ in range(tries))


def test_bucket_allows_burst_then_refills_at_rate():
    bucket = TokenBucket(2.0, 5, 10.0)
    assert count_granted(bucket, 10.0) == 5
    assert count_granted(bucket, 10.4) == 0
    assert count_granted(bucket, 10.5) == 1
    assert count_granted(bucket, 12.0) == 3
    assert count_granted(bucket, 1000.0) == 5


def test_bucket_handles_unlimited_and_zero_rate():
    assert count_granted(TokenBucket(-1.0, 0, 0.0), 0.0) == 100
    bucket = TokenBucket(0.0, 3, 0.0)
    assert (count_granted(bucket, 0.0), count_granted(bucket, 1e6)) == (3, 0)


def test_bucket_reconfiguration_caps_tokens():
    bucket = TokenBucket(1.0, 10, 0.0)
    bucket.set_limits(1.0, 4, 0.0)
    assert count_granted(bucket, 0.0) == 4
    bucket.set_limits(-1.0, 4, 0.0)
    assert count_granted(bucket, 0.0) == 100
    bucket.set_limits(1.0, 2, 0.0)
    assert count_granted(bucket, 0.0) == 2


def test_bucket_does_not_refill_on_stopped_or_reversed_clock():
    bucket = TokenBucket(1.0, 1, 5.0)
    assert count_granted(bucket, 5.0) == 1
    assert count_granted(bucket, 4.0) == 0
    assert count_granted(bucket, 5.9) == 0
    assert count_granted(bucket, 6.0) == 1
