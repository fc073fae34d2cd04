"""The real operating system behind `env.base`: sockets, files, children, threads, look-ups."""

import asyncio
import contextlib
import errno
import os
import resource
import socket
import struct
import threading
import time

import pytest

from pyconsul_agent.env.base import open_stream, peer_address, serve_streams
from pyconsul_agent.env.interfaces import default_route_interface
from pyconsul_agent.env.net_errors import dial_failure, listen_failure
from pyconsul_agent.env.real import RealFiles, real_env
from pyconsul_agent.errors import DialError, DialRefused, NetError, NetTimeout, SourceUnavailable
from tests.support.addresses import worker_ip
from tests.support.loops import run_async
from tests.support.platforms import needs_loopback_addresses, needs_proc
from tests.support.processes import is_running
from tests.support.waiting import wait_for

LOCAL = "127.0.0.1"

both_loops = pytest.mark.parametrize("uvloop", [False, True], ids=["asyncio", "uvloop"])


def with_env(test, *, uvloop=False):
    async def body():
        env = real_env()
        try:
            await asyncio.wait_for(test(env), 60)
        finally:
            await env.blocking.close()

    run_async(body(), uvloop=uvloop)


async def echo(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()
    writer.close()
    await writer.wait_closed()


@both_loops
def test_stream_is_bidirectional_with_nodelay_and_keepalive(uvloop):
    async def test(env):
        server_keepalive = asyncio.get_running_loop().create_future()

        async def handler(reader, writer):
            server_keepalive.set_result(
                writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            )
            await echo(reader, writer)

        listener = await serve_streams(env.net, handler, LOCAL, 0)
        reader, writer = await open_stream(env.net, *listener.local, local_host=LOCAL)
        client_socket = writer.get_extra_info("socket")
        assert client_socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        assert client_socket.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert await server_keepalive
        message = os.urandom(300_000)
        writer.write(message)
        writer.write_eof()
        assert await reader.read(-1) == message
        writer.close()
        await writer.wait_closed()
        await listener.close()
        with pytest.raises(DialRefused):
            await open_stream(env.net, *listener.local)

    with_env(test, uvloop=uvloop)


@both_loops
@pytest.mark.parametrize(("bound", "to"), [(LOCAL, LOCAL), ("::", LOCAL), ("::", "::1")])
def test_client_address_is_independent_of_listen_address(uvloop, bound, to):
    async def test(env):
        observed_address = asyncio.get_running_loop().create_future()

        async def handler(reader, writer):
            observed_address.set_result(peer_address(writer))
            writer.close()

        listener = await serve_streams(env.net, handler, bound, 0)
        _, writer = await open_stream(env.net, to, listener.local[1])
        assert await observed_address == writer.get_extra_info("sockname")[:2]
        writer.close()
        await listener.close()

    with_env(test, uvloop=uvloop)


@both_loops
def test_closing_listener_keeps_accepted_connections_open(uvloop):
    async def test(env):
        listener = await serve_streams(env.net, echo, LOCAL, 0)
        reader, writer = await open_stream(env.net, *listener.local)
        writer.write(b"a")
        assert await reader.readexactly(1) == b"a"
        await listener.close()
        writer.write(b"b")
        assert await reader.readexactly(1) == b"b"
        writer.close()
        await writer.wait_closed()

    with_env(test, uvloop=uvloop)


@both_loops
def test_port_in_use_gives_one_line_error(uvloop):
    async def test(env):
        listener = await serve_streams(env.net, echo, LOCAL, 0)
        port = listener.local[1]
        with pytest.raises(NetError) as caught:
            await serve_streams(env.net, echo, LOCAL, port)
        assert str(caught.value) == f"listen tcp 127.0.0.1:{port}: bind: address already in use"
        await listener.close()
        socket_ = await env.net.datagrams(print, LOCAL, 0)
        with pytest.raises(NetError, match=r"^listen udp 127.0.0.1:\d+: bind: address already in use$"):
            await env.net.datagrams(print, *socket_.local)
        socket_.close()
        with pytest.raises(NetError, match=r"^listen tcp 192.0.2.1:80: bind: cannot assign requested address$"):
            await serve_streams(env.net, echo, "192.0.2.1", 80)

    with_env(test, uvloop=uvloop)


@both_loops
def test_dial_refusal_timeout_and_bind_failure_raise_distinct_errors(uvloop):
    async def test(env):
        with socket.socket() as idle_socket:
            idle_socket.bind((LOCAL, 0))
            port = idle_socket.getsockname()[1]
            with pytest.raises(DialRefused) as caught:
                await open_stream(env.net, LOCAL, port)
            assert str(caught.value) == f"dial tcp 127.0.0.1:{port}: connect: connection refused"
            # A listener whose backlog is full answers nothing.
            idle_socket.listen(0)
            fillers = [socket.socket() for _ in range(2)]
            for filler in fillers:
                filler.setblocking(False)
                filler.connect_ex((LOCAL, port))
            try:
                with pytest.raises(NetTimeout) as caught:
                    await open_stream(env.net, LOCAL, port, timeout_s=0.1)
                assert str(caught.value) == f"dial tcp 127.0.0.1:{port}: i/o timeout"
            finally:
                for filler in fillers:
                    filler.close()
        with pytest.raises(SourceUnavailable, match=r"^dial tcp 192.0.2.1:0->127.0.0.1:1: bind: cannot assign"):
            await open_stream(env.net, LOCAL, 1, local_host="192.0.2.1")

    with_env(test, uvloop=uvloop)


@both_loops
def test_datagrams_arrive_in_order_and_failed_sends_count_as_dropped(uvloop):
    async def test(env):
        loop = asyncio.get_running_loop()
        datagrams = []
        full = loop.create_future()

        def receive(data, from_):
            datagrams.append((data, from_))
            if len(datagrams) == 200 and not full.done():
                full.set_result(None)

        a = await env.net.datagrams(receive, LOCAL, 0)
        b = await env.net.datagrams(print, LOCAL, 0)
        for number in range(200):
            b.send(b"%d" % number, a.local)
        await full
        assert datagrams == [(b"%d" % number, b.local) for number in range(200)]
        b.send(bytes(100_000), a.local)
        b.send(b"x", ("not an address", 5))
        b.send(b"x", (LOCAL, 99_999))
        assert b.dropped == 3
        a.close()
        b.close()
        b.close()

    with_env(test, uvloop=uvloop)


@both_loops
def test_connected_udp_socket_filters_peer_and_reports_refusal(uvloop):
    async def test(env):
        loop = asyncio.get_running_loop()
        datagrams, arrival, refusal = [], loop.create_future(), loop.create_future()

        def receive(data, from_):
            datagrams.append((data, from_))
            arrival.set_result(None)

        peer = await env.net.datagrams(print, LOCAL, 0)
        stranger = await env.net.datagrams(print, LOCAL, 0)
        socket_ = await env.net.datagrams(
            receive, "0.0.0.0", 0, connected=(peer.local, lambda error: refusal.done() or refusal.set_result(error))
        )
        destination = (LOCAL, socket_.local[1])
        stranger.send(b"stranger", destination)
        peer.send(b"peer", destination)
        await arrival
        assert datagrams == [(b"peer", peer.local)]
        closed_address = peer.local
        peer.close()
        socket_.send(b"anybody?", closed_address)
        assert isinstance(await refusal, DialRefused)
        socket_.close()
        stranger.close()

    with_env(test, uvloop=uvloop)


@both_loops
@pytest.mark.parametrize("bound", [LOCAL, "0.0.0.0", "::"])
@pytest.mark.parametrize("on_the_spot", [True, False])
@needs_loopback_addresses
def test_udp_reply_uses_query_destination_as_source(uvloop, bound, on_the_spot):
    """A connected client hears that address only; nobody else's reply reaches it."""

    async def test(env):
        loop = asyncio.get_running_loop()
        sources = []

        def quick(data):
            return b"quick " + data if on_the_spot else None

        def receive(data, from_, reply):
            sources.append(from_)
            loop.call_soon(reply, b"later " + data)

        server = await env.net.serve_udp(quick, receive, bound, 0)
        destination = LOCAL if bound == LOCAL else "127.0.0.77"
        reply_future = loop.create_future()
        client = await env.net.datagrams(
            lambda data, from_: reply_future.done() or reply_future.set_result(data),
            LOCAL, 0, connected=((destination, server.local[1]), lambda error: reply_future.set_exception(error)),
        )  # fmt: skip
        client.send(b"hello", (destination, server.local[1]))
        assert await reply_future == (b"quick hello" if on_the_spot else b"later hello")
        assert sources == ([] if on_the_spot else [client.local])
        client.close()
        server.close()
        server.close()
        server.send(b"x", client.local)

    with_env(test, uvloop=uvloop)


@both_loops
def test_udp_replies_are_ordered_and_send_failures_counted(uvloop):
    async def test(env):
        loop = asyncio.get_running_loop()
        answers, full = [], loop.create_future()

        def receive(data, from_):
            answers.append(data)
            if len(answers) == 150:
                full.set_result(None)

        server = await env.net.serve_udp(lambda data: data or bytes(70_000), print, LOCAL, 0)
        client = await env.net.datagrams(receive, LOCAL, 0)
        client.send(b"", server.local)
        for number in range(150):
            client.send(b"%d" % number, server.local)
        await full
        assert answers == [b"%d" % number for number in range(150)]
        server.send(b"x", (LOCAL, 99_999))
        assert server.dropped == 2
        client.close()
        server.close()

    with_env(test, uvloop=uvloop)


@both_loops
def test_unix_socket_replaces_only_stale_socket(uvloop, tmp_path):
    async def test(env):
        path = str(tmp_path / "http.sock")
        dead = socket.socket(socket.AF_UNIX)
        dead.bind(path)
        dead.close()

        def factory():
            reader = asyncio.StreamReader()
            return asyncio.StreamReaderProtocol(reader, echo)

        listener = await env.net.listen_unix(factory, path, mode=0o600)
        assert os.stat(path).st_mode & 0o777 == 0o600
        reader = asyncio.StreamReader()
        transport, _ = await env.net.connect_unix(lambda: asyncio.StreamReaderProtocol(reader), path)
        transport.write(b"hello")
        assert await reader.readexactly(5) == b"hello"
        transport.write_eof()
        assert await reader.read() == b""
        transport.close()
        await listener.close()
        assert not os.path.exists(path)
        with pytest.raises(DialError, match=r"^dial unix .*: connect: no such file or directory$"):
            await env.net.connect_unix(factory, path)
        (tmp_path / "http.sock").write_text("precious")
        with pytest.raises(NetError, match="address already in use"):
            await env.net.listen_unix(factory, path, mode=0o600)
        assert (tmp_path / "http.sock").read_text() == "precious"

    with_env(test, uvloop=uvloop)


@both_loops
def test_subprocess_returns_exit_code_and_merged_output(uvloop):
    async def test(env):
        result = await env.process.run(
            ["/bin/sh", "-c", "cat; echo $X >&2; exit 3"],
            timeout_s=60,
            output_bytes_max=100,
            environment={"X": "y"},
            stdin=b"in ",
        )
        assert (result.exit_code, result.output, result.truncated, result.timed_out) == (3, b"in y\n", False, False)
        with pytest.raises(FileNotFoundError):
            await env.process.run(["/no/such/program"], timeout_s=1, output_bytes_max=1)

    with_env(test, uvloop=uvloop)


@both_loops
def test_output_is_truncated_to_tail_while_reading(uvloop):
    async def test(env):
        result = await env.process.run(
            ["/bin/sh", "-c", "head -c 3000000 /dev/zero; echo end"], timeout_s=60, output_bytes_max=10
        )
        assert result.output == bytes(6) + b"end\n"
        assert result.truncated

    with_env(test, uvloop=uvloop)


@both_loops
@pytest.mark.parametrize("cancelled", [False, True], ids=["timeout", "cancelled"])
def test_whole_process_group_is_killed(uvloop, cancelled, tmp_path):
    async def test(env):
        pids = tmp_path / "pids"
        script = f"sleep 600 & echo $! > {pids}; wait"
        run = env.process.run(["/bin/sh", "-c", script], timeout_s=60 if cancelled else 0.3, output_bytes_max=10)
        task = asyncio.create_task(run)
        await asyncio.sleep(0)
        grandchild = wait_for(lambda: int(pids.read_text()))  # holds the loop, and with it the time limit
        if cancelled:
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        else:
            result = await task
            assert result.timed_out
            assert result.exit_code == -9
        wait_for(lambda: not is_running(grandchild), timeout_s=30, what="the end of the grandchild")

    with_env(test, uvloop=uvloop)


@pytest.mark.parametrize("stdin", [None, b"words"], ids=["no input", "input"])
@needs_proc
def test_spawn_without_descriptors_leaks_none(stdin):
    async def test(env):
        async def run():
            return await env.process.run(["/bin/true"], timeout_s=60, output_bytes_max=10, stdin=stdin)

        await run()  # whatever is imported and opened once, is now
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        before, failures = sorted(os.listdir("/proc/self/fd"), key=int), 0
        resource.setrlimit(resource.RLIMIT_NOFILE, (int(before[-1]) + 20, limits[1]))
        try:
            for free_count in range(8):
                fillers = []
                with contextlib.suppress(OSError):
                    while True:
                        fillers.append(os.open("/dev/null", os.O_RDONLY))
                for filler in fillers[:free_count]:
                    os.close(filler)
                try:
                    await run()
                except OSError as error:
                    assert error.errno == errno.EMFILE
                    failures += 1
                finally:
                    for filler in fillers[free_count:]:
                        os.close(filler)
                assert sorted(os.listdir("/proc/self/fd"), key=int) == before, f"with {free_count} free"
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert 3 < failures < 8

    with_env(test)


def test_file_replacement_is_atomic(tmp_path):
    files = RealFiles()
    directory = str(tmp_path / "a" / "b")
    files.make_dirs(directory)
    assert os.stat(directory).st_mode & 0o777 == 0o700
    path = directory + "/x"
    files.write_atomic(path, b"one", mode=0o640)
    files.write_atomic(path, b"two!")
    assert files.read(path) == b"two!"
    assert files.size(path) == 4
    assert os.stat(path).st_mode & 0o777 == 0o600
    assert files.list_dir(directory) == ["x"]
    files.append(directory + "/log", b"1", sync=True)
    files.append(directory + "/log", b"2")
    assert files.read(directory + "/log") == b"12"
    files.rename(path, directory + "/y")
    files.sync_dir(directory)
    assert files.list_dir(directory) == ["log", "y"]
    with pytest.raises(IsADirectoryError):
        files.write_atomic(str(tmp_path / "a"), b"")
    assert files.list_dir(str(tmp_path)) == ["a"]
    files.remove(directory + "/y")
    files.remove_tree(str(tmp_path / "a"))
    assert not files.exists(directory)
    with pytest.raises(FileNotFoundError):
        files.read(path)


@both_loops
def test_worker_runs_jobs_in_order_and_drains_on_close(uvloop):
    async def test(env):
        done = []
        worker = env.blocking.worker("raft", queue_max=2)

        def job(number):
            time.sleep(0.002)
            done.append((number, threading.get_ident()))
            return number

        tasks = [asyncio.ensure_future(worker(lambda n=number: job(n))) for number in range(10)]
        assert await asyncio.gather(*tasks) == list(range(10))
        assert [number for number, _ in done] == list(range(10))
        assert len({thread for _, thread in done}) == 1
        assert threading.get_ident() not in {thread for _, thread in done}
        assert await env.blocking(threading.get_ident) != done[0][1]
        with pytest.raises(ZeroDivisionError):
            await worker(lambda: 1 / 0)
        last = asyncio.ensure_future(worker(lambda: job(10)))
        await asyncio.sleep(0)
        await worker.close()
        assert await last == 10
        with pytest.raises(RuntimeError):
            await worker(lambda: None)

    with_env(test, uvloop=uvloop)


def test_close_gives_up_only_the_workers_that_may_be_abandoned(monkeypatch):
    monkeypatch.setattr("pyconsul_agent.env.real_worker.ABANDON_AFTER_S", 0.01)

    async def test(env):
        share_works, disk_works = threading.Event(), threading.Event()
        share = env.blocking.worker("backups", may_abandon=True)
        jobs = [share(share_works.wait), env.blocking.worker("raft log")(disk_works.wait)]
        backup, commit = map(asyncio.ensure_future, jobs)
        await asyncio.sleep(0)
        closing = asyncio.ensure_future(env.blocking.close())
        try:
            assert not (await asyncio.wait([closing], timeout=0.1))[0]
            disk_works.set()
            assert (await asyncio.wait([closing], timeout=30))[0]
            assert (await commit, backup.done()) == (True, False)
        finally:
            disk_works.set()
            share_works.set()
        await backup
        share._thread.join()

    with_env(test)


def test_address_is_local_foreign_or_unknown(monkeypatch):
    interfaces = real_env().interfaces
    assert [interfaces.has_address(ip) for ip in ("127.0.0.1", "192.0.2.1")] == [True, False]

    def lack_descriptors(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("socket.socket", lack_descriptors)
    assert interfaces.has_address("127.0.0.1") is None


def test_lookup_returns_ipv4_addresses_first():
    async def test(env):
        assert (await env.resolver.resolve("localhost"))[0] == "127.0.0.1"
        assert await env.resolver.resolve("10.1.2.3") == ["10.1.2.3"]
        with pytest.raises(NetError, match=r"^lookup .*: "):
            await env.resolver.resolve("a" * 70 + ".invalid")

    with_env(test)


def test_loopback_interface_is_listed():
    addresses = real_env().interfaces.addresses()
    loopback = [address for address in addresses if address.ip == LOCAL]
    assert [address.is_loopback for address in loopback] == [True]
    assert not loopback[0].is_default_route


def test_lowest_metric_default_route_wins(tmp_path):
    table = tmp_path / "route"
    table.write_text(
        "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n"
        "eth1\t00000000\t0102A8C0\t0003\t0\t0\t100\t00000000\t0\t0\t0\n"
        "eth0\t00000000\t0101A8C0\t0003\t0\t0\t50\t00000000\t0\t0\t0\n"
        "eth2\t0001A8C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n"
    )
    assert default_route_interface(str(table)) == "eth0"
    assert default_route_interface(str(tmp_path / "absent")) is None


def test_clocks_agree_with_loop_and_system_time():
    async def test(env):
        before = env.clock.monotonic()
        await asyncio.sleep(0)
        assert before - 0.1 < asyncio.get_running_loop().time() < env.clock.monotonic() + 0.1
        assert env.clock.monotonic() - 0.1 <= env.clock.boottime()
        assert time.time() - 1 < env.clock.wall_ns() / 1e9 < time.time() + 1

    with_env(test)
    with_env(test, uvloop=True)


def test_error_messages_match_go():
    connect_error = ConnectionRefusedError(errno.ECONNREFUSED, "x")
    assert str(dial_failure("tcp", "[::1]:80", connect_error)) == "dial tcp [::1]:80: connect: connection refused"
    assert isinstance(dial_failure("tcp", "h", OSError(errno.ETIMEDOUT, "x")), NetTimeout)
    listen_error = listen_failure("udp", "0.0.0.0:53", OSError(errno.EACCES, "x"))
    assert str(listen_error) == "listen udp 0.0.0.0:53: bind: permission denied"


def test_file_lock_is_exclusive(tmp_path):
    files, path = RealFiles(), str(tmp_path / "lock")
    unlock = files.lock(path)
    with pytest.raises(BlockingIOError):
        files.lock(path)
    unlock()
    files.lock(path)()


@both_loops
def test_write_after_reset_raises_only_in_drain(uvloop):
    async def test(env):
        accepted = asyncio.get_running_loop().create_future()

        async def handler(reader, writer):
            accepted.set_result((reader, writer))

        listener = await serve_streams(env.net, handler, "127.0.0.1", 0)
        try:
            for side in ("dialed", "accepted"):
                reader, writer = await open_stream(env.net, *listener.local)
                endpoints = {"dialed": (reader, writer), "accepted": await accepted}
                accepted = asyncio.get_running_loop().create_future()
                _, resetting = endpoints["accepted" if side == "dialed" else "dialed"]
                sock = resetting.get_extra_info("socket")
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                resetting.transport.abort()
                reader, writer = endpoints[side]
                with contextlib.suppress(OSError):
                    assert await reader.read() == b""
                await asyncio.sleep(0)
                writer.write(b"late")
                writer.writelines([b"later"])
                with pytest.raises(OSError):
                    await writer.drain()
                writer.close()
        finally:
            await listener.close()

    with_env(test, uvloop=uvloop)


@needs_loopback_addresses
def test_multicast_reaches_all_members_until_closed():
    group = ("239.255.83.3", 28303)

    async def test(env):
        datagrams = asyncio.Queue()
        ears = [
            await env.net.join_multicast(
                lambda data, from_, n=n: datagrams.put_nowait((n, data, from_)), group, worker_ip(f"127.0.26.{n}")
            )
            for n in (1, 2)
        ]
        voice = await env.net.datagrams(lambda data, from_: None, worker_ip("127.0.26.3"), 0)
        voice.send(b"anybody?", group)
        assert {await datagrams.get(), await datagrams.get()} == {(n, b"anybody?", voice.local) for n in (1, 2)}
        for socket_ in (*ears, voice):
            socket_.close()

    with_env(test)


def test_multicast_requires_local_ipv4_address():
    async def test(env):
        for host in ("::1", "203.0.113.9"):
            with pytest.raises(NetError):
                await env.net.join_multicast(lambda data, from_: None, ("239.255.83.3", 28303), host)

    with_env(test)
