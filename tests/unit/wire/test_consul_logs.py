"""The readers of Consul's two log formats, on seeded random logs with and without damage."""

import json
import random
import struct

import pytest

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import replace
from pyconsul_agent.structs.base import GoTime
from pyconsul_agent.structs.raft import LogEntry
from pyconsul_agent.wire.bolt import BoltFile, fnv1a_64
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


@pytest.mark.parametrize("page", [0, 1])
def test_bolt_file_with_a_damaged_header_is_refused_because_it_may_be_the_last_commit(page):
    data = bolt_file({b"conf": {b"key": b"value"}}, page_bytes=16384)
    data[page * 16384 + 30] ^= 1
    with pytest.raises(DecodeError, match="header is damaged"):
        BoltFile(reader(data))


def test_damage_to_earlier_keys_of_a_bolt_file_is_no_error():
    values = {(1000 + number).to_bytes(8, "big"): b"value" for number in range(40)}
    first_key = (1022).to_bytes(8, "big")
    data = bolt_file({b"logs": values}, page_bytes=1024)
    data[3 * 1024 : 4 * 1024] = bytes(1024)  # the first leaf
    data[data.index((1021).to_bytes(8, "big"))] = 0xFF  # a key in the same leaf as the first needed one
    assert [key for key, _ in BoltFile(reader(data)).items(b"logs", first_key)] == sorted(values)[22:]


def test_bolt_pages_that_are_referred_to_twice_are_refused_at_once():
    data = bolt_file({b"other": {}}, page_bytes=1024)
    child_page = len(data) // 1024 - 1
    for _ in range(30):
        elements = struct.pack("<IIQ", 32, 0, child_page) * 2
        child_page += 1
        data += (struct.pack("<QHHI", child_page, 1, 2, 0) + elements).ljust(1024, b"\0")
    meta = struct.pack("<4I5Q", 0xED0CDAED, 2, 1024, 0, child_page, 0, 0, child_page + 1, 9)
    data[16 : 16 + len(meta) + 8] = meta + struct.pack("<Q", fnv1a_64(meta))
    with pytest.raises(DecodeError, match="out of place"):
        list(BoltFile(reader(data)).items(b"logs"))


def test_unknown_formats_are_refused_by_name():
    with pytest.raises(DecodeError, match="format 3"):
        BoltFile(reader(bolt_file({}, version=3)))
    data, _ = wal_segment([[LogEntry(index=1)]], version=1)
    with pytest.raises(DecodeError, match=r"unknown format.*version 1"):
        list(read_entries(reader(data), Segment(id=0, base_index=1, min_index=1, max_index=None), 1, print))
    with pytest.raises(DecodeError, match="codec 65536"):
        decode_segments(json.dumps({"Segments": [{"Codec": 65536}]}).encode())


@pytest.mark.parametrize("text", [b"", b"[]", b'{"Segments": 5}', b'{"Segments": [{"Codec": 1}]}', b"\xff"])
def test_damaged_list_of_segments_is_refused(text):
    with pytest.raises(DecodeError, match="damaged"):
        decode_segments(text)


class RandomSegment:
    """Eight batches of random entries from index 100 on."""

    def __init__(self, seed, last_bytes=0):
        self.draw = draw = random.Random(seed)
        self.batches = []
        index = 100
        for _ in range(8):
            count = draw.randint(1, 3)
            self.batches.append([self._entry(index + offset) for offset in range(count)])
            index += count
        if last_bytes:
            self.batches[-1][-1] = replace(self.batches[-1][-1], data=draw.randbytes(last_bytes))
        self.data, self.ends = wal_segment(self.batches, 7)

    def _entry(self, index):
        data, extensions = (self.draw.randbytes(self.draw.choice((0, 5, 130))) or None for _ in range(2))
        return LogEntry(index=index, term=300, data=data, extensions=extensions, appended_at=GoTime(index, 5))

    def entries(self, batch_count=8):
        return [entry for batch in self.batches[:batch_count] for entry in batch]

    def read(self, data=None, *, min_index=100, max_index=None, first_index=1):
        segment = Segment(id=7, base_index=100, min_index=min_index, max_index=max_index)
        self.torn_indexes = []
        read_at = reader(self.data if data is None else data)
        return list(read_entries(read_at, segment, first_index, self.torn_indexes.append))

    def flipped(self, start, end):
        data = self.data.copy()
        data[self.draw.randrange(start, end)] ^= 1 << self.draw.randrange(8)
        return data


