"""Subscriptions over byte 8: order of events, resuming, slow and hostile callers. In memory and virtual time."""

import asyncio
import random
from contextlib import aclosing
from unittest import mock

import pytest
from h2.errors import ErrorCodes
from h2.events import ConnectionTerminated, ResponseReceived, StreamReset
from h2.stream import H2Stream
from hypothesis import given, settings
from hypothesis import strategies as st

from conformance.vectors.check_rpc_subscribe import PREFACE, commit, copy_store
from pyconsul_agent.acl.authorizer import MANAGE_ALL, Authorizer
from pyconsul_agent.acl.rules import Rules
from pyconsul_agent.errors import NoPathToDatacenter
from pyconsul_agent.runtime.rpc import grpc_server, http2
from pyconsul_agent.runtime.rpc.server import RPCServer
from pyconsul_agent.server.grpc import feeds as feed_module
from pyconsul_agent.server.grpc.feeds import EVENTS_MAX, IDLE_S, Feeds, Interrupted
from pyconsul_agent.state import health, registration
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.catalog import ConnectProxyConfig
from pyconsul_agent.structs.health import HealthCheck
from pyconsul_agent.structs.requests import RegisterRequest
from pyconsul_agent.structs.subscribe import SubscribeRequest
from pyconsul_agent.wire.grpc import GRPCError, NotOffered, Status, encode_message
from pyconsul_agent.wire.subscribe import PATH, REQUEST, STATE_REPLACED_ERROR
from tests.support.memory_net import Clock, MemoryNet, run
from tests.support.waiting import eventually
from tests.unit.server.subscribe_support import (
    CONNECT,
    HEALTH,
    SERVER,
    World,
    _text,
    decode_events,
    deregister,
    register,
)


def in_world(test):
    """Run a coroutine function in a world that must be empty afterwards."""

    def run_test():
        async def main():
            world = World()
            await world.server.start("127.0.0.1", 8300)
            await test(world)
            await asyncio.sleep(2)
            # Whatever was done: others are served, and nothing is left of it.
            world.write(register("last"))
            async with world.subscribe("last") as stream:
                first = await anext(stream)
                assert first.service_health.check_service_node.service.id == "last1"
            await world.pool.close()
            await asyncio.sleep(IDLE_S + 1)
            assert world.server.connection_count == 0
            assert len(world.streaming.feeds) == 0
            assert len(world.store.watchers) == 0
            assert world.streaming._server.calls == 0
            await world.streaming.close()
            await world.server.close()

        run(main())

    run_test.__name__, run_test.__doc__ = test.__name__, test.__doc__
    return run_test


async def snapshot(stream):
    """(ids, index) up to the end of the snapshot."""
    ids = []
    async for event in stream:
        if event.end_of_snapshot:
            return ids, event.index
        ids.append(event.service_health.check_service_node.service.id)
    raise AssertionError("no end of snapshot")


# --- what is told -----------------------------------------------------------------------------------------------


@in_world
async def test_subscription_sends_snapshot_then_changes_with_query_indexes(world):
    world.write(register("web"), register("web", 2), register("db"))
    async with world.subscribe() as stream:
        assert await snapshot(stream) == (["web1", "web2"], 12)
        world.write(register("db", 2), register("web", 2, port=81))
        event = await anext(stream)
        assert (event.index, event.service_health.check_service_node.service.port) == (15, 81)
        world.write(deregister("web"))
        event = await anext(stream)
        deregistration = event.service_health
        assert (event.index, deregistration.op, deregistration.check_service_node.service.id) == (16, 1, "web1")
        query_index, _ = health.service_nodes(world.store, WatchSet(), "web")
        assert query_index == 16


