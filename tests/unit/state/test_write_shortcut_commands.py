"""Commands that set one key (`wire.write_shortcuts`, `state.kv.set_value`) against the full codec and transactions."""

import contextlib
import random
from functools import partial
from unittest.mock import patch

import pytest

from pyconsul_agent.fsm import machine
from pyconsul_agent.state import kv
from pyconsul_agent.state.store import Store
from pyconsul_agent.state.watch import WatchSet
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import EntryType, LogEntry
from pyconsul_agent.structs.requests import KVSRequest
from pyconsul_agent.wire import msgpack
from pyconsul_agent.wire.write_shortcuts import encode_write, template_of

UUID = "11111111-2222-3333-4444-555555555555"


def command(op="set", token="", **entry):
    return b"\x02" + msgpack.encode(KVSRequest(datacenter="dc1", op=op, token=token, dir_ent=DirEntry(**entry)))


@pytest.mark.parametrize("token", ["", UUID])
@pytest.mark.parametrize(("op", "more"), [("set", {}), ("cas", {"modify_index": 2**40}), ("lock", {"session": UUID})])
def test_request_encoding_matches_general_codec(token, op, more):
    template = template_of(KVSRequest(datacenter="dc1", op=op, token=token, dir_ent=DirEntry(**more)))
    for key in (b"k" * size for size in (1, 31, 32, 255, 256)):
        for value in (command(key=b"inner"), *(b"\n" * size for size in (0, 1, 31, 32, 255, 256, 60_000))):
            assert encode_write(template, key, value) == command(op, token, key=key, value=value or None, **more)[1:]


@pytest.mark.parametrize("gap", [b"\xa3Key\xa0", b"\xa5Value\xc0"])
def test_field_resembling_placeholder_disables_template(gap):
    assert template_of(KVSRequest(datacenter=gap.decode("utf-8", "surrogateescape"))) is None


def put_in_transaction(store, index, key, value):
    with store.begin(index) as txn:
        kv.put(txn, DirEntry(key=key, value=value))


def history(*, general):
    """All that can be seen of drawn commands: results, rows, indexes, versions, who is woken, what is measured."""
    store, observations, rng = Store(), [], random.Random(1)
    fsm = machine.StateMachine(store, lambda: 0.0, measure_command=lambda *args: observations.append(args))
    watches = [WatchSet(rows={("kvs", b"a")}), WatchSet(prefixes={("kvs", b"b")}), WatchSet(rows={("index", b"kvs")})]
    for number, watch in enumerate(watches):
        store.watchers.register(watch, partial(observations.append, number))
    with patch.object(kv, "set_value", put_in_transaction) if general else contextlib.nullcontext():
        for index in range(2, 2000, 2):
            key, value = rng.choice((b"a", b"b/c", "é".encode())), rng.choice((None, b"", b"1", b"2"))
            fields = rng.choice([{}] * 5 + [{"flags": 1}, {"lock_index": 1}, {"op": "delete"}, {"op": "cas"}])
            entry = LogEntry(index=index, type=EntryType.COMMAND, data=command(key=key, value=value, **fields))
            observations.append(
                (fsm.apply(entry), fsm.state_digest(), store.tables.kvs.version, store.tables.index.version)
            )
            observations.append(list(store.tables.kvs.index_keys("session")))
            if index % 20 == 0:
                with store.begin(index + 1) as txn:
                    kv.put(txn, DirEntry(key=key, session=UUID, lock_index=1), keep_session=False)
    return observations


@pytest.mark.gate
def test_shortcut_set_matches_transaction():
    with patch.object(kv, "set_value", wraps=kv.set_value) as fast:
        assert history(general=False) == history(general=True)
    assert fast.call_count > 300
