"""Reads the top-level buckets of a BoltDB file, as bbolt writes it on a little-endian machine. Performs no I/O itself.

The file is an array of pages. The first two each hold a checksummed header, and the valid one with the higher
transaction number names the root of a B+tree of buckets. Each bucket is another tree, or a single leaf inside its
parent's value. Other pages have no checksum, so only damage to their structure can be detected.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator

from pyconsul_agent.errors import DecodeError
from pyconsul_agent.record import Record

ReadAt = Callable[[int, int], bytes]
"""Returns up to this many bytes (second argument) from an offset (first argument) of a file."""

MAGIC = 0xED0CDAED
VERSION = 2
PAGE_SIZES = tuple(1024 << shift for shift in range(15))
DEPTH_MAX = 32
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
        """Yield the keys of a bucket from `first_key` on, in ascending order, with their values."""
        previous_key = None
        for item in self._bucket_items(bucket):
            if item.is_bucket or (previous_key is not None and item.key <= previous_key):
                raise DecodeError(f"the bucket {bucket.decode()} has a key that is out of place")
            previous_key = item.key
            if item.key >= first_key:
                yield item.key, self._read(item.offset, item.size)

    def _bucket_items(self, name: bytes) -> Iterator[_Item]:
        for item in self._tree_items(self._meta.root_page, 0):
            if item.key != name:
                continue
            if not item.is_bucket or item.size < BUCKET_HEADER.size:
                break
            root_page, _ = BUCKET_HEADER.unpack(self._read(item.offset, BUCKET_HEADER.size))
            if root_page:
                return self._tree_items(root_page, 0)
            start = item.offset + BUCKET_HEADER.size
            _, kind, count, _ = PAGE_HEADER.unpack(self._read(start, PAGE_HEADER.size))
            if kind != LEAF_PAGE:
                break
            return self._leaf_items(start, item.offset + item.size, count)
        raise DecodeError(f"the bucket {name.decode()} is missing or damaged")

    def _tree_items(self, page: int, depth: int) -> Iterator[_Item]:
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
            yield from self._leaf_items(start, start + (1 + extra_pages) * page_bytes, count)
            return
        elements = self._read(start + PAGE_HEADER.size, count * BRANCH_ELEMENT.size)
        first_key_distance, _, _ = BRANCH_ELEMENT.unpack_from(elements)
        if first_key_distance != len(elements):  # a count that is too low would hide the end of the log
            raise DecodeError(f"page {page} is damaged")
        for _, _, child_page in BRANCH_ELEMENT.iter_unpack(elements):
            yield from self._tree_items(child_page, depth + 1)

    def _leaf_items(self, start: int, end: int, count: int) -> Iterator[_Item]:
        element_offset = start + PAGE_HEADER.size
        elements = self._read(element_offset, count * LEAF_ELEMENT.size)
        # The keys and values follow the elements without gaps. That also reveals a count that is too low.
        key_offset = element_offset + len(elements)
        for flags, distance, key_bytes, value_bytes in LEAF_ELEMENT.iter_unpack(elements):
            value_offset = key_offset + key_bytes
            if element_offset + distance != key_offset or value_offset + value_bytes > end:
                raise DecodeError(f"page {start // self._meta.page_bytes} is damaged")
            yield _Item(self._read(key_offset, key_bytes), bool(flags & BUCKET_ITEM), value_offset, value_bytes)
            element_offset += LEAF_ELEMENT.size
            key_offset = value_offset + value_bytes

    def _read(self, offset: int, size: int) -> bytes:
        if size > ITEM_BYTES_MAX:
            raise DecodeError(f"an item of {size} bytes is larger than the limit of {ITEM_BYTES_MAX}")
        data = self._read_at(offset, size)
        if len(data) != size:
            raise DecodeError("the file is truncated")
        return data


def _newest_meta(read_at: ReadAt) -> _Meta:
    """Return the header of the last commit. A crash may have torn the other one, which was then not acknowledged."""
    first_meta = _read_meta(read_at, 0)
    candidates = [first_meta]
    for page_bytes in PAGE_SIZES if first_meta is None else (first_meta.page_bytes,):
        if (second_meta := _read_meta(read_at, page_bytes)) is not None and second_meta.page_bytes == page_bytes:
            candidates.append(second_meta)
            break
    metas = [meta for meta in candidates if meta is not None]
    if not metas:
        raise DecodeError("it is not a BoltDB file, or both of its headers are damaged")
    return max(metas, key=lambda meta: meta.transaction)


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
