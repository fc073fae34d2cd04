"""The short forms of plain reads give the bytes and values of the general codec."""

import pytest

from pyconsul_agent.errors import RPCError
from pyconsul_agent.structs.kv import DirEntry
from pyconsul_agent.structs.requests import IndexedDirEntries, KeyRequest
from pyconsul_agent.wire import msgpack, netrpc
from pyconsul_agent.wire.read_shortcuts import (
    CachedReply,
    KeyReplyEncoder,
    decode_key_reply,
    encode_key_call,
    split_key_call,
)

NUMBERS = (0, 1, 10, 127, 128, 255, 256, 2**16 - 1, 2**16, 2**32 - 1, 2**32, 2**63 - 1)
ROW = DirEntry(lock_index=1, key=b"\xff", flags=2**64 - 1, value=b"v" * 40, session="s", create_index=3, modify_index=9)


def reply(row=ROW, **fields):
    return msgpack.encode(IndexedDirEntries(**{"index": 9, "known_leader": True, "entries": row and (row,), **fields}))


@pytest.mark.parametrize("size", [1, 31, 32, 255, 256, 1000])
def test_request_template_accepts_any_key(size):
    before, _, after = split_key_call(msgpack.encode(KeyRequest(key=b"other", token="t")))
    body = msgpack.encode(KeyRequest(key=b"k" * size, token="t"))
    assert encode_key_call(before, b"k" * size, after) == body
    assert split_key_call(body) == (before, b"k" * size, after)


def test_text_resembling_field_is_not_matched():
    assert split_key_call(msgpack.encode(KeyRequest(key=b"a", filter="Key"))) is None
    first, other = (reply(DirEntry(value=b"\xabLastContact%c" % number), last_contact=1) for number in (1, 2))
    assert CachedReply(first, 1).last_contact_of(other) is None


@pytest.mark.parametrize("age", NUMBERS)
def test_reply_template_accepts_any_last_contact(age):
    for row in (ROW, DirEntry(key=b"k", modify_index=9), DirEntry(value=b"", modify_index=9), None):
        data, template = reply(row, last_contact=age), CachedReply(reply(row, last_contact=5), 5)
        assert KeyReplyEncoder().encode(row or 9, age) == data
        assert decode_key_reply(data) == (row or 9, age)
        assert template.last_contact_of(data) == age
        assert template.last_contact_of(reply(row, last_contact=age, index=10)) is None


def test_unusual_reply_falls_back_to_general_codec():
    unusual_replies = [
        reply(known_leader=False),
        reply(index=8),
        reply(results_filtered_by_acls=True),
        reply(entries=(ROW, ROW)),
    ]
    for data in (*unusual_replies, reply(entries=(1,)), reply()[:-1], b"\x80", b"\x01", b"\xc1"):
        assert decode_key_reply(data) is None


@pytest.mark.parametrize("seq", NUMBERS)
def test_echoed_header_matches_encoded_header(seq):
    header = netrpc.RequestHeader(seq, "KVS.Get")
    assert netrpc.encode_request(seq, "KVS.Get", b"") == msgpack.encode(header)
    echoed_header, name, body = netrpc.split_request(msgpack.encode(header) + b"\x80")
    assert (name, body) == ("KVS.Get", b"\x80")
    assert netrpc.echo_response(echoed_header, b"\x01") == netrpc.encode_response(header, b"\x01")
    assert netrpc.echo_response(echoed_header, RPCError("no")) == netrpc.encode_error(header, "no")


def test_completeness_check_requires_exactly_one_value():
    scanner, data = netrpc.WholeValueCheck(), reply()
    for other in (*(data[:size] for size in range(len(data))), data + b"\x01", b"\xc1"):
        assert not scanner.is_complete(other)
        assert scanner.is_complete(data)
