"""Reads the top-level buckets of a BoltDB file, as bbolt writes it on a little-endian machine. Performs no I/O itself.

The file is an array of pages. The first two each hold a checksummed header, and the one with the higher
transaction number names the root of a B+tree of buckets. Each bucket is another tree, or a single leaf inside its
parent's value. Other pages have no checksum, so only damage to their structure can be detected.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.primitives.record import Record

ReadAt = Callable[[int, int], bytes]
"""Returns up to this many bytes (second argument) from an offset (first argument) of a file."""

MAGIC = 0xED0CDAED
VERSION = 2
PAGE_SIZES = tuple(1024 << shift for shift in range(15))
DEPTH_MAX = 32
KEY_BYTES_MAX = 32768
ITEM_BYTES_MAX = 64 * 1024 * 1024
BRANCH_PAGE, LEAF_PAGE = 0x01, 0x02
BUCKET_ITEM = 0x01

PAGE_HEADER = struct.Struct("<QHHI")
"""Number, kind, count of elements, and count of the further pages that it occupies."""
META = struct.Struct("<IIIIQQQQQ")
"""Magic, version, page size, flags, root page, root sequence, free list, count of pages, and transaction."""
CHECKSUM = struct.Struct("<Q")
BUCKET_HEADER = struct.Struct("<QQ")
"""Root page and sequence. If the root is 0, the bucket's only leaf follows."""
BRANCH_ELEMENT = struct.Struct("<IIQ")
"""Offset of the key from this element, size of the key, and child page."""
LEAF_ELEMENT = struct.Struct("<IIII")
"""Flags, offset of the key from this element, size of the key, and size of the value, which follows the key."""


class _Meta(Record):
    page_bytes: int
    root_page: int
    page_count: int
    transaction: int


class _Place(Record):
    """Where a leaf's element says that its key starts. The value follows the key."""

    offset: int
    key_bytes: int
    value_bytes: int
    flags: int


class _Item(Record):
    """A key, and where its value is in the file."""

    key: bytes
    is_bucket: bool
    offset: int
    size: int


