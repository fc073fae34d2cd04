"""The journal's list of segments, and the erasure of values that are forgotten or exceed a limit."""

from __future__ import annotations

from pyconsul_agent.server.config import HistoryConfig
from pyconsul_agent.server.history.folder import JournalFiles, Segment
from pyconsul_agent.server.history.metadata import KeptValues, busiest_owner

MIB = 1024 * 1024
DISK_SPACE_DIVISOR = 4
"""Values take at most a quarter of the disk space that is available to them, if that exceeds `VALUE_BYTES_MIN`."""
VALUE_BYTES_MIN = 8 * MIB
FILE_BYTES_MIN = 4096


def _row_bytes(segment: Segment) -> int:
    """Return how much of `max_bytes` a segment uses.

    Indexes of first-format segments do not count. That format had none, and an upgrade must not drop part of a full
    journal.
    """
    return max(segment.size - segment.value_bytes + (segment.index_bytes if segment.format > 1 else 0), FILE_BYTES_MIN)


class Segments:
    """The segments of one journal. The journal may add or drop segments during any await of these methods."""

    def __init__(self, config: HistoryConfig, folder: JournalFiles) -> None:
        self._config = config
        self._folder = folder
        self.live: list[Segment] = []
        """The segments that can be read, oldest first."""
        self.open: Segment | None = None
        """The segment that new rows are appended to."""
        self.dropped: list[Segment] = []
        """Segments whose files still have to be removed."""
        self.disk_free_bytes: int | None = None

    @property
    def sizes(self) -> tuple[int, int]:
        """The bytes that count against the limit for rows, and against the limit for values."""
        return sum(map(_row_bytes, self.live)), sum(segment.value_bytes for segment in self.live)

    def count_over_limit(self) -> int:
        """Return how many of the oldest segments must be dropped to stay within `max_bytes`."""
        sizes = [*map(_row_bytes, self.live)]
        excess_bytes = sum(sizes) - self._config.max_bytes
        count = 0
        while excess_bytes > 0:
            excess_bytes -= sizes[count]
            count += 1
        return count

    async def remove_dropped(self) -> None:
        """Remove the files of the dropped segments."""
        while dropped_segments := list(self.dropped):
            await self._folder.remove(dropped_segments)
            # More segments may have been dropped during the await. They stay in the list for the next round.
            del self.dropped[: len(dropped_segments)]

    async def erase_forgotten(self, values: KeptValues) -> int:
        """Erase the forgotten values from the files. Requests that arrive in the meantime may stay pending.

        Return the index up to which the values of all keys were erased, or 0 if that removed no value.
        """
        erased_bytes = 0
        if forgotten_keys := dict(values.forgotten):
            for segment in list(self.live):
                await self._folder.erase(segment, forgotten_keys)
            await self.remove_dropped()
            # A key that was forgotten again during the erasure has a higher index, and so stays pending.
            values.forgotten = dict(values.forgotten.items() - forgotten_keys.items())
        if prefixes := dict(values.forgotten_prefixes):
            for segment in list(self.live):
                await self._folder.erase_prefixes(segment, prefixes)
            await self.remove_dropped()
            # A prefix that was forgotten again during the erasure has a higher index, and so stays pending.
            values.forgotten_prefixes = dict(values.forgotten_prefixes.items() - prefixes.items())
        if forgotten_through := values.forgotten_through:
            for segment in list(self.live):
                erased_bytes += await self._folder.erase_keys(segment, forgotten_through)
            await self.remove_dropped()
            # Another request to erase all values may have raised the index during the awaits above. The segments
            # were only erased up to the old index, so that request must stay pending.
            if values.forgotten_through == forgotten_through:
                values.forgotten_through = 0
        return forgotten_through if erased_bytes else 0

    async def enforce_value_limit(self, cutoff_ns: int) -> None:
        """Erase the values from before `cutoff_ns`, and then those that exceed the size limit.

        Age is checked here too because a segment is dropped by the start time of the next one, which is late if the
        server was down. For the size limit, a busy key or prefix loses its oldest values before any other key does.
        """
        for segment in [segment for segment in self.live if segment.value_bytes]:
            may_be_expired = segment.began_ns < cutoff_ns and segment is not self.open
            if not (may_be_expired and await self._folder.is_older(segment, cutoff_ns)):
                break
            await self._folder.erase_all(segment)
        while self._exceeds_value_limit() and await self._erase_busiest():
            pass
        for segment in [segment for segment in self.live if segment.value_bytes]:
            if not self._exceeds_value_limit():
                return
            await self._folder.erase_all(segment)

    def _exceeds_value_limit(self) -> bool:
        value_bytes = self.sizes[1]
        limit = self._config.value_bytes_max
        if self.disk_free_bytes is not None:
            limit = min(limit, max((self.disk_free_bytes + value_bytes) // DISK_SPACE_DIVISOR, VALUE_BYTES_MIN))
        return value_bytes > limit

    async def _erase_busiest(self) -> bool:
        """Erase the oldest values of a busy key or prefix. Return False if there is none."""
        closed_segments = [segment for segment in self.live if segment.value_bytes and segment is not self.open]
        owners = {segment: await self._folder.value_owners(segment) for segment in closed_segments}
        if (busiest := busiest_owner(owners.values(), self.sizes[1])) is None:
            return False
        await self._folder.erase_owner(
            next(segment for segment in closed_segments if busiest in owners[segment]), busiest
        )
        return True
