"""Cached answers: only while they would be the same, and never what a token was needed for."""

import asyncio

import pytest

from pyconsul_agent.acl.access import ANYONE
from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.interfaces.http.server import request_cache
from pyconsul_agent.interfaces.http.server.head import CachedResponse, Head
from pyconsul_agent.interfaces.http.server.message import Response, text_response
from pyconsul_agent.interfaces.http.server.request_cache import RequestCache
from pyconsul_agent.interfaces.http.server.routes import Route
from tests.unit.interfaces.http.bench import serve

GET = b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n"


class State:
    """What a server would be asked: the stamps of its parts, and how often the handler ran."""

    def __init__(self):
        self.stamps = {"kv": 1}
        self.runs = 0
        self.during = lambda: None
        self.status = 200
        self.text = ""

    async def get(self, request):
        self.runs += 1
        self.during()
        return text_response(self.text or f"{request.path} {self.runs}", status=self.status)

    async def slow(self, request):
        self.runs += 1
        await asyncio.sleep(1)
        return Response(200, b"slow")

    def serve(self, scenario):
        routes = [
            Route("/v1/kv/", (("GET", self.get), ("PUT", self.get)), ANYONE, shows=lambda: self.stamps["kv"]),
            Route("/v1/other/", (("GET", self.get),), ANYONE),
            Route("/v1/slow", (("GET", self.slow),), ANYONE, shows=lambda: self.stamps["kv"]),
        ]
        return serve(scenario, routes=routes)


class Client:
    def __init__(self, bench, reader, writer):
        self.bench, self.reader, self.writer = bench, reader, writer

    async def send(self, data):
        self.writer.write(data)

    async def answer(self):
        head = await self.reader.readuntil(b"\r\n\r\n")
        length = int(head.lower().partition(b"content-length: ")[2].split(b"\r\n")[0])
        return head, await self.reader.readexactly(length)

    async def ask(self, data=GET):
        self.writer.write(data)
        return (await self.answer())[1].decode()


def talk(state, conversation):
    async def scenario(bench):
        reader, writer = await bench.connect()
        try:
            return await conversation(Client(bench, reader, writer))
        finally:
            writer.close()

    return state.serve(scenario)


def test_repeated_request_is_served_from_cache():
    async def conversation(client):
        return [await client.ask() for _ in range(5)]

    state = State()
    assert talk(state, conversation) == ["/v1/kv/a 1", *["/v1/kv/a 2"] * 4]
    assert state.runs == 2  # what comes only once is not worth keeping


def test_cache_is_shared_across_connections_with_fresh_date():
    async def scenario(bench):
        heads = []
        for _ in range(4):
            reader, writer = await bench.connect()
            client = Client(bench, reader, writer)
            await client.send(GET)
            heads.append(await client.answer())
            writer.close()
            await asyncio.sleep(5)
        return heads

    state = State()
    _, _, (first, body), (second, second_body) = state.serve(scenario)
    assert state.runs == 2 and body == second_body
    dates = [next(line for line in head.split(b"\r\n") if line.startswith(b"Date: ")) for head in (first, second)]
    assert dates[0] != dates[1]
    assert first.replace(dates[0], b"") == second.replace(dates[1], b"")


def test_state_change_invalidates_cache():
    async def conversation(client):
        for _ in range(2):
            await client.ask()
        first = await client.ask()
        state.stamps["kv"] = 2
        return [first, await client.ask(), await client.ask()]

    state = State()
    assert talk(state, conversation) == ["/v1/kv/a 2", "/v1/kv/a 3", "/v1/kv/a 3"]


def test_cache_is_bypassed_without_state_version():
    async def conversation(client):
        answers = [await client.ask() for _ in range(3)]
        state.stamps["kv"] = None
        answers += [await client.ask(), await client.ask()]
        state.stamps["kv"] = 1
        return [*answers, await client.ask()]

    state = State()
    assert [answer[-1] for answer in talk(state, conversation)] == ["1", "2", "2", "3", "4", "2"]


