"""Large reads, deletions, wake-ups and encodings go in slices, and give what they would give at once."""

import asyncio
import json
import random
from types import SimpleNamespace

import pytest

from pyconsul_agent.acl.authorizer import MANAGE_ALL, authorizer
from pyconsul_agent.acl.filters import filter_reply
from pyconsul_agent.acl.policies import AuthorizerCache, PolicyText
from pyconsul_agent.acl.resolved import UNRESTRICTED
from pyconsul_agent.acl.rules import READ, parse_rules
from pyconsul_agent.aio.pacing import WAKES_PER_ITERATION, WakeQueue
from pyconsul_agent.errors import DecodeError
from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.server.acl.guard import _filter_in_slices
from pyconsul_agent.server.endpoints.kvs import KeyValues
from pyconsul_agent.server.endpoints.txn import Txn
from pyconsul_agent.server.reads.blocking import BlockingQueries
from pyconsul_agent.state import kv, node_index
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.table import SCAN_SLICE_ROWS, TUPLE_ROWS_MAX, Table
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.catalog import Node, NodeService, NodeServices
from pyconsul_agent.structs.health import HealthCheck, NodeInfo
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.structs.requests import (
    IndexedDirEntries,
    IndexedNodeDump,
    IndexedNodeServices,
    IndexedServices,
    KeyRequest,
    TxnReadRequest,
    TxnReadResponse,
    TxnRequest,
    TxnResponse,
)
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT, SLICE_ROWS, run_steps
from pyconsul_agent.structs.txn import TxnKVOp, TxnOp, TxnResult
from pyconsul_agent.wire import msgpack, netrpc, sliced
from pyconsul_agent.wire.go import gojson

MANY = LARGE_ROW_COUNT + 100
KEYS = [b"k/%05d" % number for number in range(MANY)]
LONG_SCAN = [b"k/%05d" % number for number in range(SCAN_SLICE_ROWS + 100)]


def filled(keys=KEYS):
    store = Store()
    for key in (*keys, b"other"):
        kv.set_value(store, 1, key, b"old")
    return store


def listing(store, index=0):
    async def proven(options):
        pass

    consistency = SimpleNamespace(leadership=SimpleNamespace(is_leader=True), verify_before_read=proven)
    endpoints = KeyValues(
        store, None, BlockingQueries(store, consistency, random.Random(1), caches_replies=False), float, ready=bool
    )
    (run,) = (endpoint.run for endpoint in endpoints.endpoints() if endpoint.method.name == "KVS.List")
    request = KeyRequest(key=b"k/", min_query_index=index)
    return asyncio.ensure_future(run(request, caller=SimpleNamespace(authorizer=MANAGE_ALL)))


async def test_large_read_yields_and_is_snapshot_isolated():
    store = filled(LONG_SCAN)
    read = listing(store)
    await asyncio.sleep(0)
    assert not read.done()
    kv.set_value(store, 2, LONG_SCAN[-1], b"new")
    reply = await read
    assert (reply.index, len(reply.entries), {row.value for row in reply.entries}) == (1, len(LONG_SCAN), {b"old"})


@pytest.mark.parametrize(("key", "ends"), [(KEYS[0], True), (b"other", False)])
async def test_relevant_write_during_sliced_read_wakes_it(key, ends):
    store = filled(LONG_SCAN)
    read = listing(store, index=1)
    await asyncio.sleep(0)
    kv.set_value(store, 2, key, b"new")
    for _ in range(20):
        await asyncio.sleep(0)
    assert read.done() is ends
    read.cancel()


@pytest.mark.parametrize("writes", [False, True])
async def test_large_txn_read_yields_and_is_snapshot_isolated(writes):
    store = filled()

    async def apply(kind, body):
        return StateMachine(store, float).apply(LogEntry(index=2, data=bytes([kind]) + body))

    blocking = SimpleNamespace(finish=lambda reply: reply)
    endpoints = Txn(store, SimpleNamespace(apply=apply), blocking, float, ready=bool)
    tree, write = (TxnOp(kv=TxnKVOp(verb=verb, dir_ent=DirEntry(key=b"k/"))) for verb in ("get-tree", "delete"))
    run, request = (
        (endpoints.apply, TxnRequest(ops=(tree, write))) if writes else (endpoints.read, TxnReadRequest(ops=(tree,)))
    )
    call = asyncio.ensure_future(run(request, caller=UNRESTRICTED))
    await asyncio.sleep(0)
    assert not call.done()
    kv.set_value(store, 3, KEYS[-1], b"new")
    assert [(result.kv.key, result.kv.value) for result in (await call).results] == [(key, b"old") for key in KEYS]


