"""The shortcut of reads (`agent.read_shortcuts`) in whole agents: the general path's answers."""

import asyncio
import itertools
import json
import random
from collections import Counter

import pytest

from pyconsul_agent.interfaces.dns.server import DNSServer
from pyconsul_agent.interfaces.http.server.connection import Connection
from pyconsul_agent.interfaces.http.server.reader import RequestReader
from pyconsul_agent.interfaces.http.server.response_batch import RESPONSES_MAX
from pyconsul_agent.runtime.rpc.session import BATCH_CALLS_MAX
from pyconsul_agent.server.calls.dispatch import Dispatcher
from pyconsul_agent.server.reads import read_shortcuts
from pyconsul_agent.wire import dns, msgpack
from tests.support.acl_cluster import ROOT, rule
from tests.support.example_cluster import PLACES, WARM, example

ACLS = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "agent": ROOT}}
PARTIAL_READ_RULES = rule("key_prefix", "a", "read") + rule("node", "n1", "read") + rule("service", "web", "read")
LONG_KEY = "a/" + "k" * 300
VALUES = {"a": b"1", "a/empty": b"", "a/b/": b"\xff<>", "a/big": b"x" * 2000, "a/%3Cb%3E": b"2", LONG_KEY: b"3"}
VALUES |= {"b": b"\xabLastContact\x01", "a/huge": random.Random(1).randbytes(300_000)}
NAMES = {"/v1/catalog/node/": "n1", "/v1/catalog/node-services/": "n1", "/v1/health/node/": "n1"}
NAMES |= {"/v1/health/state/": "any", "/v1/kv/": "a"}
TOKEN_HEADERS = ("X-Consul-Token:", "X-Consul-Token:", "Authorization: Bearer")
UNUSUAL = [
    *(f"/v1/kv/{key}" for key in (*VALUES, "a/locked", "a/none", "", "a//b", "a/../b")),
    "/v1/kv/a?raw", "/v1/kv/a/empty?raw&stale", "/v1/kv/a?dc=dc1", "/v1/kv/a?dc=dc9", "/v1/kv/a?pretty",
    "/v1/kv/b?recurse&stale", "/v1/kv/?keys&separator=/", "/v1/kv/a?token=unknown", "/v1/kv/a?ns=x",
    "/v1/catalog/nodes?dc=", "/v1/catalog/nodes?filter=Nope==1", "/v1/catalog/nodes?filter=Node==n1",
    "/v1/health/service/web?passing", "/v1/health/service/web?passing=maybe", "/v1/health/service/",
    "/v1/kv/a?wait=soon", "/v1/kv/a/none?consistent", "/v1/kv/a?consistent&stale", "/v1/kv/a?consistent&recurse",
]  # fmt: skip


@pytest.fixture(autouse=True)
def counts(monkeypatch):
    """How many jobs answered HTTP and DNS, and how many reads came over RPC: in all, and to the dispatcher."""
    counter = Counter()

    def spy(owner, name, label, only=lambda arguments: True):
        real = getattr(owner, name)

        def counted(self, *arguments):
            counter[label] += only(arguments)
            return real(self, *arguments)

        monkeypatch.setattr(owner, name, counted)

    def is_ours(arguments):
        return arguments[0].startswith("KVS.") or b"\xa3web" in arguments[1] or b"\xa2n1" in arguments[1]

    spy(Connection, "_respond_to_queue", "tasks")
    spy(DNSServer, "_reply_before_deadline", "tasks")
    spy(Dispatcher, "serve", "tasks", is_ours)
    spy(read_shortcuts.ServerReads, "serve", "calls", is_ours)
    return counter


def normalize_answer(answer):
    """All of an answer but what the time decides."""
    time_headers = ("date", "x-consul-lastcontact")
    headers = [(name, name in time_headers or text) for name, text in answer.headers.items() if name != "connection"]
    return answer.status, headers, answer.body


EVERYWHERE = pytest.mark.parametrize("place", PLACES)


# --- equal answers --------------------------------------------------------------------------------------------------


