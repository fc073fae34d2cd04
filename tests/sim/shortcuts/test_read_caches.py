"""Responses are the same with and without the caches of the read path, while everything around them changes."""

import asyncio
import json
import random
from collections import Counter
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import pytest

from pyconsul_agent.budget.read_cache import ReadCache
from pyconsul_agent.interfaces.dns import server as dns_server
from pyconsul_agent.interfaces.dns.shortcuts import DNSShortcuts
from pyconsul_agent.interfaces.http.server import forwarded, message
from pyconsul_agent.interfaces.http.server.shortcuts import Shortcuts
from pyconsul_agent.runtime.rpc import decoded_replies
from pyconsul_agent.runtime.rpc.session import ServerSession
from pyconsul_agent.server.endpoints.shared import propose
from pyconsul_agent.server.reads.query_cache import QueryCache
from pyconsul_agent.sim.http_client import parse
from pyconsul_agent.state import health, read_log
from pyconsul_agent.structs.catalog import NodeService
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.requests import RegisterRequest
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT
from pyconsul_agent.structs.system import TombstoneRequest
from pyconsul_agent.wire import dns, encoded_list, sliced
from tests.support.acl_cluster import ROOT, rule
from tests.support.example_cluster import WARM, example
from tests.support.tiers import seed_params

ACLS = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "agent": ROOT}}
READ_ALL = "".join(rule(f"{kind}_prefix", "", "read") for kind in ("node", "service", "key"))
POLICIES = [
    READ_ALL,
    READ_ALL + rule("service", "unrelated", "deny") + rule("key_prefix", "unrelated/", "deny"),
    READ_ALL + rule("node", "n1", "deny") + rule("key", "app/1", "deny"),
    READ_ALL + rule("service", "web", "deny") + rule("key_prefix", "app/sub/", "deny"),
    rule("service_prefix", "", "read") + rule("key_prefix", "app/", "list"),
    rule("event_prefix", "", "read"),
]
KEYS = ["app/1", "app/2", "app/sub/1", "app/sub/2", "other"]
PATHS = [
    "health/service/web", "health/service/web?passing&stale", "health/service/db?tag=a", "health/service/none",
    "health/service/web?filter=Service.Port!=81", "health/service/web?node-meta=zone:a", "health/service/web?near=n1",
    "health/service/web?peer=east", "health/connect/web?merge-central-config", "health/state/any", "health/node/n1",
    "health/state/critical", "health/checks/web", "health/state/any?index=1", "catalog/services", "catalog/nodes",
    "catalog/services?filter=Node!=n2", "catalog/service/web?stale", "catalog/service/web?peer=east", "catalog/node/n1",
    "catalog/node-services/n2", "internal/ui/services", "internal/ui/nodes", "internal/ui/health-summary",
    "kv/app/?recurse", "kv/app/sub/?recurse&stale", "kv/?keys&separator=/", "kv/app/?recurse&consistent", "kv/app/1",
]  # fmt: skip
QUESTIONS = [("web.service", dns.A), ("web.service", dns.SRV), ("a.db.service", dns.SRV), ("n1.node", dns.A)]
PEER_WAN_ADDRESS = "198.51.100.7"


class ResponsesDiffer(AssertionError):
    """A cache has changed a response."""


class ConstantRandom(random.Random):
    """Makes every path shuffle DNS records alike."""

    value = 0.0

    def random(self):
        return self.value


@contextmanager
def without_caches(node):
    """Bypass the caches of all agents, without changing their contents."""
    stubs = [(ReadCache, name, None) for name in ("get", "put", "admits")]
    stubs += [(Shortcuts, "try_handle", forwarded.DECLINED), (DNSShortcuts, "try_handle", False)]
    with ExitStack() as patches:
        for owner, name, result in stubs:
            patches.enter_context(patch.object(owner, name, lambda *_, result=result: result))
        patches.enter_context(patch.object(node.agent._dns, "_prepared", None))
        yield


