"""gzip compression of HTTP responses, for clients that accept it."""

from __future__ import annotations

import gzip
import struct
import zlib
from collections.abc import Awaitable, Callable

from pyconsul_agent.env.short_lived_cache import ShortLivedCache

GZIP_BYTES_MIN = 1400
"""A shorter body fits into one packet as it is."""
ON_LOOP_BYTES_MAX = 32 * 1024
"""So much takes a millisecond at most. More is compressed by the worker."""
KEPT_BYTES_MAX = 16 * 1024 * 1024
"""Of bodies and what they became."""

_HEADER = b"\x1f\x8b\x08\0\0\0\0\0\x04\xff"
"""RFC 1952: deflate, no name, no time, the fastest level, an unknown system."""
_LAST_BLOCK = b"\x03\0"
"""RFC 1951: an empty block that is marked as the last."""

Pack = Callable[[bytes], bytes]
OffLoop = Callable[[Callable[[], bytes]], Awaitable[bytes]]


def compressed_whole(body: bytes) -> bytes:
    """A body that is complete."""
    return gzip.compress(body, compresslevel=1, mtime=0)


def deflated(piece: bytes) -> bytes:
    """Blocks of deflate that refer to nothing before them and end on a byte, so that any stream may have them."""
    packer = zlib.compressobj(1, zlib.DEFLATED, -zlib.MAX_WBITS)
    return packer.compress(piece) + packer.flush(zlib.Z_SYNC_FLUSH)


class Compressor:
    """Compresses equal bytes once, and many bytes on `worker`. Of one HTTP server."""

    def __init__(self, worker: OffLoop | None) -> None:
        self._worker = worker
        self._packed = ShortLivedCache[tuple[Pack, bytes], bytes](KEPT_BYTES_MAX)

    async def packed(self, data: bytes, pack: Pack = compressed_whole) -> bytes:
        """`pack(data)`."""

        async def make() -> bytes:
            if self._worker is None or len(data) <= ON_LOOP_BYTES_MAX:
                return pack(data)
            return await self._worker(lambda: pack(data))

        return await self._packed.once((pack, data), make, lambda packed: len(data) + len(packed))

    def clear(self) -> None:
        """Keep nothing."""
        self._packed.clear()


class GzipPieces:
    """Compresses one answer that comes in pieces, each by itself: equal answers have equal pieces."""

    def __init__(self, compressor: Compressor) -> None:
        self._compressor = compressor
        self._unsent = _HEADER
        self._checksum = self._size = 0

    async def pack(self, chunk: bytes) -> bytes:
        """The bytes to send for `chunk`."""
        self._checksum, self._size = zlib.crc32(chunk, self._checksum), self._size + len(chunk)
        before, self._unsent = self._unsent, b""
        return before + await self._compressor.packed(chunk, deflated)

    def finish(self) -> bytes:
        """The end of the stream."""
        return self._unsent + _LAST_BLOCK + struct.pack("<2I", self._checksum, self._size & 0xFFFFFFFF)


class GzipStream:
    """Compresses chunk by chunk, each flushed so that it arrives at once."""

    def __init__(self) -> None:
        self._packer = zlib.compressobj(1, zlib.DEFLATED, 31)

    async def pack(self, chunk: bytes) -> bytes:
        """The bytes to send for `chunk`."""
        return self._packer.compress(chunk) + self._packer.flush(zlib.Z_SYNC_FLUSH)

    def finish(self) -> bytes:
        """The end of the stream."""
        return self._packer.flush()


def accepts_gzip(header: str) -> bool:
    """Whether an Accept-Encoding header allows gzip."""
    for part in header.split(","):
        name, _, parameters = part.strip().partition(";")
        if name.strip().lower() == "gzip":
            quality = parameters.replace(" ", "").lower().removeprefix("q=")
            try:
                return not parameters or float(quality) > 0
            except ValueError:
                return False
    return False