@SEEDS
def test_segment_yields_the_entries_that_truncations_have_left(seed):
    segment = RandomSegment(seed)
    entries = segment.entries()
    assert (segment.read(), segment.torn_indexes) == (entries, [])
    with pytest.raises(DecodeError, match="ends before entry"):
        segment.read(min_index=900)
    assert segment.read(min_index=102, max_index=105) == entries[2:6]
    assert segment.read(min_index=102, first_index=104) == entries[4:]


@SEEDS
def test_last_write_that_lacks_sectors_is_left_out_and_reported(seed):
    segment = RandomSegment(seed, last_bytes=3000)
    start, end = segment.ends[-2:]
    sectors = range(start - start % 512, end, 512)
    for _ in range(20):
        data = segment.data.copy()
        for sector in segment.draw.sample(sectors, segment.draw.randrange(1, len(sectors))):
            data[max(sector, start) : sector + 512] = bytes(sector + 512 - max(sector, start))
        assert segment.read(data) == segment.entries(7)
        assert segment.torn_indexes == [segment.batches[-1][0].index]
    for cut in (start, sectors[2]):  # a snapshot proves that the write was complete
        with pytest.raises(DecodeError, match=r"ends before|is damaged"):
            segment.read(segment.data[:cut] + bytes(5000), first_index=segment.batches[-1][-1].index + 1)


@SEEDS
def test_remains_of_a_torn_write_that_later_ones_have_partly_overwritten_are_reported(seed):
    segment = RandomSegment(seed)
    data = segment.data[: segment.ends[-1]] + b"the rest of a large value" * 40 + bytes(1000)
    assert segment.read(data) == segment.entries()
    assert segment.torn_indexes == [segment.entries()[-1].index + 1]


@SEEDS
def test_damage_that_no_crash_explains_is_refused_also_in_the_last_write(seed):
    segment = RandomSegment(seed, last_bytes=700)
    start, end = segment.ends[-2:]
    cuts = [offset for offset in range(start + 16, end - 8, 37) if 16 < offset % 512 < 490]
    flipped = [
        segment.flipped(*bounds) for bounds in ((0, start), (start, start + 16), (start, end)) for _ in range(40)
    ]
    for data in (*flipped, *(segment.data[:cut] + bytes(5000) for cut in cuts)):
        try:
            entries = segment.read(data)
        except DecodeError:
            continue
        assert entries == segment.entries(), "only the padding of a commit frame has no checksum"


@SEEDS
def test_damage_before_the_first_needed_entry_is_no_error(seed):
    segment = RandomSegment(seed)
    first_index = segment.batches[5][0].index
    for _ in range(60):
        data = segment.flipped(0, segment.ends[4])
        assert segment.read(data, first_index=first_index) == segment.entries()[first_index - 100 :]
    last_index = segment.entries()[-1].index
    assert segment.read(segment.flipped(segment.ends[-1] - 4, segment.ends[-1]), first_index=last_index + 1) == []


def test_value_that_looks_like_frames_does_not_slow_the_search_after_damage():
    frames = (struct.pack("<B3xI", 1, 8) + b"\xff\x7f".ljust(8, b"\0")) * 3000
    data, _ = wal_segment([[LogEntry(index=1, term=1)]])
    data = data[:-2048] + frames + bytes(2048)
    reads = []

    def read_at(offset, size):
        reads.append(offset)
        return bytes(data[offset : offset + size])

    with pytest.raises(DecodeError, match="is damaged"):
        list(read_entries(read_at, Segment(id=0, base_index=1, min_index=1, max_index=None), 1, print))
    assert len(reads) < 4 * 3000


@SEEDS
def test_sealed_segment_has_no_torn_write(seed):
    segment = RandomSegment(seed)
    last_index = segment.entries()[-1].index
    with pytest.raises(DecodeError, match="is damaged"):
        segment.read(segment.flipped(segment.ends[-2], segment.ends[-1] - 8), max_index=last_index)
    with pytest.raises(DecodeError, match="is damaged"):
        segment.read(max_index=last_index + 1)
