"""Health that a client agent follows by subscriptions, against our own server port, in memory and virtual time."""

import asyncio
import random
from contextlib import aclosing, asynccontextmanager

import pytest

from conformance.vectors.check_rpc_subscribe import commit, copy_store
from pyconsul_agent.agent.cache import reads as caches
from pyconsul_agent.agent.cache.health_view import HealthView
from pyconsul_agent.agent.cache.reads import Cache
from pyconsul_agent.agent.cache.slots import REFRESH_WAIT_S
from pyconsul_agent.agent.cache.subscriptions import SNAPSHOT_TIMEOUT_S, STREAM_IDLE_S, STREAM_RETRY_S
from pyconsul_agent.agent.cache.table import DEFAULT_LIMITS
from pyconsul_agent.client.streaming import NO_GRPC_RETRY_S, StreamingClient
from pyconsul_agent.errors import DecodeError, NoLeader, NoServers, RPCError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.dial import ServerDialer
from pyconsul_agent.runtime.rpc.pool import ServerAddress
from pyconsul_agent.runtime.rpc.server import RPCServer
from pyconsul_agent.state import health
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.base import duration, seconds
from pyconsul_agent.structs.catalog import Node, NodeService
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.requests import IndexedCheckServiceNodes, QuerySource, ServiceSpecificRequest
from pyconsul_agent.structs.subscribe import EventBatch, ServiceHealthUpdate, SubscribeEvent, Topic
from pyconsul_agent.wire.grpc import GRPCError, Status
from tests.support.memory_net import Clock, MemoryNet, run
from tests.unit.server.subscribe_support import SERVER, World, deregister, register

WEB = ServiceSpecificRequest(datacenter="dc1", service_name="web", use_cache=True)


class Agent(World):
    """A cache in front of one server: by RPC from its store, by subscription through its port."""

    def __init__(self):
        super().__init__()
        self.servers = [SERVER]
        self.asked = []
        self.error = None
        self.streams = StreamingClient(ServerDialer(self.net), Clock(), self.log, lambda: self.servers)
        self.cache = Cache(self, Clock(), random.Random(3), self.log, DEFAULT_LIMITS, subscriber=self.streams)

    async def call(self, method, request):
        self.asked.append(request)
        if self.error is not None:
            raise self.error
        if request.min_query_index:
            await asyncio.sleep(seconds(request.max_query_time))
        index, rows = health.service_nodes(self.store, WatchSet(), request.service_name)
        return IndexedCheckServiceNodes(index=index, nodes=tuple(rows) or None)

    async def learn_subscriptions(self):
        """Its server comes back as one that offers them."""
        await self.server.close()
        self.server = RPCServer(
            MemoryNet("127.0.0.1", self.network), Clock(), self.log, None, grpc=self.streaming.serve
        )
        await self.server.start("127.0.0.1", 8300)

    async def get(self, request=WEB, **options):
        result = await self.cache.get(caches.HEALTH_NODES, replace(request, **options))
        ids = [row.service.id for row in result.value.nodes or ()]
        return ids, result.value.index, result.value.backend, result.hit


def with_agent(test, grpc=True):
    def run_test():
        async def main():
            agent = Agent()
            server = RPCServer(
                MemoryNet("127.0.0.1", agent.network), Clock(), agent.log, None,
                grpc=agent.streaming.serve if grpc else None,
            )  # fmt: skip
            await server.start("127.0.0.1", 8300)
            agent.server = server
            try:
                await test(agent)
            finally:
                await agent.cache.close()
                await agent.streams.close()
                await agent.server.close()
                await agent.streaming.close()
                await asyncio.sleep(0.1)

        run(main())

    run_test.__name__, run_test.__doc__ = test.__name__, test.__doc__
    return run_test


def without_grpc(test):
    return with_agent(test, grpc=False)


