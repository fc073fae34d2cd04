"""gzip compression of HTTP responses, for clients that accept it."""

from __future__ import annotations

import gzip
import struct
import zlib
from collections.abc import Awaitable, Callable

from pyconsul_agent.budget.cache_budget import CacheBudget
from pyconsul_agent.budget.short_lived_cache import ShortLivedCache

GZIP_BYTES_MIN = 1400
"""The minimum body size to compress. A shorter body already fits in one packet."""
ON_LOOP_BYTES_MAX = 32 * 1024
"""The largest body that is compressed on the event loop, which takes up to 1 ms. Larger bodies go to the worker."""

_GZIP_HEADER = b"\x1f\x8b\x08\0\0\0\0\0\x04\xff"
"""The gzip header (RFC 1952): deflate, no file name, no timestamp, fastest compression, unknown OS."""
_LAST_BLOCK = b"\x03\0"
"""An empty final deflate block (RFC 1951)."""

CompressFunction = Callable[[bytes], bytes]
RunInWorker = Callable[[Callable[[], bytes]], Awaitable[bytes]]


def compress_body(body: bytes) -> bytes:
    """Compress a complete body."""
    return gzip.compress(body, compresslevel=1, mtime=0)


def deflate_chunk(chunk: bytes) -> bytes:
    """Compress a piece into self-contained, byte-aligned deflate blocks that can be inserted into any stream."""
    deflater = zlib.compressobj(1, zlib.DEFLATED, -zlib.MAX_WBITS)
    return deflater.compress(chunk) + deflater.flush(zlib.Z_SYNC_FLUSH)


class Compressor:
    """Compresses the responses of one HTTP server. Equal bodies are compressed once, and large ones on `worker`."""

    def __init__(self, worker: RunInWorker | None, budget: CacheBudget) -> None:
        self._worker = worker
        self._compressed_cache = ShortLivedCache[tuple[CompressFunction, bytes], bytes](budget)

    async def packed(self, data: bytes, pack: CompressFunction = compress_body) -> bytes:
        """Return `pack(data)`, from the cache if possible."""

        async def make() -> bytes:
            if self._worker is None or len(data) <= ON_LOOP_BYTES_MAX:
                return pack(data)
            return await self._worker(lambda: pack(data))

        return await self._compressed_cache.get_or_compute(
            (pack, data), make, lambda compressed: len(data) + len(compressed)
        )

    def clear(self) -> None:
        """Empty the cache."""
        self._compressed_cache.clear()


class GzipPieces:
    """Compresses a response piece by piece. Pieces are independent, so equal responses share cached pieces."""

    def __init__(self, compressor: Compressor) -> None:
        self._compressor = compressor
        self._unsent = _GZIP_HEADER
        self._checksum = self._size = 0

    async def pack(self, chunk: bytes) -> bytes:
        """Return the bytes to send for `chunk`."""
        self._checksum, self._size = zlib.crc32(chunk, self._checksum), self._size + len(chunk)
        unsent, self._unsent = self._unsent, b""
        return unsent + await self._compressor.packed(chunk, deflate_chunk)

    def finish(self) -> bytes:
        """Return the bytes that end the stream."""
        return self._unsent + _LAST_BLOCK + struct.pack("<2I", self._checksum, self._size & 0xFFFFFFFF)


class GzipStream:
    """Compresses a stream, flushing after each chunk so that it reaches the client immediately."""

    def __init__(self) -> None:
        self._deflater = zlib.compressobj(1, zlib.DEFLATED, 31)

    async def pack(self, chunk: bytes) -> bytes:
        """Return the bytes to send for `chunk`."""
        return self._deflater.compress(chunk) + self._deflater.flush(zlib.Z_SYNC_FLUSH)

    def finish(self) -> bytes:
        """Return the bytes that end the stream."""
        return self._deflater.flush()


def accepts_gzip(header: str) -> bool:
    """Return whether an Accept-Encoding header allows gzip."""
    for part in header.split(","):
        name, _, parameters = part.strip().partition(";")
        if name.strip().lower() == "gzip":
            quality = parameters.replace(" ", "").lower().removeprefix("q=")
            try:
                return not parameters or float(quality) > 0
            except ValueError:
                return False
    return False
