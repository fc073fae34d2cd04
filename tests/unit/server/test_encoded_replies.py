"""A reply from a cached template has the same bytes as one that is encoded in full."""

import pytest

from pyconsul_agent.aio.pacing import run_paced
from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.server.reads.encoded_replies import EncodedReplies
from pyconsul_agent.structs.base import Duration
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.methods import KVS_LIST
from pyconsul_agent.structs.requests import IndexedDirEntries, KeyRequest
from pyconsul_agent.structs.slices import LARGE_ROW_COUNT
from pyconsul_agent.wire import msgpack


@pytest.mark.parametrize("row_count", [1, LARGE_ROW_COUNT + 1])
async def test_cached_encoding_tracks_index_last_contact_and_rows(row_count):
    replies, request = EncodedReplies(CacheBudget()), KeyRequest(key=b"app/")
    rows = tuple(DirEntry(key=b"app/%d" % number, value=b"old") for number in range(row_count))
    changed_rows = (DirEntry(key=b"app/0", value=b"new"), *rows[1:])
    for index, entries in ((5, rows), (6, rows), (300, rows), (70_000, changed_rows), (7, changed_rows)):
        reply = IndexedDirEntries(index=index, last_contact=Duration(index * 1000), entries=entries)
        assert await run_paced(replies.encode(KVS_LIST, request, reply)) == msgpack.encode(reply)
    replies.clear()
