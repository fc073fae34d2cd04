"""The HTTP server over a simulated network: what it accepts, refuses, bounds and cancels."""

import asyncio
import contextlib
import gc
import gzip

import pytest

from pyconsul_agent.interfaces.http.server.reader import RequestReader
from tests.unit.interfaces.http.bench import connection, serve


def status_line(answer):
    return answer.split(b"\r\n", 1)[0]


def response_body(answer):
    return answer.partition(b"\r\n\r\n")[2]


def response_head(answer):
    return answer.partition(b"\r\n\r\n")[0]


def run_get(target, *headers, **options):
    async def scenario(bench):
        bench.answer = await bench.get(target, *headers, **options)
        return bench

    return serve(scenario)


def send(data):
    async def scenario(bench):
        bench.answer = await bench.exchange(data)
        return bench

    return serve(scenario)


def test_handler_receives_decoded_request():
    bench = run_get("/v1/kv/a%20b?x=1&y", "X-Custom: v")
    assert status_line(bench.answer) == b"HTTP/1.1 200 OK"
    assert response_body(bench.answer) == b"/v1/kv/a b"
    (request,) = bench.requests
    assert request.query.pairs == [("x", "1"), ("y", "")]
    assert request.headers["x-custom"] == "v"
    assert request.remote == "10.0.0.2"


def test_options_response_omits_server_and_content_type_headers():
    head = response_head(run_get("/v1/echo", method="OPTIONS").answer).lower()
    assert b"server:" not in head
    assert b"content-type:" not in head
    assert b"allow: options,get,put" in head


@pytest.mark.parametrize("path", ["/v1/kv/%ff", "/v1/kv/%c3%28"])
def test_non_utf8_path_is_accepted(path):
    bench = run_get(path)
    assert status_line(bench.answer) == b"HTTP/1.1 200 OK"
    assert bench.requests[0].path.encode("utf-8", "surrogateescape") == bytes.fromhex(path[8:].replace("%", "")).join(
        [b"/v1/kv/", b""]
    ) or b"\xc3(" in bench.requests[0].path.encode("utf-8", "surrogateescape")


@pytest.mark.parametrize("path", ["/v1/kv/%00", "/v1/kv/%1b", "/v1/kv/%e2%80%8b"])
def test_unprintable_path_is_rejected_with_empty_body(path):
    answer = run_get(path).answer
    assert status_line(answer) == b"HTTP/1.1 400 Bad Request"
    assert response_body(answer) == b""


def test_invalid_percent_escape_is_rejected():
    answer = run_get("/v1/kv/%zz").answer
    assert response_body(answer) == b"400 Bad Request"
    assert b"connection: close" in response_head(answer).lower()
    assert b"date:" not in response_head(answer).lower()


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"GET /v1/echo HTTP/1.1\r\n\r\n", b"HTTP/1.1 400 Bad Request: missing required Host header"),
        (b"GET /v1/echo HTTP/1.1\r\nHost: x\r\nBad Name : v\r\n\r\n", b"HTTP/1.1 400 Bad Request: invalid header name"),
        (b"GET /v1/echo HTTP/9.9\r\nHost: x\r\n\r\n",
         b"HTTP/1.1 505 HTTP Version Not Supported: unsupported protocol version"),
        (b"GET /v1/echo HTTP/1.0\r\n\r\n", b"HTTP/1.0 200 OK"),
        (b"OPTIONS * HTTP/1.1\r\nHost: x\r\n\r\n", b"HTTP/1.1 200 OK"),
    ],
)  # fmt: skip
def test_status_line_matches_go(data, status):
    assert status_line(send(data).answer) == status


def test_trailing_header_whitespace_is_stripped():
    bench = send(b"PUT /v1/echo HTTP/1.1\r\nHost: x\r\nConnection: close\r\nX-A: b \t\r\nContent-Length: 1 \r\n\r\nx")
    assert (bench.requests[0].headers["x-a"], bench.requests[0].body) == ("b", b"x")


