"""The response to a snapshot request: its header, and the archive that follows if one was requested."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable

from pyconsul_agent.primitives.record import Record
from pyconsul_agent.structs.requests import SnapshotResponse

SAVE, RESTORE = 0, 1
"""The values of `SnapshotRequest.op`."""
BACKUP_HEADER = "X-Pyconsul-Backup"
"""The HTTP header with `SnapshotResponse.backup`, percent-encoded."""
SHARED_KEY_NAME = "consul-ca.key"
"""The name of the key file that a restore looks for next to an archive."""
SEALED_CA_ADVICE = (
    "Pass the snapshot's key file to `snapshot restore -ca-key-file`. If that file is lost, "
    "`snapshot restore -skip-encrypted-ca` restores everything else, and the Connect CA gets a new root."
)
"""What to do about a snapshot whose Connect CA cannot be decrypted."""

Archive = AsyncIterator[bytes]
"""The bytes of an incoming archive."""


class ArchiveStream:
    """A stream of archive bytes that the receiver must close, even if it read nothing.

    A plain generator is not enough: if it is closed before its first step, its cleanup code never runs.
    """

    def __init__(self, chunks: AsyncGenerator[bytes], close: Callable[[], Awaitable[None]]) -> None:
        self._chunks = chunks
        self._close = close
        self._closed = False

    def __aiter__(self) -> ArchiveStream:
        return self

    async def __anext__(self) -> bytes:
        return await anext(self._chunks)

    async def aclose(self) -> None:
        """Release the stream's source. Idempotent."""
        if not self._closed:
            self._closed = True
            try:
                await self._chunks.aclose()
            finally:
                await self._close()


class SnapshotAnswer(Record):
    """The response to a snapshot request. `archive` yields the archive's bytes, and is empty after a restore.

    It raises ConsulError if the rest cannot be read. The bytes received until then are incomplete.
    """

    response: SnapshotResponse
    archive: ArchiveStream


def empty_archive() -> ArchiveStream:
    """Return an empty archive stream."""

    async def pieces() -> AsyncGenerator[bytes]:
        no_chunks: tuple[bytes, ...] = ()
        for chunk in no_chunks:
            yield chunk

    async def close() -> None:
        return

    return ArchiveStream(pieces(), close)