@pytest.mark.heavy_variants
@EVERYWHERE
@pytest.mark.parametrize("secured", [False, True])
def test_shortcut_responses_match_general_path(place, secured, counts):
    async def scenario(site):
        for key, value in VALUES.items():
            await site.api.ok(f"PUT /v1/kv/{key}?flags=18446744073709551615", value)
        session = await site.api.ok("PUT /v1/session/create", {})
        await site.api.ok(f"PUT /v1/kv/a/locked?acquire={session['ID']}", "held")
        tokens = [ROOT, *[await site.api.token(PARTIAL_READ_RULES)] * 2] if secured else []
        await site.restart(shortcuts=False)
        node = site.place(place)
        routes = [route.pattern for route in node.agent._pipeline._table.routes if route.plain_read]
        usual_paths = [
            route + NAMES.get(route, "web") * route.endswith("/") + query
            for route in routes
            for query in ("", "?stale")
        ]
        assert len(usual_paths) >= 26
        usual_paths.append("/v1/health/service/web?stale=&wait=60000ms")
        if place != "leader":
            usual_paths.append("/v1/kv/a?consistent")
        with_tokens = [f"{name} {token}\r\n" for name, token in zip(TOKEN_HEADERS, tokens, strict=False)]
        requests = list(itertools.product(with_tokens or ["", "Accept-Encoding: gzip\r\n"], (*usual_paths, *UNUSUAL)))
        line = await site.line(node)
        expected = {(headers, path): normalize_answer(await line.get(path, headers)) for headers, path in requests}
        await site.restart(shortcuts=True)
        line = await site.line(site.place(place))
        for headers, path in requests:
            tasks = []
            for _ in range(WARM):
                counts.clear()
                assert normalize_answer(await line.get(path, headers)) == expected[headers, path], (path, headers)
                tasks.append(counts["tasks"])
            assert path not in usual_paths or 0 in tasks, path

    flags = {"acl": ACLS, "tls": True} if secured else {}
    example(scenario, http_config={"response_headers": {"X-Share": "100%d"}}, **flags)