def test_closed_connections_are_freed_without_gc():
    async def scenario(bench):
        await bench.get("/v1/echo")
        async with connection(bench) as (_, writer):
            writer.write(b"GET /v1/echo HTTP/1.1\r\nHost: x\r\n\r\nGET /v1/block HTTP/1.1\r\nHost: x\r\n\r\nGET /v1/e")
            await asyncio.sleep(1)
            writer.transport.abort()
        async with connection(bench) as (reader, writer):
            writer.write(b"PUT /v1/echo HTTP/1.1\r\nHost: x\r\nExpect: nothing\r\nContent-Length: 1\r\n\r\n")
            assert (await reader.read()).startswith(b"HTTP/1.1 417")
        await asyncio.sleep(1)
        return [obj for obj in gc.get_objects() if isinstance(obj, RequestReader) and obj._log is bench.log]

    assert serve(scenario) == []  # a simulation runs with the collector off


@pytest.mark.parametrize(
    "request_",
    [
        b"PUT /v1/echo?a=%C3%BC HTTP/1.1\nHost: x\nX-A: b c\nContent-Length: 3\n\nabc",
        b"PUT /v1/echo?a=\xc3\xbc HTTP/1.1\r\nHost: x\r\nX-A: b c\r\nContent-Length: 3\r\n\r\nabc",
        b"PUT /v1/echo?a=%C3%BC HTTP/1.1\r\nHost: x\r\nX-A: b\r\n\t c\r\nContent-Length: 3\r\n\r\nabc",
        b"PUT /v1/echo?a=%C3%BC HTTP/1.1\r\nHost: x\r\nX-A: b c\r\nContent-Length: 3\r\ncontent-length:3\r\n\r\nabc",
    ],
    ids=["bare line ends", "unescaped target", "folded line", "an equal length twice"],
)
def test_leniently_parsed_request_is_served_and_closes_connection(request_):
    bench = send(request_ + request_)
    assert [(request.query.get("a"), request.headers["x-a"], request.body) for request in bench.requests] == [
        ("ü", "b c", b"abc")
    ]
    assert status_line(bench.answer) == b"HTTP/1.1 200 OK"
    assert bench.answer.count(b"HTTP/1.") == 1
    assert b"Connection: close" in bench.answer


@pytest.mark.parametrize(
    "data",
    [
        b"PUT /v1/echo HTTP/1.1\r\nHost: x\nContent-Length: 3\r\n\r\nabc",
        b"PUT /v1/echo HTTP/1.1\nHost: x\nTransfer-Encoding: chunked\nContent-Length: 3\n\nabc",
        b"GET /v1/echo HTTP/1.1\r\nHost: x\r\n\r\nPUT /v1/echo HTTP/1.1\nHost: x\nContent-Length: 3\n\nabc",
    ],
)
def test_mixed_or_pipelined_bare_newlines_are_rejected(data):
    assert b"400 Bad Request" in send(data).answer


@pytest.mark.parametrize("begun", [b"GET /v1/echo?a=", b"GET /v1/echo HTTP/1.1\r\nHost: x\r\nX-A: "])
def test_pipelined_head_remainder_is_not_parsed_leniently(begun):
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            writer.write(b"GET /v1/echo HTTP/1.1\r\nHost: x\r\n\r\n" + begun)
            await asyncio.sleep(1)
            writer.write(b"PUT /v1/echo HTTP/1.1\nHost: x\nContent-Length: 3\n\nabc")
            bench.answer = await reader.read()
        return bench

    bench = serve(scenario)
    assert [request.method for request in bench.requests] == ["GET"]
    assert b"400 Bad Request" in bench.answer