class Changes:
    """Random changes to a cluster."""

    def __init__(self, site, draw, tokens):
        self.site, self.draw, self.tokens, self.archive = site, draw, tokens, None

    async def register(self):
        pick, number = self.draw.choice, self.draw.randrange(6)
        name = pick(["web", "web", "db", "proxy"])
        service = {"Service": name, "Port": pick([80, 81]), "Tags": [pick("ab")], "Address": pick(["", "10.7.0.1"])}
        if name == "proxy":
            service |= {"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}}
        check = {"CheckID": name, "ServiceID": pick([name, name, ""]), "Status": pick(["passing"] * 3 + ["critical"])}
        node = {"Node": f"n{number}", "Address": f"10.9.{pick('01')}.{number}", "NodeMeta": {"zone": pick("ab")}}
        await self.site.api.ok("PUT /v1/catalog/register", node | {"Service": service, "Check": check})

    async def deregister(self):
        await self.site.register(number := self.draw.randrange(6))
        part = self.draw.choice([{}, {"ServiceID": "web"}, {"CheckID": "web"}])
        await self.site.api.ok("PUT /v1/catalog/deregister", {"Node": f"n{number}"} | part)

    async def write_key(self):
        await self.site.api.ok(f"PUT /v1/kv/{self.draw.choice(KEYS)}", str(self.draw.random()))

    async def delete_keys(self):
        await self.site.api.ok(f"DELETE /v1/kv/{self.draw.choice([*KEYS, 'app/sub/?recurse', 'app/?recurse'])}")

    async def reap_tombstones(self):
        await self._commit(CommandType.TOMBSTONE, TombstoneRequest(op="reap", reap_index=2**40))

    async def import_instance(self):
        service = NodeService(id="web", service="web", port=self.draw.randrange(1, 999), peer_name="east")
        addresses = {"address": "10.8.0.1", "tagged_addresses": {"wan": PEER_WAN_ADDRESS}}
        await self._commit(
            CommandType.REGISTER, RegisterRequest(node="p", peer_name="east", service=service, **addresses)
        )

    async def write_config(self):
        entry = {"Kind": "proxy-defaults", "Name": "global", "Config": {"number": self.draw.randrange(999)}}
        await self.site.api.ok("PUT /v1/config", entry)

    async def change_policy(self):
        await self.site.api.change(self.draw.choice(self.tokens[:-1]), self.draw.choice(POLICIES))

    async def delete_token(self):
        await self.site.api.revoke(self.tokens[-1])

    async def change_default_token(self):
        for node in self.site.site.cluster.nodes.values():
            await self.site.at(node).ok("PUT /v1/agent/token/default", {"Token": self.draw.choice(self.tokens)})

    async def restore(self):
        assert (await self.site.api.ask("PUT /v1/snapshot", self.archive)).status == 200
        await asyncio.sleep(3)

    async def transfer_leadership(self):
        await self.site.api.ok("POST /v1/operator/raft/transfer-leader")
        await asyncio.sleep(3)

    async def _commit(self, kind, request):
        leader = await self.site.site.cluster.ready()
        await propose(leader.server._raft, kind, request)

    def shuffled(self):
        changes = [self.register] * 4 + [self.deregister, self.write_key, self.delete_keys, self.change_policy] * 2
        changes += [self.reap_tombstones, self.import_instance, self.write_config, self.delete_token]
        changes += [self.change_default_token, self.restore, self.transfer_leadership]
        return [*self.draw.sample(changes, len(changes)), self.reap_tombstones]


async def get(line, path, headers):
    response = await line.get(f"/v1/{path}", headers)
    timeless = {**response.headers, "date": "", "x-consul-lastcontact": ""}
    # After an error, a client agent moves to another server, and each hop adds this prefix.
    if response.status == 403:
        return 403, {}, response.body.replace(b"rpc error making call: ", b"")
    return response.status, list(timeless.items()), response.body


async def resolve(node, packet):
    server, reply_future = node.agent._dns, asyncio.get_running_loop().create_future()
    reply = None if server._prepared is None else server._prepared.get(packet)
    if reply is None:
        server._on_datagram(packet, ("192.0.2.7", 53), reply_future.set_result)
        reply = await reply_future
    for soa in dns.parse_message(reply).authority:
        reply = reply.replace(soa.data[-1], b"")  # the serial is the time
    return reply


def compare_responses(seed, monkeypatch):
    draw, order, counts = random.Random(seed), ConstantRandom(), Counter()
    create = dns_server.DNSServer.__init__
    monkeypatch.setattr(
        dns_server.DNSServer, "__init__", lambda *args, **kwargs: create(*args[:5], order, *args[6:], **kwargs)
    )
    if seed % 2:  # treat this small catalog like a large one
        for module in (sliced, decoded_replies):
            monkeypatch.setattr(module, "LARGE_BYTES", 4000)
        for module, name in (
            (encoded_list, "LIST_ROWS_MIN"),
            (message, "LIST_ROWS_MIN"),
            (encoded_list, "ROWS_PER_RUN"),
        ):
            monkeypatch.setattr(module, name, 2)
        monkeypatch.setattr(sliced, "RUN_BYTES", 1000)
        monkeypatch.setattr(forwarded, "REPLY_BYTES_MAX", 4000)

    async def compare(node, request, *arguments):
        actual = await request(*arguments)
        with without_caches(node):
            expected = await request(*arguments)
        if actual != expected:
            raise ResponsesDiffer(f"{node.name} {arguments[1:]}:\n{actual}\n{expected}")
        return actual

    async def scenario(site):
        changes = Changes(site, draw, [await site.api.token(rules) for rules in (*POLICIES, READ_ALL)])
        for change in [changes.register, changes.write_key] * 10 + [
            changes.import_instance,
            changes.change_default_token,
        ]:
            await change()
        changes.archive = (await site.api.ask("GET /v1/snapshot")).body
        lines = [(node, await site.line(node)) for node in (site.client, draw.choice([site.leader, site.follower]))]
        encoding = draw.choice(["", "Accept-Encoding: gzip\r\n"])
        for change in changes.shuffled():
            await change()
            await asyncio.sleep(0.5)
            for node, line in lines:
                for path in PATHS:
                    token = draw.choice([*changes.tokens, ROOT, ""])
                    headers = f"traceparent: {draw.random()}\r\nX-Consul-Token: {token}\r\n"
                    status, _, body = await compare(node, get, line, path, headers + encoding * ("peer" not in path))
                    counts.update({status: 1, "translated": f'"Address":"{PEER_WAN_ADDRESS}"'.encode() in body})
                for name, type_ in QUESTIONS * 2:
                    order.value = draw.random()
                    await compare(
                        node, resolve, node, dns.pack(dns.Message(7, dns.RD, (f"{name}.consul.", type_, dns.IN)))
                    )

    acls = ACLS | {"enable_key_list_policy": seed % 3 == 2}
    example(scenario, acl=acls, translate_wan_addrs=True, log_level="warn")
    assert counts[200] > 500 and counts[403] and counts["translated"]


@pytest.mark.heavy
@pytest.mark.parametrize("seed", seed_params([1, 2], long=30))
def test_caches_do_not_change_responses(seed, monkeypatch):
    compare_responses(seed, monkeypatch)


@pytest.mark.heavy
def test_comparison_detects_a_missing_dependency(monkeypatch):
    monkeypatch.setattr(read_log.RecordingStore, "index", lambda store, *names: store._store.index(*names))
    with pytest.raises(ResponsesDiffer):
        compare_responses(1, monkeypatch)


@pytest.mark.heavy
def test_comparison_detects_a_reply_shared_with_a_restricted_token(monkeypatch):
    monkeypatch.setattr(QueryCache, "_sees_all", lambda *_: True)
    with pytest.raises(ResponsesDiffer):
        compare_responses(1, monkeypatch)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("place", ["client before leader", "leader"])
def test_cached_response_is_reused_across_tokens_and_unrelated_commits(place):
    async def scenario(site):
        headers = [f"X-Consul-Token: {await site.api.token(rules)}\r\n" for rules in POLICIES[:2]]
        line = await site.line(site.place(place))
        await line.warm("/v1/catalog/nodes", headers[1])
        await line.warm("/v1/health/service/web", headers[0])
        await site.register(1, "critical", name="db")
        with patch.object(health, "with_checks", None), patch.object(forwarded.ForwardedReads, "_render", None):
            assert len(json.loads((await line.get("/v1/health/service/web", headers[1])).body)) == 2

    example(scenario, acl=ACLS)


@pytest.mark.gate
def test_anonymous_request_does_not_inherit_cached_token():
    async def scenario(site):
        line = await site.line(site.client)
        for _ in range(WARM):
            assert json.loads((await line.warm("/v1/health/service/web", f"X-Consul-Token: {ROOT}\r\n")).body)
            assert json.loads((await line.get("/v1/health/service/web")).body) == []
        response = await line.warm("/v1/health/service/web?token=anonymous", f"X-Consul-Token: {ROOT}\r\n")
        assert json.loads(response.body) == []

    example(scenario, acl=ACLS)


@pytest.mark.heavy
def test_large_reply_needs_only_one_rpc():
    async def scenario(site):
        for first in range(0, LARGE_ROW_COUNT + 1, 64):
            await site.api.ok("PUT /v1/txn", [{"KV": {"Verb": "set", "Key": f"k/{first + n}"}} for n in range(64)])
        expected = await site.api.ok("GET /v1/kv/k/?keys")
        line, pool = await site.line(site.client), site.client.agent.delegate._pool
        with patch.object(ServerSession, "call", autospec=True, side_effect=ServerSession.call) as calls:
            for _ in range(2 * WARM):
                line.send("/v1/kv/k/?keys")
                assert json.loads(parse(await line.reader.readuntil(b"\r\n0\r\n\r\n")).body) == expected
        sent_methods = [call.args[1] for call in calls.mock_calls if call.args[0] in pool._sessions.values()]
        assert sent_methods.count("KVS.ListKeys") == 2 * WARM

    example(scenario)


@pytest.mark.gate
def test_cache_distinguishes_1_from_true_in_merged_config():
    async def scenario(site):
        proxy = {"Service": "proxy", "Port": 1, "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}}
        await site.api.ok("PUT /v1/catalog/register", {"Node": "n1", "Address": "10.9.0.1", "Service": proxy})
        line = await site.line(site.client)
        for value in (1, True):
            await site.api.ok("PUT /v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"x": value}})
            (instance,) = json.loads((await line.warm("/v1/health/connect/web?merge-central-config")).body)
            assert instance["Service"]["Proxy"]["Config"]["x"] is value

    example(scenario)


@pytest.mark.heavy_variants
@pytest.mark.parametrize("place", ["client", "leader"])
def test_large_gzip_response_is_not_rendered_twice(place, monkeypatch):
    monkeypatch.setattr(forwarded, "GZIP_BYTES_MAX", 0)

    async def scenario(site):
        line, request = await site.line(site.place(place)), ("/v1/health/state/any", "Accept-Encoding: gzip\r\n")
        expected = await line.warm(*request)
        with patch.object(forwarded.PlainRead, "result", None):
            assert (await line.get(*request)).body == expected.body

    example(scenario)


@pytest.mark.gate
def test_only_repeated_requests_are_cached():
    async def scenario(site):
        line, server = await site.line(site.follower), site.leader.server
        await line.warm("/v1/kv/a")
        caches = [server._query_cache._results, server._dispatcher.encoded_replies._templates]
        caches.append(site.follower.agent._http.shortcuts._forwarded_reads._queries)
        for expected in (0, 20):
            before = [len(cache) for cache in caches]
            for port in range(20):
                assert (await line.get(f"/v1/health/service/web?filter=Service.Port!={port}")).status == 200
            assert [len(cache) - expected for cache in caches] == before

    example(scenario)