def test_response_built_during_change_is_not_cached():
    async def conversation(client):
        def change():
            state.stamps["kv"] += 1

        state.during = change
        return [await client.ask() for _ in range(4)]

    state = State()
    assert [answer[-1] for answer in talk(state, conversation)] == ["1", "2", "3", "4"]


def test_response_header_change_invalidates_cache():
    async def conversation(client):
        for _ in range(3):
            await client.ask()
        client.bench.pipeline.set_response_headers({"X-New": "1"})
        await client.send(GET)
        return (await client.answer())[0]

    assert b"X-New: 1" in talk(State(), conversation)


@pytest.mark.parametrize(
    "data",
    [
        b"GET /v1/kv/a?index=5 HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /v1/kv/a?consistent HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /v1/kv/a?cached HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /v1/kv/a?dc=other HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\nAuthorization: Basic dTpw\r\n\r\n",
        b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\nCache-Control: max-age=1\r\n\r\n",
        b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nx",
        b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n",
        b"GET /v1/other/a HTTP/1.1\r\nHost: x\r\n\r\n",
    ],
)
def test_uncacheable_requests_always_reach_handler(data):
    async def conversation(client):
        for _ in range(4):
            await client.ask(data)

    state = State()
    talk(state, conversation)
    assert state.runs == 4


def test_errors_are_not_cached():
    async def conversation(client):
        for _ in range(4):
            await client.ask()

    state = State()
    state.status = 500
    talk(state, conversation)
    assert state.runs == 4


def test_fragmented_or_pipelined_cached_request_is_parsed():
    async def conversation(client):
        answers = [await client.ask() for _ in range(3)]
        await client.send(GET[:10])
        await asyncio.sleep(0.1)
        answers.append(await client.ask(GET[10:]))
        await client.send(GET + GET[:5])
        await asyncio.sleep(0.1)
        answers.append((await client.answer())[1].decode())
        await client.send(GET[5:])
        answers.append((await client.answer())[1].decode())
        other = GET.replace(b"/a", b"/b")
        await client.send(other + GET)
        answers += [(await client.answer())[1].decode() for _ in range(2)]
        return answers

    answers = talk(State(), conversation)
    assert [answer.split()[0] for answer in answers] == ["/v1/kv/a"] * 6 + ["/v1/kv/b", "/v1/kv/a"]


def test_cached_response_waits_behind_blocking_read():
    slow = b"GET /v1/slow HTTP/1.1\r\nHost: x\r\n\r\n"

    async def conversation(client):
        await client.ask()
        await client.ask()
        await client.send(slow)
        await asyncio.sleep(0.1)
        await client.send(GET)
        return [(await client.answer())[1] for _ in range(2)]

    assert talk(State(), conversation) == [b"slow", b"/v1/kv/a 4"]


def test_cached_request_inside_body_is_not_matched():
    put = b"PUT /v1/kv/z HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(GET)

    async def conversation(client):
        await client.ask()
        await client.ask()
        await client.send(put)
        await asyncio.sleep(0.1)
        await client.send(GET)  # this is the body
        return (await client.answer())[1]

    assert talk(State(), conversation) == b"/v1/kv/z 3"


def test_entry_count_and_response_size_are_bounded():
    capacity = 32
    store = RequestCache(65536, CacheBudget(capacity * request_cache.ANSWER_BYTES_MAX))
    for number in range(request_cache.ENTRIES_MAX + 1):
        store.keep(b"%d" % number, Head())
    assert len(store) == 1
    long = b"x" * (request_cache.REQUEST_BYTES_MAX + 1)
    assert not store.seen_before(long) and not store.seen_before(long)
    assert not store.seen_before(b"short") and store.seen_before(b"short")
    for number in range(request_cache.SEEN_HASHES_MAX):
        store.seen_before(b"%d" % number)
    assert not store.seen_before(b"short")
    assert not store.admits(CachedResponse(1, b"", b"x" * (request_cache.ANSWER_BYTES_MAX + 1)), None)
    large_response = CachedResponse(1, b"", b"x" * request_cache.ANSWER_BYTES_MAX)
    assert all(store.admits(large_response, None) for _ in range(capacity))
    assert store.admits(large_response, large_response)
    assert not store.admits(large_response, None)
    assert len(store) == 0
