"""The agent's cache: what is a hit, how it is kept fresh, and that it stays small. In virtual time."""

import asyncio
import random
from itertools import pairwise

import pytest

from pyconsul_agent.acl.resolved import UNRESTRICTED, PermissionRevoked
from pyconsul_agent.agent.cache import reads as caches
from pyconsul_agent.agent.cache.leader_checks import LEADER_READS_MAX
from pyconsul_agent.agent.cache.outages import PROBE_INTERVAL_S
from pyconsul_agent.agent.cache.reads import Cache, cache_key
from pyconsul_agent.agent.cache.table import (
    BYTES_PER_ENTRY,
    IN_USE_S,
    LAST_GET_TTL_S,
    CacheLimits,
    estimate_encoded_size,
)
from pyconsul_agent.budget.cache_budget import BUDGET_BYTES_MAX, CacheBudget
from pyconsul_agent.errors import PermissionDenied, RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import duration
from pyconsul_agent.structs.catalog import ServiceNode
from pyconsul_agent.structs.requests import (
    DatacentersRequest,
    DCSpecificRequest,
    IndexedServiceNodes,
    IndexedServices,
    PreparedQueryExecuteRequest,
    PreparedQueryExecuteResponse,
    QuerySource,
    ServiceSpecificRequest,
)
from pyconsul_agent.wire.msgpack import encode
from tests.unit.interfaces.http.bench import SilentLog
from tests.unit.server.blocking_support import run

WEB = ServiceSpecificRequest(datacenter="dc1", service_name="web", use_cache=True)
DATACENTERS = DatacentersRequest(use_cache=True)


class Clock:
    def monotonic(self):
        return asyncio.get_running_loop().time()


class Servers:
    """Answers service nodes at `index`; a question about an index that has not passed waits."""

    def __init__(self):
        self.index = 5
        self.padding = ""
        self.error = None
        self.asked = []
        self.under_way = 0
        self.changed = asyncio.Event()

    def write(self, index):
        self.index = index
        self.wake()

    def wake(self):
        event, self.changed = self.changed, asyncio.Event()
        event.set()

    async def call(self, method, request):
        self.asked.append((asyncio.get_running_loop().time(), request))
        self.under_way += 1
        try:
            if 0 < request.min_query_index >= self.index and self.error is None:
                try:
                    async with asyncio.timeout(request.max_query_time / 1e9):
                        await self.changed.wait()
                except TimeoutError:
                    pass
            if self.error is not None:
                raise self.error
            if method.name == "Catalog.ListDatacenters":
                return [f"dc{self.index}"]
            if method.name == "PreparedQuery.Execute":
                return PreparedQueryExecuteResponse(service=f"s{self.index}")
            rows = (ServiceNode(node=f"n{self.index}", service_name=self.padding),)
            return IndexedServiceNodes(index=self.index, service_nodes=rows)
        finally:
            self.under_way -= 1


def scenario(budget_bytes=BUDGET_BYTES_MAX, **limits):
    """A test body with a cache that is closed afterwards, run in virtual time."""

    def decorate(body):
        async def whole():
            servers = Servers()
            cache = Cache(
                servers, Clock(), random.Random(3), SilentLog(), CacheLimits(**limits), budget=CacheBudget(budget_bytes)
            )
            try:
                await body(cache, servers)
            finally:
                await cache.close()
            assert servers.under_way == 0

        return lambda: run(whole())

    return decorate


async def get_first_node(cache, request=WEB, **options):
    result = await cache.get(caches.SERVICE_NODES, replace(request, **options))
    return result.value.service_nodes[0].node, result.headers


MISS = {"X-Cache": "MISS"}


def hit(age=0):
    return {"X-Cache": "HIT", "Age": str(age)}


