"""Both transports against servers that break, stall and refuse: what is sent, on how many connections, for how long."""

import asyncio
import inspect
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, closing, suppress
from functools import partial

import anyio
import pytest

from pyconsul_agent import Agent, Consul, ConsulError, Limits, NoAnswer, NoLeader, RateLimited, RequestTimeout, sync
from pyconsul_agent.api.errors import error_for_response, is_passing
from pyconsul_agent.api.transports import delivery, lanes
from pyconsul_agent.interfaces.http.server.rendering import TOO_MANY_REQUESTS_RESPONSE
from tests.support.waiting import eventually

PATIENCE_S = 30.0
until = partial(eventually, timeout_s=PATIENCE_S, every_s=0.005)
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntrue"
WATCH = "/v1/kv/held?dc=east&index=5&wait=60s"
POLL = "/v1/kv/held?dc=east"


def no_instances(index):
    return b"HTTP/1.1 200 OK\r\nConnection: close\r\nX-Consul-Index: %d\r\nContent-Length: 2\r\n\r\n[]" % index


class Server:
    """Answers with `answers` in turn, then with OK. Targets with `held` in them wait for `released`."""

    def __init__(self):
        self.seen, self.answers, self.open, self.most = [], [], {}, 0
        self.released = asyncio.Event()

    async def serve(self, reader, writer):
        self.open[writer] = asyncio.current_task()
        self.most = max(self.most, len(self.open))
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while await self.answer((await reader.readuntil(b"\r\n\r\n")).decode().split()[1], writer):
                pass
        del self.open[writer]

    async def answer(self, target, writer):
        self.seen.append(target)
        if "held" in target and target != POLL:
            await self.released.wait()
        if "trickle" in target:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n")
            while not self.released.is_set():
                writer.write(b".")
                await writer.drain()
                await asyncio.sleep(0.01)
        answer = self.answers.pop(0) if self.answers else OK
        writer.write(answer)
        return answer == OK


@pytest.fixture
async def server():
    server = Server()
    async with await asyncio.start_server(server.serve, "127.0.0.1", 0) as listener:
        server.url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        yield server
        server.released.set()
        for writer in server.open:
            writer.close()
        await until(lambda: not server.open)


@pytest.fixture(params=[Consul, sync.Consul], ids=["asyncio", "blocking"])
async def connect(request, server):
    """Makes clients. `client.run(client.send, ...)` is a future for either kind."""
    loop = asyncio.get_running_loop()

    def run(call, *arguments, **kwargs):
        if inspect.iscoroutinefunction(call):
            return asyncio.ensure_future(call(*arguments, **kwargs))
        return loop.run_in_executor(pool, partial(call, *arguments, **kwargs))

    def connect(url=server.url, **options):
        client = request.param(url, **options)
        client.run, client.ask = run, partial(run, client.send)
        client.end = partial(run, getattr(client, "aclose", None) or client.close)
        stack.push_async_callback(client.aclose) if request.param is Consul else stack.callback(client.close)
        return client

    with ThreadPoolExecutor(64) as pool:
        async with AsyncExitStack() as stack:
            yield connect


@pytest.mark.parametrize("method", ["PUT", "DELETE", "POST"])
@pytest.mark.parametrize("answer", [b"", OK[:12], OK[:-1]], ids=["before", "head", "body"])
async def test_write_with_lost_response_is_not_resent(connect, server, method, answer):
    client = connect()
    await client.ask("GET", "/first")
    server.answers = [answer]
    with pytest.raises(NoAnswer, match="the write may have been applied") as exc_info:
        await client.ask(method, "/write")
    assert exc_info.value.outcome_unknown and is_passing(exc_info.value)
    assert server.seen == ["/first", "/write"]


async def test_read_is_retried_when_pooled_connection_breaks(connect, server):
    client = connect()
    server.answers = [OK, b""]
    assert [(await client.ask("GET", "/read")).status for _ in range(2)] == [200, 200]