def test_large_delete_wakes_only_affected_watchers():
    store, woken = filled(), []
    rows = {"row": KEYS[7], "absent row": b"k/0", "other row": b"other"}
    prefixes = {"above": b"k", "inside": b"k/001", "empty": b"k/9"}
    for name, key in (rows | prefixes).items():
        watch = WatchSet()
        (watch.row if name in rows else watch.prefix)("kvs", key)
        store.watchers.register(watch, lambda name=name: woken.append(name))
    with store.begin(2) as txn:
        kv.delete_tree(txn, b"k/")
    assert (woken, store.tables.kvs.keys()) == (["row", "above", "inside"], [b"other"])


def test_large_delete_is_rolled_back_in_order():
    store = filled()
    store.commit_key(locked_entry := DirEntry(key=KEYS[2], session="s"))
    before = store.tables.kvs.scan()
    txn = store.begin(2)
    kv.put(txn, DirEntry(key=KEYS[0], value=b"before"))
    kv.delete_tree(txn, b"k/")
    kv.put(txn, DirEntry(key=KEYS[1], value=b"after"))
    txn.abort()
    assert store.tables.kvs.scan() == before
    assert store.tables.kvs.lookup("session", b"s") == [locked_entry]


@pytest.mark.parametrize("count", [1, TUPLE_ROWS_MAX, 3 * TUPLE_ROWS_MAX])
def test_frozen_table_keeps_secondary_index(count):
    table = Table("t", {"all": lambda row: (b"",)})
    for number in reversed(range(count)):
        table.put(KEYS[number], number)
    frozen = table.frozen()
    table.remove(KEYS[0])
    table.put(b"z", -1)
    assert frozen.lookup("all", b"") == list(range(count))
    table.remove_prefix(b"z")
    assert table.lookup("all", b"") == list(range(1, count))


async def test_watchers_wake_in_order_across_iterations():
    queue, woken = WakeQueue(), []
    for number in range(3 * WAKES_PER_ITERATION):
        queue.wake(lambda number=number: woken.append(number))
    for turn in (1, 2, 3):
        assert woken == list(range(turn * WAKES_PER_ITERATION))
        await asyncio.sleep(0)


ENTRIES = IndexedDirEntries(index=3, entries=tuple(DirEntry(key=key, value=b"<") for key in KEYS))
SERVICES = tuple(NodeService(id=f"s{number}", service="web") for number in range(MANY))
DUMP = (NodeInfo(node="small"), NodeInfo(node="large", services=SERVICES, checks=(HealthCheck(name="c"),)), NodeInfo())
REPLIES = [
    ENTRIES,
    IndexedNodeDump(dump=DUMP),
    IndexedServices(services={f"s{number}": ("a",) * (number % 2) for number in range(MANY)}),
    IndexedNodeServices(node_services=NodeServices(node=Node(node="n"), services={row.id: row for row in SERVICES})),
]


@pytest.mark.parametrize("reply", REPLIES, ids=lambda reply: type(reply).__name__)
def test_sliced_msgpack_matches_unsliced(reply, monkeypatch):
    monkeypatch.setattr(sliced, "LARGE_BYTES", 0)
    data = msgpack.encode(reply)
    assert len(list(sliced.encode_in_steps(reply))) > 3
    assert run_steps(sliced.encode_in_steps(reply)) == data
    assert run_steps(sliced.decode_in_steps(type(reply), data)) == reply
    for broken in (data[:-1], data + b"\0"):
        with pytest.raises(DecodeError):
            run_steps(sliced.decode_in_steps(type(reply), broken))


@pytest.mark.parametrize("pretty", [False, True])
@pytest.mark.parametrize(
    "shown",
    [ENTRIES.entries, DUMP, REPLIES[2].services, gojson.Ordered(Node=Node(), Services=SERVICES)],
    ids=["rows", "nested", "map", "object"],
)
def test_sliced_json_matches_unsliced(shown, pretty):
    chunks = list(gojson.encode_chunks(shown, pretty=pretty))
    assert len(chunks) > 3
    assert b"".join(chunks) == gojson.encode(shown, pretty=pretty)
    assert json.loads(b"".join(chunks))