@scenario()
async def test_repeated_read_hits_cache_refreshed_by_blocking_query(cache, servers):
    assert await get_first_node(cache) == ("n5", MISS)
    assert await get_first_node(cache) == ("n5", hit())
    servers.write(6)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert await get_first_node(cache) == ("n6", hit())
    first, second = servers.asked[0][1], servers.asked[1][1]
    assert (first.min_query_index, first.allow_stale, first.max_query_time) == (0, True, 0)
    assert (second.min_query_index, second.max_query_time) == (5, duration(600.0))


@scenario()
async def test_background_refreshed_entry_ignores_max_age_and_must_revalidate(cache, servers):
    await get_first_node(cache)
    await asyncio.sleep(100)
    assert await get_first_node(cache, must_revalidate=True) == ("n5", hit())
    assert await get_first_node(cache, max_age=duration(1.0)) == ("n5", hit())


@scenario()
async def test_entry_without_background_refresh_honors_cache_control(cache, servers):
    async def ask(**options):
        result = await cache.get(caches.DATACENTERS, replace(DATACENTERS, **options))
        return result.value, result.headers

    assert await ask() == (["dc5"], MISS)
    servers.index = 6
    await asyncio.sleep(7)
    assert await ask() == (["dc5"], hit(7))
    assert await ask(max_age=duration(10.0)) == (["dc5"], hit(7))
    assert await ask(max_age=duration(5.0)) == (["dc6"], MISS)
    servers.index = 7
    assert await ask(must_revalidate=True) == (["dc7"], MISS)
    servers.error = RPCError("No cluster leader")
    await asyncio.sleep(3)
    assert await ask() == (["dc7"], hit(3))
    assert await ask(must_revalidate=True, stale_if_error=duration(4.0)) == (["dc7"], hit(3))
    with pytest.raises(RPCError, match="No cluster leader"):
        await ask(must_revalidate=True, stale_if_error=duration(2.0))


@scenario()
async def test_concurrent_callers_share_fetch(cache, servers):
    results = await asyncio.gather(*(get_first_node(cache) for _ in range(10)))
    assert results == [("n5", MISS)] * 10
    assert len([request for _, request in servers.asked if not request.min_query_index]) == 1


@scenario()
async def test_blocking_read_waits_for_index_or_timeout(cache, servers):
    loop = asyncio.get_running_loop()
    await get_first_node(cache)
    loop.call_later(3.0, servers.write, 8)
    assert await get_first_node(cache, min_query_index=5) == ("n8", MISS)
    assert loop.time() == 3.0
    assert await get_first_node(cache, min_query_index=8, max_query_time=duration(2.0)) == ("n8", MISS)
    assert loop.time() == 5.0
    assert await get_first_node(cache, min_query_index=7) == ("n8", hit())


@scenario()
async def test_failing_refresh_backs_off_while_cached_value_ages(cache, servers):
    await get_first_node(cache)
    await asyncio.sleep(IN_USE_S - 1)  # an entry that is in use is also probed
    servers.error = RPCError("No known Consul servers")
    servers.wake()
    await asyncio.sleep(300)
    assert await get_first_node(cache) == ("n5", hit(300))
    attempt_times = [timestamp for timestamp, _ in servers.asked[2:]]
    assert 5 <= len(attempt_times) <= 12, attempt_times
    gaps = [after - before for before, after in pairwise(attempt_times)]
    assert max(gaps) <= 120.0
    servers.error = None
    servers.index = 9
    assert await get_first_node(cache, min_query_index=5) == ("n9", MISS)
    assert await get_first_node(cache) == ("n9", hit())


@scenario()
async def test_blocking_read_ends_when_restore_lowers_index(cache, servers):
    await get_first_node(cache)
    asyncio.get_running_loop().call_later(2.0, servers.write, 3)
    assert await asyncio.wait_for(get_first_node(cache, min_query_index=5), 3) == ("n3", MISS)