@with_agent
async def test_view_starts_from_snapshot_and_applies_updates(agent):
    agent.write(register("web"), register("db"))
    assert await agent.get() == (["web1"], 11, 1, False)
    assert await agent.get() == (["web1"], 11, 1, True)
    agent.write(register("web", 2))
    await asyncio.sleep(0.1)
    assert await agent.get() == (["web1", "web2"], 13, 1, True)
    agent.write(deregister("web"))
    await asyncio.sleep(0.1)
    assert await agent.get() == (["web2"], 14, 1, True)
    assert agent.asked == []


@with_agent
async def test_blocking_query_returns_on_change(agent):
    agent.write(register("web"))
    started_at = asyncio.get_running_loop().time()
    query = asyncio.create_task(agent.get(min_query_index=11, max_query_time=duration(30)))
    await asyncio.sleep(5)
    assert not query.done()
    agent.write(register("web", 2))
    assert (await query)[:2] == (["web1", "web2"], 12)
    assert asyncio.get_running_loop().time() - started_at < 5.1
    assert (await agent.get(min_query_index=12, max_query_time=duration(3)))[:2] == (["web1", "web2"], 12)
    assert 8 <= asyncio.get_running_loop().time() - started_at < 8.2
    assert agent.asked == []


@with_agent
async def test_missing_service_returns_immediately(agent):
    assert (await agent.get(min_query_index=0))[:3] == ([], 1, 1)


@with_agent
async def test_streaming_view_applies_tag_meta_and_filter_without_rpc(agent):
    agent.write(register("web", tags=("Red",)), register("web", 2, tags=("blue",)), register("web", 3, port=81))
    assert (await agent.get(service_tags=("rED",), tag_filter=True))[0] == ["web1"]
    assert (await agent.get(filter="Service.Port == 81"))[0] == ["web3"]
    assert (await agent.get(node_meta_filters={"a": "b"}))[0] == []
    agent.write(register("web", 3, port=82))
    await asyncio.sleep(0.1)
    assert (await agent.get(filter="Service.Port == 81"))[0] == []
    assert agent.asked == []


@with_agent
async def test_subscription_survives_restore(agent):
    agent.write(register("web"))
    await agent.get()
    old = copy_store(agent.store)
    agent.write(register("web", 2))
    await asyncio.sleep(0.1)
    agent.store.restore(old)
    await asyncio.sleep(0.5)
    assert await agent.get() == (["web1"], 11, 1, True)
    assert [request.allow_stale for request in agent.asked] == [False]


@with_agent
async def test_every_restore_is_followed_by_a_new_subscription(agent):
    agent.write(register("web"))
    await agent.get()
    saved = copy_store(agent.store)
    for number in range(2, 8):
        agent.write(register("web", number))
        await asyncio.sleep(SNAPSHOT_TIMEOUT_S + 1)
        agent.store.restore(copy_store(saved))
        await asyncio.sleep(0.5)
        assert await agent.get() == (["web1"], 11, 1, True)


@with_agent
async def test_subscription_continues_at_another_server(agent):
    agent.write(register("web"))
    await agent.get()
    second = RPCServer(MemoryNet("127.0.0.3", agent.network), Clock(), agent.log, None, grpc=agent.streaming.serve)
    await second.start("127.0.0.3", 8300)
    agent.servers[:] = [ServerAddress("s2", "127.0.0.3", 8300, "dc1")]
    await agent.server.close()
    agent.streams.forget(SERVER)
    await asyncio.sleep(2)
    agent.write(register("web", 2))
    await asyncio.sleep(0.1)
    assert await agent.get() == (["web1", "web2"], 12, 1, True)
    assert agent.asked == []
    agent.server = second


