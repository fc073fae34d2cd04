"""Tunes garbage collection and releases free memory, in an agent that runs in its own process.

A full collection walks every object, which at 50,000 services stops the loop for half a second. Rows have no cycles, so
whatever survives a slow collection is frozen: later collections skip it, and reference counts still free it. A cycle
that was frozen and dies later stays until the number of frozen objects has doubled and a thaw is due.
"""

from __future__ import annotations

import gc
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
lazy import ctypes

from pyconsul_agent.aio.timeouts import sleep
from pyconsul_agent.env.memory import read_memory_limit, release_freed_memory
from pyconsul_agent.env.real import RealFiles

GC_THRESHOLDS = (10_000, 4, 2)
"""Collector thresholds. A request creates a few hundred objects and no cycles, so frequent collections are wasted."""
SLOW_GC_S = 0.015
MAINTENANCE_INTERVAL_S = 10.0
COLLECT_AFTER_CPU_S = 1.0
"""The processor time between regular full collections. An idle agent creates little garbage, so it skips most."""
UNFREEZE_EVERY_ROUNDS = 360
"""The number of maintenance rounds (one hour) between checks for whether to unfreeze the heap."""
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
LARGE_BUFFER_BYTES = 512 * 1024
REUSED_BUFFER_BYTES = 8 * 1024 * 1024
SMALL_MEMORY_BYTES = 1024 * 1024 * 1024
"""Up to this memory limit, returning memory early is worth more page faults and collections."""


class HeapTuner:
    """Periodically tunes garbage collection and releases memory. `run` runs for the lifetime of the agent."""

    def __init__(self) -> None:
        self._gc_started_s = 0.0
        self._collect_after_cpu_s = COLLECT_AFTER_CPU_S
        self._collect_at_cpu_s = 0.0

    async def run(self, wait_for_restore: Callable[[], Awaitable[object]]) -> None:
        """Freeze the objects from startup and the first restore, then periodically return free memory to the system."""
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)
        gc.enable()
        gc.callbacks.append(self._on_gc)
        try:
            await wait_for_restore()
            gc.freeze()
            limit_bytes = read_memory_limit(RealFiles().read)
            if limit_bytes is not None and limit_bytes <= SMALL_MEMORY_BYTES:
                _map_large_buffers()
                self._collect_after_cpu_s = 0.0
            else:
                _reuse_freed_buffers()
            await self._maintenance_loop()
        finally:
            gc.callbacks.remove(self._on_gc)

    async def _maintenance_loop(self) -> None:
        baseline_count = gc.get_freeze_count()
        while True:
            for _ in range(UNFREEZE_EVERY_ROUNDS):
                await sleep(MAINTENANCE_INTERVAL_S)
                self._collect_if_due()
                release_freed_memory()
            if gc.get_freeze_count() > 2 * baseline_count:
                gc.unfreeze()
                gc.collect()
                gc.freeze()
                baseline_count = gc.get_freeze_count()

    def _collect_if_due(self) -> None:
        if time.process_time() >= self._collect_at_cpu_s:
            gc.collect()  # also empties the interpreter's free lists, which pin pages
            self._collect_at_cpu_s = time.process_time() + self._collect_after_cpu_s

    def _on_gc(self, phase: str, info: Mapping[str, int]) -> None:
        if phase == "start":
            self._gc_started_s = time.thread_time()
        elif info["generation"] and time.thread_time() - self._gc_started_s > SLOW_GC_S:
            gc.freeze()


def _reuse_freed_buffers() -> None:
    """Let a large read use the memory of the one before it, instead of faulting in new pages.

    glibc keeps as much free memory on top of its heap as twice the largest mapped buffer that was ever freed. If that
    is one reply, the several buffers of a read can exceed it, and the heap shrinks and grows again for every request.
    Freeing one larger buffer raises the threshold. Unlike `mallopt`, it leaves glibc free to raise it further.
    """
    bytes(REUSED_BUFFER_BYTES)


def _map_large_buffers() -> None:
    """Give each large buffer its own mapping, which grows without a copy and returns to the system when it is freed.

    By default, glibc raises this threshold to 32 MiB as buffers are freed, and then keeps up to 64 MiB of free memory.
    The buffers of finished reads would still count against the memory limit.
    """
    if sys.platform == "linux" and (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(M_MMAP_THRESHOLD, LARGE_BUFFER_BYTES)
        mallopt(M_TRIM_THRESHOLD, 4 * LARGE_BUFFER_BYTES)