@pytest.mark.parametrize(
    ("target", "resent"),
    [
        ("/v1/health/service/web?passing&index=5&wait=60s", "/v1/health/service/web?passing"),
        ("/v1/agent/service/web?hash=abc", "/v1/agent/service/web"),
        ("/v1/changes?index=5&wait=60s", "/v1/changes?index=5&wait=1ms"),
    ],
)
async def test_blocking_query_does_not_wait_when_it_is_resent(connect, server, target, resent):
    """The agent may have restarted with a lower index."""
    client = connect()
    server.answers = [OK, b""]
    assert [(await client.ask("GET", target)).status for _ in range(2)] == [200, 200]
    assert server.seen == [target, target, resent]


async def test_blocking_queries_that_break_at_once_do_not_spin(connect, server):
    client = connect()
    server.answers = [OK, b"", OK, b""]
    started_at = time.monotonic()
    for _ in range(3):
        await client.ask("GET", "/v1/kv/lock?index=5&wait=60s")
    assert time.monotonic() - started_at >= 2 * delivery.RESEND_AFTER_S - 0.01  # timers may fire slightly early


@pytest.mark.parametrize("path", ["/v1/health/service/web", "/v1/health/connect/web"])
async def test_response_from_unloaded_view_is_replaced_by_plain_read(connect, server, path):
    """Consul 1.16.4 responds like this for a healthy service if `wait` ends before the service's view has loaded."""
    server.answers = [no_instances(index=1)]
    reply = await connect().ask("GET", f"{path}?passing&index=5&wait=1ms")
    assert reply.body == b"true"
    assert server.seen == [f"{path}?passing&index=5&wait=1ms", f"{path}?passing"]


@pytest.mark.parametrize(
    ("target", "index"),
    [("/v1/health/service/web?index=5", 6), ("/v1/health/service/web", 1), ("/v1/session/list?index=1", 1)],
)
async def test_other_empty_responses_are_final(connect, server, target, index):
    server.answers = [no_instances(index)]
    assert (await connect().ask("GET", target)).json() == []
    assert server.seen == [target]


async def test_connect_failure_marks_write_as_unsent(connect):
    with socket.socket() as refusing, pytest.raises(NoAnswer) as exc_info:
        refusing.bind(("127.0.0.1", 0))
        await connect(f"127.0.0.1:{refusing.getsockname()[1]}").ask("PUT", "/write")
    assert not exc_info.value.outcome_unknown


async def test_write_skips_connection_closed_while_loop_was_busy():
    with sync.Agent() as agent:
        async with aclosing(Consul(agent.url)) as consul:
            assert await consul.kv.put("a", "1")
            agent.restart()
            assert await consul.kv.put("a", "2")


async def test_burst_shares_connection_limit_without_delaying_renewals(connect, server):
    first, other = connect(), connect()
    burst = [client.ask("GET", "/v1/kv/held") for client in (first, other) for _ in range(20)]
    await until(lambda: len(server.seen) >= Limits().calls)
    urgent = ["/v1/session/renew/a", "/v1/session/destroy/a", "/v1/kv/a?flags=1&release=a", "/v1/agent/check/update/a"]
    for target in urgent:
        await first.ask("PUT", target)
    await first.ask("GET", "/v1/kv/a?index=1")
    with pytest.raises(RequestTimeout, match="before sending because all 16 connections") as exc_info:
        await first.ask("PUT", "/v1/kv/release=a", timeout=0.05)
    assert not exc_info.value.outcome_unknown
    assert server.seen[Limits().calls :] == [*urgent, "/v1/kv/a?index=1"]
    server.released.set()
    assert {reply.status for reply in await asyncio.gather(*burst)} == {200}


async def test_connections_are_released_after_burst(connect, server, monkeypatch):
    monkeypatch.setattr(lanes, "IDLE_S", 0.05 if isinstance(connect("unused"), Consul) else 1e6)
    client = connect()
    burst = [client.ask("GET", "/held") for _ in range(Limits().calls)]
    await until(lambda: len(server.open) == Limits().calls)
    server.released.set()
    await asyncio.gather(*burst)
    await until(lambda: len(server.open) <= lanes.IDLE_MAX + 1)