@in_world
async def test_changes_in_one_commit_arrive_as_one_batch(world):
    world.write(register("web"), register("web", 2))
    async with world.subscribe() as stream:
        await snapshot(stream)
        check = HealthCheck(node="n1", check_id="serfHealth", status="critical")
        request = RegisterRequest(datacenter="dc1", node="n1", address="10.0.0.1", check=check)
        world.write(lambda txn: registration.register(txn, request))
        event = await anext(stream)
        batch = event.event_batch.events
        assert [batched_event.index for batched_event in batch] == [13, 13]
        assert {batched_event.service_health.check_service_node.checks[0].status for batched_event in batch} == {
            "critical"
        }


@in_world
async def test_case_change_deregisters_old_instance_first(world):
    world.write(register("web"))
    async with world.subscribe() as stream:
        await snapshot(stream)
        for command, expected in (
            (register("Web"), [(1, "n1", "web1"), (0, "n1", "Web1")]),
            (register("Web", node="N1", port=81), [(1, "n1", "Web1"), (0, "N1", "Web1")]),
        ):
            world.write(command)
            updates = [entry.service_health for entry in (await anext(stream)).event_batch.events]
            rows = [(entry.op, entry.check_service_node) for entry in updates]
            assert [(op, row.node.node, row.service.id) for op, row in rows] == expected


@in_world
async def test_missing_service_gets_empty_snapshot_then_updates(world):
    async with world.subscribe() as stream:
        assert await snapshot(stream) == ([], 1)
        world.write(register("web"))
        assert (await anext(stream)).index == 11


@in_world
async def test_connect_topic_streams_proxy_instances(world):
    proxy = ConnectProxyConfig(destination_service_name="web")
    world.write(register("web"), register("web-proxy", kind="connect-proxy", proxy=proxy))
    async with world.subscribe(topic=CONNECT) as stream:
        assert await snapshot(stream) == (["web-proxy1"], 12)
        world.write(deregister("web-proxy"))
        assert (await anext(stream)).service_health.op == 1


@in_world
async def test_subscription_resumes_at_known_index_and_gets_snapshot_at_unknown_one(world):
    world.write(register("web"))
    async with world.subscribe() as first:
        await snapshot(first)
        world.write(register("web", 2))
        await anext(first)
        world.write(register("web", 3))
        await anext(first)
        async with world.subscribe(index=12) as resumed_stream:
            event = await anext(resumed_stream)
            assert (event.index, event.service_health.check_service_node.service.id) == (13, "web3")
        for index in (11, 99):  # the index at which the feed began, and one that it never had
            async with world.subscribe(index=index) as reset_stream:
                assert (await anext(reset_stream)).new_snapshot_to_follow
                assert await snapshot(reset_stream) == (["web1", "web2", "web3"], 13)


def test_reader_with_acl_rules_is_never_resumed():
    async def main():
        store = Store()
        feeds = Feeds(store)
        with feeds.read(HEALTH, "web", Authorizer(Rules({}, {}), default_allow=True)) as (_, reader):
            commit(store, [(5, register("web"))])
            await asyncio.sleep(0)
            assert len(reader.take()) == 1
            assert not reader.resume(5)
        feeds.close()

    run(main())


@in_world
async def test_error_in_a_feed_ends_its_subscriptions_with_a_reset(world):
    world.write(register("web"), register("web", 2))
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["exception"]))
    async with world.subscribe() as stream:
        await snapshot(stream)
        with mock.patch.object(feed_module, "encode_events", side_effect=KeyError("planted")):
            world.write(deregister("web"))
            with pytest.raises(GRPCError) as end:
                await asyncio.wait_for(anext(stream), 5)
    assert end.value.status == Status.ABORTED
    assert [type(error) for error in errors] == [KeyError]
    async with world.subscribe() as stream:
        assert await snapshot(stream) == (["web2"], 13)


def test_feed_that_cannot_be_opened_leaves_nothing_behind():
    async def main():
        store = Store()
        feeds = Feeds(store)
        planted = mock.patch.object(feed_module, "_service_names", side_effect=KeyError("planted"))
        with planted, pytest.raises(KeyError), feeds.read(HEALTH, "web", MANAGE_ALL):
            pass
        assert (len(feeds), len(store.watchers)) == (0, 0)

    run(main())