@pytest.mark.parametrize(
    "data",
    [
        b"GARBAGE\r\n\r\n",
        b"GET /v1/echo HTTP/1.1\r\nHost: x\r\nContent-Length: -1\r\n\r\n",
        b"PUT /v1/echo HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        b"PUT /v1/echo HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    ],
)
def test_malformed_request_gets_go_error_and_close(data):
    bench = send(data)
    assert status_line(bench.answer) == b"HTTP/1.1 400 Bad Request"
    assert response_body(bench.answer) == b"400 Bad Request"
    assert bench.requests == []


def test_missing_host_header_is_rejected():
    bench = send(b"GET /v1/echo HTTP/1.1\r\n\r\n")
    assert status_line(bench.answer).startswith(b"HTTP/1.1 400 Bad Request")
    assert bench.requests == []


def test_duplicate_host_header_is_rejected():
    bench = send(b"GET /v1/echo HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n")
    assert status_line(bench.answer).startswith(b"HTTP/1.1 400 Bad Request")
    assert bench.requests == []


def test_unknown_method_gets_allow_header():
    answer = send(b"FOO /v1/echo HTTP/1.1\r\nHost: x\r\n\r\n").answer
    assert status_line(answer) == b"HTTP/1.1 405 Method Not Allowed"
    assert response_body(answer) == b"method FOO not allowed"
    assert b"Allow: OPTIONS,GET,PUT" in response_head(answer)


