"""Encodes successive versions of a long list, reusing the bytes of the runs of rows that have not changed."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

from pyconsul_agent.structs.catalog import ServiceNode
from pyconsul_agent.structs.health import CheckServiceNode
from pyconsul_agent.structs.slices import HoldsRows, count_rows

LIST_ROWS_MIN = 128
ROWS_PER_RUN = 32
BATCH_BYTES = 128 * 1024
ROW_MEMORY_FACTOR = 3
"""The memory of decoded rows for each byte of their encoding. tests/unit/budget/test_cache_budget.py measures it."""

Rows = tuple[Any, ...]


def is_long_list(value: object) -> bool:
    """Return whether `value` is worth an `EncodedList`. Rows that hold lists themselves need finer slices."""
    return isinstance(value, list | tuple) and len(value) >= LIST_ROWS_MIN and not isinstance(value[0], HoldsRows)


class EncodedList:
    """The last version of a list, as runs of rows with their bytes. Runs beyond `bytes_max` are not kept.

    A run is found by its first row, so an insertion or a deletion does not affect the runs after it.
    """

    def __init__(self, encode_rows: Callable[[Rows], bytes], bytes_max: int) -> None:
        self._encode_rows = encode_rows
        self._bytes_max = bytes_max
        self._runs: dict[Hashable, tuple[Rows, bytes]] = {}
        self.size = 0

    def batches(self, rows: Sequence[Any], *, keep: bool = True) -> Iterator[list[bytes]]:
        """Yield the encoded runs in order, about `BATCH_BYTES` at a time, and `keep` them for the next version."""
        runs: dict[Hashable, tuple[Rows, bytes]] = {}
        batch: list[bytes] = []
        size = yielded_bytes = 0
        for run, data in self._split_into_runs(tuple(rows)):
            size += len(data)
            if keep and size <= self._bytes_max:
                runs[_run_key(run[0])] = run, data
            batch.append(data)
            if size - yielded_bytes >= BATCH_BYTES:
                yield batch
                batch = []
                yielded_bytes = size
        if keep:
            self._runs = runs
            self.size = min(size, self._bytes_max)
        if batch:
            yield batch

    def _split_into_runs(self, rows: Rows) -> Iterator[tuple[Rows, bytes]]:
        start = 0
        while start < len(rows):
            run = self._known_run(rows, start)
            if run is None:
                end = start
                weight = 0
                while end < len(rows) and weight < ROWS_PER_RUN and self._known_run(rows, end) is None:
                    weight += count_rows(rows[end : end + 1])
                    end += 1
                run = rows[start:end], self._encode_rows(rows[start:end])
            yield run
            start += len(run[0])

    def _known_run(self, rows: Rows, start: int) -> tuple[Rows, bytes] | None:
        cached_run = self._runs.get(_run_key(rows[start]))
        if cached_run is None:
            return None
        run = rows[start : start + len(cached_run[0])]
        return (run, cached_run[1]) if run == cached_run[0] else None


def _run_key(row: object) -> Hashable:
    """Return where to look for a run that starts with this row. Queries create joined rows anew each time."""
    if isinstance(row, CheckServiceNode):
        return id(row.service)
    return (row.node, row.service_id) if isinstance(row, ServiceNode) else id(row)
