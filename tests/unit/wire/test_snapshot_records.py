"""Records that a reader does not unpack come out as their bytes, wherever the stream is cut."""

import pytest

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.wire import snapshot_records
from pyconsul_agent.wire.msgpack import pack, unpack
from pyconsul_agent.wire.snapshot_records import iter_records

RECORDS = [
    (-1, pack({"LastIndex": 7})),
    (0, pack({"Node": "a" * 40, "Checks": [{"Name": "b"}, None]})),
    (2, pack({"Key": "k", "Value": b"v" * 20})),
    (0, pack(None)),
    (0, pack("c" * 33)),
    (2, pack(300)),
]
STREAM = b"".join((bytes([kind]) if kind >= 0 else b"") + body for kind, body in RECORDS)


def in_pieces(stream, size):
    return [stream[start : start + size] for start in range(0, len(stream), size)]


@pytest.mark.parametrize("unpacks", [(), (0,), (-1, 2)])
def test_other_records_come_as_bytes_at_every_size_of_piece(unpacks):
    ends = [end for _, _, end in iter_records([STREAM], header=True)]
    expected = [
        (kind, unpack(body) if kind in unpacks else body, end) for (kind, body), end in zip(RECORDS, ends, strict=True)
    ]
    for size in range(1, len(STREAM) + 1):
        assert list(iter_records(in_pieces(STREAM, size), header=True, unpacks=unpacks)) == expected


@pytest.mark.parametrize(
    ("stream", "message"),
    [(STREAM[:-1], "unexpected EOF"), (STREAM + b"\0", "unexpected EOF"), (STREAM + b"\0\xc1", "malformed snapshot")],
    ids=["cut value", "only a type", "not msgpack"],
)
def test_damage_is_found_in_a_record_that_is_not_unpacked(stream, message):
    with pytest.raises(DecodeError, match=message):
        list(iter_records([stream], unpacks=()))


def test_record_that_is_not_unpacked_has_a_size_limit(monkeypatch):
    monkeypatch.setattr(snapshot_records, "RECORD_BYTES_MAX", 100)
    assert len(list(iter_records(in_pieces(b"\x80\0" + pack([0] * 97), 10), unpacks=()))) == 1
    with pytest.raises(DecodeError, match="a record is larger than 100 bytes"):
        list(iter_records(in_pieces(b"\x80\0" + pack([0] * 120), 10), unpacks=()))
