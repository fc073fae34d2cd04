"""The size of the state follows its rows, and is close to their real memory."""

from functools import partial

import pytest

from pyconsul_agent.state.schema import ServiceRow
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.session import Session
from pyconsul_agent.wire import msgpack
from tests.support.allocations import allocations, check, key, service


def session(number):
    return Session(id=f"{number:036}", name="job", node="n1", node_checks=("serfHealth",), behavior="release")


@pytest.mark.parametrize(
    ("name", "make_row"),
    [
        ("kvs", key),
        ("kvs", partial(key, size=4000)),
        ("services", service),
        ("services", partial(service, tags=50)),
        ("checks", check),
        ("sessions", session),
    ],
)
def test_size_is_close_to_real_allocations(name, make_row):
    table = getattr(Store().tables, name)
    kind = type(make_row(0))
    encoded_rows = [msgpack.encode(make_row(number)) for number in range(1000, 1500)]
    msgpack.decode(kind, encoded_rows[0])  # builds the decoder
    with allocations() as allocated_bytes:
        for number, data in enumerate(encoded_rows):
            row = msgpack.decode(kind, data)
            row_key = row.key if name == "kvs" else b"%016d" % number
            table.put(row_key, ServiceRow("n1", row) if name == "services" else row)
        ratio = table.size_bytes / allocated_bytes()
    assert 0.9 < ratio < 1.4


def test_size_follows_replacements_deletions_and_aborts():
    store = Store()
    for number in range(2000):
        store.commit_key(key(number))
    size = store.tables.size_bytes
    txn = store.begin(3000)
    txn.put(store.tables.kvs, key(0).key, key(0, size=140))
    assert store.tables.size_bytes == size + 100
    txn.delete(store.tables.kvs, key(1).key)
    txn.delete_prefix(store.tables.kvs, b"app/")
    assert store.tables.size_bytes == 0
    txn.abort()
    assert store.tables.size_bytes == size