class BoltFile:
    """The last committed transaction of a BoltDB file. The constructor and all methods raise DecodeError."""

    def __init__(self, read_at: ReadAt) -> None:
        self._read_at = read_at
        self._meta = _newest_meta(read_at)

    def items(self, bucket: bytes, first_key: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys of a bucket from `first_key` on, in ascending order, with their values.

        Earlier keys are not read, so damage to them is no error.
        """
        for item in _in_order(self._bucket_items(bucket, first_key)):
            if item.is_bucket:
                raise DecodeError(f"the bucket {bucket.decode()} has a key that is out of place")
            if item.key >= first_key:
                yield item.key, self._read(item.offset, item.size)

    def _bucket_items(self, name: bytes, first_key: bytes) -> Iterator[_Item]:
        for item in _in_order(self._tree_items(self._meta.root_page, 0, b"")):
            if item.key != name:
                continue
            if not item.is_bucket or item.size < BUCKET_HEADER.size:
                break
            root_page, _ = BUCKET_HEADER.unpack(self._read(item.offset, BUCKET_HEADER.size))
            if root_page:
                return self._tree_items(root_page, 0, first_key)
            start = item.offset + BUCKET_HEADER.size
            _, kind, count, _ = PAGE_HEADER.unpack(self._read(start, PAGE_HEADER.size))
            if kind != LEAF_PAGE:
                break
            return self._leaf_items(start, item.offset + item.size, count, first_key)
        raise DecodeError(f"the bucket {name.decode()} is missing or damaged")

    def _tree_items(self, page: int, depth: int, first_key: bytes) -> Iterator[_Item]:
        page_bytes = self._meta.page_bytes
        if depth > DEPTH_MAX or not 2 <= page < self._meta.page_count:
            raise DecodeError(f"a reference to page {page} is damaged")
        start = page * page_bytes
        number, kind, count, extra_pages = PAGE_HEADER.unpack(self._read(start, PAGE_HEADER.size))
        # Only a root may be empty. Every other page then yields a key, so a page that is reached twice is noticed.
        is_empty = not count and (depth > 0 or kind == BRANCH_PAGE)
        is_too_long = page + extra_pages >= self._meta.page_count
        if number != page or kind not in (BRANCH_PAGE, LEAF_PAGE) or is_empty or is_too_long:
            raise DecodeError(f"page {page} is damaged")
        if kind == LEAF_PAGE:
            yield from self._leaf_items(start, start + (1 + extra_pages) * page_bytes, count, first_key)
            return
        elements_start = start + PAGE_HEADER.size
        elements = list(BRANCH_ELEMENT.iter_unpack(self._read(elements_start, count * BRANCH_ELEMENT.size)))
        if elements[0][0] != count * BRANCH_ELEMENT.size:  # a count that is too low would hide the end of the log
            raise DecodeError(f"page {page} is damaged")
        first_child = 0
        for position, (distance, key_bytes, _) in enumerate(elements if first_key else ()):
            key_offset = elements_start + position * BRANCH_ELEMENT.size + distance
            if key_bytes == len(first_key) and self._read(key_offset, key_bytes) <= first_key:
                first_child = position
        for position, (_, _, child_page) in enumerate(elements[first_child:]):
            yield from self._tree_items(child_page, depth + 1, b"" if position else first_key)

    def _leaf_items(self, start: int, end: int, count: int, first_key: bytes) -> Iterator[_Item]:
        """Yield a leaf's items from `first_key` on, or all of them if it lacks that key."""
        elements_start = start + PAGE_HEADER.size
        elements = LEAF_ELEMENT.iter_unpack(self._read(elements_start, count * LEAF_ELEMENT.size))
        places = [
            _Place(elements_start + position * LEAF_ELEMENT.size + distance, key_bytes, value_bytes, flags)
            for position, (flags, distance, key_bytes, value_bytes) in enumerate(elements)
        ]
        # The keys and values follow the elements without gaps. That also reveals a count that is too low.
        damage = DecodeError(f"page {start // self._meta.page_bytes} is damaged")
        offset = elements_start + count * LEAF_ELEMENT.size
        if places and places[0].offset != offset:
            raise damage
        for position, place in enumerate(places if first_key else ()):
            if place.key_bytes == len(first_key) and self._read_at(place.offset, place.key_bytes) == first_key:
                places, offset = places[position:], place.offset
                break
        for place in places:
            value_offset = offset + place.key_bytes
            if place.offset != offset or place.key_bytes > KEY_BYTES_MAX or value_offset + place.value_bytes > end:
                raise damage
            key = self._read(offset, place.key_bytes)
            yield _Item(key, bool(place.flags & BUCKET_ITEM), value_offset, place.value_bytes)
            offset = value_offset + place.value_bytes

    def _read(self, offset: int, size: int) -> bytes:
        if size > ITEM_BYTES_MAX:
            raise DecodeError(f"an item of {size} bytes is larger than the limit of {ITEM_BYTES_MAX}")
        data = self._read_at(offset, size)
        if len(data) != size:
            raise DecodeError("the file is truncated")
        return data


def _in_order(items: Iterator[_Item]) -> Iterator[_Item]:
    """Pass items on while their keys ascend. This also ends a walk through pages that are referred to twice."""
    previous_key = None
    for item in items:
        if previous_key is not None and item.key <= previous_key:
            raise DecodeError("a key is out of place")
        previous_key = item.key
        yield item


def _newest_meta(read_at: ReadAt) -> _Meta:
    """Return the header of the last commit.

    A header is smaller than a sector, so no crash tears it. bbolt would use the other one, and so may lose a commit.
    """
    first_meta = _read_meta(read_at, 0)
    if first_meta is None:
        raise DecodeError("it is not a BoltDB file, or its first header is damaged")
    second_meta = _read_meta(read_at, first_meta.page_bytes)
    if second_meta is None or second_meta.page_bytes != first_meta.page_bytes:
        raise DecodeError("its second header is damaged")
    return max(first_meta, second_meta, key=lambda meta: meta.transaction)


def _read_meta(read_at: ReadAt, page_offset: int) -> _Meta | None:
    data = read_at(page_offset + PAGE_HEADER.size, META.size + CHECKSUM.size)
    if len(data) < META.size + CHECKSUM.size:
        return None
    magic, version, page_bytes, _, root_page, _, _, page_count, transaction = META.unpack_from(data)
    (checksum,) = CHECKSUM.unpack_from(data, META.size)
    if magic != MAGIC or checksum != fnv1a_64(data[: META.size]):
        return None
    if version != VERSION:
        raise DecodeError(f"it has BoltDB's format {version}, and only {VERSION} is supported")
    if page_bytes not in PAGE_SIZES:
        raise DecodeError(f"its page size of {page_bytes} bytes is not supported")
    return _Meta(page_bytes, root_page, page_count, transaction)


def fnv1a_64(data: bytes) -> int:
    """Return the checksum of a header.

    >>> hex(fnv1a_64(b"a"))
    '0xaf63dc4c8601ec8c'
    """
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return value