@in_world
async def test_restore_resets_subscriptions(world):
    world.write(register("web"))
    async with world.subscribe() as stream, world.subscribe(key="db") as other:
        await snapshot(stream)
        await snapshot(other)
        world.store.restore(copy_store(world.store))
        for subscription in (stream, other):
            with pytest.raises(GRPCError) as end:
                await anext(subscription)
            assert (end.value.status, end.value.text) == (Status.ABORTED, STATE_REPLACED_ERROR)
    async with world.subscribe() as stream:
        assert await snapshot(stream) == (["web1"], 11)


@pytest.mark.heavy
@in_world
async def test_thousands_of_subscriptions_start_again_once_and_in_linear_time_after_a_restore(world):
    world.write(register("web"))
    count = 3000
    statuses, snapshots = [], []

    async def follow():
        for _ in range(2):
            async with world.subscribe() as stream:
                snapshots.append(await snapshot(stream))
                with pytest.raises(GRPCError) as end:
                    await anext(stream)
                statuses.append(end.value.status)

    is_open = mock.Mock(side_effect=H2Stream.open.fget)
    with mock.patch.object(H2Stream, "open", property(lambda stream: is_open(stream))):
        async with asyncio.TaskGroup() as group:
            for _ in range(count):
                group.create_task(follow())
            for round_number in (1, 2):
                await eventually(lambda number=round_number: len(snapshots) == number * count)
                world.store.restore(copy_store(world.store))
    assert statuses == [Status.ABORTED] * 2 * count
    assert is_open.call_count < 20 * count


@in_world
async def test_a_subscription_times_out_although_its_connection_is_closing(world):
    world.write(register("web"))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1), world.subscribe() as stream:
            await snapshot(stream)
            transport = world.pool._connections[SERVER].http._writer.transport
            with mock.patch.object(transport, "is_closing", return_value=True):
                await anext(stream)


@in_world
async def test_a_client_that_leaves_before_its_first_reply_is_no_error(world):
    async with world.raw() as client:
        client.subscribe()
        client.h2.close_connection()
        client.flush()
        await asyncio.sleep(1)
    assert world.log.messages("error") == []


@in_world
async def test_subscriptions_fail_while_restore_is_pending(world):
    world.write(register("web"))
    async with world.subscribe() as stream:
        await snapshot(stream)
        world.settled = False
        world.store.restore(copy_store(world.store))
        with pytest.raises(GRPCError):
            await anext(stream)
    with pytest.raises(GRPCError) as refusal:
        async with world.subscribe() as stream:
            await anext(stream)
    assert refusal.value.status == Status.UNAVAILABLE
    world.settled = True


@pytest.mark.gate
@in_world
async def test_large_instance_list_arrives_intact_with_small_windows(world):
    world.write(*(register("web", number, meta={"k": "v" * 400}) for number in range(500)))
    async with world.raw(INITIAL_WINDOW_SIZE=100) as client:
        number = client.subscribe()
        assert await client.read(20)
        assert len(client.messages(number)) == 501
    async with world.subscribe() as stream:
        ids, _ = await snapshot(stream)
        assert len(ids) == 500


@in_world
async def test_change_during_blocked_send_is_delivered(world):
    async with world.raw(INITIAL_WINDOW_SIZE=100) as client:
        number = client.subscribe()
        assert await client.read()
        # The first event exceeds the window, so the second one sets `changed` while the server is still sending. If the
        # server cleared the flag after the send, it would then wait although an event is pending.
        for instance in (1, 2):
            world.write(register("web", instance, meta={"k": "v" * 400}))
            assert await client.read(credit=False)
        assert [event.end_of_snapshot for event in client.messages(number)] == [True]

        client.h2.increment_flow_control_window(10_000, number)
        client.flush()
        assert await client.read()
        assert [event.index for event in client.messages(number)[1:]] == [11, 12]


# --- what is refused --------------------------------------------------------------------------------------------