@scenario()
async def test_blocking_read_after_restore_gets_lower_index_in_1s(cache, servers):
    await get_first_node(cache)
    await asyncio.sleep(2)
    servers.write(3)
    await asyncio.sleep(2)
    assert (await get_first_node(cache, min_query_index=5))[0] == "n3"
    assert asyncio.get_running_loop().time() == 5
    for index in (3, 6):  # its own, and one that it never had
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(get_first_node(cache, min_query_index=index), 60)


@scenario(entries_max=1)
async def test_recreated_cache_entry_does_not_block_on_reverted_index(cache, servers):
    await get_first_node(cache)
    await get_first_node(cache, service_name="another")
    servers.write(3)
    assert (await asyncio.wait_for(get_first_node(cache, min_query_index=5), 1.1))[0] == "n3"


@scenario()
async def test_slow_token_check_does_not_lose_change(cache, servers):
    class SlowTokens:
        def resolve_nowait(self, secret):
            return UNRESTRICTED

        async def run_while_authorized(self, secret, holds, work):
            servers.write(6)
            await asyncio.sleep(2)
            return await work

    cache._tokens = SlowTokens()
    await get_first_node(cache)
    assert await asyncio.wait_for(get_first_node(cache, min_query_index=5), 3) == ("n6", MISS)


@scenario()
async def test_blocking_read_gets_refresh_error_immediately(cache, servers):
    await get_first_node(cache)
    servers.error = RPCError("No cluster leader")
    asyncio.get_running_loop().call_later(2.0, servers.wake)
    with pytest.raises(RPCError, match="No cluster leader"):
        await get_first_node(cache, min_query_index=5)
    assert asyncio.get_running_loop().time() == 2.0


@scenario()
async def test_initial_fetch_error_is_returned_and_not_cached(cache, servers):
    servers.error = RPCError("rpc error making call: No path to datacenter")
    with pytest.raises(RPCError, match="No path to datacenter"):
        await get_first_node(cache)
    assert (len(cache), cache.size_bytes) == (0, 0)
    request_count = len(servers.asked)
    await asyncio.sleep(1000)
    assert len(servers.asked) == request_count
    servers.error = None
    assert await get_first_node(cache) == ("n5", MISS)


@scenario()
async def test_refresh_stops_after_three_idle_days(cache, servers):
    await get_first_node(cache)
    await asyncio.sleep(LAST_GET_TTL_S + 1200)
    assert (len(cache), cache.size_bytes, servers.under_way) == (0, 0, 0)
    request_count = len(servers.asked)
    await asyncio.sleep(3600)
    assert len(servers.asked) == request_count


@scenario(entries_max=10)
async def test_least_recently_used_entries_are_evicted(cache, servers):
    for number in range(500):
        await get_first_node(cache, service_name=f"s{number}")
        assert await get_first_node(cache, service_name="s0") == ("n5", hit())
    await asyncio.sleep(0)
    assert (len(cache), servers.under_way) == (10, 10)
    assert await get_first_node(cache, service_name="s499") == ("n5", hit())
    assert await get_first_node(cache, service_name="s400") == ("n5", MISS)