@asynccontextmanager
async def moved_to_older_server(agent):
    """Replace the agent's server by one that has only web1, at index 11. Enter once the agent has subscribed there."""
    older = World()
    older.write(register("web"))
    port = RPCServer(MemoryNet("127.0.0.3", agent.network), Clock(), agent.log, None, grpc=older.streaming.serve)
    await port.start("127.0.0.3", 8300)
    agent.servers[:] = [ServerAddress("s2", "127.0.0.3", 8300, "dc1")]
    agent.streams.forget(SERVER)
    try:
        async with asyncio.timeout(5):
            while not len(older.streaming.feeds):
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.01)
        yield older
    finally:
        await port.close()
        await older.streaming.close()


@with_agent
async def test_lagging_server_does_not_take_callers_back(agent):
    agent.write(register("web"), register("web", 2), register("web", 3))
    newest = (await agent.get())[:2]
    async with moved_to_older_server(agent) as follower:
        assert (await agent.get())[:2] == newest
        for number in (2, 3):
            follower.write(register("web", number))
            await asyncio.sleep(0.01)
            assert (await agent.get())[:2] == newest
        follower.write(deregister("web"))
        await asyncio.sleep(0.01)
        assert (await agent.get())[:2] == (["web2", "web3"], 14)


@with_agent
async def test_older_state_is_not_accepted_without_a_leader(agent):
    agent.write(register("web"), register("web", 2))
    await agent.get()
    agent.error = NoLeader()
    async with moved_to_older_server(agent) as rebuilt:
        await asyncio.sleep(300)
        assert (await agent.get())[:2] == (["web1", "web2"], 12)
        agent.error, agent.store = None, rebuilt.store
        await asyncio.sleep(2)
        assert await agent.get() == (["web1"], 11, 1, True)


@with_agent
async def test_recovery_from_the_lagging_server_is_followed_although_its_feed_is_silent(agent):
    agent.write(register("web"), register("web", 2))
    await agent.get()
    async with moved_to_older_server(agent) as survivor:
        await asyncio.sleep(5)
        assert (await agent.get())[:2] == (["web1", "web2"], 12)
        agent.store = survivor.store
        await asyncio.sleep(2)
        assert await agent.get() == (["web1"], 11, 1, True)


@with_agent
async def test_rebuilt_cluster_with_lower_indexes_is_followed(agent):
    agent.write(*(register("web", number) for number in range(1, 20)))
    await agent.get()
    agent.store = Store()
    commit(agent.store, [(11, register("web"))])
    async with moved_to_older_server(agent) as rebuilt:
        assert await agent.get() == (["web1"], 11, 1, True)
        rebuilt.write(register("web", 2))
        await asyncio.sleep(0.01)
        assert await agent.get() == (["web1", "web2"], 12, 1, True)
        assert len(agent.asked) == 1


@with_agent
async def test_server_that_catches_up_causes_one_leader_read_a_second(agent):
    agent.write(*(register("web", number) for number in range(1, 200)))
    newest = (await agent.get())[:2]
    async with moved_to_older_server(agent) as follower:
        for number in range(2, 101):
            follower.write(register("web", number))
            await asyncio.sleep(0.025)
        assert (await agent.get())[:2] == newest
        assert len(agent.asked) == 3


@with_agent
async def test_equal_rows_with_a_lower_index_need_no_leader(agent):
    agent.write(register("web"), register("web", 2), deregister("web", 2))
    await agent.get()
    async with moved_to_older_server(agent) as follower:
        assert await agent.get() == (["web1"], 13, 1, True)
        assert agent.asked == []
        follower.write(register("web", 2))  # the follower passes through a state that callers have left behind
        await asyncio.sleep(0.01)
        assert (await agent.get())[:2] == (["web1"], 13)


@with_agent
async def test_other_rows_at_the_same_index_wake_a_watcher(agent):
    agent.write(register("web", 2))
    watcher = asyncio.create_task(agent.get(min_query_index=11))
    await asyncio.sleep(1)
    async with moved_to_older_server(agent):
        assert (await asyncio.wait_for(watcher, 1))[:2] == (["web1"], 11)


