"""The watchers of one large answer share its decoding, JSON and compression, and each sees only its own rows."""

import asyncio
import base64
import gzip
import json
import random
from collections import Counter

import pytest

from pyconsul_agent.env.base import open_stream
from pyconsul_agent.interfaces.http.server import compression, shared_json
from pyconsul_agent.runtime.rpc import decoded_replies
from pyconsul_agent.sim.cluster import HTTP_PORT
from pyconsul_agent.sim.http_client import read_response
from pyconsul_agent.wire.go import gojson
from tests.sim.cluster_support import run_example
from tests.sim.single import send

WATCHERS = 12
SECRET = "00000000-0000-4000-8000-000000000001"
ACL = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": SECRET, "default": SECRET}}
READ_ALL_RULES = " ".join(f'{kind}_prefix "" {{ policy = "read" }}' for kind in ("key", "node", "service"))


@pytest.fixture
def work(monkeypatch):
    """Counts the work on large answers by kind."""
    counts = Counter()

    def count(owner, name, kind, is_large):
        real = getattr(owner, name)

        def counted(*arguments, **options):
            result = real(*arguments, **options)
            counts[kind] += is_large(result, *arguments)
            return result

        monkeypatch.setattr(owner, name, counted)

    count(compression.gzip, "compress", "gzip", lambda *_: True)
    count(compression.zlib, "compressobj", "deflate", lambda *_: True)
    count(gojson, "encode", "json", lambda result, *_: len(result) > 5000)
    count(gojson, "encode_chunks", "json", lambda *_: True)
    count(decoded_replies, "decode_in_steps", "decode", lambda result, form, data, known: len(data) > 5000)
    return counts


async def token(run, rules):
    name = f"p{random.Random(rules).getrandbits(32)}"
    await send(run, "/v1/acl/policy", {"Name": name, "Rules": rules})
    status, text = await send(run, "/v1/acl/token", {"Policies": [{"Name": name}]})
    assert status == 200, text
    return json.loads(text)["SecretID"]


async def woken(run, node, path, secrets, change):
    """What a watcher with gzip and each secret is given after `change`."""
    index = (await run.ask(node, "GET", path)).headers["x-consul-index"]

    async def watch(secret):
        reader, writer = await open_stream(run.load._env.net, run.nodes[node].ip, HTTP_PORT)
        try:
            head = f"GET {path}&index={index} HTTP/1.1\r\nHost: a\r\nAccept-Encoding: gzip\r\nX-Consul-Token: {secret}"
            writer.write(f"{head}\r\n\r\n".encode())
            return await read_response(reader)
        finally:
            writer.close()

    watching = asyncio.gather(*(run.load.process.call(lambda secret=secret: watch(secret)) for secret in secrets))
    await asyncio.sleep(1)
    await change()
    return [json.loads(gzip.decompress(answer.body)) for answer in await watching]


async def put(run, key, size):
    value = random.Random(f"{key} {run.world.loop.time()}").randbytes(size)
    assert (await run.ask("server1", "PUT", f"/v1/kv/{key}", value)).status == 200
    return base64.b64encode(value).decode()


@pytest.mark.gate
@pytest.mark.parametrize("tokens", [1, 4])
def test_large_key_is_decoded_rendered_and_compressed_once(work, tokens):
    async def scenario(run):
        secrets = [await token(run, READ_ALL_RULES) for _ in range(tokens)] * (WATCHERS // tokens)
        values = [await put(run, "ring", 100_000)]

        async def change():
            work.clear()
            values.append(await put(run, "ring", 100_000))

        for node in (run.cluster.leader.name, run.follower().name, "client1"):
            answers = await woken(run, node, "/v1/kv/ring?wait=1m", secrets, change)
            assert [answer[0]["Value"] for answer in answers] == values[-1:] * WATCHERS
            assert (work["json"], work["gzip"]) == (1, 1), node
            assert work["decode"] == (node != run.cluster.leader.name), node

    run_example(scenario, acl=ACL)


@pytest.mark.gate
@pytest.mark.parametrize("rows_max", [shared_json.ROWS_MAX, 1100])
def test_chunked_tree_is_rendered_and_compressed_once(work, monkeypatch, rows_max):
    monkeypatch.setattr(shared_json, "ROWS_MAX", rows_max)

    async def scenario(run):
        values = [await put(run, f"tree/{number}", 300_000) for number in range(4)]

        async def change():
            work.clear()
            values[0] = await put(run, "tree/0", 300_000)

        answers = await woken(run, "server1", "/v1/kv/tree/?recurse", [""] * 4, change)
        assert [[row["Value"] for row in answer] for answer in answers] == [values] * 4
        assert work["json"] == 1
        assert len(values) <= work["deflate"] <= len(values) + 1

    run_example(scenario, servers=1)


def test_service_health_is_rendered_and_compressed_once(work):
    async def scenario(run):
        async def register(number):
            work.clear()
            row = {"Node": f"n{number}", "Address": "10.9.0.1", "Service": {"Service": "web"}}
            assert await send(run, "/v1/catalog/register", row) == (200, "true")

        for number in range(20):
            await register(number)
        answers = await woken(run, "server1", "/v1/health/service/web?passing", [""] * WATCHERS, lambda: register(20))
        assert [len(answer) for answer in answers] == [21] * WATCHERS
        assert (work["json"], work["gzip"]) == (1, 1)

    run_example(scenario, servers=1)


@pytest.mark.parametrize("rows_max", [shared_json.ROWS_MAX, 1])
@pytest.mark.parametrize("node", ["server1", "client1"])
def test_shared_change_is_filtered_per_token(node, monkeypatch, rows_max):
    monkeypatch.setattr(shared_json, "ROWS_MAX", rows_max)

    async def scenario(run):
        halves = ["a", "b"] * 2
        secrets = [await token(run, f'key_prefix "tree/{half}" {{ policy = "read" }}') for half in halves]
        value = base64.b64encode(bytes(500)).decode()
        keys = {half: [f"tree/{half}{number}" for number in range(10)] for half in halves}
        operations = [{"KV": {"Verb": "set", "Key": key, "Value": value}} for half in keys for key in keys[half]]
        await send(run, "/v1/txn", operations)
        for operation in operations:
            operation["KV"]["Flags"] = 1
        answers = await woken(run, node, "/v1/kv/tree/?recurse", secrets, lambda: send(run, "/v1/txn", operations))
        assert [[row["Key"] for row in answer] for answer in answers] == [keys[half] for half in halves]

    run_example(scenario, servers=1, acl=ACL)
