"""Names that are asked for the first time: the direct ways give the bytes and the metrics of the general way."""

import asyncio
import random
from collections import Counter
from unittest.mock import patch

import pytest

from pyconsul_agent.interfaces.dns import direct, lookup, reply_cache, resolve
from pyconsul_agent.interfaces.dns.lookup import Lookups
from pyconsul_agent.interfaces.dns.shortcuts import DNSShortcuts
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.runtime.rpc.session import BURST_S
from pyconsul_agent.server.calls.dispatch import Dispatcher
from pyconsul_agent.telemetry.registry import Series
from pyconsul_agent.wire import dns
from tests.support.acl_cluster import ROOT, rule
from tests.support.example_cluster import PLACES, example

ACLS = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, "agent": ROOT}}
PARTIAL_READ_RULES = rule("node_prefix", "", "read") + rule("node", "Big", "deny") + rule("node", "m2", "deny")
PARTIAL_READ_RULES += rule("service_prefix", "", "read") + rule("service", "one", "deny")
ACL_FLAGS = {"acl": ACLS}
NODES = {
    "Big": {"NodeMeta": {"a": "x" * 240, "b": "é" * 120, "rfc1035-c": "text"}},
    "m1": {"NodeMeta": {"env": "a`b"}, "ID": "abcd1234-0000-0000-0000-000000000001"},
    "m2": {"TaggedAddresses": {"lan_ipv4": "10.2.0.2", "wan": "192.0.2.1"}},
    "both": {"TaggedAddresses": {"lan_ipv6": "2001:db8::2"}},
    "six": {"Address": "2001:db8::6"},
    "a.b": {},
    "service": {},
    "l" * 40: {},
    "l" * 63: {},
    "host": {"Address": "example.com"},
    "unpackable": {"NodeMeta": {"a": "x" * 300}},
}
SERVICES = {"one": ["m1"], "few": ["Big", "m2", "both"], "many": list(NODES)[:9], "far": ["host"]}
NAMES = [f"{name}.node" for name in (*NODES, "n1", "none", "abcd", r"a\.b", r"\001")]
NAMES += [f"{name}.service" for name in (*SERVICES, *SERVICES, "none", "v1.many", "v9.few", "_few._tcp", "_._tcp")]
NAMES += ["web.connect", "node", "ns", r"m1\.node"]
SETTINGS = [
    {}, {"node_ttl_s": 7, "service_ttl_s": {"f*": 9}, "only_passing": True, "alt_domain": "other."},
    {"disable_compression": True}, {"udp_answer_limit": 0, "enable_truncate": True}, {"allow_stale": False},
    {"udp_answer_limit": 20, "a_record_limit": 5, "node_meta_txt": False}, {"alt_domain": "m1.node.consul."},
]  # fmt: skip
OPTIONS = [b"", b"", b"\0\x0a\0\x08a cookie", b"\0\x08\0\x07\0\x01\x18\0\xc0\0\x02"]


def question(name, type_=dns.A):
    return dns.pack(dns.Message(7, dns.RD, (name, type_, dns.IN)))


def in_random_case(draw, name):
    return "".join(draw.choice([letter, letter.upper()]) for letter in name)


def any_question(draw, name):
    name += draw.choice([".consul."] * 5 + [".dc1.consul.", ".dc1.consul.", ".other.", ".dc9.consul."])
    if draw.random() < 0.4:
        name = in_random_case(draw, name)
    type_ = draw.choice([dns.A] * 4 + [dns.AAAA, dns.SRV] * 2 + [dns.ANY, dns.TXT, dns.MX])
    opt = dns.Record(".", dns.OPT, draw.choice([0, 0x8000]), (draw.choice(OPTIONS),), draw.choice([0, 512, 1232]))
    flags = draw.choice([0, dns.RD, dns.RD, dns.RD | dns.CD | dns.AD, dns.OPCODE_NOTIFY | dns.RD])
    question = (name, type_, draw.choice([dns.IN, dns.ANY]))
    return dns.pack(dns.Message(draw.randrange(65536), flags, question, additional=draw.choice([[], [opt]])))


async def fill(site):
    for number, (name, fields) in enumerate(NODES.items()):
        node = {"Node": name, "Address": f"10.1.0.{number}", **fields}
        await site.api.ok("PUT /v1/catalog/register", node)
        for service in (service for service, nodes in SERVICES.items() if name in nodes):
            row = {"Service": service, "Port": 80 + number, "Tags": [f"V{number % 2}"]}
            row |= {"Weights": {"Passing": 5, "Warning": 2}, "Address": "10.5.0.1" * (number in (2, 6))}
            row |= {"TaggedAddresses": {"lan_ipv4": {"Address": "10.6.0.1"}}} if number == 3 else {}
            status = {2: "warning", 5: "critical"}.get(number, "passing")
            check = {"CheckID": service, "ServiceID": service, "Status": status}
            await site.api.ok("PUT /v1/catalog/register", node | {"Service": row, "Check": check})
    await asyncio.sleep(1)


