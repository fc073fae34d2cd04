"""Look-ups that get no answer hold up nobody: not each other, not numeric addresses, not the end of the process."""

import asyncio
import socket
import threading
import time

import pytest

from pyconsul_agent.env import resolver
from pyconsul_agent.env.base import open_stream, serve_streams
from pyconsul_agent.env.real_net import RealNet
from pyconsul_agent.env.resolver import RealResolver
from pyconsul_agent.errors import DialError, NetError
from scripts.lib.host.speed import SLOWNESS
from tests.support.loops import run_async
from tests.support.waiting import wait_for

both_loops = pytest.mark.parametrize("uvloop", [False, True], ids=["asyncio", "uvloop"])


@pytest.fixture
def silent(monkeypatch):
    """Names that begin with `silent` get no answer until the test is over; each look-up is noted."""
    hosts, release = [], threading.Event()

    def getaddrinfo(host, port, **options):
        hosts.append(host)
        if host.startswith("silent"):
            release.wait(120)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("192.0.2.1", 0))]

    monkeypatch.setattr(resolver.socket, "getaddrinfo", getaddrinfo)
    yield hosts
    release.set()


@both_loops
def test_hung_lookups_do_not_block_others(silent, uvloop):
    async def scenario():
        names = RealResolver()
        lookups = [asyncio.create_task(names.resolve(f"silent{number}")) for number in range(100)]
        lookups += [asyncio.create_task(names.resolve("silent0"))]
        await asyncio.sleep(0)
        started_at = time.monotonic()
        assert await names.resolve("quick") == ["192.0.2.1"]
        assert await names.resolve("10.0.0.7") == ["10.0.0.7"]
        assert time.monotonic() - started_at < 5 * SLOWNESS
        for task in lookups:
            task.cancel()
        await asyncio.gather(*lookups, return_exceptions=True)
        wait_for(lambda: len(silent) > 100, what="the threads of the look-ups")
        assert sorted(silent) == sorted([*(f"silent{number}" for number in range(100)), "quick"]), "each once"

    started_at = time.monotonic()
    run_async(scenario(), uvloop=uvloop)
    assert time.monotonic() - started_at < 10 * SLOWNESS, "and the loop ends without them"


def test_name_that_worked_is_resolved_while_hung_names_fill_the_limit(silent):
    async def scenario():
        names = RealResolver(lookups_max=1)
        await names.resolve("quick")
        lookup = asyncio.create_task(names.resolve("silent"))
        await asyncio.sleep(0)
        assert await names.resolve("quick") == ["192.0.2.1"]
        wait_for(lambda: "silent" in silent, what="the thread of the look-up")
        lookup.cancel()

    run_async(scenario())


def test_lookups_are_bounded_and_retryable(silent):
    async def scenario():
        names = RealResolver(lookups_max=1)
        lookup = asyncio.create_task(names.resolve("silent"))
        await asyncio.sleep(0)
        with pytest.raises(NetError, match=r"^lookup quick: 1 other names are still waiting to be resolved$"):
            await names.resolve("quick")
        wait_for(lambda: silent, what="the thread of the look-up")
        lookup.cancel()
        other = RealResolver()
        assert [await other.resolve("quick") for _ in range(2)] == [["192.0.2.1"]] * 2
        assert silent == ["silent", "quick", "quick"]

    run_async(scenario())


@both_loops
def test_numeric_addresses_skip_resolver(monkeypatch, uvloop):
    """uvloop's own way to connect waits for a thread that look-ups may hold."""

    async def scenario():
        async def refuse(*arguments):
            raise AssertionError("the loop connects by itself")

        async def hello(reader, writer):
            writer.write(b"hello")
            writer.close()

        monkeypatch.setattr(asyncio.get_running_loop(), "sock_connect", refuse, raising=True)
        for host in ("127.0.0.1", "::1"):
            listener = await serve_streams(RealNet(), hello, host, 0)
            reader, writer = await open_stream(RealNet(), host, listener.local[1])
            assert await reader.read() == b"hello"
            writer.close()
            await listener.close()
        with pytest.raises(DialError, match=r"^dial tcp localhost:1: localhost is not an IP address$"):
            await open_stream(RealNet(), "localhost", 1)

    run_async(scenario(), uvloop=uvloop)
