"""Transactions that a server decodes from its log, as on a follower or at a restart."""

import random

import pytest

from pyconsul_agent.fsm.machine import StateMachine
from pyconsul_agent.state.store import Store
from pyconsul_agent.structs.commands import CommandType
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.structs.requests import TxnRequest
from pyconsul_agent.structs.txn import TxnKVOp, TxnOp
from pyconsul_agent.wire import unknown_fields
from pyconsul_agent.wire.entry_mark import needs_mark
from pyconsul_agent.wire.msgpack import encode, pack

VERBS = ("set",) * 20 + ("delete", "delete-tree", "cas", "get-tree")


def replay():
    """Return the results of random transactions with binary keys and values, and the state after them."""
    draw, machine, results = random.Random(1), StateMachine(Store(), lambda: 0.0), []

    def operation():
        value = draw.choice((None, b"", b"\xc0", b"text", draw.randbytes(draw.choice((31, 32, 300)))))
        entry = DirEntry(key=b"\xff/%d" % draw.randrange(200), value=value, flags=draw.randrange(2))
        return TxnOp(kv=TxnKVOp(verb=draw.choice(VERBS), dir_ent=entry))

    for index in range(1, 60):
        request = TxnRequest(ops=tuple(operation() for _ in range(16)))
        results.append(machine.apply(LogEntry(index=index, data=bytes([CommandType.TXN]) + encode(request))))
    return results, machine.state_digest(), machine.store.tables.kvs.size_bytes


def test_binary_values_are_decoded_once_and_give_the_state_of_the_general_codec(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(unknown_fields, "typed_decoder", lambda _: None)
        expected = replay()
    assert {bool(outcome.errors) for outcome in expected[0]} == {False, True}
    monkeypatch.delattr(unknown_fields, "unpack")
    assert replay() == expected


@pytest.mark.parametrize("field", ["Config", "Arguments"])
@pytest.mark.parametrize("size", [0, 1, 15, 16])
def test_only_a_free_form_map_with_content_needs_the_mark(field, size):
    body = pack({"Ops": [{field: {str(key): 1 for key in range(size)}}]})
    assert needs_mark(bytes([CommandType.TXN]) + body, None) is (size > 0)
