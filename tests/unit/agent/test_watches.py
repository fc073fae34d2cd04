"""Watches of the configuration: what is refused, when handlers run, and that no handler harms anybody."""

import asyncio
import json
import os
from types import SimpleNamespace

import pytest

from pyconsul_agent.acl.access import ANYONE
from pyconsul_agent.agent.watches import Watches, WatchResponse, parse_watches
from pyconsul_agent.app.in_process_http import local_api_fetcher
from pyconsul_agent.app.in_process_http import send_request as ask_in_process
from pyconsul_agent.env.base import ProcessResult
from pyconsul_agent.env.real_process import RealProcess
from pyconsul_agent.errors import ConfigError, NetError, NoLeader
from pyconsul_agent.interfaces.http.server.message import JSON, Response
from pyconsul_agent.interfaces.http.server.pipeline import Pipeline, Rules
from pyconsul_agent.interfaces.http.server.routes import Route, RouteTable
from pyconsul_agent.watch.plan import Request
from tests.support.loops import run_async, run_sim
from tests.support.platforms import needs_proc
from tests.support.processes import is_running
from tests.support.raft_cluster import Recorder

KEY = {"type": "key", "key": "a", "args": ["handler", "x"]}
OTHER = {"type": "nodes", "args": ["other"]}


@pytest.mark.parametrize(
    ("block", "reason"),
    [
        ({"type": "key", "key": "a"}, "Must define a watch handler"),
        ({"type": "key", "args": ["x"]}, "Must specify a single key to watch"),
        ({"type": "x", "args": ["x"]}, "Unsupported watch type: x"),
        ({"type": "connect_roots", "args": ["x"]}, "Watch type connect_roots is not allowed in agent config"),
        ({"type": "agent_service", "args": ["x"]}, "Watch type agent_service is not allowed in agent config"),
        ({**KEY, "handler_type": "smoke"}, "Handler type 'smoke' not recognized"),
        ({**KEY, "bogus": 1}, "Invalid parameters: [bogus]"),
    ],
)
def test_invalid_watch_error_has_location(block, reason):
    with pytest.raises(ConfigError, match=r"watches\[1\]") as exc_info:
        parse_watches([KEY, block], {})
    assert reason in str(exc_info.value)


def test_handler_key_logs_deprecation_warning():
    log = Recorder()
    parse_watches([{"type": "nodes", "handler": "echo hi"}], {"SHELL": "/bin/dash"}, log=log)
    assert "'handler' field in watches has been deprecated" in str(log.lines)


class Programs:
    """`Process` that notes its calls; `wait` holds them up, `fail` is raised."""

    def __init__(self):
        self.calls, self.fail, self.gate, self.running, self.most = [], None, asyncio.Event(), 0, 0
        self.gate.set()
        self.exit_code = 0

    async def run(self, arguments, *, environment, stdin, **_):
        self.calls.append((arguments, environment["CONSUL_INDEX"], json.loads(stdin)))
        self.running += 1
        self.most = max(self.most, self.running)
        try:
            if self.fail is not None:
                raise self.fail
            await self.gate.wait()
        finally:
            self.running -= 1
        return ProcessResult(self.exit_code, b"said", truncated=False)


class API:
    """`Fetch` whose answers are put in by tests."""

    def __init__(self):
        self.answers, self.asked = asyncio.Queue(), []

    async def __call__(self, request):
        self.asked.append(request)
        answer = await self.answers.get()
        if isinstance(answer, Exception):
            raise answer
        return answer

    def say(self, index, value):
        self.answers.put_nowait(WatchResponse(200, index, json.dumps([{"Key": "a", "Value": value}]).encode()))


class Posts:
    def __init__(self):
        self.posts, self.status = [], 200

    async def post(self, handler, headers, body):
        self.posts.append((handler, dict(headers), body))
        if isinstance(self.status, Exception):
            raise self.status
        return self.status, b"answer"


def run(scenario):
    async def whole(world):
        harness = SimpleNamespace(api=API(), programs=Programs(), posts=Posts(), log=Recorder())
        harness.watches = Watches(harness.api, harness.programs, harness.posts, {"HOME": "/"}, harness.log)
        harness.exchange = lambda *blocks: harness.watches.replace_watches(parse_watches(blocks, {}))
        await scenario(harness)
        await harness.watches.stop()

    run_sim(1, whole)


async def yield_to_loop():
    await asyncio.sleep(0.01)


def test_handler_runs_on_first_result_and_changes():
    async def scenario(harness):
        harness.exchange(KEY)
        for index, value in ((5, "Ag=="), (6, "Ag=="), (7, "Aw==")):
            harness.api.say(index, value)
            await yield_to_loop()
        assert [(index, value["Value"]) for _, index, value in harness.programs.calls] == [("5", "Ag=="), ("7", "Aw==")]
        assert harness.programs.calls[0][0] == ("handler", "x")
        assert harness.api.asked[-1].query == {"index": "7"}

    run(scenario)


def test_hung_handler_never_overlaps_and_stops_with_watch():
    async def scenario(harness):
        harness.programs.gate.clear()
        harness.exchange(KEY)
        for index in (5, 6, 7):
            harness.api.say(index, str(index))
        await asyncio.sleep(3600)
        assert (len(harness.programs.calls), harness.programs.most) == (1, 1)
        harness.exchange()
        await yield_to_loop()
        assert harness.programs.running == 0

    run(scenario)