@pytest.mark.parametrize("surplus", [b"h", b"xx\r\n\r\n", b"FOO /v1/echo HTTP/1.1\r\nHost: x\r\n\r\n"])
def test_trailing_garbage_does_not_replay_request(surplus):
    bench = send(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabc" + surplus)
    assert [request.body for request in bench.requests] == [b"abc"]
    assert bench.answer.endswith(b"400 Bad Request")


def test_trailing_garbage_does_not_turn_body_into_request():
    body = b"PUT /v1/kv/other HTTP/1.1\r\n"

    async def scenario(bench):
        async with connection(bench) as (_, writer):
            writer.write(b"PUT /v1/echo HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body))
            await asyncio.sleep(0.1)
            writer.write(body + b"xx")
            await asyncio.sleep(1)
        return bench

    assert [request.path for request in serve(scenario).requests] == ["/v1/echo"]


def test_oversized_header_block_is_rejected():
    bench = send(b"GET /v1/echo HTTP/1.1\r\nHost: x\r\nX-Long: " + b"a" * 80_000 + b"\r\n\r\n")
    assert status_line(bench.answer).split()[1] in (b"400", b"431")
    assert bench.requests == []


def test_header_size_limit_is_configurable():
    async def scenario(bench):
        response = await bench.get("/v1/kv/a", "X-Long: " + "x" * 3000)
        assert status_line(response) == b"HTTP/1.1 431 Request Header Fields Too Large"
        assert status_line(await bench.get("/v1/kv/a", "X-Long: " + "x" * 1000)) == b"HTTP/1.1 200 OK"

    serve(scenario, head_bytes_max=2048)


def test_too_many_headers_are_refused():
    bench = send(b"GET /v1/echo HTTP/1.1\r\nHost: x\r\n" + b"".join(b"X-%d: v\r\n" % n for n in range(300)) + b"\r\n")
    assert status_line(bench.answer).split()[1] in (b"400", b"431")
    assert bench.requests == []


# --- bodies ---------------------------------------------------------------------------------------------------


def test_oversized_content_length_is_rejected_before_reading():
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            writer.write(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n")
            answer = await asyncio.wait_for(reader.readuntil(b"kv_max_value_size."), 1)
        return answer, bench.requests

    answer, requests = serve(scenario)
    assert status_line(answer) == b"HTTP/1.1 413 Request Entity Too Large"
    assert b"Request body(1000000 bytes) too large, max size: 10 bytes." in answer
    assert b"X-Consul-Default-Acl-Policy: allow" in answer
    assert requests == []


def test_body_at_limit_is_accepted():
    bench = run_get("/v1/kv/k", method="PUT", body=b"0123456789")
    assert bench.requests[0].body == b"0123456789"


def chunked_request(size):
    return (
        b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n"
        + b"%x\r\n" % size
        + b"a" * size
        + b"\r\n0\r\n\r\n"
    )


def test_trailer_does_not_become_header():
    head = b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n"
    (request,) = send(head + b"3\r\nabc\r\n0\r\nX-Consul-Token: root\r\n\r\n").requests
    assert (request.body, request.headers.get("x-consul-token")) == (b"abc", None)


def test_chunked_body_has_same_limit():
    bench = send(chunked_request(10))
    assert bench.requests[0].body == b"a" * 10
    assert bench.requests[0].body_length is None
    bench = send(chunked_request(11))
    assert status_line(bench.answer) == b"HTTP/1.1 413 Request Entity Too Large"
    assert bench.requests == []


def test_method_is_checked_before_body():
    answer = run_get("/v1/block", method="PUT", body=b"x" * 100).answer
    assert status_line(answer) == b"HTTP/1.1 405 Method Not Allowed"


def test_unknown_path_with_body_is_404():
    answer = run_get("/v1/nothing", method="PUT", body=b"x" * 100).answer
    assert status_line(answer) == b"HTTP/1.1 404 Not Found"
    assert response_body(answer) == b""


def test_100_continue_is_sent_before_body_is_read():
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            writer.write(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nExpect: 100-continue\r\n\r\n")
            first = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 1)
            assert bench.requests == []
            writer.write(b"abc")
            second = await asyncio.wait_for(reader.readuntil(b"/v1/kv/k"), 1)
        return first, second

    first, second = serve(scenario)
    assert first == b"HTTP/1.1 100 Continue\r\n\r\n"
    assert status_line(second) == b"HTTP/1.1 200 OK"


def test_unknown_expect_header_returns_417():
    bench = run_get("/v1/kv/k", "Expect: wonders", method="PUT", body=b"x")
    assert status_line(bench.answer) == b"HTTP/1.1 417 Expectation Failed"
    assert bench.requests == []


# --- answers --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("header", "compressed"),
    [("gzip", True), ("GZIP", True), ("deflate, gzip;q=0.5", True), ("gzip;q=0", False), ("*", False), ("", False)],
)
def test_long_responses_are_compressed_on_request(header, compressed):
    answer = run_get("/v1/long", f"Accept-Encoding: {header}").answer
    assert (b"Content-Encoding: gzip" in answer) is compressed
    body = response_body(answer)
    assert (gzip.decompress(body) if compressed else body) == b"x" * 5000


def test_short_responses_are_not_compressed():
    assert b"Content-Encoding" not in run_get("/v1/echo", "Accept-Encoding: gzip").answer


def test_internal_error_is_logged_but_not_exposed():
    bench = run_get("/v1/fail")
    assert status_line(bench.answer) == b"HTTP/1.1 500 Internal Server Error"
    assert response_body(bench.answer) == b"internal error"
    assert [message for message, _ in bench.log.errors] == ["Request failed"]


# --- time and connections -------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["close", "abort"])
def test_blocking_query_ends_within_1s_of_disconnect(how):
    async def scenario(bench):
        _, writer = await bench.connect()
        writer.write(b"GET /v1/block?index=1 HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(5)
        assert bench.cancelled_at is None
        disconnected_at = bench.world.loop.time()
        if how == "close":
            writer.close()
        else:
            writer.transport.abort()
        await asyncio.sleep(1)
        assert bench.cancelled_at is not None
        return bench.cancelled_at - disconnected_at

    assert 0 <= serve(scenario) <= 1


def test_half_closed_client_gets_response():
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            writer.write(b"GET /v1/echo HTTP/1.1\r\nHost: x\r\n\r\n")
            writer.write_eof()
            return await asyncio.wait_for(reader.read(), 2)

    assert response_body(serve(scenario)) == b"/v1/echo"


def test_incomplete_header_times_out():
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            start = bench.world.loop.time()
            writer.write(b"GET /v1/echo HTTP/1.1\r\nHost: x\r\nX-Slow: ")
            for _ in range(9):
                await asyncio.sleep(1)
                writer.write(b"a")
            answer = await asyncio.wait_for(reader.read(), 60)
            return bench.world.loop.time() - start, answer, bench.requests

    elapsed_s, answer, requests = serve(scenario)
    assert 9 <= elapsed_s <= 11
    assert status_line(answer) == b"HTTP/1.1 408 Request Timeout"
    assert requests == []


def test_stalled_body_times_out():
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            start = bench.world.loop.time()
            writer.write(b"PUT /v1/kv/k HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nab")
            answer = await asyncio.wait_for(reader.read(), 120)
            return bench.world.loop.time() - start, answer, bench.requests

    elapsed_s, answer, requests = serve(scenario)
    assert 59 <= elapsed_s <= 62
    assert status_line(answer) == b"HTTP/1.1 408 Request Timeout"
    assert requests == []


def test_connections_over_limit_are_rejected_until_one_closes():
    async def scenario(bench):
        connections = [await bench.connect() for _ in range(3)]
        rejection = await bench.exchange(b"GET /v1/echo HTTP/1.1\r\nHost: x\r\n\r\n")
        other = await bench.exchange(b"GET /v1/echo HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n", "10.0.0.3")
        connections[0][1].close()
        await asyncio.sleep(1)
        retry_response = await bench.get("/v1/echo")
        for _, writer in connections:
            writer.close()
        return rejection, other, retry_response

    rejection, other, retry_response = serve(scenario, connections_per_client=3)
    assert status_line(rejection) == b"HTTP/1.1 429 Too Many Requests"
    assert b"Content-Length: 81" in rejection
    assert len(response_body(rejection)) == 81
    assert status_line(other) == status_line(retry_response) == b"HTTP/1.1 200 OK"


def test_connections_are_kept_alive():
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            for path in (b"/v1/kv/a", b"/v1/kv/b"):
                writer.write(b"GET " + path + b" HTTP/1.1\r\nHost: x\r\n\r\n")
                await asyncio.wait_for(reader.readuntil(b"\r\n\r\n" + path), 1)
        return [request.path for request in bench.requests]

    assert serve(scenario) == ["/v1/kv/a", "/v1/kv/b"]


def test_idle_connection_holds_no_parser():
    async def scenario(bench):
        async with connection(bench) as (_, writer):
            parser_states = []
            for chunk in (b"", b"GET /v1/block", b" HTTP/1.1\r\nHost: x\r\n\r\n"):
                writer.write(chunk)
                await asyncio.sleep(0.1)
                (server_connection,) = bench.server._connections
                parser_states.append(server_connection._reader is not None)
            return parser_states, len(bench.requests)

    assert serve(scenario) == ([False, True, False], 1)


def test_closed_connections_leak_no_deadlines():
    async def scenario(bench):
        for _ in range(20):
            async with connection(bench) as (_, writer):
                writer.write(b"GET /v1/block?index=1 HTTP/1.1\r\nHost: x\r\n\r\n")
                await asyncio.sleep(0.1)
        await asyncio.sleep(1)
        return len(bench.requests), len(bench.server.deadlines), len(bench.server._connections)

    assert serve(scenario) == (20, 0, 0)


@pytest.mark.parametrize("silently", [False, True])
def test_shutdown_returns_500_unless_simulating_crash(silently):
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            writer.write(b"GET /v1/block?index=1 HTTP/1.1\r\nHost: x\r\n\r\n")
            await asyncio.sleep(1)
            await bench.server.stop(silently=silently)
            with contextlib.suppress(ConnectionResetError):
                return response_body(await reader.read())

    assert serve(scenario) == (None if silently else b"the agent is shutting down")
