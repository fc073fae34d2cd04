"""Requests that follow each other on a connection: none is dropped, whatever stands before or behind it."""

import asyncio
import re

import pytest

from pyconsul_agent.acl.access import ANYONE
from pyconsul_agent.interfaces.http.server.message import text_response
from pyconsul_agent.interfaces.http.server.routes import Route
from tests.unit.interfaces.http.bench import connection, serve

EOF = None
BLOCKING = b"GET /v1/slow?index=1 HTTP/1.1\r\nHost: x\r\n\r\n"
READ = b"GET /v1/slow HTTP/1.1\r\nHost: x\r\n\r\n"
WRITE = b"PUT /v1/slow HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nv"
EXPECTING = WRITE.replace(b"Host", b"Expect: 100-continue\r\nHost")


def talk(*parts, takes_s=1.0):
    """Send bytes or EOF, or pause for a number of seconds. The statuses, the writes, and the seconds until the end."""
    body_bytes = []

    async def slow(request):
        await asyncio.sleep(300 if request.query.is_blocking else takes_s)
        body_bytes.extend(request.body)
        return text_response("")

    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            start = bench.world.loop.time()
            for part in parts:
                if part is EOF:
                    writer.write_eof()
                elif isinstance(part, bytes):
                    writer.write(part)
                else:
                    await asyncio.sleep(part)
            statuses = [int(status) for status in re.findall(rb"HTTP/1\.1 (\d+)", await reader.read())]
            return statuses, len(body_bytes), int(bench.world.loop.time() - start)

    return serve(scenario, routes=[Route("/v1/slow", (("GET", slow), ("PUT", slow)), ANYONE, blocking=True)])


def test_requests_sent_before_half_close_get_responses():
    assert talk((WRITE + READ) * 20, EOF) == ([200] * 40, 20, 40)


def test_slow_write_completes_after_half_close():
    assert talk(WRITE, EOF, takes_s=30) == ([200], 1, 30)


def test_half_close_unblocks_query_before_next_request():
    assert talk(BLOCKING + WRITE, EOF) == ([200, 200], 1, 2)


def test_half_close_cancels_final_blocking_query():
    assert talk(WRITE + BLOCKING, EOF, takes_s=1.2) == ([200], 1, 2)


@pytest.mark.parametrize("part", [WRITE[:-1], WRITE[:20]])
def test_request_truncated_by_half_close_is_rejected(part):
    assert talk(part, EOF) == ([400], 0, 0)
    assert talk(WRITE + part, EOF) == ([200, 400], 1, 1)


def test_pipelined_request_waits_for_blocking_query():
    assert talk(BLOCKING, 1, WRITE) == ([200, 200], 1, 301 + 120)


def test_newline_after_body_is_ignored():
    assert talk(WRITE, 2, b"\r\n") == ([200], 1, 2 + 120)
    assert talk(WRITE, 0.5, b"\r\n") == ([200], 1, 1 + 120)
    assert talk(WRITE, 2, b"\r\n", 30, WRITE, EOF) == ([200, 200], 2, 33)


def test_pipelined_100_continue_is_sent_in_order():
    assert talk(WRITE + EXPECTING, EOF)[:2] == ([200, 100, 200], 2)
    assert talk(BLOCKING, 1, EXPECTING[:-1], 310, b"v", EOF)[:2] == ([200, 100, 200], 1)
    assert talk(WRITE + EXPECTING[:-1])[:2] == ([200, 100, 408], 1)


def test_empty_body_gets_no_100_continue():
    assert talk(EXPECTING[:-1].replace(b"Length: 1", b"Length: 0"), EOF)[0] == [200]