@pytest.mark.parametrize(
    "trouble", [FileNotFoundError(2, "No such file or directory"), ValueError("embedded null byte")]
)
def test_handler_spawn_failure_is_logged_and_retried_on_change(trouble):
    async def scenario(harness):
        harness.programs.fail = trouble
        harness.exchange(KEY)
        harness.api.say(5, "a")
        await yield_to_loop()
        harness.api.say(6, "b")
        await yield_to_loop()
        assert len(harness.programs.calls) == 2
        assert str(harness.log.lines).count("Failed to run watch handler") == 2

    run(scenario)


def test_handler_failure_is_logged():
    async def scenario(harness):
        harness.programs.exit_code = 3
        harness.exchange(KEY)
        harness.api.say(5, "a")
        await yield_to_loop()
        assert "exit status 3" in str(harness.log.lines)

    run(scenario)


def test_http_handler_receives_json_body_and_index_header():
    async def scenario(harness):
        config = {
            "path": "http://h/x",
            "method": "PUT",
            "header": {"X-A": ["b"]},
            "timeout": "3s",
            "tls_skip_verify": True,
        }
        harness.exchange({"type": "key", "key": "a", "handler_type": "http", "http_handler_config": config})
        harness.api.say(5, "Ag==")
        await yield_to_loop()
        ((handler, headers, body),) = harness.posts.posts
        assert (handler.url, handler.method, handler.timeout_s, handler.skip_verify) == ("http://h/x", "PUT", 3.0, True)
        assert headers == {"Content-Type": "application/json", "X-Consul-Index": "5", "X-A": "b"}
        assert json.loads(body)["Value"] == "Ag=="
        for harness.posts.status in (500, NetError("refused")):
            harness.api.say(
                harness.api.asked[-1].query["index"] and len(harness.posts.posts) + 5, str(harness.posts.status)
            )
            await yield_to_loop()
        log_text = str(harness.log.lines)
        assert "http watch handler failed with output" in log_text and "refused" in log_text

    run(scenario)


def test_api_errors_back_off():
    async def scenario(harness):
        harness.exchange(KEY)
        for _ in range(3):
            harness.api.answers.put_nowait(NoLeader("No cluster leader"))
        harness.api.say(5, "a")
        await asyncio.sleep(5 + 20 + 0.1)
        assert len(harness.api.asked) == 3
        await asyncio.sleep(46)
        assert len(harness.programs.calls) == 1
        assert "No cluster leader" in str(harness.log.lines)

    run(scenario)


def test_reload_stops_only_removed_watches():
    async def scenario(harness):
        harness.exchange(KEY, OTHER, KEY)
        await yield_to_loop()
        assert (len(harness.watches), len(harness.api.asked)) == (3, 3)
        harness.exchange(KEY, {**OTHER, "stale": True})
        await yield_to_loop()
        assert len(harness.watches) == 2
        assert [request.path for request in harness.api.asked] == [
            "/v1/kv/a",
            "/v1/catalog/nodes",
            "/v1/kv/a",
            "/v1/catalog/nodes",
        ]
        assert harness.api.asked[-1].query == {"stale": ""}

    run(scenario)


# --- the real thing ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("uvloop", [False, True])
@needs_proc
def test_stopping_watch_kills_process_group(tmp_path, uvloop):
    script = f"sleep 1000 & echo $! $$ > {tmp_path}/new; mv {tmp_path}/new {tmp_path}/pids; cat >/dev/null; wait"

    async def scenario():
        api = API()
        watches = Watches(api, RealProcess(), None, dict(os.environ), Recorder())
        watches.replace_watches(parse_watches([{"type": "key", "key": "a", "args": ["sh", "-c", script]}], {}))
        api.say(5, "x" * 300_000)
        async with asyncio.timeout(60):
            while not (tmp_path / "pids").exists():
                await asyncio.sleep(0.01)
        pids = (tmp_path / "pids").read_text().split()
        assert all(map(is_running, pids))
        await watches.stop()
        async with asyncio.timeout(60):
            while any(map(is_running, pids)):  # the orphan is reaped by init
                await asyncio.sleep(0.01)

    run_async(scenario(), uvloop=uvloop)


# --- the own API ---------------------------------------------------------------------------------------------------


def test_local_fetcher_passes_path_query_and_token_to_handler():
    requests = []

    async def handler(request):
        requests.append(request)
        return Response(200, b"[]", JSON, {"X-Consul-Index": "9"})

    pipeline = Pipeline(RouteTable([Route("/v1/kv/", (("GET", handler),), ANYONE)]), Rules(), Recorder())

    async def ask(world):
        return await local_api_fetcher(pipeline)(Request("/v1/kv/a b?%", {"index": "3", "tag": ["x", "y&z"]}, "secret"))

    assert run_sim(1, ask) == WatchResponse(200, 9, b"[]")
    (request,) = requests
    assert request.path == "/v1/kv/a b?%"
    assert request.query.pairs == [("index", "3"), ("tag", "x"), ("tag", "y&z")]
    assert request.headers == {"x-consul-token": "secret"}


def test_oversized_body_error_links_to_the_setting():
    async def handler(request):
        return Response(200)

    route = Route("/v1/kv/", (("PUT", handler),), ANYONE, body_bytes_max=1)
    pipeline = Pipeline(RouteTable([route]), Rules(), Recorder())
    answer = run_sim(1, lambda _: ask_in_process(pipeline, "PUT", "/v1/kv/a", body=b"12"))
    assert answer.status == 413
    assert answer.body.decode().endswith("/agent/config/config-files#kv_max_value_size.")
