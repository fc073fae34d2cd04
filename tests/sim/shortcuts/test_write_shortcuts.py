"""The shortcut of writes (`agent.write_shortcuts`) in whole agents: the general path's answers, entries and metrics."""

import asyncio
import contextlib
from collections import Counter
from unittest.mock import patch

import pytest

from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.runtime.raft import proposals
from pyconsul_agent.server.calls.request_limits import RequestRates
from pyconsul_agent.server.calls.write_shortcuts import ServerWrites
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.telemetry.registry import Series
from tests.sim.writes_support import ACLS, put, request, slow_followers
from tests.support.acl_cluster import ROOT, rule
from tests.support.example_cluster import WARM, example

PLAIN_TARGETS = [
    "a",
    "a/b.c/",
    "a" * 31,
    "a" * 32,
    "a" * 300,
    "a+@:,=~",
    "a?flags=18446744073709551615",
    "a?dc=dc1&flags=1",
]
PLAIN_TARGETS += ["a?cas=0", "a?cas=1&flags=2"]
UNUSUAL = [
    "", "a//b", "a/../b", "a/..", "a%20", "a/%252e%252e/b", "a%2Fb", "a%00", "ä", "a" * 1100, "a?cas=x",
    "a?cas=0&release=x", "a?flags=x", "a?flags=-1", "a?flags=18446744073709551616", "a?dc=dc9", "a?ns=x", "a?pretty",
]  # fmt: skip
VALUES = [b"", b"x" * 31, b"\xff" * 32, b"%b\r\n\r\nGET / HTTP/1.1\r\n\r\n", b"x" * 600]


@pytest.fixture(autouse=True)
def fast(monkeypatch):
    """The keys that the shortcut has proposed."""
    keys, real = [], ServerWrites._propose

    def propose(self, request, *args):
        is_handled = real(self, request, *args)
        keys.extend([request.dir_ent.key] * is_handled)
        return is_handled

    monkeypatch.setattr(ServerWrites, "_propose", propose)
    return keys


BOTH_PATHS = pytest.mark.parametrize("general", [False, True])


def path(site, general):
    return patch.object(site.leader.agent._http, "shortcuts", None) if general else contextlib.nullcontext()


async def warm_line(site, fast):
    line = await site.line(site.leader)
    for _ in range(WARM):
        await put(line)
    assert fast
    fast.clear()
    return line


def stored_value(node):
    return node.server.machine.store.tables.kvs.rows[b"a"].value


async def put_effects(site, *parts):
    """The answer to a PUT but for its date, and the commands that the leader applied."""
    commands, real, line = [], StateMachine._apply_command, await site.line(site.leader)

    def command(self, index, data, is_marked):
        if self is site.leader.server.machine and data[0] == CommandType.KVS:
            commands.append(data)
        return real(self, index, data, is_marked)

    with patch.object(StateMachine, "_apply_command", command):
        answer = await put(line, *parts)
    line.writer.close()
    return answer.status, list({**answer.headers, "date": "date" in answer.headers}.items()), answer.body, commands


async def compare_paths(site, fast, *parts):
    """The status on both paths, and whether the fast one was taken."""
    with path(site, general=True):
        expected = await put_effects(site, *parts)
    fast.clear()
    for _ in range(WARM):
        assert await put_effects(site, *parts) == expected, parts
    return expected[0], bool(fast)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("secured", [False, True])
def test_shortcut_writes_match_general_path(secured, fast):
    async def scenario(site):
        token = f"X-Consul-Token: {ROOT}\r\n" if secured else "Accept-Encoding: gzip\r\n"
        for key, value in [*((key, b"1") for key in PLAIN_TARGETS), *(("a", value) for value in VALUES)]:
            assert await compare_paths(site, fast, key, value, token) == (200, True)
        for key in UNUSUAL:
            assert not (await compare_paths(site, fast, key, b"1", token))[1], key
        assert await compare_paths(site, fast, f"a?token={ROOT}") == (200, True)
        assert await compare_paths(site, fast, "a", b"x" * 601, token) == (413, False)
        assert await compare_paths(site, fast, "a", b"1", token + "X-Consul-Namespace: x\r\n") == (400, False)
        assert await compare_paths(site, fast, "a", b"1", token + "Connection: close\r\n") == (200, False)
        site.leader.agent._pipeline.set_response_headers({"X-Share": "100%d"})
        assert await compare_paths(site, fast, "a", b"1", token) == (200, True)

    flags = {"acl": ACLS, "tls": True, "disable_kv_key_validation": False} if secured else {}
    example(scenario, limits={"kv_max_value_size": 600}, **flags)


def test_a_write_of_a_new_length_takes_the_shortcut(fast):
    async def scenario(site):
        line = await warm_line(site, fast)
        for length in (0, 2, 10, 599, 600):
            assert (await put(line, "a", b"x" * length)).status == 200
            assert (stored_value(site.leader) or b"", fast) == (b"x" * length, [b"a"])
            fast.clear()
        assert (await put(line, "a", b"x" * 601)).status == 413
        assert not fast

    example(scenario, limits={"kv_max_value_size": 600})


@pytest.mark.gate
def test_each_write_is_authorized_with_current_permissions(fast):
    async def scenario(site):
        secret = await site.api.token(rule("key", "a", "write") + rule("key", "b", "read"))
        await site.api.ok("PUT /v1/agent/token/default", {"Token": ROOT})
        assert await compare_paths(site, fast, "b") == (200, True)
        await site.api.ok("PUT /v1/agent/token/default", {"Token": secret})
        assert [await compare_paths(site, fast, key) for key in "ab"] == [(200, True), (403, False)]
        await site.api.change(secret, rule("key", "b", "write"))
        assert [await compare_paths(site, fast, key) for key in "ab"] == [(403, False), (200, True)]
        await site.api.revoke(secret)
        assert await compare_paths(site, fast, "b") == (403, False)

    example(scenario, acl=ACLS)