@in_world
async def test_invalid_requests_get_error_status(world):
    async def status(**fields):
        with pytest.raises(GRPCError) as error:
            async with world.subscribe(**fields) as stream:
                await anext(stream)
        return error.value.status, error.value.text

    assert await status(key="") == (Status.INVALID_ARGUMENT, "Key is required")
    assert (await status(topic=7))[0] == Status.UNKNOWN
    assert await status(datacenter="dc9") == (Status.UNKNOWN, str(NoPathToDatacenter()))


@in_world
async def test_invalid_calls_fail_without_affecting_others(world):
    world.write(register("web"))
    async with world.raw() as client:
        valid_call = client.subscribe()
        body = encode_message(REQUEST.encode(SubscribeRequest(topic=1, key="web")))
        expected = {
            client.call(body, path="/subscribe.StateChangeSubscription/Nope"): Status.UNIMPLEMENTED,
            client.call(body, path="/grpc.health.v1.Health/Check"): Status.UNIMPLEMENTED,
            client.call(b"\x01" + body[1:]): Status.UNIMPLEMENTED,
            client.call(b"\0\xff\xff\xff\xff"): Status.RESOURCE_EXHAUSTED,
            client.call(encode_message(b"\x0a\x01")): Status.INTERNAL,
            client.call(body + body): Status.INTERNAL,
            client.call(body[:-1]): Status.INTERNAL,
            client.call(b""): Status.INTERNAL,
        }
        not_grpc = client.call(body, content_type="text/html")
        assert await client.read()
        assert {number: client.status(number)[0] for number in expected} == expected
        answers = [e for e in client.events if isinstance(e, ResponseReceived) and e.stream_id == not_grpc]
        assert _text(dict(answers[0].headers).get(":status", dict(answers[0].headers).get(b":status"))) == "415"
        assert len(client.messages(valid_call)) == 2
        world.write(register("web", 2))
        await client.read()
        assert len(client.messages(valid_call)) == 3


@in_world
async def test_incomplete_request_is_reset_after_timeout(world):
    async with world.raw() as client:
        number = client.call(b"\0\0", end=False)
        assert await client.read(grpc_server.REQUEST_TIMEOUT_S + 1)
        assert [e.stream_id for e in client.events if isinstance(e, StreamReset)] == [number]


@in_world
async def test_named_subject_streams_local_service_but_nothing_for_peer(world):
    world.write(register("web"), register("db"))
    raw_request = b"\x08\x01\x52\x05\x0a\x03web"
    async with aclosing(decode_events(world.pool.call(SERVER, PATH, raw_request))) as stream:
        assert (await anext(stream)).service_health.check_service_node.service.service == "web"
        assert (await anext(stream)).end_of_snapshot
    of_peer = b"\x08\x01\x52\x08\x0a\x03web\x22\x01p"
    async with aclosing(decode_events(world.pool.call(SERVER, PATH, of_peer))) as stream:
        assert (await anext(stream)).end_of_snapshot


def test_calls_over_limit_are_rejected_until_slot_is_freed():
    async def main():
        world = World()
        await world.server.start("127.0.0.1", 8300)
        async with world.subscribe() as stream:
            await snapshot(stream)
            world.streaming._server.shares.total_max = 1
            with pytest.raises(GRPCError) as refusal:
                async with world.subscribe() as other:
                    await anext(other)
            assert refusal.value.status == Status.RESOURCE_EXHAUSTED
        await asyncio.sleep(1)
        async with world.subscribe() as stream:
            await snapshot(stream)
        await world.pool.close()
        await world.streaming.close()
        await world.server.close()
        await asyncio.sleep(0.1)

    run(main())


# --- slow, silent, hostile --------------------------------------------------------------------------------------


@in_world
async def test_stalled_subscriber_is_reset_without_affecting_others(world):
    world.write(*(register("web", number, meta={"k": "v" * 400}) for number in range(300)))
    async with world.raw() as client, world.subscribe("db") as other:
        number = client.subscribe()
        await snapshot(other)
        await client.read(10, credit=False)
        world.write(register("db"))
        assert (await anext(other)).index == world.index
        await client.read(http2.SEND_TIMEOUT_S + 5, credit=False)
        assert [e.stream_id for e in client.events if isinstance(e, StreamReset)] == [number]


