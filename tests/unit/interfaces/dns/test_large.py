"""Answers for large services are made in slices, and hold what those made at once would."""

import random

import pytest

from conformance.dns.replies import packet
from pyconsul_agent.interfaces.dns import lookup
from pyconsul_agent.interfaces.dns.config import DNSConfig
from pyconsul_agent.interfaces.dns.finish import pack_outcome
from pyconsul_agent.interfaces.dns.plan import plan
from pyconsul_agent.interfaces.dns.reply_cache import prepare_reply
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.catalog import Node, NodeService
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.requests import IndexedCheckServiceNodes
from pyconsul_agent.wire.dns import parse_message, parse_query
from tests.support.loops import run_sim
from tests.unit.interfaces.dns.prepared_support import StoppedClock

CONFIG = DNSConfig(enable_truncate=True)


def make_instances(count, address):
    return tuple(
        CheckServiceNode(
            node=Node(node=f"n{number:04}", address=address(number)), service=NodeService(service="web", port=80)
        )
        for number in range(count)
    )


KINDS = {
    "own addresses": make_instances(1100, lambda at: f"10.0.{at // 250}.{at % 250}"),
    "shared addresses": make_instances(1100, lambda at: f"10.0.0.{at % 20}" if at % 3 else "fd00::1"),
    "host names": make_instances(1100, lambda at: f"h{at % 2}.example"),
}


def resolve_query(rows, query, config=CONFIG):
    class Catalog:
        async def call(self, method, request):
            return IndexedCheckServiceNodes(nodes=rows)

    lookups = lookup.Lookups(Catalog(), config, StoppedClock(), random.Random(1), None, None)
    return run_sim(1, lambda _: lookups.answer(query, plan(query.name, query.type, config), ""))


def question(type_, size, name="web.service.consul."):
    data = packet({"name": name, "type": type_})
    if size:
        data = data[:11] + b"\1" + data[12:] + b"\0\0\x29" + size.to_bytes(2, "big") + bytes(6)
    return parse_query(data)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("type_", "size", "tcp", "limit"),
    [("A", 0, False, 0), ("A", 0, True, 5), ("AAAA", 0, True, 0), ("SRV", 1232, False, 0)],
)
def test_sliced_reply_matches_unsliced_reply(kind, type_, size, tcp, limit, monkeypatch):
    query, config = question(type_, size), replace(CONFIG, a_record_limit=limit)
    in_slices = resolve_query(KINDS[kind], query, config)
    monkeypatch.setattr(lookup, "LARGE_ROW_COUNT", 10_000)
    replies = [
        pack_outcome(query, outcome, config, tcp=tcp, may_trim=True)
        for outcome in (in_slices, resolve_query(KINDS[kind], query, config))
    ]
    assert replies[0] == replies[1]


@pytest.mark.parametrize(("type_", "size"), [("A", 0), ("A", 4096), ("SRV", 0), ("SRV", 1232)])
def test_cached_replies_keep_size_and_sample_all_instances(type_, size):
    query = question(type_, size)
    outcome = resolve_query(KINDS["own addresses"], query)
    first = parse_message(pack_outcome(query, outcome, CONFIG, tcp=False, may_trim=True))
    reply = prepare_reply(outcome.made_of, query, random.Random(2), StoppedClock(), lambda size: None)
    cached_replies = [parse_message(b"\0\0" + reply()) for _ in range(10)]
    assert {(message.flags, len(set(message.answers))) for message in cached_replies} == {
        (first.flags, len(first.answers))
    }
    assert len({record for message in cached_replies for record in message.answers}) > 3 * len(first.answers)
    assert outcome.made_of.needed_count < 300