async def query_dns(node, data):
    """What the agent's socket would send; None for no reply."""
    server, replies = node.agent._dns, []
    if server._prepared is not None and (reply := server._prepared.get(data)) is not None:
        return reply
    server._on_datagram(data, ("192.0.2.7", 53), replies.append)
    while server._in_flight or (server._shortcuts is not None and server._shortcuts.in_flight_count):
        await asyncio.sleep(0.001)
    return replies[0] if replies else None


@pytest.fixture
def counted(monkeypatch):
    """How often each metric of queries and calls was added to, at any agent."""
    counts = Counter()

    def add(series, value=1.0):
        if any(part in series.key[0] for part in (".dns.", ".rpc.query", ".health.", ".acl.blocked")):
            counts[series.key] += 1

    def is_counted_read(dispatcher, name, is_read=Dispatcher.is_read):
        return name != "Status.Leader" and is_read(dispatcher, name)  # the client polls this in the background

    monkeypatch.setattr(Dispatcher, "is_read", is_counted_read)
    monkeypatch.setattr(Series, "add", add)
    monkeypatch.setattr(Series, "add_ones", add)
    return counts


@pytest.mark.heavy_variants
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("secured", [False, True])
def test_direct_response_matches_general_path(place, secured, monkeypatch):
    draw, soa = random.Random(f"{place} {secured}"), resolve.soa
    monkeypatch.setattr(resolve, "soa", lambda zone, config, now: soa(zone, config, 1))
    for module in (direct, lookup):
        monkeypatch.setattr(
            module, "random_indexes", lambda _, *counts: reply_cache.random_indexes(random.Random(5), *counts)
        )

    async def scenario(site):
        tokens = [await site.api.token(PARTIAL_READ_RULES)] * 5 + ["", "unknown"] if secured else [""]
        await fill(site)
        rounds = [
            (
                draw.choice(tokens),
                settings,
                {query[2:]: query for query in (any_question(draw, name) for name in NAMES)},
            )
            for settings in SETTINGS * 2
        ]
        expected = {}
        for shortcuts in (False, True):
            await site.restart(shortcuts=shortcuts)
            node = site.place(place)
            server, config = node.agent._dns, node.agent._dns._config
            for number, (token, settings, questions) in enumerate(rounds):
                server.reload(replace(config, token=token, **settings))
                for data in questions.values():
                    reply = await query_dns(node, data)
                    assert reply == expected.setdefault((number, data), reply), (data, settings)
        codes = Counter(reply and reply[3] & 15 for reply in expected.values())
        assert codes[dns.NOERROR] > 100 and codes[dns.NXDOMAIN] > 50

    example(scenario, **(ACL_FLAGS if secured else {}))