def test_lagging_subscriber_is_reset_and_freed():
    async def main():
        store, feeds = Store(), None
        feeds = Feeds(store)
        commit(store, [(1, register("web"))])
        with feeds.read(HEALTH, "web", MANAGE_ALL) as (feed, reader):
            for index in range(EVENTS_MAX):
                commit(store, [(index + 2, register("web", port=index + 1))])
                await asyncio.sleep(0)
            assert len(reader.take()) == EVENTS_MAX
            for index in range(EVENTS_MAX + 1):
                commit(store, [(index + 1000, register("web", port=index + 5000))])
                await asyncio.sleep(0)
            assert len(feed._events) == EVENTS_MAX
            with pytest.raises(Interrupted):
                reader.take()
            assert not reader.resume(5)
        feeds.close()

    run(main())


def test_buffered_bytes_are_bounded(monkeypatch):
    async def main():
        monkeypatch.setattr(feed_module, "ALL_BYTES_MAX", 3000)
        store = Store()
        feeds = Feeds(store)
        with feeds.read(HEALTH, "web", MANAGE_ALL) as (feed, _):
            for index in range(1, 60):
                commit(store, [(index, register("web", port=index))])
                await asyncio.sleep(0)
                assert feed._bytes == sum(len(buffered_event.data) for buffered_event in feed._events) <= 3000
            commit(store, [(100, register("web", meta={"k": "v" * 500, "l": "v" * 500}))])
        feeds.close()

    run(main())


def test_feeds_are_bounded_and_idle_ones_evicted(monkeypatch):
    async def main():
        monkeypatch.setattr(feed_module, "FEEDS_MAX", 2)
        store = Store()
        feeds = Feeds(store)
        with feeds.read(HEALTH, "a", MANAGE_ALL):
            with (
                feeds.read(HEALTH, "b", MANAGE_ALL),
                pytest.raises(feed_module.TooManyFeeds),
                feeds.read(HEALTH, "c", MANAGE_ALL),
            ):
                pass
            with feeds.read(HEALTH, "c", MANAGE_ALL):
                assert len(feeds) == 2
        await asyncio.sleep(IDLE_S + 1)
        assert len(feeds) == len(store.watchers) == 0

    run(main())


@pytest.mark.gate
@in_world
async def test_ping_and_settings_flood_closes_connection(world):
    for flood in (b"\0\0\x08\x06\0\0\0\0\0" + bytes(8), b"\0\0\0\x04\0\0\0\0\0", b"\0\0\x04\x08\0\0\0\0\0\0\0\0\x01"):
        async with world.raw() as client:
            await client.read(0.1)
            client.writer.write(flood * 6000)
            assert not await client.read(5)
            last = client.events[-1]
            assert isinstance(last, ConnectionTerminated) and last.error_code == ErrorCodes.ENHANCE_YOUR_CALM


@pytest.mark.gate
@in_world
async def test_rapid_reset_closes_connection(world):
    async with world.raw() as client:
        for _ in range(3000):
            number = client.subscribe()
            client.h2.reset_stream(number)
            client.flush()
        assert not await client.read(5)


@pytest.mark.heavy
@in_world
async def test_pings_after_messages_do_not_trigger_flood_limit(world):
    world.write(register("web"))
    async with world.raw() as client:
        number = client.subscribe()
        await client.read(0.2)
        for write_number in range(2600):
            world.write(register("web", port=write_number + 1))
            client.h2.ping(bytes(8))
            client.h2.increment_flow_control_window(1)
            client.flush()
            await client.read(0.001)
        assert len(client.messages(number)) == 2602