async def test_excess_watches_fall_back_to_polling_and_warn_once(connect, server, monkeypatch, caplog):
    monkeypatch.setattr(delivery, "POLL_S", 0.01)
    client = connect(limits=Limits(watches=2))
    watches = [client.ask("GET", WATCH) for _ in range(2)]
    await until(lambda: len(server.seen) == 2)
    for _ in range(2):
        await client.ask("GET", WATCH)
    assert server.seen == [WATCH] * 2 + [POLL] * 2
    assert [record.getMessage()[:19] for record in caplog.records] == ["more than 2 watches"]
    server.released.set()
    await asyncio.gather(*watches)


async def test_agent_connection_limit_halves_watch_limit(connect, server, monkeypatch, caplog):
    monkeypatch.setattr(delivery, "POLL_S", 0.01)
    monkeypatch.setattr(lanes, "WATCHES_MIN", 1)
    client = connect()
    watches = [client.ask("GET", WATCH) for _ in range(4)]
    await until(lambda: len(server.seen) == 4)
    server.answers = [TOO_MANY_REQUESTS_RESPONSE]
    await client.ask("PUT", "/write")
    watches.append(client.ask("GET", WATCH))
    await until(lambda: len(server.seen) == 7)
    server.released.set()
    await asyncio.gather(*watches)
    assert server.seen[-1] == POLL
    assert "for 60 minutes, this process is limited to 2 watches" in caplog.records[0].getMessage()


def test_watch_limit_halves_to_minimum_and_recovers():
    shared_lanes = lanes.Lanes(Limits(watches=64))
    shared_lanes.watches.turns += [asyncio.Event() for _ in range(40)]
    limits = []
    for now in (0, 69, 70, 140, 210):
        shared_lanes.halve_watches(now)
        limits.append(shared_lanes.watches_max(now))
    assert limits == [20, 20, 10, 8, 8]
    assert (shared_lanes.watches_max(3739), shared_lanes.watches_max(3740)) == (8, 64)


async def test_rate_limit_429_is_retried_until_timeout(connect, server):
    client = connect()
    server.answers = [TOO_MANY_REQUESTS_RESPONSE] * 3
    assert (await client.ask("PUT", "/write")).status == 200
    assert len(server.seen) == 4
    server.answers = [TOO_MANY_REQUESTS_RESPONSE] * 1000
    with pytest.raises((RateLimited, RequestTimeout)):  # the latter on a machine too slow for the last attempt
        await client.run(client.kv.get, "a", timeout=0.3)
    assert server.answers


async def test_health_429_is_not_retried(connect, server):
    server.answers = [b'HTTP/1.1 429 Too Many Requests\r\nContent-Length: 14\r\n\r\n["rate limit"]']
    assert (await connect().ask("GET", "/v1/agent/health/service/name/web")).status == 429


async def test_writes_succeed_under_low_connection_limit(connect):
    async with Agent(limits={"http_max_conns_per_client": 4}) as agent:
        client = connect(agent.url)
        assert all(await asyncio.gather(*(client.run(client.kv.put, f"k{n}", "1", cas=0) for n in range(40))))


async def test_handshake_dropped_by_overloaded_agent_is_retried(connect, monkeypatch):
    hellos = []

    async def turn_away(reader, writer):
        hellos.append(await reader.read(65536))
        writer.write(b"" if len(hellos) < 3 else OK)  # the third is no TLS, which no waiting mends
        writer.close()

    monkeypatch.setattr(delivery, "CONNECT_TIMEOUT_S", PATIENCE_S)
    async with await asyncio.start_server(turn_away, "127.0.0.1", 0) as listener:
        with pytest.raises(NoAnswer) as exc_info:
            await connect(f"https://127.0.0.1:{listener.sockets[0].getsockname()[1]}").ask("PUT", "/write")
    assert (len(hellos), exc_info.value.outcome_unknown) == (3, False)