@pytest.mark.heavy_variants
@pytest.mark.parametrize("place", PLACES)
def test_common_queries_bypass_handlers_with_same_metrics(place, counted):
    async def scenario(site):
        expected = {}
        await site.restart(shortcuts=False)
        for name in ("n1.node", "none.node", "web.service", "v9.web.service", "nothing"):
            counted.clear()
            await query_dns(site.place(place), question(f"{name}.consul."))
            expected[name] = dict(counted)
        await site.restart(shortcuts=True)
        node = site.place(place)
        await query_dns(node, question("n2.node.consul."))
        for name, counts in expected.items():
            counted.clear()
            with patch.object(Lookups, "_answer_rows", None), patch.object(Lookups, "_resolve_hosts", None):
                assert await query_dns(node, question(f"{name}.consul."))
            assert counts and counted == counts

    example(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("place", ["follower", "client before follower"])
@pytest.mark.parametrize("settings", [{}, {"use_cache": True}, {"disable_compression": True}], ids=str)
def test_each_spelling_gets_the_response_of_the_general_path(place, settings, monkeypatch):
    draw, soa = random.Random(1), resolve.soa
    monkeypatch.setattr(resolve, "soa", lambda zone, config, now: soa(zone, config, 1))
    for module in (direct, lookup, reply_cache):
        monkeypatch.setattr(module, "random_indexes", lambda _, count, size: range(min(count, size)))
    questions = [
        question(in_random_case(draw, f"{name}.service") + draw.choice([".consul.", ".Consul."]), type_)
        for name in ("one", "many", "none", "far") * 6
        for type_ in (dns.A, dns.AAAA, dns.SRV)
    ]

    async def scenario(site):
        await fill(site)
        await site.restart(shortcuts=False)
        expected = [await query_dns(site.place(place), data) for data in questions]
        await site.restart(shortcuts=True)
        assert [await query_dns(site.place(place), data) for data in questions] == expected
        with patch.object(resolve, "service_answer", wraps=resolve.service_answer) as build_records:
            assert await query_dns(site.place(place), question("ONE.SERVICE.CONSUL."))
        assert build_records.called == ("disable_compression" in settings)

    example(scenario, dns_config=settings)


@pytest.mark.parametrize("can_pack", [True, False])
def test_forwarded_query_is_answered_before_further_replies_are_prepared(can_pack, monkeypatch):
    events = []
    try_handle = DNSShortcuts.try_handle

    def handle_and_record(self, query, data, from_, send):
        def send_and_record(reply):
            events.append("send")
            send(reply)

        return try_handle(self, query, data, from_, send_and_record)

    def prepare_and_record(*arguments):
        events.append("prepare")
        if not can_pack:
            raise dns.CannotPack("too long")
        return reply_cache.prepare_reply(*arguments)

    monkeypatch.setattr(DNSShortcuts, "try_handle", handle_and_record)
    monkeypatch.setattr("pyconsul_agent.interfaces.dns.shortcuts.prepare_reply", prepare_and_record)

    async def scenario(site):
        await fill(site)
        client = site.place("client before follower")
        replies = {await query_dns(client, question("one.service.consul.")) for _ in range(3)}
        assert len(replies) == 1
        assert events == ["send", "send", "prepare"] + (["send"] if can_pack else [])

    example(scenario)


@pytest.mark.gate
def test_node_address_tracks_catalog_and_token():
    async def scenario(site):
        secret, data = await site.api.token(PARTIAL_READ_RULES), question("N1.node.consul.")
        await site.api.ok("PUT /v1/agent/token/default", {"Token": secret})
        for number, times in enumerate((1, 3, 1)):
            await site.api.ok("PUT /v1/catalog/register", {"Node": "n1", "Address": f"10.0.0.{number}"})
            assert {(await query_dns(site.leader, data))[-4:] for _ in range(times)} == {bytes((10, 0, 0, number))}
        await site.api.change(secret, "")
        assert (await site.api.resolve(data)).rcode == dns.NXDOMAIN

    example(scenario, acl=ACLS)


@pytest.mark.gate
@pytest.mark.parametrize("place", ["follower", "client before follower"])
def test_stale_catalog_is_counted_and_limited_by_max_stale(place, counted):
    async def scenario(site):
        node = site.place(place)
        await query_dns(node, question("none.node.consul."))
        for other in site.site.cluster.servers:
            site.site.world.network.cut(site.follower.ip, other.ip)
        await asyncio.sleep(6)
        for name in ("n1.node.consul.", "web.service.consul."):
            assert (await site.at(node).resolve(question(name))).answers
        assert [count for (name, _), count in counted.items() if name.endswith("stale_queries")] == [2]
        await asyncio.sleep(3)
        assert dns.parse_message(await query_dns(node, question("n2.node.consul."))).rcode == dns.SERVFAIL

    example(scenario, dns_config={"max_stale": "8s"})


@pytest.mark.heavy
def test_malformed_query_matches_or_falls_back_to_general_parser():
    draw, parsed_count = random.Random(1), 0
    for _ in range(10_000):
        mutated = bytearray(any_question(draw, draw.choice(["n1.node", draw.choice(NAMES)])))
        offset = draw.randrange(len(mutated) + 1)
        mutated[offset : offset + draw.choice([0, 1, 1, 1, 300])] = [draw.choice([0, 1, 4, 46, draw.randrange(256)])]
        data = bytes(mutated)
        if (query := dns.parse_simple_query(data)) is not None:
            assert replace(query, question=b"") == dns.parse_query(data)
            parsed_count += 1
    assert parsed_count > 500


@pytest.mark.gate
def test_excess_idle_rpc_streams_close_after_query_burst():
    async def scenario(site):
        node = site.place("client before leader")
        await query_dns(node, question("n1.node.consul."))
        await asyncio.gather(*(query_dns(node, question(f"x{number}.node.consul.")) for number in range(100)))
        sessions = node.agent.delegate._pool._sessions.values()
        assert max(len(session._idle) for session in sessions) == 100
        await asyncio.sleep(2 * BURST_S + 0.1)  # a call that is under way at the end of the first span begins a second
        assert max(len(session._idle) for session in sessions) == 32

    example(scenario)