@with_agent
async def test_fallback_to_an_rpc_wakes_no_watcher(agent):
    agent.write(register("web", status="passing", tags=("a",)), register("web", 2, node="N0"))
    watcher = asyncio.create_task(agent.get(min_query_index=12))
    await asyncio.sleep(1)
    agent.streams.forget(agent.servers.pop())
    await asyncio.sleep(5)
    assert (await agent.get())[1:3] == (12, 0)
    assert not watcher.done()
    watcher.cancel()


class BreakingOnce:
    """A subscriber whose first subscription fails after `event_count` events. `meanwhile` is called at that moment."""

    def __init__(self, streams, event_count, error, meanwhile):
        self.streams, self.event_count, self.error, self.meanwhile = streams, event_count, error, meanwhile

    async def subscribe(self, request):
        async with aclosing(self.streams.subscribe(request)) as messages:
            async for message in messages:
                if self.event_count == 0:
                    self.event_count = -1
                    self.meanwhile()
                    raise self.error
                self.event_count -= 1
                yield message


@pytest.mark.parametrize("error", [GRPCError(Status.UNAVAILABLE, "reset"), DecodeError("damaged")], ids=str)
def test_broken_snapshot_leaves_no_removed_instance(error):
    async def scenario(agent):
        agent.write(register("web"), register("web", 2))
        subscriber = BreakingOnce(agent.streams, 1, error, lambda: agent.write(deregister("web")))
        agent.cache = Cache(agent, Clock(), random.Random(3), agent.log, subscriber=subscriber)
        assert (await agent.get())[:3] == (["web2"], 13, 1)

    with_agent(scenario)()


@without_grpc
async def test_falls_back_to_rpc_without_streaming_support(agent):
    agent.write(register("web"))
    assert await agent.get() == (["web1"], 11, 0, False)
    await asyncio.sleep(0.1)
    assert [request.min_query_index for request in agent.asked] == [0, 11]
    dials = len(agent.net.dials)
    assert (await agent.get(service_name="db"))[2] == 0
    assert len(agent.net.dials) == dials


@without_grpc
async def test_streaming_is_retried_after_fallback_interval(agent):
    agent.write(register("web"))
    await agent.get()
    await agent.learn_subscriptions()
    await asyncio.sleep(max(STREAM_RETRY_S, NO_GRPC_RETRY_S) + 1)
    assert (await agent.get(service_name="db"))[2] == 1


@without_grpc
async def test_watched_service_resubscribes_after_backoff(agent):
    agent.write(register("web"))
    await agent.get()
    await agent.learn_subscriptions()
    await asyncio.sleep(STREAM_RETRY_S + 3)
    agent.write(register("web", 2))
    await asyncio.sleep(0.1)
    assert await agent.get() == (["web1", "web2"], 12, 1, True)


@with_agent
async def test_non_streamable_calls_block_for_full_wait(agent):
    agent.write(register("web"))
    await agent.get(ingress=True)
    await asyncio.sleep(1)
    assert seconds(agent.asked[-1].max_query_time) == REFRESH_WAIT_S


@with_agent
async def test_call_fails_without_servers(agent):
    agent.servers.clear()
    agent.error = NoServers()
    with pytest.raises(RPCError, match="No known Consul servers"):
        await agent.get()
    agent.error, agent.servers[:] = None, [SERVER]
    assert (await agent.get())[2] == 1


@with_agent
async def test_rejected_subscription_falls_back_to_rpc_immediately(agent):
    agent.error, started_at = RPCError("No path to datacenter"), asyncio.get_running_loop().time()
    with pytest.raises(RPCError, match="No path to datacenter"):
        await agent.get(datacenter="dc2")
    assert asyncio.get_running_loop().time() - started_at < 0.05


@with_agent
async def test_ingress_and_near_queries_do_not_stream(agent):
    agent.write(register("web"))
    assert (await agent.get(ingress=True))[2] == 0
    assert (await agent.get(source=QuerySource(node="n1")))[2] == 0