@in_world
async def test_malformed_frames_close_connection(world):
    settings_frame = b"\0\0\0\x04\0\0\0\0\0"
    for data in (
        b"GET / HTTP/1.1\r\n\r\n" + bytes(24),
        PREFACE + b"\xff\xff\xff\x00\0\0\0\0\x01",  # a frame larger than announced
        PREFACE + settings_frame + b"\0\0\x04\x08\0\0\0\0\0\0\0\0\0",  # an increment of 0
        PREFACE + settings_frame + (b"\0\0\x04\x08\0\0\0\0\0\x7f\xff\xff\xff" * 2),  # a window beyond 2^31 - 1
        PREFACE + b"\0\0\x06\x04\0\0\0\0\0\0\x04\xff\xff\xff\xff",  # an absurd initial window
        PREFACE + settings_frame + b"\0\0\x01\x01\x04\0\0\0\x01\xff",  # headers that are no HPACK
        PREFACE + settings_frame + b"\0\0\0\x00\x01\0\0\0\x01",  # data on an idle stream
    ):
        async with world.raw() as client:
            client.writer.write(data[len(PREFACE) :] if data.startswith(PREFACE) else data)
            assert not await client.read(5), data


@in_world
async def test_header_flood_closes_connection(world):
    async with world.raw() as client:
        await client.read(0.1)
        client.writer.write(b"\0\0\x01\x01\0\0\0\0\x01\x82" + b"\0\x10\0\x09\0\0\0\0\x01" + bytes(4096))
        client.writer.write((b"\0\x10\0\x09\0\0\0\0\x01" + b"\x40\x01a\x01b" * 819 + b"\x82") * 100)
        assert not await client.read(5)


@in_world
async def test_idle_caller_is_pinged_then_disconnected(world):
    async with world.raw() as client:
        client.subscribe()
        await client.read(0.5)
        await asyncio.sleep(http2.PING_AFTER_IDLE_S + http2.PING_TIMEOUT_S + 1)
        assert world.server.connection_count == 0


@settings(max_examples=25, deadline=None)
@given(st.binary(max_size=200), st.integers(0, 3))
def test_server_survives_arbitrary_bytes(data, seed):
    async def main():
        world = World()
        await world.server.start("127.0.0.1", 8300)
        async with world.raw() as client:
            cut = random.Random(seed).randrange(30)
            client.writer.write(data[:cut])
            client.writer.write(data[cut:])
            try:
                async with asyncio.timeout(1):
                    while await client.reader.read(65536):
                        pass
            except TimeoutError, ConnectionResetError:
                pass
        await asyncio.sleep(1)
        assert world.server.connection_count == 0
        assert not [line for line in world.log.lines if "failed" in line[1]]
        await world.streaming.close()
        await world.server.close()

    run(main())


# --- our own client ---------------------------------------------------------------------------------------------


def test_server_without_grpc_raises_not_offered():
    async def main():
        world = World()
        server = RPCServer(MemoryNet("127.0.0.1", world.network), Clock(), world.log, None)
        await server.start("127.0.0.1", 8300)
        with pytest.raises(NotOffered):
            async with world.subscribe() as stream:
                await anext(stream)
        assert world.pool.connection_count == 0
        await world.pool.close()
        await server.close()
        await asyncio.sleep(0.1)

    run(main())


@in_world
async def test_lost_connection_fails_calls_and_next_call_redials(world):
    world.write(register("web"))
    async with world.subscribe() as stream, world.subscribe("db") as other:
        await snapshot(stream)
        await snapshot(other)
        assert world.pool.connection_count == 1
        world.pool.forget(SERVER)
        for subscription in (stream, other):
            with pytest.raises(GRPCError) as end:
                await anext(subscription)
            assert end.value.status == Status.UNAVAILABLE
    async with world.subscribe() as stream:
        assert await snapshot(stream) == (["web1"], 11)


@in_world
async def test_finished_call_is_released_on_server(world):
    async with world.subscribe() as stream:
        await snapshot(stream)
        assert world.streaming._server.calls == 1
    await asyncio.sleep(0.1)
    assert world.streaming._server.calls == 0
    assert world.pool.connection_count == 1