@pytest.mark.heavy_variants
@EVERYWHERE
@pytest.mark.parametrize("path", ["/v1/kv/a", "/v1/health/service/web"])
def test_tracing_headers_do_not_affect_shortcut(place, path, counts, monkeypatch):
    async def scenario(site):
        line = await site.line(site.place(place))
        expected = normalize_answer(await line.warm(path))
        counts.clear()
        with monkeypatch.context() as patch:
            patch.setattr(RequestReader, "feed", None)
            for number in range(3):
                assert normalize_answer(await line.get(path, f"traceparent: 00-{number}-01\r\n")) == expected
        assert counts["tasks"] == 0

    example(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("place", ["leader", "client"])
def test_cached_instance_json_tracks_health_and_parameters(place):
    async def scenario(site):
        line, bodies = await site.line(site.place(place)), set()
        for status in ("critical", "passing"):
            await site.register(2, status)
            await asyncio.sleep(2)
            for form in ("", "&passing", "&passing&pretty", "&passing=false", ""):
                expected = (await line.get(f"/v1/health/service/web?consistent{form}")).body
                assert (await line.warm(f"/v1/health/service/web?cached{form}")).body == expected, (status, form)
                bodies.add(expected)
        assert len(bodies) == 5

    example(scenario)


def question(name, kind=dns.A):
    return dns.pack(dns.Message(7, dns.RD, (name, kind, dns.IN)))


@pytest.mark.heavy_variants
@EVERYWHERE
@pytest.mark.parametrize("stale", [True, False])
def test_dns_shortcut_matches_general_path_and_tracks_catalog(place, stale, counts):
    def records(reply):
        return reply.flags, set(reply.answers), [record.type for record in reply.authority], set(reply.additional)

    async def answers(site, api, status):
        await site.register(2, status)
        await asyncio.sleep(1)
        names = ("WEB.service", "n1.node", "none.service", "alias.service", "web.service.dc9")
        questions = [question(f"{name}.consul.", kind) for name in names for kind in (dns.A, dns.SRV, dns.AAAA)]
        return [[records(await api.resolve(query)) for _ in range(3)] for query in questions]

    async def scenario(site):
        await site.register(1, name="alias", address="n2.node.consul")
        await site.restart(shortcuts=False)
        api = site.at(site.place(place))
        expected = {status: await answers(site, api, status) for status in ("passing", "critical")}
        await site.restart(shortcuts=True)
        api = site.at(site.place(place))
        for status, healthy in (("passing", 2), ("critical", 1)):
            assert await answers(site, api, status) == expected[status]
            counts.clear()
            orders = {tuple((await api.resolve(question("web.service.consul."))).answers) for _ in range(20)}
            assert len(orders) == healthy and counts["tasks"] < 10

    example(scenario, dns_config={"allow_stale": stale})


@pytest.mark.heavy_variants
@pytest.mark.parametrize("place", ["follower", "client before follower"])
@pytest.mark.parametrize("path", ["/v1/kv/a?stale", "/v1/health/service/web?stale"])
def test_stale_response_reports_current_age_and_leader_loss(place, path):
    async def scenario(site):
        line = await site.line(site.place(place))
        assert (await line.warm(path)).headers["x-consul-knownleader"] == "true"
        for other in site.site.cluster.servers:
            site.site.world.network.cut(site.follower.ip, other.ip)
        for age_ms in range(500, 3500, 500):
            await asyncio.sleep(0.5)
            headers = (await line.get(path)).headers
            assert age_ms <= int(headers["x-consul-lastcontact"]) < age_ms + 400
        assert headers["x-consul-knownleader"] == "false"

    example(scenario)


@pytest.mark.heavy_variants
@EVERYWHERE
def test_responses_track_token_permissions_and_default_token(place):
    async def scenario(site):
        secret, node = await site.api.token(PARTIAL_READ_RULES), site.place(place)
        await asyncio.sleep(1)
        line = await site.line(node)

        async def seen():
            key, rows = await line.warm("/v1/kv/a"), await line.warm("/v1/health/service/web")
            names = [await site.at(node).resolve(question("web.service.consul.")) for _ in range(WARM)]
            return key.status, len(json.loads(rows.body)), len(names[-1].answers)

        assert await seen() == (403, 0, 0)
        await site.at(node).ok("PUT /v1/agent/token/default", {"Token": secret})
        assert await seen() == (200, 1, 1)
        await site.api.change(secret, "")
        await asyncio.sleep(1)
        assert await seen() == (403, 0, 0)

    example(scenario, acl=ACLS)


@pytest.mark.gate
def test_blocked_endpoints_and_rate_limits_apply_to_repeated_requests():
    async def scenario(site):
        line = await site.line(site.follower)
        assert [(await line.warm(f"/v1/kv/{key}")).status for key in ("a", "private/a")] == [200, 403]
        line = await site.line(site.client)
        assert [(await line.get("/v1/catalog/nodes")).status for _ in range(40)][-1] == 429

    example(scenario, http_config={"block_endpoints": ["/v1/kv/private"]}, limits={"rpc_rate": 1, "rpc_max_burst": 20})


@pytest.mark.gate
def test_peer_read_returns_no_local_rows():
    async def scenario(site):
        outcomes = []
        for peer in ("", "other"):
            body = msgpack.pack({"Datacenter": "dc1", "MinQueryIndex": 0, "PeerName": peer, "ServiceName": "web"})
            site.leader.server.reads.serve("Health.ServiceNodes", body, outcomes.append)
        assert b"10.9.0.1" in outcomes[0] and b"10.9.0.1" not in outcomes[1]

    example(scenario)


# --- connections and failures ---------------------------------------------------------------------------------------


@pytest.mark.heavy_variants
@EVERYWHERE
@pytest.mark.parametrize("path", ["/v1/kv/a", "/v1/kv/none?raw", "/v1/kv/a?dc=dc9"])
def test_connection_close_read_gets_same_response_and_closes(place, path, counts):
    async def scenario(site):
        async def closing():
            line = await site.line(node)
            line.send(path, "Connection: close\r\n")
            answer = await line.answer()
            assert await line.reader.read() == b""
            return normalize_answer(answer), answer.headers["connection"]

        await site.restart(shortcuts=False)
        node = site.place(place)
        expected = await closing()
        await site.restart(shortcuts=True)
        node = site.place(place)
        for _ in range(2 * WARM):
            counts.clear()
            assert await closing() == expected
        assert counts["tasks"] == 0 or "dc9" in path

    example(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("place", ["leader", "client before leader"])
def test_consistent_read_does_not_use_lease(place):
    async def scenario(site):
        lines = [await site.line(site.place(place)) for _ in range(2)]
        await lines[0].warm("/v1/kv/a?raw")
        await lines[1].warm("/v1/kv/a?raw&consistent")
        for other in site.site.cluster.servers:
            if other is not site.leader:
                site.site.world.network.set_link(site.leader.ip, other.ip, latency_s=0.02, latency_sigma=0)
        now, durations = site.site.env.clock.monotonic, []
        for line, path in zip(lines, ("/v1/kv/a?raw", "/v1/kv/a?raw&consistent"), strict=True):
            started_at = now()
            assert (await line.get(path)).body == b"1"
            durations.append(now() - started_at)
        assert durations[0] < 0.02 <= durations[1]

    example(scenario)


@pytest.mark.gate
def test_failed_leader_verification_returns_no_stale_data():
    async def scenario(site):
        line = await site.line(site.place("client before leader"))
        await line.warm("/v1/kv/a?raw&consistent")
        for other in site.site.cluster.servers:
            site.site.world.network.cut(site.leader.ip, other.ip)
        assert (await line.get("/v1/kv/a?raw&consistent")).status == 500

    example(scenario)


@pytest.mark.gate
def test_pipelined_requests_stay_ordered_after_forwarding():
    async def scenario(site):
        line = await site.line(site.place("client before leader"))
        await line.warm("/v1/kv/a?raw")
        site.site.world.network.set_link(site.client.ip, site.leader.ip, latency_s=0.04, latency_sigma=0)
        for path in ("/v1/kv/a?raw", "/v1/nothing", "/v1/kv/a?raw"):
            line.send(path)
            await asyncio.sleep(0.01)
        assert [(await line.answer()).status for _ in range(3)] == [200, 404, 200]
        line.send("/v1/kv/a?raw")
        line.writer.write_eof()
        assert (await line.answer()).body == b"1" and await line.reader.read() == b""

    example(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("place", ["follower", "client", "client before follower"])
def test_in_flight_read_survives_leader_loss(place):
    async def scenario(site):
        line = await site.line(site.place(place))
        await line.warm("/v1/kv/a?raw")
        site.leader.process.pause()
        line.send("/v1/kv/a?raw")
        await asyncio.sleep(0.1)
        site.leader.kill()
        assert (await line.answer()).body == b"1"

    example(scenario)


@pytest.mark.gate
def test_unresponsive_server_delays_read_only_once():
    async def scenario(site):
        line = await site.line(site.place("client before follower"))
        await line.warm("/v1/kv/a")
        await asyncio.sleep(0.5)
        site.follower.process.stall(3)
        started_at = site.site.env.clock.monotonic()
        answer = await line.get("/v1/kv/a")
        assert (answer.status, answer.body) == (500, b"rpc error making call: i/o timeout")
        assert 1 <= site.site.env.clock.monotonic() - started_at < 1.1
        await asyncio.sleep(3)

    example(scenario, limits={"rpc_client_timeout": "1s"})


@pytest.mark.gate
def test_identical_concurrent_reads_share_rpc(counts):
    async def scenario(site):
        lines = [await site.line(site.follower) for _ in range(20)]
        await lines[0].warm("/v1/kv/a?raw")
        site.follower.process.stall(0.05)
        counts.clear()
        answers = await asyncio.gather(*(line.get("/v1/kv/a?raw") for line in lines))
        assert {answer.body for answer in answers} == {b"1"}
        assert +counts == {"calls": 1}

    example(scenario)


@pytest.mark.gate
def test_reads_beyond_batch_size_get_correct_responses(counts):
    async def scenario(site):
        numbers = range(2 * BATCH_CALLS_MAX + 3)
        for number in numbers:
            await site.api.ok(f"PUT /v1/kv/many/{number}", b"%d" % number)
        lines = [await site.line(site.follower) for _ in numbers]
        await lines[0].warm("/v1/kv/a?raw")
        for _ in range(2):  # the server answers the first call of a stream in a task
            site.follower.process.stall(0.05)
            counts.clear()
            answers = await asyncio.gather(*(lines[number].get(f"/v1/kv/many/{number}?raw") for number in numbers))
            assert [int(answer.body) for answer in answers] == list(numbers)
        assert +counts == {"calls": len(numbers)}

    example(scenario)


@pytest.mark.gate
def test_responses_beyond_batch_size_reach_correct_clients():
    async def scenario(site):
        lines = [await site.line(site.leader) for _ in range(2 * RESPONSES_MAX + 3)]
        for number in range(len(lines)):
            await site.api.ok(f"PUT /v1/kv/many/{number}", b"%d" % number)
        await lines[0].warm("/v1/kv/a?raw")
        site.leader.process.stall(0.05)
        for number, line in enumerate(lines):
            line.send(f"/v1/kv/many/{number}?raw")
            line.writer.write_eof()
        for number, line in enumerate(lines):
            assert int((await line.answer()).body) == number and await line.reader.read() == b""

    example(scenario)


@pytest.mark.gate
def test_batched_response_keeps_order():
    async def scenario(site):
        line = await site.line(site.leader)
        await line.warm("/v1/kv/none?raw")
        *_, connection = site.leader.agent._http._connections
        for target in ("/v1/kv/a?raw", "/v1/kv/none?raw"):  # two reads of the socket in one turn, as uvloop makes them
            connection.data_received(f"GET {target} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        assert (await line.answer()).body == b"1"
        assert (await line.answer()).status == 404

    example(scenario)
