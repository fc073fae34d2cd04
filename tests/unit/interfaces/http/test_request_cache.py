"""Requests whose header block is cached: read without the parser, and exactly as the parser reads them."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyconsul_agent.acl.access import ANYONE
from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.interfaces.http.server import request_cache
from pyconsul_agent.interfaces.http.server.body import BodyStream
from pyconsul_agent.interfaces.http.server.head import Head, accepts_whole_body
from pyconsul_agent.interfaces.http.server.message import Response, text_response
from pyconsul_agent.interfaces.http.server.pipeline import Pipeline, Rules
from pyconsul_agent.interfaces.http.server.reader import RequestReader
from pyconsul_agent.interfaces.http.server.request_cache import RequestCache
from pyconsul_agent.interfaces.http.server.routes import Route, RouteTable
from pyconsul_agent.interfaces.http.server.tracing import without_tracing
from tests.unit.interfaces.http.bench import SilentLog, connection, serve

HEADERS = b"Host: x\r\nUser-Agent: me\r\nAccept: */*\r\n\r\n"


def send_requests(*requests):
    """What reached the handler of each request, sent over one connection, and which of them the parser was spared."""

    async def scenario(bench):
        parsed = []
        locate = bench.pipeline.locate
        async with connection(bench) as (reader, writer):
            read = bench.server.cache.parse
            bench.server.cache.parse = lambda data: parsed.append(read(data)) or parsed[-1]
            for data in requests:
                writer.write(data)
                head = await reader.readuntil(b"\r\n\r\n")
                await reader.readexactly(int(head.partition(b"Content-Length: ")[2].split(b"\r\n")[0]))
        assert bench.pipeline.locate == locate
        received = [
            (
                entry.method,
                entry.path,
                entry.query.pairs,
                dict(entry.headers),
                entry.body,
                entry.remote,
                entry.body_length,
            )
            for entry in bench.requests
        ]
        return received, [entry is not None for entry in parsed]

    return serve(scenario)


def get(target, headers=HEADERS):
    return b"GET %s HTTP/1.1\r\n%s" % (target, headers)


TARGETS = [b"/v1/echo?b=%20c&d", b"/v1/kv/a/b%2Fc", b"/v1/kv/", b"/v1/echo?near=_agent&filter=a+b"]


def test_cached_headers_match_parser_result():
    by_parser = [send_requests(get(target))[0][0] for target in TARGETS]
    for target, expected in zip(TARGETS, by_parser, strict=True):
        received, cache_hits = send_requests(get(b"/v1/echo?1"), get(b"/v1/echo?2"), get(target))
        assert cache_hits == [False, False, True]
        assert received[2] == expected


@pytest.mark.parametrize(
    "data",
    [
        get(b"/v1/echo?3", b"Host: y\r\n\r\n"),
        get(b"/v1/echo#3"),
        get(b"http://x/v1/echo"),
        get(b"/v1/echo?\xc3\xbc"),
        b"PUT /v1/echo HTTP/1.1\r\n" + HEADERS,
        get(b"/v1/echo?" + b"a" * 1100),
    ],
    ids=["other headers", "fragment", "absolute", "not ASCII", "PUT", "long"],
)
def test_requests_not_matching_cached_headers_use_parser(data):
    _, cache_hits = send_requests(get(b"/v1/echo?1"), get(b"/v1/echo?2"), data)
    assert cache_hits == [False, False, False]


@pytest.mark.parametrize("header", [b"Authorization: Basic dTpw", b"Authorization: s", b"Cookie: s"])
def test_headers_with_passwords_are_not_cached(header):
    headers = b"Host: x\r\n" + header + b"\r\n\r\n"
    _, cache_hits = send_requests(*(get(b"/v1/echo?%d" % number, headers) for number in range(4)))
    assert cache_hits == [False] * 4


TRACING_HEADERS = b"TraceParent: 00-1-2-01\r\nHost: x\r\nX-B3-SpanId: 1\r\nX-Request-ID:\r\nB33: x\r\n\r\n"


def test_tracing_headers_are_stripped_from_first_head_only():
    for rest in (b"", b"\r\ntraceparent: a value\r\n\r\n", get(b"/v1/kv/b", TRACING_HEADERS)):
        untraced = get(b"/v1/kv/a", b"Host: x\r\nB33: x\r\n\r\n") + rest
        assert without_tracing(get(b"/v1/kv/a", TRACING_HEADERS) + rest, 1000) == untraced
        assert without_tracing(untraced, 1000) is None


@pytest.mark.parametrize(
    "data",
    [
        get(b"/v1/echo", TRACING_HEADERS),
        get(b"/v1/kv/a", TRACING_HEADERS)[:-2],
        get(b"/v1/kv/a", b"b3: 1\r\n folded\r\n" + HEADERS),
        get(b"/v1/kv/a", b"b3: \x00\r\n" + HEADERS),
        get(b"/v1/kv/a", b"Host: x\n\nbody\r\n" + TRACING_HEADERS),
        get(b"/v1/kv/a", b"baggage: " + b"x" * 1000 + b"\r\n" + HEADERS),
    ],
    ids=["another route", "cut", "folded", "malformed", "bare line ends", "too long"],
)
def test_unusual_head_keeps_tracing_headers(data):
    assert without_tracing(data, 1000) is None


EMBEDDED_REQUEST = get(b"/v1/echo?hidden")


@pytest.mark.parametrize(
    ("header", "body"),
    [
        (b"Content-Length: %d" % len(EMBEDDED_REQUEST), EMBEDDED_REQUEST),
        (b"Content-Length: 0", b""),
        (b"Transfer-Encoding: chunked", b"%x\r\n%s\r\n0\r\n\r\n" % (len(EMBEDDED_REQUEST), EMBEDDED_REQUEST)),
        (b"Transfer-Encoding: chunked", b"0\r\n\r\n"),
    ],
    ids=["body", "empty body", "chunk", "no chunk"],
)
def test_body_goes_through_parser_and_is_not_run_as_request(header, body):
    headers = b"Host: x\r\n" + header + b"\r\n\r\n" + body
    received, cache_hits = send_requests(*(get(b"/v1/echo?%d" % number, headers) for number in range(4)))
    assert cache_hits == [False] * 4
    assert [pairs for _, _, pairs, *_ in received] == [[(str(number), "")] for number in range(4)]


def test_pipelined_requests_are_served_but_not_cached():
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            for turn in range(4):
                writer.write(get(b"/v1/echo?%d" % turn) + get(b"/v1/echo?b"))
                for _ in range(2):
                    await reader.readuntil(b"/v1/echo")
            blocks_before = bench.server.cache.header_block_count
            for turn in (20, 21, 22):
                writer.write(get(b"/v1/echo?%d" % turn))
                await reader.readuntil(b"/v1/echo")
            writer.write(get(b"/v1/echo?30") + get(b"/v1/echo?31"))
            for _ in range(2):
                await reader.readuntil(b"/v1/echo")
        return (
            blocks_before,
            bench.server.cache.header_block_count,
            [request.query.pairs[0][0] for request in bench.requests],
        )

    blocks_before, blocks_after, query_keys = serve(scenario)
    assert (blocks_before, blocks_after) == (0, 1)
    assert query_keys == ["0", "b", "1", "b", "2", "b", "3", "b", "20", "21", "22", "30", "31"]


def test_cached_headers_do_not_bypass_path_validation():
    async def scenario(bench):
        answers = []
        async with connection(bench) as (reader, writer):
            for target in (b"/v1/echo?1", b"/v1/echo?2", b"/v1/%zz"):
                writer.write(get(target))
                answers.append((await reader.readuntil(b"\r\n\r\n")).split(b"\r\n")[0])
                if b"200" in answers[-1]:
                    await reader.readexactly(len(b"/v1/echo"))
            return answers, await reader.read()

    answers, rest = serve(scenario)
    assert b" 400 " in answers[2] and rest == b"400 Bad Request"


def test_header_cache_is_bounded():
    cache = RequestCache(65536, CacheBudget())
    head = Head()
    head.method, head.hosts = "GET", 1
    for number in range(3 * request_cache.SEEN_HASHES_MAX):
        for _ in range(2):
            cache.cache_headers(get(b"/", b"Host: x%d\r\n\r\n" % number), head)
        assert (
            cache.header_block_count <= request_cache.HEADER_BLOCKS_MAX
            and len(cache._seen) <= request_cache.SEEN_HASHES_MAX
        )


# --- with a body ------------------------------------------------------------------------------------------------------


def put(target, body=b"", headers=b"", method=b"PUT"):
    return b"%s %s HTTP/1.1\r\nHost: x\r\n%sContent-Length: %d\r\n\r\n%s" % (method, target, headers, len(body), body)


@pytest.mark.parametrize("body", [b"", b"v", b"\r\n\r\n", b"\0\xff\r\n\r\n\xfe"])
@pytest.mark.parametrize("target", [b"/v1/kv/a%2Fb?cas=1", b"/v1/echo"])
def test_cached_headers_with_body_match_parser_result(target, body):
    (expected,), _ = send_requests(put(target, body))
    received, cache_hits = send_requests(
        put(b"/v1/echo?1", b"x" * len(body)), put(b"/v1/kv/2", b"y" * len(body)), put(target, body)
    )
    assert cache_hits == [False, False, True]
    assert received[2] == expected
    assert received[2][4] == body and received[2][6] == len(body)


def test_content_length_is_part_of_cache_key():
    _, cache_hits = send_requests(*(put(b"/v1/echo", b"v" * size) for size in (1, 1, 1, 2, 2, 2, 1)))
    assert cache_hits == [False, False, True, False, False, True, True]


@pytest.mark.parametrize(
    "lines",
    [
        b"Authorization: Basic dTpw\r\n",
        b"Cookie: s\r\n",
        b"X-Content-Length: 5\r\n",
        b"Expect: 100-continue\r\n",
        b"Upgrade: h2c\r\n",
    ],
)
def test_special_headers_with_body_fall_back_to_parser(lines):
    reader = Parsing()
    for _ in range(4):
        data = put(b"/v1/kv/a", b"value", lines)
        assert reader.cache.parse(data) is None
        reader.read(data)
    assert reader.cache.header_block_count == 0


@pytest.mark.parametrize(
    "block",
    [
        b"Host: x\r\nContent-Length: 05\r\n\r\n",
        b"Host: x\r\nContent-Length: 5\r\nConnection: close\r\n\r\n",
        b"Host: x\r\nContent-Length: 5\r\nContent-Length: 5\r\n\r\n",
        b"Host: x\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"Host: x\r\nContent-Length: +5\r\n\r\n",
        b"Host: x\r\nHost: x\r\nContent-Length: 5\r\n\r\n",
        b"Content-Length: 5\r\n\r\n",
        b"Host: x\r\nPadding: %s\r\nContent-Length: 5\r\n\r\n" % (b"x" * request_cache.REQUEST_BYTES_MAX),
    ],
)
def test_unusual_header_block_is_not_cached(block):
    reader = Parsing()
    for _ in range(3):
        reader.read(b"PUT /v1/kv/a HTTP/1.1\r\n" + block + b"value")
    assert reader.cache.header_block_count == 0


def test_streamed_request_is_not_cached():
    reader = Parsing()
    for _ in range(2):
        assert reader.read(put(b"/v1/stream", b"value"))[0].stream is not None
    assert reader.cache.header_block_count == 0


def test_long_bodies_fall_back_to_parser():
    reader = Parsing()
    for size, expected_blocks in ((request_cache.BODY_BYTES_MAX + 1, 0), (request_cache.BODY_BYTES_MAX, 1)):
        for _ in range(2):
            reader.read(put(b"/v1/unlimited", b"v" * size))
        assert reader.cache.header_block_count == expected_blocks


HIDDEN_PUT = put(b"/v1/kv/hidden", b"x")


@pytest.mark.parametrize("pieces", [1, 2, 5])
def test_body_resembling_request_is_never_executed(pieces):
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            for turn in range(4):
                data = put(b"/v1/echo?%d" % turn, HIDDEN_PUT)
                step = -(-len(data) // pieces)
                for begin in range(0, len(data), step):
                    writer.write(data[begin : begin + step])
                    await asyncio.sleep(0.01)
                await reader.readuntil(b"/v1/echo")
        return [(request.path, request.query.pairs[0][0], request.body) for request in bench.requests]

    assert serve(scenario) == [("/v1/echo", str(turn), HIDDEN_PUT) for turn in range(4)]


def test_body_framing_handles_extra_and_missing_bytes():
    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            for turn in (0, 1):
                writer.write(put(b"/v1/echo?%d" % turn, b"12345"))
                await reader.readuntil(b"/v1/echo")
            assert bench.server.cache.header_block_count == 1
            writer.write(put(b"/v1/echo?2", b"12345") + put(b"/v1/echo?3", b"abcde"))
            for _ in range(2):
                await reader.readuntil(b"/v1/echo")
            writer.write(put(b"/v1/echo?4", b"12345")[:-1])
            await asyncio.sleep(1)
            before = len(bench.requests)
            writer.write(b"6" + get(b"/v1/echo?5"))
            for _ in range(2):
                await reader.readuntil(b"/v1/echo")
        return before, [(request.method, request.query.pairs[0][0], request.body) for request in bench.requests]

    before, received = serve(scenario)
    assert before == 4
    assert received == [
        ("PUT", "0", b"12345"),
        ("PUT", "1", b"12345"),
        ("PUT", "2", b"12345"),
        ("PUT", "3", b"abcde"),
        ("PUT", "4", b"12346"),
        ("GET", "5", b""),
    ]


@pytest.mark.parametrize(
    ("target", "method", "body"),
    [
        (b"/v1/kv/long", b"PUT", b"12345678901"),
        (b"/v1/long", b"PUT", b"12345"),
        (b"/v1/long", b"POST", b"12345"),
        (b"/v1/kv/a", b"POST", b"12345678901"),
        (b"/v1/nobody", b"PUT", b"12345"),
        (b"/nobody", b"POST", b"12345"),
        (b"/v1/kv", b"PUT", b"12345"),
        (b"/v1//kv/../a", b"PUT", b"12345"),
        (b"/v1/%zz", b"PUT", b"12345"),
        (b"/v1/echo?a=%zz", b"PUT", b"12345"),
        (b"/v1/stream", b"PUT", b"12345"),
        (b"/v1/stream", b"POST", b"12345"),
        (b"/v1/kv/blocked", b"PUT", b"12345"),
    ],
)
def test_cache_does_not_affect_errors_or_streams(target, method, body):
    taught, uncached = (run_exchange(target, method, body, teaching) for teaching in (True, False))
    assert taught == uncached


def run_exchange(target, method, body, teaching):
    """What a client reads and what the handlers got, with the request's header block cached (`teaching`) or not."""
    streamed_bodies = []

    async def take(request):
        streamed_bodies.append([chunk async for chunk in request.body_stream])
        return text_response("taken")

    async def echo(request):
        return text_response(request.path)

    routes = [
        Route("/v1/echo", (("PUT", echo),), ANYONE),
        Route("/v1/long", (("GET", echo),), ANYONE),
        Route("/v1/stream", (("PUT", take),), ANYONE, body_bytes_max=None),
        Route("/v1/kv/", (("GET", echo), ("PUT", echo)), ANYONE, body_bytes_max=10),
    ]

    async def scenario(bench):
        async with connection(bench) as (reader, writer):
            for _ in range(2 * teaching):
                writer.write(put(b"/v1/echo", b"x" * len(body)))
                await reader.readuntil(b"/v1/echo")
            assert bench.server.cache.header_block_count == teaching
            writer.write(put(target, body, method=method))
            await asyncio.sleep(0.01)
            writer.write(b"GET /v1/long HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            answer = await reader.read()
        return [line for line in answer.split(b"\r\n") if not line.startswith(b"Date: ")]

    return serve(scenario, routes=routes, rules=Rules(block_endpoints=["/v1/kv/blocked"])), streamed_bodies


# --- without a connection ---------------------------------------------------------------------------------------------


class Parsing:
    """The parser, a sink for what it finds, and a cache that learns as a connection lets it."""

    def __init__(self):
        async def handler(request):
            raise AssertionError("not asked")

        methods = (("GET", handler), ("PUT", handler))
        routes = [
            Route("/v1/kv/", methods, ANYONE, body_bytes_max=10),
            Route("/v1/unlimited", methods, ANYONE),
            Route("/v1/stream", methods, ANYONE, body_bytes_max=None),
        ]
        self.pipeline = Pipeline(RouteTable(routes), Rules(), SilentLog())
        self.cache = RequestCache(65536, CacheBudget())
        self.heads = []

    def read(self, data):
        """The heads in `data`; None unless the parser took all of it and would take more."""
        self.heads = []
        reader = RequestReader(self, self.pipeline, SilentLog(), "10.0.0.2", 65536)
        refusal = reader.feed(data, first=True)
        if refusal is not None or not reader.between:
            return None
        if reader.complete == 1:
            self.cache.cache_headers(data, reader.head)
        return self.heads

    def send_continue(self):
        pass

    on_body_start = on_stream_end = on_body_overflow = send_continue

    def reserve_body(self, head, size):
        pass

    def body_stream(self):
        return BodyStream(lambda: None, lambda: None)

    def received(self, head):
        self.heads.append(head)

    def cached_head(self, data):
        """The head that is read without the parser, as a connection would take it; None if the parser is asked."""
        parsed = self.cache.parse(data)
        if parsed is None:
            return None
        head, raw_target = parsed
        head.target = self.pipeline.locate(raw_target, head.method)
        return head if head.length is None or accepts_whole_body(head.target, head.length) else None


def head_fields(head):
    """All of a head that anybody looks at once it has been read."""
    target = head.target
    if not isinstance(target, Response):
        target = target.path, None if target.query is None else target.query.pairs, target.route
    return (
        *(head.method, dict(head.headers), head.hosts, head.http10, head.keep_alive, head.length, head.body),
        *(head.stream, target),
    )


TOKENS = st.text("abcXYZ-", min_size=1, max_size=5).map(str.encode)
LINES = st.one_of(
    st.tuples(TOKENS, st.binary(max_size=6)).map(b": ".join),
    st.sampled_from([b"Content-Length: 5", b"content-length:5", b"Content-Length: 0", b"Content-Length: 3"]),
    st.sampled_from([b"Transfer-Encoding: chunked", b"Connection: close", b"Connection: keep-alive", b"Host: y"]),
    st.sampled_from([b"Cookie: a", b"Expect: 100-continue", b"Upgrade: x", b" folded", b"", b"Accept: */*"]),
)
BODIES = st.one_of(st.binary(max_size=12), st.sampled_from([b"", b"12345", b"\r\n\r\nx", b"5\r\nabcde\r\n0\r\n\r\n"]))
METHODS = st.sampled_from([b"PUT", b"POST", b"GET", b"DELETE"])
PATHS = st.sampled_from(
    [b"/v1/kv/a", b"/v1/kv/%2F?cas=1", b"/v1/unlimited", b"/v1/stream", b"/v1/kv", b"/x", b"/v1/%z"]
)


@st.composite
def raw_requests(draw):
    body = draw(BODIES)
    lines = [b"Host: x", *draw(st.lists(LINES, max_size=2))]
    if draw(st.booleans()):
        lines.append(b"Content-Length: %d" % len(body))
    block = b"\r\n".join(draw(st.permutations(lines))) + b"\r\n\r\n"
    return b"%s %s HTTP/1.1\r\n" % (draw(METHODS), draw(PATHS)), block, body


EDITS = st.lists(
    st.tuples(st.integers(0, 120), st.integers(0, 3), st.sampled_from([b"", b"\r\n", b"5", b"\0"])), max_size=2
)


@pytest.mark.gate
@given(raw_requests(), raw_requests(), EDITS)
def test_shortcut_matches_parser(first, second, edits):
    reader = Parsing()
    for _ in range(2):
        reader.read(b"".join(first))
    for line, block, body in (first, (second[0], *first[1:]), (*first[:2], second[2]), second):
        data = line + block + body
        for offset, cut, new in [(0, 0, b""), *edits]:
            data = data[:offset] + new + data[offset + cut :]
            head = reader.cached_head(data)
            if head is not None:
                parsed_heads = parse_uncached(reader, data)
                assert parsed_heads is not None and [head_fields(parsed_head) for parsed_head in parsed_heads] == [
                    head_fields(head)
                ]


def parse_uncached(reader, data):
    """What the parser finds, with the same routes, and without anything being learned."""
    saved_cache, reader.cache = reader.cache, RequestCache(65536, CacheBudget())
    try:
        return reader.read(data)
    finally:
        reader.cache = saved_cache


@given(st.binary(max_size=10), st.binary(max_size=10), TOKENS, st.sampled_from([b"PUT", b"POST"]))
def test_third_identical_header_block_skips_parser(one, other, value, method):
    reader = Parsing()
    other = other[: len(one)].ljust(len(one))
    for turn in range(2):
        assert reader.cached_head(put(b"/v1/kv/a%d" % turn, one, b"User-Agent: %s\r\n" % value)) is None
        assert reader.read(put(b"/v1/kv/a%d" % turn, one, b"User-Agent: %s\r\n" % value)) is not None
    data = put(b"/v1/kv/b?flags=1", other, b"User-Agent: %s\r\n" % value, method)
    head = reader.cached_head(data)
    assert head is not None and b"".join(head.body) == other
    assert [head_fields(parsed_head) for parsed_head in parse_uncached(reader, data)] == [head_fields(head)]


def test_requests_with_bodies_have_separate_cache_limit():
    reader = Parsing()
    for _ in range(2):
        reader.read(get(b"/v1/unlimited"))
    for number in range(request_cache.HEADER_BLOCKS_MAX * 2):
        for _ in range(2):
            reader.read(put(b"/v1/unlimited", b"v" * (number % request_cache.BODY_BYTES_MAX)))
        assert len(reader.cache._headers_with_length) <= request_cache.HEADER_BLOCKS_MAX
    assert reader.cache.parse(get(b"/v1/unlimited")) is not None