async def test_trickling_response_times_out(connect):
    async with asyncio.timeout(PATIENCE_S):
        with pytest.raises(RequestTimeout):
            await connect().ask("GET", "/trickle", timeout=0.2)


async def test_close_aborts_queued_calls(connect, server):
    client, other = (connect(limits=Limits(calls=1)) for _ in range(2))
    first = client.ask("GET", "/held")
    await until(lambda: server.seen)
    second = other.ask("GET", "/second")
    await asyncio.sleep(0.01)
    await other.end()
    with pytest.raises(ConsulError, match="has been closed"):
        await second
    server.released.set()
    await first


async def test_cancelled_call_releases_its_slot(server):
    async with Consul(server.url, limits=Limits(calls=1)) as consul:
        for steps in range(20):
            calls = [asyncio.create_task(consul.send("PUT", f"/{steps}/{number}")) for number in range(3)]
            for _ in range(steps):
                await asyncio.sleep(0)
            calls[1].cancel()
            calls[0].cancel()
            await asyncio.wait(calls)
            assert calls[2].result().status == 200
    assert len(server.seen) == len(set(server.seen))


async def test_anyio_cancellation_closes_all_connections(server):
    with anyio.CancelScope() as scope:
        async with Consul(server.url) as consul:
            for target in ("/call", "/v1/session/renew/a", "/v1/agent/check/pass/a"):
                await consul.send("PUT", target)
            scope.cancel()
    await until(lambda: not server.open)


async def test_use_from_other_event_loop_raises_consul_error(server):
    async with aclosing(Consul(server.url)) as consul:
        await consul.send("GET", "/first")
        with ThreadPoolExecutor(1) as pool, pytest.raises(ConsulError, match="another event loop"):
            pool.submit(asyncio.run, consul.send("GET", "/second")).result()


async def test_forked_child_does_not_wait_for_parent_calls(server, monkeypatch):
    with sync.Consul(server.url, limits=Limits(calls=1)) as consul:
        thread = threading.Thread(target=consul.send, args=("GET", "/held"))
        thread.start()
        await until(lambda: server.seen)
        with monkeypatch.context() as child:
            child.setattr("os.getpid", lambda: 0)
            assert (await asyncio.to_thread(consul.send, "GET", "/child", timeout=PATIENCE_S)).status == 200
        server.released.set()
        await asyncio.to_thread(thread.join)


@pytest.mark.parametrize(
    ("text", "is_unknown"),
    [
        ("No cluster leader", False),
        ("No known Consul servers", False),
        ("Raft leader not found in server lookup mapping", False),
        ("rpc error making call: Not ready to serve consistent reads", False),
        ("rpc error getting client: failed to get conn: dial tcp 10.0.0.1:8300: connect: connection refused", False),
        ("rpc error making call: rpc error getting client: failed to start stream: session shutdown", False),
        ("raft apply failed: node is not the leader", False),
        ("rpc error making call: EOF", True),
        ("error reading from server: EOF", True),
        ('connection error: desc = "transport: Error while dialing: dial tcp 10.0.0.1:8300"', True),
        ("rpc error making call: rpc error making call: stream closed", True),
        ("rpc error making call: i/o deadline reached", True),
        ("raft apply failed: leadership lost while committing log", True),
        ("raft apply failed: raft is already shutdown", True),
    ],
)
def test_all_no_leader_errors_are_recognized(text, is_unknown):
    read, write = (error_for_response(method, "/v1/kv/a", 500, text.encode()) for method in ("GET", "PUT"))
    assert isinstance(read, NoLeader) and isinstance(write, NoLeader)
    assert (read.outcome_unknown, write.outcome_unknown) == (False, is_unknown)


def test_truncated_upload_is_not_reported_as_leader_loss():
    assert not isinstance(
        error_for_response("PUT", "/v1/snapshot", 500, b"failed to read snapshot: unexpected EOF"), NoLeader
    )


def test_zero_call_limit_raises_value_error():
    with pytest.raises(ValueError, match="calls limit"):
        Limits(calls=0)