@pytest.mark.gate
def test_write_shortcut_respects_block_endpoints(fast):
    async def scenario(site):
        assert [await compare_paths(site, fast, key) for key in "ab"] == [(200, False), (403, False)]

    example(scenario, http_config={"block_endpoints": ["/v1/kv/b"]})


@pytest.mark.gate
def test_write_address_allowlist_disables_shortcut(fast):
    async def scenario(site):
        assert await compare_paths(site, fast) == (200, False)

    example(scenario, http_config={"allow_write_http_from": ["10.0.0.200/32"]})


@pytest.mark.gate
def test_rate_limit_applies_to_shortcut(fast):
    async def scenario(site):
        line = await warm_line(site, fast)
        site.leader.server.set_request_rates(RequestRates("enforcing", write=0.5))
        assert [(await put(line)).status for _ in range(8)][-1] == 503
        assert not fast

    example(scenario)


@contextlib.contextmanager
def count_series_updates():
    """How often each series of any agent is added to, but for those that gossip and heartbeats move."""
    counts, real = Counter(), Series.add

    def add(self, value=1.0):
        if not any(word in self.key[0] for word in ("memberlist", "serf", "eartbeat", "appendEntries", "lastContact")):
            counts[self.key[0].removeprefix("consul."), self.key[1]] += 1
        real(self, value)

    with patch.object(Series, "add", add):
        yield counts


@pytest.mark.gate
@pytest.mark.parametrize("fails", [False, True])
def test_metrics_match_general_path(fails, fast):
    async def scenario(site):
        line, counts_by_path = await warm_line(site, fast), {}
        for general in (False, True) * 3:  # the least of three is without what agents do meanwhile
            await asyncio.sleep(0.37)
            with (
                path(site, general),
                patch.object(site.leader.raft._raft._s, "restoring", fails),
                count_series_updates() as counts,
            ):
                assert (await put(line)).status == (500 if fails else 200)
            counts_by_path[general] = counts_by_path.get(general, counts) & counts
        assert len(fast) == 3 and counts_by_path[False] == counts_by_path[True]
        assert counts_by_path[False]["kvs.apply", ()] == 1 and counts_by_path[False]["client.rpc.failed", ()] == fails

    example(scenario)


@pytest.mark.heavy_variants
@BOTH_PATHS
def test_write_without_quorum_is_neither_acknowledged_nor_retried(general, fast):
    async def scenario(site):
        line, cluster = await warm_line(site, fast), site.site.cluster
        for node in cluster.servers:
            site.site.world.network.cut(site.leader.ip, node.ip)
        with path(site, general):
            answer = await put(line, "a", b"1")
        assert (answer.status, answer.body) == (500, b"raft apply failed: leadership lost while committing log")
        await cluster.until("a new leader", lambda: any(node.is_leader for node in cluster.servers), 20)
        cluster.heal()
        await asyncio.sleep(15)
        assert {stored_value(node) for node in cluster.servers} == {b"0"}
        assert len(fast) == (not general)
        assert (await put(line, "a", b"2")).status == 200

    example(scenario)


@pytest.mark.gate
@BOTH_PATHS
def test_in_flight_write_fails_when_raft_stops(general, fast):
    async def scenario(site):
        line = await warm_line(site, fast)
        slow_followers(site)
        with path(site, general):
            line.writer.write(request())
            await asyncio.sleep(0.01)
        await site.leader.process.call(site.leader.raft.stop)
        assert (await line.answer()).body == b"raft apply failed: raft is already shutdown"
        assert len(fast) == (not general)

    example(scenario)


@pytest.mark.gate
@BOTH_PATHS
def test_write_commits_after_client_disconnect_and_next_write_succeeds(general, fast):
    async def scenario(site):
        aborted, other = await warm_line(site, fast), await site.line(site.leader)
        slow_followers(site)
        with path(site, general), patch.object(proposals, "PROPOSALS_MAX", 1):
            for line, key in ((aborted, "a"), (other, "b")):
                line.writer.write(request(key, b"1"))
                await asyncio.sleep(0.01)
            aborted.writer.transport.abort()
            assert (await other.answer()).body == b"true"
        assert stored_value(site.leader) == b"1" and b"b" not in fast

    example(scenario)


@pytest.mark.gate
@BOTH_PATHS
def test_pipelined_and_split_requests_stay_ordered(general, fast):
    async def scenario(site):
        line, read = await warm_line(site, fast), b"GET /v1/kv/a?raw HTTP/1.1\r\nHost: x\r\n\r\n"
        await line.warm("/v1/kv/a?raw")
        slow_followers(site)
        with path(site, general):
            for chunks, bodies in (
                ([request("a", b"1"), read, request("a", b"2"), read], [b"true", b"1", b"true", b"2"]),
                ([request("a", b"3") + read], [b"true", b"3"]),
                ([request()[:-1], b"4", read], [b"true", b"4"]),
                ([request("a", request())[: -len(request())], request(), read], [b"true", request()]),
            ):
                for chunk in chunks:
                    line.writer.write(chunk)
                    await asyncio.sleep(0.01)
                assert [(await line.answer()).body for _ in bodies] == bodies
            line.writer.write(request())
            line.writer.write_eof()
            assert (await line.answer()).body == b"true" and await line.reader.read() == b""
        assert len(fast) == (0 if general else 2)

    example(scenario)