@with_agent
async def test_invalid_filter_is_left_to_server(agent):
    agent.error = RPCError("Failed to create boolean expression evaluator")
    with pytest.raises(RPCError, match="boolean"):
        await agent.get(filter="===")


def test_missing_snapshot_falls_back_to_rpc():
    async def silent(reader, writer, peer):
        writer.write(b"\0\0\0\x04\0\0\0\0\0")
        await reader.read()
        await asyncio.sleep(1000)

    async def main():
        agent = Agent()
        agent.write(register("web"))
        agent.server = RPCServer(MemoryNet("127.0.0.1", agent.network), Clock(), agent.log, None, grpc=silent)
        await agent.server.start("127.0.0.1", 8300)
        assert (await agent.get())[:3] == (["web1"], 11, 0)
        await agent.cache.close()
        await agent.streams.close()
        await agent.server.close()
        await asyncio.sleep(0.1)

    run(main())


@with_agent
async def test_idle_subscription_is_closed(agent):
    agent.write(register("web"))
    await agent.get()
    await asyncio.sleep(STREAM_IDLE_S - 10)
    assert agent.streaming._server.calls == 1
    await asyncio.sleep(STREAM_IDLE_S)
    assert agent.streaming._server.calls == 0
    assert len(agent.cache) == 0


@with_agent
async def test_use_keeps_a_subscription_but_changes_do_not(agent):
    agent.write(register("web"))
    await agent.get()
    for number in range(2, 12):
        assert agent.streaming._server.calls == 1
        agent.write(register("web", number))
        if number <= 8:
            *_, was_hit = await agent.get()
            assert was_hit
        await asyncio.sleep(STREAM_IDLE_S / 4)
    await asyncio.sleep(1)
    assert agent.streaming._server.calls == 0
    assert len(agent.cache) == 0


# --- the view ---------------------------------------------------------------------------------------------------


def event(index, name="web1", op=0):
    instance = CheckServiceNode(node=Node(node="n"), service=NodeService(id=name, service="web"))
    return SubscribeEvent(index=index, service_health=ServiceHealthUpdate(op=op, check_service_node=instance))


def test_view_is_published_only_after_end_of_snapshot():
    view = HealthView(WEB)
    assert not view.apply(event(5))
    assert (view.subscribe_request.index, view.subscribe_request.topic) == (0, Topic.SERVICE_HEALTH)
    assert view.apply(SubscribeEvent(index=5, end_of_snapshot=True))
    assert (view.index, len(view.reply().nodes)) == (5, 1)
    assert not view.apply(SubscribeEvent(new_snapshot_to_follow=True))
    assert view.apply(SubscribeEvent(index=0, end_of_snapshot=True))
    assert (view.index, view.reply().nodes) == (1, None)


def test_view_applies_every_event_in_batch():
    view = HealthView(replace(WEB, connect=True))
    assert view.subscribe_request.topic == Topic.SERVICE_HEALTH_CONNECT
    view.apply(SubscribeEvent(index=5, end_of_snapshot=True))
    view.apply(event(6, "a"))
    view.apply(SubscribeEvent(index=7, event_batch=EventBatch(events=(event(7, "a", 1), event(7, "b"), event(7, "C")))))
    assert [row.service.id for row in view.reply().nodes] == ["b", "C"]


@pytest.mark.parametrize(
    "bad",
    [
        SubscribeEvent(index=3),
        SubscribeEvent(index=3, service_health=ServiceHealthUpdate()),
        SubscribeEvent(index=3, service_health=ServiceHealthUpdate(check_service_node=CheckServiceNode())),
        event(3, op=2),
        SubscribeEvent(event_batch=EventBatch(events=(SubscribeEvent(index=1),))),
    ],
)
def test_empty_events_are_rejected(bad):
    with pytest.raises(DecodeError):
        HealthView(WEB).apply(bad)