def test_sliced_acl_filter_matches_unsliced():
    rights = authorizer([parse_rules('key_prefix "k/001" { policy = "read" }')], default_allow=False)
    reply, was_filtered = run_steps(_filter_in_slices(filter_reply, ENTRIES, rights))
    assert (reply, was_filtered) == filter_reply(ENTRIES, rights)
    assert len(reply.entries) == 100


def test_many_policies_are_parsed_in_slices_and_only_once():
    authorizers = AuthorizerCache(default_allow=False)
    texts = [PolicyText(f'key "k{number}" {{ policy = "read" }}') for number in range(SLICE_ROWS + 1)]
    assert authorizers.is_slow(texts)
    assert len(list(authorizers.build_in_steps(texts))) == 1
    assert not authorizers.is_slow(texts)
    assert authorizers.authorizer_for(texts).keys.level(b"k0") == READ


def test_node_deletion_raises_index_without_per_node_indexes():
    store = Store()
    with store.begin(9) as txn:
        node_index.on_node_deleted(txn, "n")
        txn.set_index("nodes")
    assert node_index.index_of(store, None, (), seen_index=5) == 9


def test_fragmented_large_messages_are_framed_correctly():
    body = msgpack.encode(REPLIES[1])
    data, reader, bodies = netrpc.encode_request(1, "A.B", body) * 2, netrpc.MessageReader(netrpc.RequestHeader), []
    for offset in range(0, len(data), 50_000):
        reader.feed(data[offset : offset + 50_000])
        while message := reader.next():
            bodies.append(message[1])
    assert len(body) > 2 * netrpc.SHORT_BYTES_MAX
    assert (bodies, reader.is_mid_message) == ([body, body], False)


@pytest.mark.parametrize("pretty", [False, True])
def test_few_large_values_are_sliced(pretty):
    rows = tuple(DirEntry(key=b'"%d\\' % number, value=b"v" * 300_000) for number in range(8))
    chunks = list(gojson.encode_chunks(rows, pretty=pretty))
    assert b"".join(chunks) == gojson.encode(rows, pretty=pretty)
    assert max(map(len, chunks)) < 500_000
    reply = IndexedDirEntries(entries=rows)
    assert sum(1 for _ in sliced.encode_in_steps(reply)) >= len(rows)
    assert run_steps(sliced.encode_in_steps(reply)) == msgpack.encode(reply)


@pytest.mark.parametrize("pretty", [False, True])
def test_rows_in_multi_field_response_are_sliced(pretty):
    results = [gojson.Ordered(KV=DirEntry(key=key)) for key in KEYS]
    document = gojson.Ordered(
        Results=results, Errors=None, Index=1, LastContact=0, KnownLeader=True, Level="", Backend=0
    )
    chunks = list(gojson.encode_chunks(document, pretty=pretty))
    assert b"".join(chunks) == gojson.encode(document, pretty=pretty)
    assert max(chunk.count(b'"KV"') for chunk in chunks) == SLICE_ROWS


@pytest.mark.parametrize("form", [TxnResponse, TxnReadResponse])
def test_large_transaction_results_are_sliced(form):
    rows = [TxnResult(kv=DirEntry(key=b"%d" % number, value=b"v" * 300_000)) for number in range(8)]
    reply = form(results=(TxnResult(node=Node(node="n")), *rows))
    assert sum(1 for _ in sliced.encode_in_steps(reply)) >= len(rows)
    assert run_steps(sliced.decode_in_steps(form, run_steps(sliced.encode_in_steps(reply)))) == reply
    document = gojson.Ordered(Results=list(reply.results), Errors=None)
    chunks = list(gojson.encode_chunks(document))
    assert max(map(len, chunks)) < 500_000
    assert [list(result) for result in json.loads(b"".join(chunks))["Results"]] == [["Node"]] + [["KV"]] * len(rows)


def test_prerendered_object_keeps_field_order():
    document = gojson.Rendered(Node="n", Checks=[{"Node": "n", "CheckID": "c"}] * MANY)
    assert b"".join(gojson.encode_chunks(document)) == gojson.encode(document)
