"""Bounds the memory of all request bodies at one agent (docs/internals/caches.md#uploads).

An upload that does not fit is refused instead of delayed. Its first bytes have been read by then, and the kernel would
hold the next ones, which a container's limit counts too.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from typing import Self

from pyconsul_agent.budget.cache_budget import MIB
from pyconsul_agent.errors import UploadsOverloaded

SMALL_BYTES = 16 * 1024
"""Up to this size, the bodies of one connection or RPC stream are not counted, and so never refused."""
SLOW_S = 5.0
"""An upload that is still arriving after this time is ended if another one needs its memory."""


class Uploads:
    """The memory that one agent's request bodies share, from their first byte until their response."""

    def __init__(self, bytes_max: int = sys.maxsize) -> None:
        self.bytes_max = bytes_max
        self.used_bytes = 0
        self.arriving: dict[Upload, tuple[float, Callable[[], object]]] = {}
        """The incomplete uploads, oldest first: since when they arrive, and how to end them."""

    def require_room(self, claimant: Upload, held_bytes: int) -> None:
        """Raise UploadsOverloaded unless the others leave some memory. So a lone upload passes, whatever its size."""
        while self.used_bytes - held_bytes >= self.bytes_max:
            oldest = next((upload for upload in self.arriving if upload is not claimant), None)
            if oldest is None or asyncio.get_running_loop().time() - self.arriving[oldest][0] < SLOW_S:
                raise UploadsOverloaded(  # clients retry if the text names a rate limit
                    f"too many large requests at once: an agent's memory limit leaves {self.bytes_max // MIB} MiB "
                    "for their bodies. As with any rate limit, try again later"
                )
            _, end = self.arriving.pop(oldest)
            end()


class Upload:
    """The claim of one connection or RPC stream on `Uploads`."""

    __slots__ = ("_counted_bytes", "_uploads")

    def __init__(self, uploads: Uploads) -> None:
        self._uploads = uploads
        self._counted_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.resize(0)

    def resize(self, size: int) -> None:
        """Set the size of the bodies that it holds or expects. Raises UploadsOverloaded if it cannot grow."""
        size = size if size > SMALL_BYTES else 0
        if size > self._counted_bytes:
            self._uploads.require_room(self, self._counted_bytes)
        self._uploads.used_bytes += size - self._counted_bytes
        self._counted_bytes = size
        if not size:
            self.note_arrived()

    def note_arriving(self, end: Callable[[], object]) -> None:
        """Note that a body is incomplete. `end` must drop it, and resize this claim."""
        if self._counted_bytes:
            self._uploads.arriving.setdefault(self, (asyncio.get_running_loop().time(), end))

    def note_arrived(self) -> None:
        """Note that no body is incomplete."""
        self._uploads.arriving.pop(self, None)