@scenario(budget_bytes=200_000 * 4 // 3)
async def test_size_is_bounded_and_oversized_values_are_not_cached(cache, servers):
    servers.padding = "x" * 7_500
    for number in range(20):
        await get_first_node(cache, service_name=f"s{number}")
        assert cache.size_bytes <= 200_000
    assert 3 < len(cache) < 8
    servers.padding = "x" * 100_000
    assert await get_first_node(cache) == ("n5", MISS)
    assert await get_first_node(cache) == ("n5", MISS)
    assert (len(cache), cache.size_bytes) == (0, 0)
    servers.padding = ""
    await get_first_node(cache)
    assert BYTES_PER_ENTRY < cache.size_bytes < 2 * BYTES_PER_ENTRY


@scenario(entry_fetch_rate=0.1, entry_fetch_max_burst=2)
async def test_fetches_are_rate_limited_per_entry(cache, servers):
    for index in range(6, 40):
        servers.write(index)
        await get_first_node(cache)
        await asyncio.sleep(1)
    assert [timestamp for timestamp, _ in servers.asked] == pytest.approx([0.0, 0.0, 10.0, 20.0, 30.0], abs=1.1)
    cache.set_rate_limit(float("inf"), 2)
    await asyncio.sleep(11)
    assert (await get_first_node(cache))[0] == "n39"


@scenario()
async def test_nonblocking_server_causes_no_busy_loop(cache, servers):
    async def at_once(method, request):
        servers.asked.append(request)
        return IndexedServiceNodes(index=5)

    servers.call = at_once
    await cache.get(caches.SERVICE_NODES, WEB)
    await asyncio.sleep(10)
    assert len(servers.asked) <= 13


@scenario()
async def test_token_deletion_stops_refresh(cache, servers):
    await get_first_node(cache)
    servers.error = RPCError("rpc error making call: ACL not found")
    servers.wake()
    await asyncio.sleep(1000)
    assert (len(cache), len(servers.asked)) == (0, 2)


@scenario()
async def test_cancelled_waiter_does_not_cancel_shared_fetch(cache, servers):
    await get_first_node(cache)
    waiters = [asyncio.ensure_future(get_first_node(cache, min_query_index=5)) for _ in range(2)]
    await asyncio.sleep(1)
    waiters[0].cancel()
    await asyncio.sleep(0)
    servers.write(6)
    assert await waiters[1] == ("n6", MISS)
    assert waiters[0].cancelled()


@scenario()
async def test_server_index_reset_does_not_block_reads(cache, servers):
    servers.index = 500
    assert (await get_first_node(cache))[0] == "n500"
    servers.error = RPCError("No cluster leader")
    servers.wake()
    await asyncio.sleep(1)
    servers.error, servers.index = None, 3
    await asyncio.sleep(10)
    assert await get_first_node(cache) == ("n3", hit())


@scenario()
async def test_waiters_fall_back_to_server_on_close(cache, servers):
    await get_first_node(cache)
    waiter = asyncio.ensure_future(get_first_node(cache, min_query_index=5, max_query_time=duration(50.0)))
    await asyncio.sleep(1)
    await cache.close()
    servers.write(6)
    assert await waiter == ("n6", MISS)


@scenario(entries_max=1)
async def test_read_during_eviction_creates_new_entry(cache, servers):
    for _ in range(5):
        first = asyncio.ensure_future(get_first_node(cache))
        await asyncio.sleep(0)
        other = asyncio.ensure_future(get_first_node(cache, service_name="other"))
        reread = asyncio.ensure_future(get_first_node(cache))
        assert [(await task)[0] for task in (first, other, reread)] == ["n5"] * 3
        await asyncio.sleep(0.1)
        assert (len(cache), servers.under_way) == (1, 1)


@scenario()
async def test_closed_cache_forwards_reads(cache, servers):
    await get_first_node(cache)
    await cache.close()
    assert await get_first_node(cache) == ("n5", MISS)
    assert await get_first_node(cache) == ("n5", MISS)


def test_cache_key_includes_query_and_token_but_not_freshness_options():
    def key(**changes):
        return cache_key(caches.SERVICE_NODES, replace(WEB, **changes))

    freshness = ({"min_query_index": 7}, {"allow_stale": True}, {"max_age": duration(1)}, {"must_revalidate": True})
    assert {key(**variant) for variant in freshness} == {key()}
    distinct_queries = (
        {"token": "t"},
        {"filter": "x"},
        {"datacenter": "dc2"},
        {"service_tags": ("a",)},
        {"connect": True},
    )
    assert len({key(), *(key(**variant) for variant in distinct_queries)}) == 6
    assert key() != cache_key(caches.HEALTH_NODES, WEB)
    query = PreparedQueryExecuteRequest(query_id_or_name="q")
    by_ip = {cache_key(caches.QUERY_EXECUTE, replace(query, source=QuerySource(ip=ip))) for ip in ("1.2.3.4", "::1")}
    assert len(by_ip) == 1, "addresses of clients would fill the cache"


def test_large_response_size_is_estimated_by_sampling():
    def reply(count):
        return IndexedServiceNodes(service_nodes=tuple(ServiceNode(node=f"node-{n}" * (n % 5)) for n in range(count)))

    for count in (0, 5, 100, 5003):
        assert estimate_encoded_size(reply(count)) == pytest.approx(len(encode(reply(count))), rel=0.1, abs=200)
    large_response = IndexedServices(services={f"service-{n}": ("a", "b") for n in range(1000)})
    assert estimate_encoded_size(large_response) == pytest.approx(len(encode(large_response)), rel=0.1, abs=200)


class Cluster:
    """A follower that serves stale reads, and a leader that serves the others."""

    def __init__(self, follower):
        self.follower = follower
        self.leader = Servers()
        self.stale_call = follower.call
        follower.call = self.call

    async def call(self, method, request):
        return await (self.stale_call if request.allow_stale else self.leader.call)(method, request)

    async def move_to_server_at(self, index):
        """Interrupt the waiting refreshes, which then reach a server with another index."""
        await asyncio.sleep(2)
        self.follower.write(index)
        await asyncio.sleep(0.01)


@scenario()
async def test_lagging_server_does_not_take_a_cached_reply_back(cache, servers):
    cluster = Cluster(servers)
    await get_first_node(cache)
    await cluster.move_to_server_at(3)
    await asyncio.sleep(60)
    assert await get_first_node(cache) == ("n5", hit())
    servers.write(6)
    await asyncio.sleep(0.01)
    assert await get_first_node(cache) == ("n6", hit())


@scenario()
async def test_entries_at_a_lagging_server_share_one_probe_a_second(cache, servers):
    cluster = Cluster(servers)
    for number in range(20):
        await get_first_node(cache, service_name=f"s{number}")
    await cluster.move_to_server_at(3)
    await asyncio.sleep(5)
    cluster.leader.asked.clear()
    cluster.leader.write(7)
    await asyncio.sleep(30)
    assert len(cluster.leader.asked) == 30 / PROBE_INTERVAL_S
    servers.write(7)
    await asyncio.sleep(0.01)
    cluster.leader.asked.clear()
    await asyncio.sleep(600)
    assert cluster.leader.asked == []


@pytest.mark.parametrize(("tags", "is_lagging"), [(("b", "a"), False), (("a",), True)])
def test_order_of_a_services_tags_is_no_sign_of_a_lagging_server(tags, is_lagging):
    @scenario()
    async def move(cache, servers):
        cluster = Cluster(servers)

        async def list_services(method, request):
            index = (await cluster.call(method, request)).index
            return IndexedServices(index=index, services={"web": ("a", "b") if index == 5 else tags})

        servers.call = list_services
        await cache.get(caches.SERVICES, DCSpecificRequest(datacenter="dc1", use_cache=True))
        await cluster.move_to_server_at(3)
        await asyncio.sleep(30)
        assert bool(cluster.leader.asked) == is_lagging

    move()


@pytest.mark.parametrize("outage_s", [0, 20, 300])
def test_leaders_rows_are_dropped_if_a_recovery_continues_from_the_lagging_server(outage_s):
    @scenario()
    async def recover(cache, servers):
        cluster = Cluster(servers)
        names = [f"s{number}" for number in range(20)]
        for name in names:
            await get_first_node(cache, service_name=name)
        await cluster.move_to_server_at(3)
        await asyncio.sleep(5)
        cluster.leader.error = RPCError("No cluster leader")
        await asyncio.sleep(outage_s)
        cluster.leader.index, cluster.leader.error = 3, None
        await asyncio.sleep(3)
        assert {(await get_first_node(cache, service_name=name))[0] for name in names} == {"n3"}

    recover()


@scenario()
async def test_lower_index_is_accepted_once_the_leader_confirms_it(cache, servers):
    cluster = Cluster(servers)
    await get_first_node(cache)
    watcher = asyncio.ensure_future(get_first_node(cache, min_query_index=5))
    cluster.leader.index, cluster.leader.error = 3, RPCError("No cluster leader")
    await cluster.move_to_server_at(3)
    await asyncio.sleep(200)
    assert await get_first_node(cache) == ("n5", hit(200))
    assert not watcher.done()
    cluster.leader.error = None
    assert await asyncio.wait_for(watcher, 2) == ("n3", MISS)
    assert await get_first_node(cache) == ("n3", hit())


@scenario()
async def test_entry_is_dropped_if_the_leader_refuses_its_token(cache, servers):
    cluster = Cluster(servers)
    await get_first_node(cache)
    cluster.leader.error = PermissionDenied()
    await cluster.move_to_server_at(3)
    assert len(cache) == 0


@scenario()
async def test_entry_is_dropped_after_a_defect_in_its_leader_read(cache, servers):
    cluster = Cluster(servers)
    await get_first_node(cache)
    cluster.leader.error = KeyError("planted")
    await cluster.move_to_server_at(3)
    assert len(cache) == 0


@scenario()
async def test_denied_refresh_does_not_keep_its_rows(cache, servers):
    await get_first_node(cache)
    servers.error = PermissionDenied()
    servers.wake()
    await asyncio.sleep(1)
    with pytest.raises(PermissionDenied):
        await get_first_node(cache)


@scenario(entries_max=1)
async def test_recreated_entry_does_not_go_back_unless_there_is_no_leader(cache, servers):
    cluster = Cluster(servers)
    await get_first_node(cache)
    await get_first_node(cache, service_name="another")
    servers.write(3)
    assert await get_first_node(cache) == ("n5", MISS)
    await get_first_node(cache, service_name="a third")
    cluster.leader.error = RPCError("No cluster leader")
    assert await get_first_node(cache) == ("n3", MISS)
    watcher = asyncio.ensure_future(get_first_node(cache, min_query_index=5))
    servers.write(4)
    await asyncio.sleep(30)
    assert (await get_first_node(cache))[0] == "n4"
    assert not watcher.done()
    cluster.leader.index, cluster.leader.error = 4, None
    assert await asyncio.wait_for(watcher, 3) == ("n4", MISS)


class RightsThatChangeOnce:
    """Resolves every token to the same rights, until `change` replaces them and interrupts the watcher."""

    def __init__(self):
        self._caller = UNRESTRICTED
        self._has_changed = asyncio.Event()

    def change(self):
        self._caller = replace(UNRESTRICTED, authorizer=object())
        self._has_changed.set()

    def resolve_nowait(self, secret):
        return self._caller

    async def run_while_authorized(self, secret, is_authorized, work):
        if self._has_changed.is_set():
            return await work
        task = asyncio.ensure_future(work)
        await self._has_changed.wait()
        task.cancel()
        raise PermissionRevoked


@scenario()
async def test_changed_rights_do_not_take_a_watcher_back_to_a_lagging_server(cache, servers):
    cluster = Cluster(servers)
    tokens = cache._tokens = RightsThatChangeOnce()
    watcher = asyncio.ensure_future(get_first_node(cache, min_query_index=5))
    cluster.leader.error = RPCError("No cluster leader")
    await cluster.move_to_server_at(3)
    tokens.change()
    await asyncio.sleep(30)
    assert not watcher.done()
    cluster.leader.index, cluster.leader.error = 6, None
    assert await asyncio.wait_for(watcher, 2) == ("n6", MISS)


@scenario(entries_max=2)
async def test_lost_index_is_recognized_after_more_evictions_than_the_cache_holds(cache, servers):
    await get_first_node(cache)
    for number in range(7):
        await get_first_node(cache, service_name=f"s{number}")
    servers.write(3)
    assert await asyncio.wait_for(get_first_node(cache, min_query_index=5), 2) == ("n3", MISS)


@scenario(entries_max=1)
async def test_watcher_of_an_evicted_entry_does_not_go_back(cache, servers):
    cluster = Cluster(servers)
    watcher = asyncio.ensure_future(get_first_node(cache, min_query_index=5))
    await asyncio.sleep(1)
    await get_first_node(cache, service_name="another")
    cluster.leader.write(8)
    assert await watcher == ("n8", MISS)
    assert await get_first_node(cache) == ("n8", MISS)


@scenario(entries_max=1)
async def test_index_that_a_watcher_got_on_its_own_is_dropped_after_a_recovery(cache, servers):
    cluster = Cluster(servers)
    watcher = asyncio.ensure_future(get_first_node(cache, min_query_index=5))
    await asyncio.sleep(1)
    await get_first_node(cache, service_name="another")
    assert await get_first_node(cache) == ("n5", MISS)
    cluster.leader.write(8)
    assert await watcher == ("n8", MISS)
    watcher = asyncio.ensure_future(get_first_node(cache, min_query_index=8))
    await asyncio.sleep(5)
    assert await get_first_node(cache) == ("n8", hit())
    cluster.leader.index = 5
    assert await asyncio.wait_for(watcher, 2) == ("n5", MISS)


@scenario(entries_max=1)
async def test_watcher_of_an_evicted_entry_does_not_wait_with_a_lost_index(cache, servers):
    Cluster(servers)
    watcher = asyncio.ensure_future(get_first_node(cache, min_query_index=8))
    await asyncio.sleep(1)
    await get_first_node(cache, service_name="another")
    assert await asyncio.wait_for(watcher, 2) == ("n5", MISS)


@scenario(entries_max=1)
async def test_stale_watcher_of_an_evicted_entry_needs_the_leader_only_at_a_lagging_server(cache, servers):
    cluster = Cluster(servers)
    watcher = asyncio.ensure_future(get_first_node(cache, min_query_index=5, allow_stale=True))
    await asyncio.sleep(1)
    await get_first_node(cache, service_name="another")
    await asyncio.sleep(30)
    assert not watcher.done()
    assert cluster.leader.asked == []
    servers.write(3)
    assert await asyncio.wait_for(watcher, 2) == ("n5", MISS)


@scenario()
async def test_leader_reads_in_flight_are_limited(cache, servers):
    cluster = Cluster(servers)
    for number in range(50):
        await get_first_node(cache, service_name=f"s{number}")
    started_reads = []

    async def slow_call(method, request):
        started_reads.append(request)
        await asyncio.sleep(5)
        return IndexedServiceNodes(index=3, service_nodes=(ServiceNode(node="n3"),))

    cluster.leader.call = slow_call
    await cluster.move_to_server_at(3)
    assert len(started_reads) == LEADER_READS_MAX
    await asyncio.sleep(40)
    assert {(await get_first_node(cache, service_name=f"s{number}"))[0] for number in range(50)} == {"n3"}


def test_other_rows_at_the_same_index_are_noticed_after_a_move_between_two_queries():
    first, second = Servers(), Servers()
    second.padding = "visible under another default policy"

    class Router:
        server = first

        async def call(self, method, request):
            reply = await self.server.call(method, request)
            self.server = second
            return reply

    async def move():
        router = Router()
        cache = Cache(router, Clock(), random.Random(3), SilentLog(), server_in_use=lambda: router.server)
        await cache.get(caches.SERVICE_NODES, WEB)
        await asyncio.sleep(3)
        result = await cache.get(caches.SERVICE_NODES, WEB)
        await cache.close()
        return result.value.service_nodes[0].service_name

    assert run(move()) == second.padding
    assert [request.max_query_time for _, request in second.asked] == [duration(2.0), duration(600.0)]


def test_other_rows_are_noticed_at_a_server_that_restarted_during_a_query_at_another():
    first, second = Servers(), Servers()

    class Router:
        server = first

        async def call(self, method, request):
            return await self.server.call(method, request)

    async def move_away_and_back():
        router = Router()
        cache = Cache(router, Clock(), random.Random(3), SilentLog(), server_in_use=lambda: router.server)
        await cache.get(caches.SERVICE_NODES, WEB)
        await asyncio.sleep(300)
        router.server = second
        await asyncio.sleep(600)
        first.padding = "visible under another default policy"
        router.server = first
        await asyncio.sleep(305)  # the query at the second server ends after 302 s
        result = await cache.get(caches.SERVICE_NODES, WEB)
        await cache.close()
        return result.value.service_nodes[0].service_name

    assert run(move_away_and_back()) == first.padding


def test_constant_moves_between_servers_cost_one_query_for_each_server():
    servers = Servers()

    def server_in_use():
        return len(servers.asked) % 3

    async def move():
        cache = Cache(servers, Clock(), random.Random(3), SilentLog(), server_in_use=server_in_use)
        await cache.get(caches.SERVICE_NODES, WEB)
        await asyncio.sleep(300)
        await cache.close()

    run(move())
    assert [request.max_query_time for _, request in servers.asked] == [0, duration(2), duration(2), duration(600)]


@scenario()
async def test_early_reply_with_the_old_state_is_read_again(cache, servers):
    """That is how a Consul server ends a blocking query when it restores a snapshot."""
    await get_first_node(cache)
    original_call = servers.call

    async def restore_while_waiting(method, request):
        servers.call = original_call
        reply = await original_call(method, replace(request, min_query_index=0))
        servers.index = 3
        return reply

    servers.call = restore_while_waiting
    servers.write(6)
    await asyncio.sleep(0.1)
    assert await get_first_node(cache) == ("n3", hit())


async def start_outage(cache, servers, entry_count):
    for number in range(entry_count):
        await get_first_node(cache, service_name=f"s{number}")
    servers.error = RPCError("connection refused")
    servers.wake()
    await asyncio.sleep(300)


@scenario()
async def test_entries_are_current_soon_after_an_outage(cache, servers):
    await start_outage(cache, servers, 20)
    servers.error, servers.index = None, 9
    await asyncio.sleep(PROBE_INTERVAL_S + 0.1)
    assert {(await get_first_node(cache, service_name=f"s{number}"))[0] for number in range(20)} == {"n9"}


@scenario()
async def test_outage_adds_one_probe_a_second_while_the_cache_is_in_use(cache, servers):
    await start_outage(cache, servers, 20)

    async def count_calls(span_s):
        servers.asked.clear()
        await asyncio.sleep(span_s)
        return len(servers.asked)

    retries_max = 20 * 2  # each entry's own backoff is at least a minute
    assert 120 <= await count_calls(120) <= 120 + retries_max
    await asyncio.sleep(IN_USE_S)
    assert await count_calls(120) <= retries_max


@scenario()
async def test_entry_that_keeps_failing_does_not_hide_the_end_of_an_outage(cache, servers):
    await start_outage(cache, servers, 3)
    original_call = servers.call

    async def fail_one_query(method, request):
        if request.service_name == "s0":
            raise RPCError("the query is broken")
        return await original_call(method, request)

    servers.error, servers.index, servers.call = None, 9, fail_one_query
    await asyncio.sleep(2 * PROBE_INTERVAL_S + 0.1)
    assert [(await get_first_node(cache, service_name=f"s{number}"))[0] for number in range(3)] == ["n5", "n9", "n9"]
