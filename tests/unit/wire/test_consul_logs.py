"""The readers of Consul's two log formats, on seeded random logs with and without damage."""

import json
import random

import pytest

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.wire.bolt import BoltFile
from pyconsul_agent.wire.raft_wal import Segment, decode_segments, read_entries
from tests.support.consul_logs import bolt_file, reader, wal_segment

SEEDS = pytest.mark.parametrize("seed", range(8))


def random_bucket(draw, count):
    return {number.to_bytes(8, "big"): draw.randbytes(draw.choice((0, 9, 200, 5000))) for number in range(count)}


@SEEDS
def test_bolt_file_yields_what_was_written(seed):
    draw = random.Random(seed)
    buckets = {b"logs": random_bucket(draw, draw.randrange(90)), b"conf": random_bucket(draw, draw.randrange(4))}
    data = bolt_file(buckets, page_bytes=draw.choice((1024, 4096, 16384)), fanout=draw.randint(2, 9))
    bolt = BoltFile(reader(data))
    for name, values in buckets.items():
        first_key = draw.randrange(20).to_bytes(8, "big")
        assert list(bolt.items(name)) == sorted(values.items())
        assert list(bolt.items(name, first_key)) == [item for item in sorted(values.items()) if item[0] >= first_key]


@SEEDS
def test_damaged_bolt_page_header_never_hides_a_key(seed):
    draw = random.Random(seed)
    values = {number.to_bytes(8, "big"): b"value" for number in range(40)}
    intact = bolt_file({b"logs": values}, page_bytes=1024)
    refusals = 0
    for _ in range(150):
        data = intact.copy()
        page = draw.randrange(2, len(data) // 1024)
        data[page * 1024 + draw.randrange(32)] ^= 1 << draw.randrange(8)
        try:
            keys = [key for key, _ in BoltFile(reader(data)).items(b"logs")]
        except DecodeError:
            refusals += 1
        else:
            assert keys == sorted(values)
    assert refusals > 50


@SEEDS
def test_truncated_or_random_bolt_file_is_refused(seed):
    draw = random.Random(seed)
    data = bolt_file({b"logs": random_bucket(draw, 30)}, page_bytes=1024)
    for damaged in (data[: draw.randrange(len(data) - 1024)], draw.randbytes(5000), b""):
        with pytest.raises(DecodeError):
            list(BoltFile(reader(damaged)).items(b"logs"))


@pytest.mark.parametrize("torn_page", [0, 1])
def test_bolt_file_with_a_torn_header_has_the_other_commit(torn_page):
    data = bolt_file({b"conf": {b"key": b"value"}}, page_bytes=16384)
    data[torn_page * 16384 + 30] ^= 1
    bolt = BoltFile(reader(data))
    if torn_page:
        with pytest.raises(DecodeError, match="bucket conf is missing"):
            list(bolt.items(b"conf"))
    else:
        assert list(bolt.items(b"conf")) == [(b"key", b"value")]


def test_unknown_formats_are_refused_by_name():
    with pytest.raises(DecodeError, match="format 3"):
        BoltFile(reader(bolt_file({}, version=3)))
    data, _ = wal_segment([[LogEntry(index=1)]], version=1)
    with pytest.raises(DecodeError, match=r"unknown format.*version 1"):
        list(read_entries(reader(data), Segment(id=0, base_index=1, min_index=1, max_index=None), 1))
    with pytest.raises(DecodeError, match="codec 65536"):
        decode_segments(json.dumps({"Segments": [{"Codec": 65536}]}).encode())


@pytest.mark.parametrize("text", [b"", b"[]", b'{"Segments": 5}', b'{"Segments": [{"Codec": 1}]}', b"\xff"])
def test_damaged_list_of_segments_is_refused(text):
    with pytest.raises(DecodeError, match="damaged"):
        decode_segments(text)


class RandomSegment:
    """Eight batches of random entries from index 100 on."""

    def __init__(self, seed):
        self.draw = draw = random.Random(seed)
        self.batches = []
        index = 100
        for _ in range(8):
            count = draw.randint(1, 3)
            self.batches.append([self._entry(index + offset) for offset in range(count)])
            index += count
        self.data, self.ends = wal_segment(self.batches, 7)

    def _entry(self, index):
        data, extensions = (self.draw.randbytes(self.draw.choice((0, 5, 130))) or None for _ in range(2))
        return LogEntry(index=index, term=300, data=data, extensions=extensions, appended_at=GoTime(index, 5))

    def entries(self, batch_count=8):
        return [entry for batch in self.batches[:batch_count] for entry in batch]

    def read(self, data=None, *, min_index=100, max_index=None, first_index=1):
        segment = Segment(id=7, base_index=100, min_index=min_index, max_index=max_index)
        return list(read_entries(reader(self.data if data is None else data), segment, first_index))

    def flipped(self, start, end):
        data = self.data.copy()
        data[self.draw.randrange(start, end)] ^= 1 << self.draw.randrange(8)
        return data


@SEEDS
def test_segment_yields_the_entries_that_truncations_have_left(seed):
    segment = RandomSegment(seed)
    entries = segment.entries()
    assert segment.read() == entries
    assert segment.read(min_index=102, max_index=105) == entries[2:6]
    assert segment.read(min_index=102, first_index=104) == entries[4:]


@SEEDS
def test_torn_last_write_is_left_out(seed):
    segment = RandomSegment(seed)
    start, end = segment.ends[-2:]
    for _ in range(20):
        cut = segment.draw.randrange(start, end - 8)
        lost_sector = segment.data[:cut] + b"\xff" * 4 + segment.data[cut + 4 :]
        for data in (segment.data[:cut], segment.data[:cut] + bytes(500), lost_sector):
            assert segment.read(data) == segment.entries(7)
    assert segment.read(segment.data[: segment.ends[0] - 1]) == segment.read(b"") == []


@SEEDS
def test_damage_before_the_last_writes_is_refused(seed):
    segment = RandomSegment(seed)
    for _ in range(40):
        batch = segment.draw.randrange(7)
        start = segment.ends[batch - 1] if batch else 0
        with pytest.raises(DecodeError):
            segment.read(segment.flipped(start, segment.ends[batch] - 8))


@SEEDS
def test_sealed_segment_has_no_torn_write(seed):
    segment = RandomSegment(seed)
    last_index = segment.entries()[-1].index
    with pytest.raises(DecodeError, match="is damaged"):
        segment.read(segment.flipped(segment.ends[-2], segment.ends[-1] - 8), max_index=last_index)
    with pytest.raises(DecodeError, match="is damaged"):
        segment.read(max_index=last_index + 1)
