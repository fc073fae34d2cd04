"""When a server reuses the reply to a query. `test_watch_indexes` checks every cached query against random writes."""

import pytest

from pyconsul_agent.acl.authorizer import MANAGE_ALL, authorizer
from pyconsul_agent.acl.rules import parse_rules
from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.server.acl.view import VisibleRows
from pyconsul_agent.server.reads.query_cache import QueryCache
from pyconsul_agent.state import kv, tombstone
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.catalog import Node
from pyconsul_agent.structs.methods import KVS_LIST
from pyconsul_agent.structs.requests import IndexedDirEntries, KeyRequest, QueryMeta
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT, run_steps


class Tree:
    """Lists `app/` through a cache, and counts how often the query runs."""

    def __init__(self, store):
        self.store, self.cache, self.runs = store, QueryCache(store, CacheBudget()), 0

    def _query(self, store, watch):
        self.runs += 1
        index, rows = yield from kv.list_prefix(store, watch, b"app/")
        return IndexedDirEntries(index=index, entries=tuple(rows))

    def start(self, rights=MANAGE_ALL):
        return self.cache.wrap(KVS_LIST, KeyRequest(key=b"app/"), rights, self._query)(WatchSet())

    def read(self, rights=MANAGE_ALL):
        reply = self.start(rights)
        return reply if isinstance(reply, QueryMeta) else run_steps(reply)


def make_store(value, keys=2):
    store = Store()
    for number in range(keys):
        kv.set_value(store, 5, b"app/%d" % number, value)
    return store


def deny_key(key):
    return authorizer([parse_rules(f'key "{key}" {{ policy = "deny" }}')], default_allow=True)


@pytest.fixture
async def tree():
    tree = Tree(make_store(b"old"))
    assert tree.read() == tree.read() == tree.read()
    tree.runs = 0
    yield tree
    tree.cache.clear()


async def test_cached_reply_survives_unrelated_write_and_deny_rule(tree):
    kv.set_value(tree.store, 6, b"other", b"")
    assert tree.read() == tree.read(deny_key("app/unused"))
    assert tree.runs == 0


async def test_filtered_reply_is_cached_only_for_its_own_permissions(tree):
    limited_rights = deny_key("app/0")
    replies = [tree.read(rights) for rights in (limited_rights, MANAGE_ALL) * 2]
    assert [(len(reply.entries), reply.results_filtered_by_acls) for reply in replies] == [(1, True), (2, False)] * 2
    assert tree.runs == 1


TABLE_READS = {
    "rows": lambda table: table.rows,
    "get": lambda table: table.get(b"n1"),
    "scan": lambda table: table.scan(),
    "scan_in_steps": lambda table: run_steps(table.scan_in_steps()),
    "lookup": lambda table: table.lookup("id", b"ab"),
    "lookup_in_steps": lambda table: run_steps(table.lookup_in_steps("id", b"ab")),
}


@pytest.mark.parametrize("method", [name for name in vars(VisibleRows) if not name.startswith("_")])
@pytest.mark.parametrize("rules", ["", 'node "other" { policy = "read" }'])
async def test_acl_filtered_result_is_not_served_to_privileged_caller(tree, method, rules):
    def query(store, watch):
        yield from ()
        return QueryMeta(index=int(bool(TABLE_READS[method](store.tables.nodes))))

    tree.store.tables.nodes.put(b"n1", Node(node="n1", id="ab"))
    limited_rights = authorizer([parse_rules(rules)], default_allow=False)
    callers = (limited_rights, limited_rights, limited_rights, MANAGE_ALL, limited_rights)
    replies = [tree.cache.wrap(KVS_LIST, KeyRequest(), rights, query)(WatchSet()) for rights in callers]
    assert [reply.index for reply in replies] == [0, 0, 0, 1, 0]


async def test_restore_with_equal_table_versions_discards_the_reply(tree):
    tree.store.restore(make_store(b"new"))
    assert tree.read().entries[0].value == b"new"


async def test_tombstone_reap_invalidates_cached_index(tree):
    with tree.store.begin(9) as txn:
        kv.delete(txn, b"app/0")
    assert tree.read().index == 9
    with tree.store.begin(10) as txn:
        tombstone.reap(txn, 9)
    assert tree.read().index == 5


@pytest.mark.parametrize("keys", [LARGE_ROW_COUNT + 1, 3 * LARGE_ROW_COUNT])
async def test_write_between_slices_is_visible_to_the_next_read(tree, keys):
    tree.store.restore(make_store(b"old", keys))
    rights = deny_key("app/unused")
    steps = tree.start(rights)
    next(steps)
    kv.set_value(tree.store, 6, b"app/0", b"new")
    assert run_steps(steps).entries[0].value == b"old"
    assert tree.read(rights).entries[0].value == b"new"
