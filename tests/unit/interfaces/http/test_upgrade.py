"""An offer to change protocols is ignored. Java's HTTP client makes one, for HTTP/2, with every plain request."""

import asyncio

import pytest

from tests.unit.interfaces.http.bench import connection, serve

OFFER = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAEAAEAA\r\n"
LAST = b"GET /v1/kv/last HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
CHUNKED_HEADER = b"Transfer-Encoding: chunked\r\n"


def put(rest, offer=OFFER, path=b"/v1/echo"):
    return b"PUT %s HTTP/1.1\r\nHost: x\r\n%s%s" % (path, offer, rest)


def exchange(*chunks):
    """The bodies that reached a handler, and all that was answered."""

    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            for chunk in chunks:
                writer.write(chunk)
                await asyncio.sleep(0.01)
            answer = await reader.read()
        return [request.body for request in bench.requests], answer

    return serve(scenario)


@pytest.mark.parametrize("size", [1, 50, 1000])
@pytest.mark.parametrize(
    ("rest", "body"),
    [
        (b"\r\n", b""),
        (b"Content-Length: 0\r\n\r\n", b""),
        (b"Content-Length: %d\r\n\r\n%s" % (len(LAST), LAST), LAST),
        (CHUNKED_HEADER + b"\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n", b"abc"),
    ],
)
def test_upgrade_header_keeps_body_and_connection(rest, body, size):
    data = put(rest) * 2 + LAST
    bodies, answer = exchange(*(data[offset : offset + size] for offset in range(0, len(data), size)))
    assert bodies == [body, body, b""]
    assert answer.count(b"HTTP/1.1 200 OK") == 3


@pytest.mark.parametrize(
    "rest",
    [
        b"Connection: close\r\nContent-Length: 1\r\n\r\na",
        b"Expect: 100-continue\r\nContent-Length: 1\r\n\r\na",
        b"Content-Length: 11\r\n\r\n",
        b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        CHUNKED_HEADER + b"Content-Length: 5\r\n\r\n0\r\n\r\n",
        CHUNKED_HEADER + b"Transfer-Encoding: gzip\r\n\r\n0\r\n\r\n",
        CHUNKED_HEADER + b"\r\n15\r\n" + b"a" * 21 + b"\r\n0\r\n\r\n",
        CHUNKED_HEADER + b"\r\nnot a size\r\n",
    ],
)
def test_upgrade_header_does_not_change_framing_or_limits(rest):
    assert exchange(put(rest, OFFER, b"/v1/kv/a") + LAST) == exchange(put(rest, b"", b"/v1/kv/a") + LAST)


def test_reading_stops_after_connect_request():
    assert exchange(b"CONNECT x:1 HTTP/1.1\r\nHost: x\r\n\r\n" + LAST)[0] == []
